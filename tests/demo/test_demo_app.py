"""The demo page: its server as a program, used by other programs and in a real browser."""

import http.client
import json
import os
import re
import shlex
import shutil
import signal
import socket
import subprocess
import sys
import time
import zipfile
from contextlib import closing, contextmanager, nullcontext, suppress

import numpy as np
import pytest
from PIL import Image
from relay import Relay

from demo.commands import NO_COMMAND, NO_COMMAND_FOR_STROKES
from demo.layout import HOLES_LABEL
from helpers import make_quadrants, write_geotiff, write_video
from lib import cli
from lib.datasets.folder import FolderDataset
from scenes import make_two_disks
from ssn_superpixels import Segmenter, shipped_weights

gradio_client = pytest.importorskip("gradio_client", reason="needs requirements-demo.txt")
pytestmark = [pytest.mark.integration, pytest.mark.posix_signals]

with socket.socket() as free:
    free.bind(("127.0.0.1", 0))
    PORT = free.getsockname()[1]
ADDRESS = f"http://127.0.0.1:{PORT}/"
BROWSERS = "chromium-headless-shell", "chromium", "chromium-browser", "google-chrome"  # The first is fastest.
CHROMIUM = next(filter(None, map(shutil.which, BROWSERS)), None)
# A module that Python imports at its start: it refuses, and notes, whatever is not for this machine.
# After SIGUSR1, a thread acts like a request that never ends. After SIGUSR2, all files count as expired.
GUARD = """
import gc, os, signal, sys, threading

def compute_and_write():
    import torch

    while True:
        torch.ones(200, 200).matmul(torch.ones(200, 200))
        os.makedirs(os.path.join(os.environ["GRADIO_TEMP_DIR"], "busy"), exist_ok=True)

def delete_expired_files(*_):
    from gradio import Blocks, route_utils

    for app in [each for each in gc.get_objects() if type(each) is Blocks]:
        route_utils.delete_files_created_by_app(app, age=0)
    os.mkdir(os.path.join(os.environ["GRADIO_TEMP_DIR"], "cleaned"))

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
signal.signal(signal.SIGUSR2, delete_expired_files)
signal.signal(signal.SIGUSR1, lambda *_: threading.Thread(target=compute_and_write, daemon=True).start())
"""


@pytest.fixture(autouse=True, scope="module")
def _no_telemetry():
    """Keep the client from reporting its use. The offline mode would stop the downloads of other tests."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("huggingface_hub.constants.HF_HUB_DISABLE_TELEMETRY", True)
        yield


# Keep the browser from downloading updates, and from reaching any other host.
OFFLINE = ["--no-sandbox", "--disable-gpu", "--disable-background-networking", "--disable-component-update"]
OFFLINE.append("--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1")


@pytest.fixture(scope="module", autouse=True)
def server_folder(tmp_path_factory):
    """Serve the page for images of up to 0.2 megapixels. It stops during a computation, and leaves no file.

    It runs as on a host where Gradio would open a public link, and where a proxy is set that does not answer.
    """
    folder, guard = tmp_path_factory.mktemp("temporary"), tmp_path_factory.mktemp("guard")
    (guard / "sitecustomize.py").write_text(GUARD)
    elsewhere = guard / "elsewhere.txt"
    changes = {"TMPDIR": folder, "PYTHONPATH": guard, "ELSEWHERE": elsewhere, "GRADIO_SHARE": "True"}
    changes |= {"KAGGLE_KERNEL_RUN_TYPE": "Interactive", "HTTP_PROXY": "http://127.0.0.1:1"}
    options = f"--port={PORT}", f"--base_model_weights={shipped_weights('base')}", "--max_megapixels=0.2"
    process = subprocess.Popen(
        [sys.executable, "demo_app.py", *options, "--device=cpu"],
        cwd=cli.REPO_ROOT,
        env=os.environ | {name: str(value) for name, value in changes.items()},
        stdout=subprocess.PIPE,
        text=True,
    )
    try:
        assert process.stdout.readline() == f"page at {ADDRESS}, Ctrl-C stops it\n"
        (folder / "pid").write_text(str(process.pid))
        yield folder
        process.send_signal(signal.SIGUSR1)
        wait_until(lambda: list(folder.glob("*/busy")))
        process.terminate()
        assert process.wait(60) == 128 + signal.SIGTERM
        assert not list(folder.glob("superpixels_page_*"))
        assert not elsewhere.exists(), elsewhere.read_text()
    finally:
        process.kill()


def wait_until(condition):
    deadline = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.1)


def submit(client, image, second=None, weights=None, *, channels="RGB", count=30, level=30, file="label map"):
    """Request superpixels without waiting for them."""
    image, second, weights = (p and gradio_client.handle_file(str(p)) for p in (image, second, weights))
    settings = image, None, second, channels, count, False, 1, 3, weights, 0
    style = f"Superpixels: {file}", level, "boundaries", "yellow", 0
    return client.submit(*settings, *style, api_name="/update")


@pytest.fixture
def ask():
    """Return a function that requests superpixels, and returns the last picture, text, file and command."""
    client = gradio_client.Client(ADDRESS, verbose=False)

    def request(*files, **settings):
        picture, text, _, download, command, *_ = submit(client, *files, **settings).result()
        return picture, text, download["value"], command

    return request


def run_command(command, folder):
    """Run a command of the page in a folder that has the uploads."""
    subprocess.run(
        command.replace("python", shlex.quote(sys.executable), 1), shell=True, cwd=folder, check=True
    )


def test_level_and_command_of_two_frames(ask, tmp_path):
    frames = [cli.REPO_ROOT / "demo/clip" / name for name in ("00000.jpg", "00001.jpg")]
    (tmp_path / "second").mkdir()  # The command expects a second file of the same name here.
    names = "-a.jpg", "second/-a.jpg", "own.pth"
    uploads = zip((*frames, shipped_weights("composite")), names, strict=True)
    uploads = [shutil.copy(file, tmp_path / name) for file, name in uploads]
    assert ask(*uploads)[1] == "30 superpixels"  # The base of the composite runs on RGB alone.
    _, text, download, command = ask(*uploads, channels="RGB + flow", level=9)
    assert text == "9 superpixels, RGB + flow"
    run_command(command, tmp_path)
    np.testing.assert_array_equal(np.load(tmp_path / "-a_labels.npy"), np.load(download))


def test_pixels_without_data_are_skipped(ask, tmp_path):
    image = np.random.default_rng(0).integers(1, 255, (60, 92, 3), np.uint8)
    image[:, :30] = 0
    write_geotiff(tmp_path / "a.tif", image, nodata=0)
    _, text, download, _ = ask(tmp_path / "a.tif")
    assert text == "30 superpixels"
    np.testing.assert_array_equal(np.load(download) < 0, (image == 0).all(axis=2))


def test_errors_clear_the_download_and_keep_the_image(ask, tmp_path):
    image, large, broken = (tmp_path / name for name in ("image.png", "large.png", "broken.jpg"))
    Image.fromarray(make_quadrants()[0]).save(image)
    Image.new("RGB", (500, 500)).save(large)
    broken.write_text("This is not an image.")
    video = shutil.copy(broken, tmp_path / "clip.mp4")
    for request, reason in (
        ({"image": None}, "Upload an image or a video."),
        ({"image": broken}, "broken.jpg is not a readable image"),
        ({"image": large}, "large.png"),
        ({"image": video}, "python demo_app.py --video clip.mp4"),
        ({"channels": "RGB + flow", "second": video}, "python demo_app.py --video clip.mp4"),
        ({"channels": "RGB + flow"}, "Upload the next frame as the second file"),
        ({"channels": "RGB + flow", "second": cli.REPO_ROOT / "demo/cat.jpg"}, "The next frame has 451x300"),
        ({"channels": "RGB + depth", "second": broken}, "broken.jpg"),
        ({"weights": broken}, "broken.jpg"),
        ({"count": 300, "file": "CVAT"}, "at most 255 superpixels"),
        ({"count": 5}, "Superpixels: expected 10 to 2000, got 5"),
        ({"count": None}, "Superpixels: expected 10 to 2000, got nothing"),
    ):
        picture, text, download, command = ask(**{"image": image} | request)
        assert (picture is None, download, command) == ("image" in request, None, None)
        assert reason in text
        assert "superpixels_page_" not in text
    assert ask(image)[1] == "30 superpixels"


def test_the_files_of_an_open_page_outlast_their_lifetime(server_folder, tmp_path):
    client, downloads = gradio_client.Client(ADDRESS, verbose=False, download_files=False), []
    for name in ("replaced", "open"):
        Image.fromarray(make_quadrants()[0]).save(tmp_path / f"{name}.png")
        downloads.append(submit(client, tmp_path / f"{name}.png").result()[3]["value"]["path"])
    os.kill(int((server_folder / "pid").read_text()), signal.SIGUSR2)
    wait_until(lambda: list(server_folder.glob("*/cleaned")))
    assert list(map(os.path.exists, downloads)) == [False, True]
    assert not list(server_folder.glob("*/*/replaced.png"))
    assert list(server_folder.glob("*/*/open.png"))


def test_the_advice_on_training_follows_the_input():
    client = gradio_client.Client(ADDRESS, verbose=False)
    assert "--data_root videos --flow" in client.predict("RGB + flow", api_name="/describe_training")
    assert "train_base_model.py --data_root data" in client.predict("RGB", api_name="/describe_training")


@pytest.fixture(scope="module")
def context():
    """A browser profile. Its cache holds the many scripts of the page, which take seconds to load."""
    playwright = pytest.importorskip("playwright.sync_api", reason="needs playwright")
    if CHROMIUM is None:
        pytest.skip("needs Chromium")
    playwright.expect.set_options(timeout=60_000)  # milliseconds, on a machine under load
    with playwright.sync_playwright() as driver:
        yield driver.chromium.launch(executable_path=CHROMIUM, args=OFFLINE).new_context()


@pytest.fixture
def page(context):
    """A browser's page, which loads nothing from elsewhere."""
    requested = []
    with context.new_page() as page:
        page.on("request", lambda request: requested.append(request.url))
        yield page
    assert [url for url in requested if not url.startswith((ADDRESS, "data:", "blob:"))] == []


class Browser:
    """The demo page in a browser window."""

    def __init__(self, page, width, height, address=ADDRESS):
        from playwright.sync_api import expect

        self.page, self.expect = page, expect
        self.picture, self.command = page.locator(".result img"), page.locator(".command textarea")
        self.banner = page.locator("#banner p")
        self.button = page.get_by_role("button", name="Download")
        page.set_viewport_size({"width": width, "height": height})
        self.questions, self.agrees = [], True
        page.on("dialog", self._answer)
        page.goto(address)
        self.wait_for("200 superpixels")

    def _answer(self, dialog):
        self.questions.append(dialog.type)
        if self.agrees:
            dialog.accept()
        else:
            dialog.dismiss()

    def wait_for(self, result):
        self.expect(self.page.get_by_label("Result")).to_have_value(result)

    def wait_for_command(self, pattern):
        self.expect(self.command).to_have_value(re.compile(pattern))

    def upload(self, image_rgb, file):
        Image.fromarray(image_rgb).save(file)
        self.page.locator("input[type=file]").first.set_input_files(file)
        self.wait_for_command(re.escape(file.name))
        height, width = image_rgb.shape[:2]
        self.expect(self.picture).to_have_attribute("src", re.compile(f"/0_0_{height}_{width}.jpg"))
        self.expect(self.picture).to_have_js_property("complete", True)

    def click(self, x, y, button="left"):
        """Click at fractions of the picture. As for a user, whatever lies on top takes the click."""
        self.picture.scroll_into_view_if_needed()
        box = self.picture.bounding_box()
        self.page.mouse.click(box["x"] + x * box["width"], box["y"] + y * box["height"], button=button)

    def drag(self, start, *path, button="left"):
        """Drag through points that are given as in `click`."""
        box, mouse = self.picture.bounding_box(), self.page.mouse
        start, *path = (
            (box["x"] + x * box["width"], box["y"] + y * box["height"]) for x, y in (start, *path)
        )
        mouse.move(*start)
        mouse.down(button=button)
        for point in path:
            mouse.move(*point)
        mouse.up(button=button)

    def upload_video(self, frames, file):
        write_video(pytest.importorskip("av"), file, frames, shape=frames.shape[1:3])
        self.page.locator("#video input[type=file]").set_input_files(file)

    def wait_for_frame(self, frame):
        self.expect(self.picture).to_have_attribute("src", re.compile(rf"/(\d+_){{4}}{frame}.jpg"))
        self.expect(self.picture).to_have_js_property("complete", True)

    def download_masks(self, folder):
        """Unpack the download of a video into a folder, and return its masks (T, H, W)."""
        with self.page.expect_download() as started:
            self.button.click()
        with zipfile.ZipFile(started.value.path()) as archive:
            archive.extractall(folder)
        return read_masks(folder / "masks")

    def rename(self, name):
        self.page.get_by_label("Name").fill(name)
        self.page.get_by_label("Name").press("Enter")

    def load(self, archive):
        with self.page.expect_file_chooser() as opened:
            self.press("Load saved work")
        opened.value.set_files(archive)

    def wait_for_banner(self, text):
        """Wait for a message that needs no scrolling, and make sure that the visualization stays."""
        self.expect(self.banner).to_contain_text(text)
        self.expect(self.banner).to_be_in_viewport(ratio=1)
        self.expect(self.picture).to_have_js_property("naturalWidth", 1000)

    def press(self, name):
        self.page.get_by_role("button", name=name, exact=True).click()

    def choose(self, label):
        self.page.get_by_label(label, exact=True).click()

    def download(self, kind, pattern, folder):
        """Choose a file, wait for its command, and save it under the name that the browser gives it."""
        self.choose("File to download")
        self.page.get_by_role("option", name=kind).click()
        self.wait_for_command(pattern)
        with self.page.expect_download() as started:
            self.button.click()
        started.value.save_as(folder / started.value.suggested_filename)
        return folder / started.value.suggested_filename


def read_masks(folder):
    return np.stack([Image.open(file) for file in sorted(folder.iterdir())])


def iou(mask, other):
    return np.sum(mask & other) / np.sum(mask | other)


@pytest.mark.release
def test_fast_clicks_on_two_touching_objects(page, tmp_path):
    """The upload has characters in its name that Gradio and the browser remove."""
    row, col = np.indices((120, 184))
    truth = (abs(row - 60) < 35) * (abs(col - 92) < 70) * (1 + (col >= 92))
    image_rgb = np.array([(90, 110, 90), (220, 60, 40), (40, 60, 220)], np.uint8)[truth]
    image = tmp_path / "cats! at 10:30 #1.png"
    browser = Browser(page, 1366, 768)
    browser.upload(image_rgb, image)
    for x in (0.2, 0.4, 0.6, 0.8):
        if x == 0.6:
            browser.choose("Negative")  # A new object starts with a positive click nevertheless.
            browser.press("New object")
        browser.click(x, 0.5)
        page.wait_for_timeout(200)
    clicks = ("3[67]", 1), ("7[34]", 1), ("1(09|10)", 2), ("14[67]", 2)  # The column and the object.
    browser.wait_for_command(".*".join(rf"positive:{x},\d+:object {number}" for x, number in clicks))
    browser.wait_for("200 superpixels, object 1, object 2")
    browser.expect(page.get_by_label("Positive")).to_be_checked()
    browser.expect(browser.button).to_have_text("Download cats! at 10_30 #1_cutout.png")
    browser.expect(browser.button).to_be_in_viewport(ratio=1)
    assert page.evaluate("window.scrollY") == 0
    page.get_by_label("Name").fill("cat")
    page.get_by_label("Name").press("Enter")
    browser.wait_for("200 superpixels, object 1, cat")
    for kind in ("mask", "labelme", "COCO"):
        file = browser.download(f"Objects: {kind}", f"--format {kind.lower()}", tmp_path / kind)
        shutil.copy(image, file.parent)
        ((labels,),) = (each.annotations for each in FolderDataset(file.parent))
        assert iou(labels == labels[60, 50], truth == 1) > 0.9
        assert iou(labels == labels[60, 130], truth == 2) > 0.9
    run_command(browser.command.input_value(), tmp_path)
    assert (tmp_path / file.name).read_text() == file.read_text()
    for _ in range(3):  # the name and two clicks
        browser.press("Undo")
    browser.wait_for("200 superpixels, object 1")
    browser.press("Clear")
    browser.wait_for("200 superpixels")
    browser.expect(browser.button).to_have_text(re.compile("overlay.png"))
    browser.press("Undo")
    browser.wait_for("200 superpixels, object 1")


@pytest.mark.release
def test_five_objects_take_at_most_two_mouse_clicks_each(page, tmp_path):
    """The count includes naming the objects, and choosing and downloading the file."""
    row, col = np.indices((160, 240))
    centers = (40, 40), (120, 45), (200, 40), (75, 115), (165, 120)  # (x, y)
    disks = [np.hypot(row - y, col - x) < 18 for x, y in centers]
    image_rgb = np.array([(30, 30, 60), (220, 200, 90)], np.uint8)[sum(disks)]
    browser = Browser(page, 1366, 768)
    browser.upload(image_rgb, tmp_path / "first.png")
    page.evaluate("window.nClicks = 0; addEventListener('mousedown', () => nClicks++, true)")
    page.get_by_label("Name").click()
    page.keyboard.press("ControlOrMeta+a")
    page.keyboard.type("zone 1\n")  # Both shortcuts are letters of this name.
    for x, y in centers:
        browser.click(x / 240, y / 160)
        page.keyboard.press("n")
    browser.wait_for("200 superpixels, zone 1, zone 2, zone 3, zone 4, zone 5")
    mask = np.asarray(Image.open(browser.download("Objects: mask", "--format mask", tmp_path)))
    assert page.evaluate("nClicks") <= 2 * len(disks)
    for number, disk in enumerate(disks, start=1):
        assert iou(mask == number, disk) > 0.9

    page.get_by_role("button", name="Remove Image").first.click()
    browser.upload(image_rgb[::-1], tmp_path / "second.png")
    browser.click(0.5, 0.7)
    browser.wait_for_command("second.png.*:zone 1' --format mask")


def test_negative_clicks_and_keys(page):
    browser = Browser(page, 1366, 768)

    def wait_for_clicks(*kinds):
        clicks = "".join(f"--click '{kind}:[^']*' " for kind in kinds)
        browser.wait_for_command(f"base {clicks}--format")

    browser.click(0.4, 0.4)
    browser.click(0.1, 0.1, "right")
    for number, key in enumerate(("Shift", "Alt", "Control", "Meta")):
        page.keyboard.down(key)
        browser.click(0.2 + 0.1 * number, 0.1)
        page.keyboard.up(key)
    browser.click(0.7, 0.5)
    wait_for_clicks("positive", *5 * ["negative"], "positive")
    page.get_by_label("Name").press("z")  # Keys in a text field are no shortcuts.
    page.get_by_label("Name").press("Enter")
    for key in ("z", "z", "z", "y", "Control+Shift+z", "z", "Control+z", "Meta+z", "Alt+z", "Control+n"):
        page.keyboard.press(key)
    browser.click(0.7, 0.5)
    wait_for_clicks("positive", *3 * ["negative"], "positive")
    browser.expect(page.get_by_label("Result")).to_have_value(re.compile("^200 superpixels, [^,]*$"))


def test_events_within_one_frame_keep_their_order(page):
    """The second event is Safari's Control-click, and the key is N on a Russian keyboard."""
    browser = Browser(page, 1366, 768)
    browser.expect(browser.picture).to_have_js_property("naturalWidth", 1000)
    browser.picture.evaluate("""(image) => {
        const {x, y} = image.getBoundingClientRect();
        for (const offset of [200, 300]) {
            const at = {clientX: x + offset, clientY: y + offset, bubbles: true};
            for (const type of ["pointerdown", "pointerup", "click"])
                image.dispatchEvent(new MouseEvent(type, at));
            for (const type of ["pointerdown", "contextmenu", "pointerup", "click"])
                image.dispatchEvent(new MouseEvent(type, {...at, clientX: x + 20, ctrlKey: true}));
            image.dispatchEvent(new KeyboardEvent("keydown", {key: "\\u0442", code: "KeyN", bubbles: true}));
        }
    }""")
    clicks = (f"--click '{kind}:[0-9,]+:object {n}' " for n in (1, 2) for kind in ("positive", "negative"))
    browser.wait_for_command(f"base {''.join(clicks)}--format")


@pytest.mark.release
def test_finished_objects_stay_when_the_settings_change(page, tmp_path):
    browser = Browser(page, 1366, 768)
    browser.click(0.4, 0.4)
    page.keyboard.press("n")
    browser.wait_for("200 superpixels, object 1")
    before = np.asarray(Image.open(browser.download("Objects: mask", "--format mask", tmp_path)))
    page.get_by_role("button", name="Model and settings").click()
    page.locator("#weights input[type=file]").set_input_files(shipped_weights("fast"))
    page.get_by_label("number input for Superpixels").fill("50")
    browser.wait_for("50 superpixels, object 1")
    browser.click(0.95, 0.5)  # next to the cat
    browser.wait_for("50 superpixels, object 1, object 2")
    after = np.asarray(Image.open(browser.download("Objects: mask", NO_COMMAND, tmp_path)))
    np.testing.assert_array_equal(after == 1, before == 1)


def test_a_click_arrives_while_the_next_picture_loads(page):
    browser, held = Browser(page, 2400, 1300), []  # The window is wider than the picture.
    browser.expect(browser.picture).to_have_js_property("naturalWidth", 1000)
    page.route("**/0_0_300_451.jpg", lambda route: held.append(route))
    with page.expect_request("**/0_0_300_451.jpg"):
        browser.click(0.1, 0.5)
    page.wait_for_timeout(200)
    browser.click(0.9, 0.5)
    browser.wait_for_command("positive:4[45],.*positive:40[56],")
    for route in held:
        route.abort()


@pytest.mark.release
def test_a_picture_that_fails_to_load_takes_no_click_and_loads_again(page):
    browser = Browser(page, 1366, 768)
    browser.expect(browser.picture).to_have_js_property("naturalWidth", 1000)
    for pattern in ("**/0_0_300_451.jpg", "**/page/open?*"):
        page.route(pattern, lambda route: route.abort())
    browser.click(0.1, 0.5)
    browser.expect(page.locator("#notice")).to_be_visible()
    browser.click(0.5, 0.5)
    page.unroute_all()
    browser.expect(browser.picture).to_have_js_property("naturalWidth", 1000)
    browser.click(0.9, 0.5)
    browser.wait_for_command("positive:40[56],")
    assert browser.command.input_value().count("--click") == 2


@pytest.mark.release
def test_superpixels_with_focus_and_depth(page, tmp_path):
    image_rgb = make_quadrants(184, 120)[0]  # The picture of this tall image has margins at its sides.
    depth = 1000 + 500 * (np.hypot(*(np.indices((184, 120)) - 60)) < 35).astype(np.uint16)
    Image.fromarray(depth).save(tmp_path / "depth.png")
    browser = Browser(page, 1366, 768)
    browser.upload(image_rgb, tmp_path / "image.png")
    count = page.get_by_label("number input for Superpixels")
    count.fill("50")
    count.press("Enter")
    browser.wait_for("50 superpixels")
    browser.choose("Focus")
    box = browser.picture.bounding_box()
    browser.click(0.5 - 30 / 184 * box["height"] / box["width"], 0.25)
    browser.wait_for_command("--focus (29|30),(45|46) ")
    browser.press("Undo")
    browser.wait_for("50 superpixels")
    page.locator("#second input[type=file]").set_input_files(tmp_path / "depth.png")
    browser.wait_for("50 superpixels, RGB + depth")
    segmenter = Segmenter.from_checkpoint(shipped_weights("base"))
    with_depth = np.load(browser.download("Superpixels: label map", "--extra .*--save_labels", tmp_path))
    np.testing.assert_array_equal(with_depth, segmenter(image_rgb, 50, extra=depth).labels)
    browser.choose("RGB")
    browser.wait_for("50 superpixels")
    rgb_only = np.load(browser.download("Superpixels: label map", "--save_labels", tmp_path))
    np.testing.assert_array_equal(rgb_only, segmenter(image_rgb, 50).labels)
    assert not np.array_equal(with_depth, rgb_only)


@pytest.mark.release
def test_depth_and_its_error_end_with_their_image(page, tmp_path):
    depth = np.pad(np.uint8(90 + 20 * make_quadrants(40, 72)[1]), 10)
    Image.fromarray(depth).save(tmp_path / "holes.png")
    Image.fromarray(depth[:, :40]).save(tmp_path / "depth.png")
    browser, error, requests = Browser(page, 1366, 768), page.locator("#banner p"), []
    browser.upload(make_quadrants()[0], tmp_path / "first.png")
    page.locator("#second input[type=file]").set_input_files(tmp_path / "holes.png")
    browser.wait_for("200 superpixels, RGB + depth")
    browser.choose(HOLES_LABEL)
    browser.wait_for_command("--extra_missing 0")
    browser.choose("RGB")  # A comparison is not a choice.
    browser.wait_for("200 superpixels")
    browser.choose("RGB + depth")
    browser.wait_for("200 superpixels, RGB + depth")

    browser.upload(make_quadrants(seed=2)[0], tmp_path / "other.png")
    browser.wait_for("200 superpixels")
    page.locator("#second input[type=file]").set_input_files(tmp_path / "depth.png")
    browser.wait_for_banner("depth.png")

    page.on("request", lambda request: requests.append(request.post_data_buffer or b""))
    browser.upload(make_quadrants(seed=1)[0], tmp_path / "second.png")
    browser.wait_for("200 superpixels")
    browser.expect(error).to_be_hidden()
    browser.expect(page.get_by_label("RGB", exact=True)).to_be_checked()
    browser.expect(page.locator("#second")).not_to_contain_text("depth")
    assert not [body for body in requests if b"second.png" in body and b"depth.png" in body]


@pytest.mark.release
def test_a_name_with_accents_is_drawn(page):
    """Letters that the font lacks would all be the same box."""
    browser, visualizations = Browser(page, 1366, 768), set()
    browser.click(0.4, 0.4)
    browser.wait_for("200 superpixels, object 1")
    for name in ("Käfer", "Kåfer"):
        page.get_by_label("Name").fill(name)
        page.get_by_label("Name").press("Enter")
        browser.wait_for(f"200 superpixels, {name}")
        visualizations.add(page.request.get(browser.picture.get_attribute("src")).body())
    page.wait_for_timeout(500)
    assert len(visualizations) == 2


@pytest.mark.release
def test_a_small_object_on_a_phone(page, tmp_path):
    """It is selected in a zoomed view, and keeps its position in the whole image."""
    row, col = np.indices((360, 540))
    is_disk = np.hypot(row - 250, col - 400) < 7
    browser = Browser(page, 390, 844)
    browser.upload(np.array([(90, 110, 90), (135, 120, 70)], np.uint8)[1 * is_disk], tmp_path / "a.bmp")
    browser.choose("Zoom")
    browser.click(400 / 540, 250 / 360)
    browser.expect(browser.picture).to_have_js_property("naturalHeight", 948)  # The view is 135x128.
    browser.choose("Positive")
    browser.click(0.5, 0.5)
    browser.wait_for("200 superpixels, object 1")
    browser.press("Zoom out")
    browser.expect(browser.picture).to_have_js_property("naturalHeight", 667)
    file = browser.download("Objects: mask", "--format mask", tmp_path)
    assert file.name == "a.png"
    assert iou(np.asarray(Image.open(file)) == 1, is_disk) > 0.9
    page.get_by_text("Moving gravel").click()
    browser.wait_for("200 superpixels, RGB + flow")
    for section in ("Model and settings", "Superpixel overlay", "Train on your objects"):
        page.get_by_role("button", name=section).first.click()
    assert page.evaluate("document.documentElement.scrollWidth") == 390
    page.get_by_role("button", name="Remove Image").first.click()
    browser.wait_for("Upload an image or a video.")
    browser.expect(browser.button).to_be_disabled()


@pytest.mark.release
def test_two_objects_are_propagated_and_corrected(page, tmp_path):
    """The correction adds a square to the second object, which started in a later frame than the first."""
    frames, truth = make_two_disks(6)
    browser, keyframes = Browser(page, 1280, 720), page.locator("#keyframes label")
    browser.upload_video(frames, tmp_path / "my clip!.mp4")
    browser.wait_for("Click an object.")
    browser.press("Propagate")
    browser.expect(page.get_by_label("Warning")).to_have_value("Click an object first.")
    browser.click(30 / 160, 30 / 96)
    for key in ("n", "ArrowLeft", "ArrowRight", "ArrowRight", "ArrowRight", "ArrowLeft"):
        page.keyboard.press(key)
    browser.wait_for_frame(2)
    browser.click(124 / 160, 68 / 96)
    browser.press("Propagate")
    browser.wait_for("6 masks of object 1, object 2.")
    browser.expect(keyframes).to_have_text(["0", "2"])
    for control in (browser.button, page.locator("#frame"), page.locator("#player")):
        browser.expect(control).to_be_in_viewport(ratio=1)
    page.wait_for_function("() => document.querySelector('#player video').currentTime > 0")
    before = browser.download_masks(tmp_path / "before")
    assert min(iou(before[idx] == label, truth[idx] == label) for idx in range(6) for label in (1, 2)) > 0.85

    page.get_by_label("number input for Frame").fill("4")
    browser.wait_for_frame(4)
    browser.click(130 / 160, 20 / 96)
    browser.wait_for("object 1, object 2. Press Propagate.")
    browser.expect(browser.button).to_be_disabled()
    browser.expect(keyframes).to_have_text(["0", "2", "4"])
    browser.press("Propagate")
    browser.wait_for("6 masks of object 1, object 2.")
    after = browser.download_masks(tmp_path)
    assert iou(after[4] == 2, truth[4] >= 2) > 0.85
    assert (after[5][truth[5] == 3] == 2).mean() > 0.85
    np.testing.assert_array_equal(after[4, 45:] == 2, before[4, 45:] == 2)
    assert [file.stem for file in sorted(tmp_path.glob("keyframes/*.png"))] == ["00000", "00002", "00004"]
    assert (tmp_path / "overlay.mp4").exists()
    run_command(browser.command.input_value(), tmp_path)
    np.testing.assert_array_equal(read_masks(tmp_path / "propagated/masks"), after)
    browser.expect(page.locator(".command")).to_contain_text("unpacked download")

    keyframes.first.click()
    browser.wait_for_frame(0)
    page.keyboard.press("z")
    browser.wait_for_frame(4)
    browser.expect(keyframes).to_have_text(["0", "2"])
    np.testing.assert_array_equal(browser.download_masks(tmp_path / "undone"), before)
    page.get_by_role("button", name="Model and settings").click()
    page.locator("#weights input[type=file]").set_input_files(shipped_weights("composite"))
    browser.wait_for(re.compile("outdated.*Press Propagate"))
    browser.expect(browser.button).to_be_disabled()


def test_one_button_adds_the_moving_objects_to_the_annotations(page, tmp_path):
    """One disk is clicked, and the other one is found. A further click adds the still square to it."""
    frames, truth = make_two_disks(4)
    browser = Browser(page, 1280, 720)
    browser.upload_video(frames, tmp_path / "clip.mp4")
    browser.wait_for("Click an object.")
    browser.click(30 / 160, 30 / 96)
    browser.press("Find moving objects")
    browser.wait_for("4 masks of object 1, object 2.")
    found = browser.download_masks(tmp_path / "found")
    assert min(iou(found[idx] == label, truth[idx] == label) for idx in range(4) for label in (1, 2)) > 0.85
    browser.press("Find moving objects")
    browser.expect(page.get_by_label("Warning")).to_have_value("No further moving object was found.")

    browser.click(130 / 160, 20 / 96)
    browser.wait_for("object 1, object 2. Press Propagate.")
    browser.press("Propagate")
    browser.wait_for("4 masks of object 1, object 2.")
    corrected = browser.download_masks(tmp_path)
    assert iou(corrected[0] == 2, truth[0] >= 2) > 0.85
    assert min(iou(corrected[idx] == 2, truth[idx] >= 2) for idx in range(4)) > 0.85
    np.testing.assert_array_equal(corrected == 1, found == 1)
    browser.wait_for_command("--labels annotation.json")

    for button, table in (("Merge into", [0, 1, 1]), ("Delete", [0, 1, 0])):
        browser.press(button)
        browser.press("Propagate")
        browser.wait_for("4 masks of object 1.")
        np.testing.assert_array_equal(browser.download_masks(tmp_path / button), np.take(table, corrected))
        assert (tmp_path / button / "class_names.txt").read_text().split() == ["_background_", "object"]
        browser.press("Undo")
        browser.wait_for("4 masks of object 1, object 2.")


def test_a_download_is_continued_and_a_double_click_deletes_one_object(page, tmp_path):
    frames, _ = make_two_disks(4)
    browser = Browser(page, 1280, 720)
    browser.upload_video(frames, tmp_path / "clip.mp4")
    browser.wait_for("Click an object.")
    browser.press("Find moving objects")
    browser.wait_for("4 masks of object 1, object 2.")
    page.get_by_label("Name").fill("Boeing 747")
    page.get_by_label("Name").press("Enter")
    browser.wait_for("4 masks of object 1, Boeing 747.")
    saved = browser.download_masks(tmp_path / "saved")
    archive = shutil.make_archive(tmp_path / "work", "zip", tmp_path, "saved")  # with the enclosing folder
    browser.rename("unsaved")
    browser.wait_for("4 masks of object 1, unsaved.")
    browser.agrees = False
    browser.load(archive)
    wait_until(lambda: page.wait_for_timeout(1) or browser.questions == ["confirm"])
    browser.wait_for("4 masks of object 1, unsaved.")
    browser.agrees = True
    (tmp_path / "damaged.zip").write_text("This is not a ZIP file.")
    browser.load(tmp_path / "damaged.zip")
    browser.wait_for_banner("damaged.zip is not a readable")
    browser.load(archive)
    browser.wait_for_banner("Loaded 2 objects.")
    browser.wait_for("4 masks of object 1, Boeing 747.")
    browser.expect(page.locator("#progress")).to_be_hidden()
    assert page.evaluate(
        "dispatchEvent(new Event('beforeunload', {cancelable: true}))"
    )  # Nothing is unsaved.
    page.locator("#delete").dblclick()
    browser.press("Propagate")
    browser.wait_for("4 masks of Boeing 747.")
    np.testing.assert_array_equal(browser.download_masks(tmp_path / "later"), saved * (saved == 2))


@pytest.mark.release
def test_the_chosen_format_and_merge_target_hold_and_a_cutout_saves_no_work(page, tmp_path):
    browser = Browser(page, 1366, 768)
    browser.upload(make_two_disks(1)[0][0], tmp_path / "disks.png")
    for x, y in (30, 30), (130, 68), (130, 20):
        page.keyboard.press("n")
        browser.click(x / 160, y / 96)
    browser.wait_for("200 superpixels, object 1, object 2, object 3")
    browser.choose("Object to merge into")
    page.get_by_role("option", name="object 2").click()
    page.get_by_label("Name").fill("Boeing 747")
    page.get_by_label("Name").press("Enter")
    browser.wait_for("200 superpixels, object 1, object 2, Boeing 747")
    browser.expect(page.get_by_label("Object to merge into")).to_have_value("object 2")

    browser.download("Objects: cut-out PNG", "--format cutout", tmp_path)
    browser.agrees = False
    page.get_by_role("button", name="Remove Image").first.click()
    assert browser.questions == ["confirm"]
    shapes = json.loads(browser.download("Objects: labelme", "--format labelme", tmp_path).read_text())[
        "shapes"
    ]
    assert (shapes[2]["label"], shapes[2]["description"]) == ("Boeing", "Boeing 747")
    browser.choose("File to download")
    page.get_by_role("option", name="Objects: COCO").click()
    with page.expect_download() as started:
        page.evaluate("document.querySelector('button.download').click()")  # before the answer arrives
    assert json.loads(started.value.path().read_text())["annotations"][2]["name"] == "Boeing 747"


def test_a_video_belongs_to_its_visitor(page, server_folder, tmp_path):
    """Its propagation can be cancelled, and its files and its graph end with the visit or the next file."""

    def wait_for_open_videos(expected):
        wait_until(lambda: len(list(server_folder.glob("*/*/frames"))) == expected)

    frames = np.tile(make_two_disks(10)[0], (20, 1, 1, 1))
    first, second = Browser(page, 1280, 720), Browser(page.context.new_page(), 1280, 720)
    for browser in (first, second):
        browser.upload_video(frames, tmp_path / "clip.mp4")
        browser.wait_for("Click an object.")
    wait_for_open_videos(2)
    first.click(30 / 160, 30 / 96)
    first.press("Propagate")
    first.expect(page.locator("#progress")).to_contain_text("Building the graph")
    page.keyboard.press("n")
    first.click(130 / 160, 68 / 96)
    first.wait_for("object 1, object 2. Press Propagate.")  # A click does not wait for the graph.
    first.press("Cancel")
    first.expect(page.get_by_label("Warning")).to_have_value("The propagation was cancelled.")
    second.page.keyboard.press("ArrowRight")
    second.wait_for_frame(1)
    second.wait_for("Click an object.")
    second.page.close()
    wait_for_open_videos(1)
    first.press("Propagate")
    first.expect(page.locator("#progress")).to_contain_text("Building the graph")
    first.upload(frames[0], tmp_path / "image.png")
    first.wait_for("200 superpixels")
    first.expect(page.locator("#frame")).to_be_hidden()
    wait_for_open_videos(0)
    (tmp_path / "damaged.mp4").write_bytes((tmp_path / "clip.mp4").read_bytes()[:3000])
    page.locator("#video input[type=file]").set_input_files(tmp_path / "damaged.mp4")
    first.expect(page.get_by_label("Result")).to_have_value(re.compile(r"^damaged.mp4 is [^\n]*$"))
    wait_for_open_videos(0)


@pytest.mark.release
def test_a_dropped_connection_changes_nothing(context, tmp_path):
    """It drops before a request, and before the answers to an Undo, a stroke and a propagation arrive."""
    frames, truth = make_two_disks(4)

    def annotate(browser, folder, interruption):
        browser.upload_video(frames, tmp_path / "my $HOME; clip.mp4")
        browser.wait_for("Click an object.")
        browser.click(30 / 160, 30 / 96)
        browser.press("Propagate")
        browser.wait_for("4 masks of object 1.")
        browser.page.get_by_label("number input for Frame").fill("2")
        browser.wait_for_frame(2)
        browser.click(130 / 160, 20 / 96)
        browser.click(0.5, 0.9)
        browser.wait_for("object 1. Press Propagate.")
        with interruption("undo"):
            browser.press("Undo")
        with interruption(None):
            browser.press("New object")
        browser.expect(browser.picture).to_have_js_property("naturalWidth", 1000)
        with interruption("mark"):
            browser.drag((118 / 160, 68 / 96), (130 / 160, 68 / 96))
        with interruption("propagate"):
            browser.press("Propagate")
        browser.wait_for("4 masks of object 1, object 2.")
        return browser.download_masks(folder)

    @contextmanager
    def drop_connection(handler):
        ids = {each["api_name"]: each["id"] for each in page.evaluate("gradio_config.dependencies")}
        relay.cut(after=handler and b'"fn_index":%d,' % ids[handler])
        yield
        browser.expect(page.locator("#notice")).to_contain_text("cannot be reached")
        relay.restore()
        browser.expect(page.locator("#notice")).to_be_hidden()

    with Relay(PORT) as relay, context.new_page() as page:
        browser = Browser(page, 1280, 720, f"http://127.0.0.1:{relay.port}/")
        expected = annotate(browser, tmp_path / "undisturbed", nullcontext)
        page.locator("#video").get_by_label("Clear").click()
        browser.wait_for("Upload an image or a video.")
        masks = annotate(browser, tmp_path, drop_connection)
        command = browser.command.input_value()
    assert browser.questions == []
    np.testing.assert_array_equal(masks, expected)
    assert iou(masks[2] == 1, np.isin(truth[2], (1, 3))) > 0.85
    assert (masks[2, 68, 119:130] == 2).all()
    assert (tmp_path / "class_names.txt").read_text() == "_background_\nobject\nobject\n"
    run_command(command, tmp_path)
    assert np.mean(read_masks(tmp_path / "propagated/masks") == masks) > 0.999


def test_a_download_has_the_name_that_was_just_typed(page, tmp_path):
    browser = Browser(page, 1280, 720)
    browser.upload_video(make_two_disks(2)[0], tmp_path / "clip.mp4")
    browser.wait_for("Click an object.")
    browser.wait_for_frame(0)
    browser.expect(page.locator("#clear")).to_have_text("Clear all frames")
    browser.click(30 / 160, 30 / 96)
    browser.press("Propagate")
    browser.wait_for("2 masks of object 1.")
    for typed, category in {"rider": "rider", " red  fish 2": "red fish", "": "red fish"}.items():
        page.locator("#rename input").fill(typed)
        browser.download_masks(tmp_path)
        assert (tmp_path / "class_names.txt").read_text() == f"_background_\n{category}\n"


def test_strokes_paint_the_superpixels_on_the_screen(page, tmp_path):
    browser = Browser(page, 1366, 1000)
    page.get_by_role("button", name="Superpixel overlay").click()
    level = page.get_by_label("number input for Merge down to")
    level.click()  # Unlike `fill`, this waits for the field to be drawn. Until then, Gradio resets its value.
    level.fill("20")
    labels = np.load(browser.download("Superpixels: label map", "--level 20 --format labels", tmp_path))
    browser.drag((200.5 / 451, 150.5 / 300), (1.1, 150.5 / 300))  # It leaves the image.
    browser.drag((300.5 / 451, 100.5 / 300), (300.5 / 451, 200.5 / 300), button="right")
    browser.wait_for("20 superpixels, object 1")
    browser.choose("File to download")
    page.get_by_role("option", name="Objects: mask").click()
    browser.expect(browser.button).to_have_text("Download cat.png")
    mask = Image.open(browser.download("Objects: mask", NO_COMMAND_FOR_STROKES, tmp_path))
    np.testing.assert_array_equal(
        mask, np.isin(labels, np.setdiff1d(labels[150, 200:], labels[100:201, 300]))
    )


def test_the_page_asks_before_it_discards_work_and_says_if_it_is_gone(page, tmp_path):
    browser, frames = Browser(page, 1366, 768), make_two_disks(2)[0]
    browser.agrees = False
    browser.click(0.4, 0.4)
    browser.wait_for("200 superpixels, object 1")
    browser.download("Superpixels: label map", "--save_labels", tmp_path)  # It lacks the object.
    page.get_by_text("Moving gravel").click()
    browser.press("Remove Image")
    browser.press("Upload file")
    page.locator(".source img").dispatch_event("drop")
    browser.upload_video(frames, tmp_path / "clip.mp4")
    with page.expect_event("dialog"):
        page.evaluate("location.reload()")
    with page.expect_request_finished(lambda request: "/page/open" in request.url) as report:
        browser.download("Objects: mask", "cat.jpg.*--format mask", tmp_path)
    browser.upload_video(frames, tmp_path / "clip.mp4")
    browser.wait_for("Click an object.")
    assert browser.questions == [*5 * ["confirm"], "beforeunload"]

    browser.wait_for_frame(0)
    browser.click(30 / 160, 30 / 96)
    page.locator("#video").get_by_label("Clear").click()
    page.locator(".source input[type=file]").set_input_files(cli.REPO_ROOT / "demo/cat.jpg")
    browser.wait_for("object 1. Press Propagate.")
    assert browser.questions[6:] == 2 * ["confirm"]

    page.request.post(report.value.url.replace("/page/open", "/page/closed"))
    browser.press("Propagate")
    browser.expect(page.locator("#notice")).to_contain_text("The work of this page is gone")


@pytest.mark.release
def test_undo_and_redo_take_a_rename_as_a_step(page, tmp_path):
    browser = Browser(page, 1366, 768)
    browser.upload(make_two_disks(1)[0][0], tmp_path / "disks.png")
    for name, (x, y) in {"cup": (130, 20), "tin": (30, 30), "bowl": (130, 68)}.items():
        page.keyboard.press("n")
        browser.click(x / 160, y / 96)
        browser.wait_for(re.compile(r"\d$"))
        browser.rename(name)
        browser.wait_for(re.compile(f"{name}$"))
    browser.press("Delete")
    browser.wait_for("200 superpixels, cup, tin")
    browser.rename("bowl")
    browser.wait_for("200 superpixels, cup, bowl")
    for button, names in (("Undo", "tin"), ("Undo", "tin, bowl"), ("Redo", "tin"), ("Redo", "bowl")):
        browser.press(button)
        browser.wait_for(f"200 superpixels, cup, {names}")
    for _ in range(2):
        browser.press("Undo")
    browser.wait_for("200 superpixels, cup, tin, bowl")
    browser.choose("Object to merge into")
    page.get_by_role("option", name="tin").click()
    browser.press("Merge into")
    browser.wait_for("200 superpixels, cup, tin")
    browser.press("Undo")
    browser.wait_for("200 superpixels, cup, tin, bowl")
    browser.expect(page.get_by_label("Object to merge into")).to_have_value("tin")

    browser.download("Objects: mask", "--format mask", tmp_path)  # It lacks the names.
    browser.agrees = False
    page.get_by_role("button", name="Remove Image").first.click()
    assert browser.questions == ["confirm"]


@pytest.mark.release
def test_an_object_that_is_painted_over_leaves_the_list(page, tmp_path):
    browser, options = Browser(page, 1366, 768), page.get_by_role("option")
    browser.upload(make_two_disks(1)[0][0], tmp_path / "disks.png")
    browser.drag((0.5, 0.5), (0.52, 0.5))
    page.keyboard.press("n")
    browser.wait_for("200 superpixels, object 1")
    browser.drag((0.4, 0.5), (0.6, 0.5))
    browser.wait_for("200 superpixels, object 2")
    browser.choose("Object")
    browser.expect(options).to_have_text([re.compile("object 2")])
    browser.press("Undo")
    browser.wait_for("200 superpixels, object 1")
    browser.choose("Object")
    browser.expect(options).to_have_text([re.compile("object 1"), re.compile("object 2")])


@pytest.mark.release
def test_an_object_without_pixels_is_gone_from_an_image(page, tmp_path):
    browser, kind = Browser(page, 1366, 768), page.get_by_label("File to download")
    browser.upload(make_two_disks(1)[0][0], tmp_path / "disks.png")
    for name in ("eye", "face"):
        browser.press("New object")
        browser.drag((0.4, 0.5), (0.6, 0.5))
        browser.rename(name)
        browser.wait_for(f"200 superpixels, {name}")
    browser.rename("eye")
    browser.wait_for("200 superpixels, eye")
    assert np.unique(Image.open(browser.download("Objects: mask", "strokes", tmp_path))).tolist() == [0, 1]
    browser.press("Delete")
    browser.wait_for("200 superpixels")
    browser.expect(page.get_by_label("Name")).to_have_value("eye 1")
    browser.expect(kind).to_have_value("Superpixels: overlay")
    browser.drag((0.4, 0.5), (0.6, 0.5))
    browser.wait_for("200 superpixels, eye 1")
    for button, expected in (("right", "overlay"), ("left", "mask")):
        browser.drag((0.4, 0.5), (0.6, 0.5), button=button)
        browser.expect(kind).to_have_value(re.compile(expected))
        browser.expect(browser.button).to_have_text(re.compile("overlay" if button == "right" else "disks.0"))


@pytest.mark.release
def test_a_focus_click_keeps_the_download_and_another_download_ends_an_error(page, tmp_path):
    browser = Browser(page, 1366, 768)
    browser.upload(make_two_disks(1)[0][0], tmp_path / "disks.png")
    browser.click(30 / 160, 30 / 96)
    browser.wait_for("200 superpixels, object 1")
    (tmp_path / "notes.mp4").write_text("This is not a video.")
    page.locator("#video input[type=file]").set_input_files(tmp_path / "notes.mp4")
    browser.wait_for_banner("notes.mp4")
    browser.download("Superpixels: label map", "save_labels", tmp_path)
    browser.expect(browser.banner).to_be_hidden()
    browser.choose("Focus")
    browser.click(130 / 160, 68 / 96)
    browser.wait_for_command("--focus.*save_labels")


@pytest.mark.release
def test_the_page_names_a_takeover_and_forgets_an_erased_object(page, tmp_path):
    browser, stroke = Browser(page, 1366, 768), ((0.05, 0.9), (0.2, 0.9))
    browser.upload_video(make_two_disks(5)[0], tmp_path / "clip.mp4")
    browser.wait_for("Click an object.")
    for frame, name in ((0, "woman"), (3, "<b>pram")):
        page.locator("#frame input[type=number]").fill(str(frame))
        browser.wait_for_frame(frame)
        browser.press("New object")
        browser.click((30 + 3 * frame) / 160, 30 / 96)
        browser.rename(name)
        browser.wait_for(re.compile(f"{name}. Press Propagate."))
    browser.press("Propagate")
    warning = re.compile("woman keeps the pixels that <b>pram also claims.* frame 3")
    browser.expect(page.get_by_label("Warning")).to_have_value(warning)
    assert np.mean(browser.download_masks(tmp_path / "both")[:, 30, 36] == 1) == 4 / 5

    browser.press("Delete")
    browser.press("New object")
    browser.drag(*stroke)
    browser.rename("ghost")
    browser.press("Propagate")
    browser.wait_for("5 masks of woman, ghost.")
    browser.drag(*stroke, button="right")
    browser.press("Propagate")
    browser.wait_for("5 masks of woman.")
    browser.expect(page.get_by_label("Object", exact=True)).to_have_value("woman")
    browser.download_masks(tmp_path / "one")
    assert json.loads((tmp_path / "one/object_names.json").read_text()) == {"1": "woman"}
    assert "ghost" not in (tmp_path / "one/class_names.txt").read_text()
    assert Image.open(tmp_path / "one/masks/00000.png").convert("RGB").getpixel((30, 30)) == (255, 127, 127)
    browser.load(shutil.make_archive(tmp_path / "one", "zip", tmp_path / "one"))
    browser.wait_for_banner("Loaded 1 object.")


@pytest.mark.release
def test_a_download_has_the_number_that_was_just_typed(page, tmp_path):
    browser, count = Browser(page, 1366, 768), page.get_by_label("number input for Superpixels")
    browser.download("Superpixels: label map", "--save_labels", tmp_path)
    count.fill("35")
    browser.wait_for("35 superpixels")
    with page.expect_download() as started:
        count.evaluate("""(field) => {
            field.value = "350";
            field.dispatchEvent(new Event("input", {bubbles: true}));
            document.querySelector("button.download").click();
        }""")
    assert np.load(started.value.path()).max() + 1 == 350
    count.fill("")
    count.press_sequentially("120", delay=200)
    with page.expect_download() as started:
        browser.button.click()
    assert np.load(started.value.path()).max() + 1 == 120


def test_a_download_waits_beyond_the_error_for_a_partly_typed_number(page, tmp_path):
    browser, count = Browser(page, 1366, 768), page.get_by_label("number input for Superpixels")
    browser.download("Superpixels: label map", "--save_labels", tmp_path)
    with page.expect_download() as started:
        # The number is completed, and Download is pressed, while the answer for its first digit is under way.
        count.evaluate("""(field) => {
            const type = (value) => {
                field.value = value;
                field.dispatchEvent(new Event("input", {bubbles: true}));
            };
            const send = window.fetch;
            let nUpdates = 0;
            window.fetch = async (address, options) => {
                if (options?.body?.includes?.('"boundaries"')) {
                    if (++nUpdates === 1) {
                        type("90");
                        document.querySelector("button.download").click();
                    } else {  // The server is slow.
                        window.connection.nPending += 1;
                        await new Promise((resolve) => setTimeout(resolve, 300));
                        window.connection.nPending -= 1;
                    }
                }
                return send(address, options);
            };
            type("9");
        }""")
    assert np.load(started.value.path()).max() + 1 == 90


def test_an_error_is_visible_and_keeps_the_image_and_the_chosen_input(page, tmp_path):
    browser, frames = Browser(page, 1366, 650), make_two_disks(2)[0][..., 0]  # Gray suggests a depth map.
    browser.upload(frames[0], tmp_path / "first.png")
    browser.choose("RGB + flow")
    browser.wait_for_banner("Upload the next frame")
    Image.fromarray(frames[1]).save(tmp_path / "gray.png")
    page.locator("#second input[type=file]").set_input_files(tmp_path / "gray.png")
    browser.wait_for("200 superpixels, RGB + flow")
    browser.expect(browser.banner).to_be_hidden()
    browser.click(30 / 160, 30 / 96)
    browser.wait_for("200 superpixels, RGB + flow, object 1")

    damaged = tmp_path / "<b>{{damaged}}.mp4"
    damaged.write_text("This is not a video.")
    page.locator("#video input[type=file]").set_input_files(damaged)
    browser.wait_for_banner("damaged")
    browser.expect(page.locator("#second")).to_contain_text("gray")
    browser.rename("superpixel")
    browser.wait_for("200 superpixels, RGB + flow, superpixel")
    browser.choose("File to download")
    page.get_by_role("option", name="Objects: labelme").click()
    browser.wait_for_banner("Choose another name")
    browser.rename("disk")
    browser.wait_for("200 superpixels, RGB + flow, disk")
    page.get_by_role("button", name="Model and settings").click()
    page.locator("#weights input[type=file]").set_input_files(shutil.copy(damaged, tmp_path / "wrong.pth"))
    browser.wait_for_banner("wrong.pth")


@pytest.mark.release
def test_a_damaged_image_does_not_close_the_video(page, tmp_path):
    browser = Browser(page, 390, 844)
    browser.upload_video(make_two_disks(2)[0], tmp_path / "clip.mp4")
    browser.wait_for("Click an object.")
    browser.wait_for_frame(0)
    browser.click(30 / 160, 30 / 96)
    browser.wait_for("object 1. Press Propagate.")
    (tmp_path / "damaged.png").write_text("This is not an image.")
    page.locator(".source input[type=file]").set_input_files(tmp_path / "damaged.png")
    browser.wait_for_banner("damaged.png is not a readable image")
    browser.expect(page.locator("#video")).to_contain_text("clip")
    browser.press("Propagate")
    browser.wait_for("2 masks of object 1.")
    browser.expect(browser.banner).to_be_hidden()


def test_each_field_checks_a_file_on_its_own(page, tmp_path):
    browser, image_rgb = Browser(page, 1366, 768), make_two_disks(2)[0][0]
    video_field, first, second = (
        page.locator("#video input[type=file]"),
        tmp_path / "a.jpg",
        tmp_path / "b.jpg",
    )
    Image.fromarray(image_rgb).save(first)
    video_field.set_input_files(first)
    browser.wait_for_banner("a.jpg has only one frame")
    browser.upload(image_rgb, first)
    browser.expect(browser.banner).to_be_hidden()

    browser.upload(image_rgb, second)
    browser.click(30 / 160, 30 / 96)
    browser.wait_for("200 superpixels, object 1")
    for file in (second, first):
        video_field.set_input_files(file)
        browser.wait_for_banner(f"{file.name} has only one frame")
        browser.expect(page.locator(".source img")).to_have_attribute("src", re.compile("b.jpg"))
    browser.rename("disk")
    browser.wait_for("200 superpixels, disk")


def test_an_interrupted_upload_is_removed(server_folder):
    def find_uploads():
        with suppress(FileNotFoundError):
            return [
                file
                for file in server_folder.glob("*/tmp*")
                if file.is_file() and file.stat().st_size > 10**5
            ]

    start = b'--b\r\nContent-Disposition: form-data; name="files"; filename="a.mp4"\r\n\r\n'
    headers = {"Content-Type": "multipart/form-data; boundary=b", "Content-Length": "1000000"}
    with closing(http.client.HTTPConnection("127.0.0.1", PORT)) as connection:
        connection.request("POST", "/gradio_api/upload", start + bytes(500_000), headers)
        wait_until(find_uploads)
    wait_until(lambda: find_uploads() == [])


def test_closing_the_terminal_removes_the_files_of_a_page_on_the_ipv6_loopback(tmp_path):
    try:
        with socket.socket(socket.AF_INET6) as free:
            free.bind(("::1", 0))
            host, port = "::1", free.getsockname()[1]
    except OSError:  # The machine has no IPv6.
        host, port = "127.0.0.1", PORT + 1
    command = [sys.executable, cli.REPO_ROOT / "demo_app.py", f"--host={host}", f"--port={port}"]
    options = {"env": os.environ | {"TMPDIR": str(tmp_path)}, "stdout": subprocess.PIPE}
    before = signal.signal(signal.SIGHUP, signal.SIG_DFL)  # The tests may run under nohup.
    with subprocess.Popen(command, stderr=subprocess.STDOUT, **options) as server:
        try:
            assert server.stdout.readline().startswith(b"page at")
            assert list(tmp_path.glob("superpixels_page_*"))
            server.send_signal(signal.SIGHUP)
            assert server.wait(60) == 128 + signal.SIGHUP
        finally:
            signal.signal(signal.SIGHUP, before)
            server.kill()
    assert not list(tmp_path.glob("superpixels_page_*"))
