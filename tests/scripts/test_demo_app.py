"""The demo page: its server as a program, used by other programs and in a real browser."""

import io
import os
import re
import shutil
import signal
import socket
import subprocess
import sys

import h5py
import numpy as np
import pytest
from PIL import Image

from helpers import make_quadrants, write_geotiff
from lib import FolderDataset, cli
from ssn_superpixels import Segmenter, shipped_weights

os.environ["HF_HUB_OFFLINE"] = "1"  # read when the client is imported
gradio_client = pytest.importorskip("gradio_client", reason="needs requirements-demo.txt")
pytestmark = pytest.mark.slow

with socket.socket() as free:
    free.bind(("127.0.0.1", 0))
    PORT = free.getsockname()[1]
ADDRESS = f"http://127.0.0.1:{PORT}/"
CHROMIUM = shutil.which("chromium") or shutil.which("chromium-browser") or shutil.which("google-chrome")
# A module that Python imports at its start: it refuses, and notes, whatever is not for this machine.
GUARD = """
import os, sys

def refuse(event, arguments):
    if event in ("socket.connect", "socket.sendto"):
        host = arguments[1][0] if isinstance(arguments[1], tuple) else "localhost"  # a file, on this machine
    elif event in ("socket.getaddrinfo", "socket.gethostbyname"):
        host = arguments[0]
    else:
        return
    if host not in (None, "", "127.0.0.1", "::1", "0.0.0.0", "localhost"):
        with open(os.environ["ELSEWHERE"], "a") as file:
            print(event, host, file=file)
        raise OSError(f"{host} is elsewhere")

sys.addaudithook(refuse)
"""
# Keep the browser from downloading updates.
OFFLINE = ["--no-sandbox", "--disable-gpu", "--disable-background-networking", "--disable-component-update"]


@pytest.fixture(scope="module", autouse=True)
def _server(tmp_path_factory):
    """Serve the page for images of up to 0.2 megapixels; when it is stopped, its files are gone.

    It runs as on a host where Gradio would open a public link, and where a proxy is set that does not answer.
    """
    folder, guard = tmp_path_factory.mktemp("temporary"), tmp_path_factory.mktemp("guard")
    (guard / "sitecustomize.py").write_text(GUARD)
    elsewhere = guard / "elsewhere.txt"
    changes = {"TMPDIR": folder, "PYTHONPATH": guard, "ELSEWHERE": elsewhere, "GRADIO_SHARE": "True"}
    changes |= {"KAGGLE_KERNEL_RUN_TYPE": "Interactive", "HTTP_PROXY": "http://127.0.0.1:1"}
    options = f"--port={PORT}", f"--base_model_weights={shipped_weights('small')}", "--max_megapixels=0.2"
    process = subprocess.Popen(
        [sys.executable, "demo_app.py", *options, "--device=cpu"],
        cwd=cli.REPO_ROOT,
        env={name: value for name, value in os.environ.items() if name != "HF_HUB_OFFLINE"}
        | {name: str(value) for name, value in changes.items()},
        stdout=subprocess.PIPE,
        text=True,
    )
    try:
        assert process.stdout.readline() == f"page at {ADDRESS}, Ctrl-C stops it\n"
        yield
        process.terminate()
        assert process.wait(60) == 128 + signal.SIGTERM
        assert not list(folder.glob("superpixels_page_*"))
        assert not elsewhere.exists(), elsewhere.read_text()
    finally:
        process.kill()


@pytest.fixture
def ask():
    """Return a function that requests superpixels, and returns each state of the page.

    A state has the pictures, the text, the level, the file to download, and the command.
    """
    client = gradio_client.Client(ADDRESS, verbose=False)

    def request(image, second=None, weights=None, *, model="Base", count=30, level=30, file="labels.npy"):
        first, *others = (path and gradio_client.handle_file(str(path)) for path in (image, second, weights))
        settings = (count, model, *others, 1, 3, level, "boundaries", "yellow", 0, file)
        job = client.submit(first, *settings, api_name="/update")
        job.result()
        return job.outputs()

    return request


def test_levels_and_command_of_two_frames(ask, tmp_path):
    frames = [cli.REPO_ROOT / "demo/clip" / name for name in ("00000.jpg", "00001.jpg")]
    (tmp_path / "second").mkdir()  # where the command has a file of the same name
    names = "-a.jpg", "second/-a.jpg", "own.pth"
    uploads = zip((*frames, shipped_weights("composite")), names, strict=True)
    uploads = [shutil.copy(file, tmp_path / name) for file, name in uploads]
    assert ask(*uploads)[-1][1] == "30 superpixels"
    ((_, text, _, download, command),) = ask(*uploads, level=9)  # without a new segmentation
    assert text == "9 superpixels"
    command = command.replace("python ", f"{sys.executable} {cli.REPO_ROOT}/")
    subprocess.run(command, shell=True, cwd=tmp_path, check=True)
    with h5py.File(tmp_path / "labels.h5") as labels:
        np.testing.assert_array_equal(labels["level_9"], np.load(download["value"]))


def test_pixels_without_data_are_left_out(ask, tmp_path):
    image = np.random.default_rng(0).integers(1, 255, (60, 92, 3), np.uint8)
    image[:, :30] = 0
    write_geotiff(tmp_path / "a.tif", image, nodata=0)
    *_, (_, text, _, download, _) = ask(tmp_path / "a.tif")
    assert text == "30 superpixels"
    np.testing.assert_array_equal(np.load(download["value"]) < 0, (image == 0).all(axis=2))


def test_refusals_clear_the_result(ask, tmp_path):
    image, large, broken = (tmp_path / name for name in ("image.png", "large.png", "broken.jpg"))
    Image.fromarray(make_quadrants()[0]).save(image)
    Image.new("RGB", (500, 500)).save(large)
    broken.write_text("This is no image.")
    assert ask(image)[-1][1] == "30 superpixels"
    for request, reason in (
        ({"image": None}, "Drop an image above."),
        ({"image": broken}, "broken.jpg is not a readable image (cannot identify image file 'broken.jpg')"),
        ({"image": large}, "large.png"),
        ({"image": image, "model": "Composite, two frames"}, "drop the next frame too"),
        ({"image": image, "weights": broken}, "broken.jpg is damaged, or no weight file"),
        ({"image": image, "count": 300, "file": "cvat.zip"}, "at most 255 superpixels"),
    ):
        (pictures, _, _, download, command), *_, last = ask(**request)
        assert (pictures, download["value"], command) == (None, None, None)  # before anything is read
        assert reason in last[1]
        assert last[3]["value"] is None
    for request, reason in (
        ({"count": 5}, "Superpixels: expected 10 to 2000, got 5"),
        ({"count": None}, "Superpixels: expected 10 to 2000, got nothing"),
        ({"level": 0}, "Level: merge down to: expected 1 to 30, got 0"),
    ):
        assert ask(image)[-1][1] == "30 superpixels"  # the page goes on
        assert ask(image, **request)[-1][1] == reason


@pytest.fixture
def page():
    """A browser's page, which loads nothing from elsewhere."""
    playwright = pytest.importorskip("playwright.sync_api", reason="needs playwright")
    if CHROMIUM is None:
        pytest.skip("needs Chromium")
    playwright.expect.set_options(timeout=60_000)  # milliseconds, on a machine under load
    with playwright.sync_playwright() as driver:
        page = driver.chromium.launch(executable_path=CHROMIUM, args=OFFLINE).new_page()
        elsewhere = []

        def watch(route):
            is_ours = route.request.url.startswith((ADDRESS, "data:", "blob:"))
            (route.continue_ if is_ours else route.abort)()
            elsewhere.extend([] if is_ours else [route.request.url])

        page.route("**", watch)
        yield page
        assert elsewhere == []


def test_browser(page, tmp_path):
    """First in a wide window, then in that of a phone."""
    from playwright.sync_api import expect

    page.set_viewport_size({"width": 1280, "height": 844})
    page.goto(ADDRESS)
    result, button = page.get_by_label("Result"), page.get_by_role("button", name="Download")
    expect(result).to_have_value("200 superpixels")  # of the first image
    file = tmp_path / "image.gif"  # with a palette
    Image.fromarray(make_quadrants(120, 184)[0]).save(file)
    page.locator("input[type=file]").first.set_input_files(file)
    count = page.get_by_label("number input for Superpixels")
    count.fill("50")
    count.press("Enter")
    expect(result).to_have_value("50 superpixels")
    command, pictures = page.locator("textarea").last, page.locator(".image-frame img")
    page.get_by_label("More superpixels here").click()
    size = pictures.nth(1).bounding_box()
    pictures.nth(1).click(position={"x": 0.25 * size["width"], "y": 0.5 * size["height"] - 9})
    expect(result).to_have_value("50 superpixels, 1 in focus")
    expect(command).to_have_value(re.compile(" --focus "))
    x, y = map(int, re.search(r"--focus (\d+),(\d+)", command.input_value()).groups())
    assert abs(x - 46) + abs(y - 58) <= 2
    shown = Image.open(io.BytesIO(page.request.get(pictures.nth(1).get_attribute("src")).body()))
    assert shown.getpixel((5 * x + 11, 5 * y)) == (255, 255, 255)  # a ring, where the click was counted
    page.get_by_role("button", name="Take back the last click").click()
    expect(result).to_have_value("50 superpixels")
    expect(command).to_have_value(re.compile("--niter 5 --nspix 50"))
    page.get_by_label("File to download").click()
    page.get_by_role("option", name="labels.npy").click()
    expect(button).to_have_text("Download image_labels.npy")
    with page.expect_download() as started:
        button.click()
    assert started.value.suggested_filename == "image_labels.npy"
    expected = Segmenter.from_checkpoint(shipped_weights("small"))(Image.open(file), 50)
    np.testing.assert_array_equal(np.load(started.value.path()), expected.labels)
    assert page.evaluate("document.documentElement.scrollWidth") == 1280
    page.set_viewport_size({"width": 390, "height": 844})
    page.get_by_text("Moving gravel").click()
    expect(page.locator("textarea").last).to_have_value(re.compile("demo/clip/00001.jpg"))
    for section in ("Model and settings", "Overlay"):
        page.get_by_role("button", name=section).first.click()
    assert page.evaluate("document.documentElement.scrollWidth") == 390
    page.get_by_role("button", name="Remove Image").first.click()
    expect(result).to_have_value("Drop an image above.")
    expect(button).to_be_disabled()


def test_a_small_object_on_a_phone(page, tmp_path):
    """It is cut out in a zoomed view, keeps its place in the whole photo, and trains a model."""
    from playwright.sync_api import expect

    row, col = np.indices((360, 540))
    is_disc = np.hypot(row - 250, col - 400) < 7
    image_rgb = np.array([(90, 110, 90), (135, 120, 70)], np.uint8)[1 * is_disc]
    Image.fromarray(image_rgb).save(tmp_path / "a.bmp")
    page.set_viewport_size({"width": 390, "height": 844})
    page.goto(ADDRESS)
    result, command = page.get_by_label("Result"), page.locator("textarea").last
    expect(result).to_have_value("200 superpixels")
    page.locator("input[type=file]").first.set_input_files(tmp_path / "a.bmp")
    expect(command).to_have_value(re.compile("a.bmp"))
    picture = page.locator(".image-frame img").nth(1)
    for action, x, y in (("Zoom in", 400 / 540, 250 / 360), ("This object", 0.5, 0.5)):
        page.get_by_label(action, exact=True).click()
        size = picture.bounding_box()
        picture.click(position={"x": x * size["width"], "y": y * size["height"]})
        expect(picture).to_have_js_property("naturalWidth", 7 * 135)  # a quarter of the width, enlarged
    expect(result).to_have_value("200 superpixels, object")
    page.get_by_role("button", name="Show the whole photo").click()
    expect(picture).to_have_js_property("naturalWidth", 2 * 540)
    with page.expect_download() as started:
        page.get_by_role("button", name="Download a.png").click()
    started.value.save_as(tmp_path / "photos/a.png")
    mask = np.asarray(Image.open(tmp_path / "photos/a.png")) == 1
    assert np.sum(mask & is_disc) > 0.9 * np.sum(mask | is_disc)
    shutil.move(tmp_path / "a.bmp", tmp_path / "photos")
    training = command.input_value().replace("python ", f"{sys.executable} {cli.REPO_ROOT}/")
    subprocess.run(f"{training} --train_iter 1", shell=True, cwd=tmp_path, check=True)
    assert Segmenter.from_checkpoint(tmp_path / "log_photos/last_model.pth")(image_rgb, 9).n_measured == 9


def test_objects_become_labels(page, tmp_path):
    """Two discs are cut out and named; a file that is downloaded beside the photo labels it."""
    from playwright.sync_api import expect

    row, col = np.indices((120, 184))
    discs = 1 * (np.hypot(row - 60, col - 46) < 30) + 2 * (np.hypot(row - 60, col - 138) < 30)
    image_rgb = np.array([(90, 110, 90), (220, 60, 40), (40, 60, 220)], np.uint8)[discs]
    Image.fromarray(image_rgb).save(tmp_path / "photo.jpg", quality=95)
    page.goto(ADDRESS)
    result = page.get_by_label("Result")
    expect(result).to_have_value("200 superpixels")
    page.locator("input[type=file]").first.set_input_files(tmp_path / "photo.jpg")
    expect(page.locator("textarea").last).to_have_value(re.compile("photo.jpg"))
    picture, names = page.locator(".image-frame img").nth(1), []
    for name, place in (("cat 1", 0.25), ("cat 2", 0.75)):
        field = page.get_by_label("Object: type a name")
        field.fill(name)
        field.press("Enter")
        size = picture.bounding_box()
        picture.click(position={"x": place * size["width"], "y": 0.5 * size["height"]})
        names.append(name)
        expect(result).to_have_value(f"200 superpixels, {', '.join(names)}")
    for kind, suffix in (("mask", ".png"), ("labelme", ".json"), ("COCO", ".json")):
        page.get_by_label("File to download").click()
        page.get_by_role("option", name=f"Objects: {kind}").click()
        button = page.get_by_role("button", name=f"Download photo{suffix}")
        expect(page.locator("textarea").last).to_have_value(re.compile(f"photo{suffix} in a folder"))
        with page.expect_download() as started:
            button.click()
        folder = tmp_path / kind
        folder.mkdir()
        shutil.copy(tmp_path / "photo.jpg", folder)
        started.value.save_as(folder / started.value.suggested_filename)
        (image,) = FolderDataset(folder)
        (labels,) = image.annotations
        for disc in (1, 2):
            is_found = labels == labels[60, 46 if disc == 1 else 138]
            assert np.sum(is_found & (discs == disc)) > 0.9 * np.sum(is_found | (discs == disc))
        if suffix == ".json":
            assert '"cat"' in (folder / "photo.json").read_text()
