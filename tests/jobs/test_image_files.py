"""Folders, patterns and lists of images: which are segmented, and what their outputs are called."""

import json
import os
import shutil
import signal
import subprocess
import sys
import threading
import time

import numpy as np
import pytest
import torch
from PIL import ExifTags, Image

import inference_base_model
from helpers import full_disk, make_quadrants
from lib import cli
from lib.jobs import image_files
from lib.jobs.options import ImageOptions
from lib.runtime import threads
from lib.runtime.errors import InputError, RunError
from lib.segmentation.segmenter import Segmenter


@pytest.fixture
def photos(tmp_path, monkeypatch, caplog):
    """Make a folder with five images of two sizes, two of them in subfolders, and files to ignore."""
    caplog.set_level("INFO")
    monkeypatch.chdir(tmp_path)
    folder = tmp_path / "photos"
    (folder / "trip" / "day 1").mkdir(parents=True)
    (folder / ".cache").mkdir()
    for seed, name in enumerate(["a.png", "b.jpg", "c.PNG", "trip/d.png", "trip/day 1/e.png"]):
        Image.fromarray(make_quadrants(48 if seed == 3 else 60, 92, seed=seed)[0]).save(folder / name)
    shutil.copy(folder / "a.png", folder / ".cache" / "hidden.png")
    (folder / "notes.txt").write_text("no image")
    return folder


def segment(*argv):
    """Run the script without a network, because that is fast."""
    return inference_base_model.main(["--base_model_weights=none", "--nspix=24", "--device=cpu", *argv])


def files_below(folder):
    return sorted(str(file.relative_to(folder)) for file in folder.rglob("*") if file.is_file())


ALL = ["a", "b", "c", "trip/d", "trip/day 1/e"]


def test_outputs_mirror_the_folder(photos, tmp_path, caplog):
    argv = ["--image=photos", "--out=photos/overlays", "--save_labels=l/{name}_l.png"]
    summary = segment(*argv, "--batchsize=2")
    assert (summary.n_done, summary.n_failed) == (5, 0)
    assert files_below(photos / "overlays") == [f"{name}.png" for name in ALL]
    assert files_below(tmp_path / "l") == sorted(f"{name}_l.png" for name in ALL)
    assert "5 images segmented, 0 skipped, 0 failed" in caplog.text
    together = np.asarray(Image.open("l/b_l.png"))
    segment("--image=photos/b.jpg", "--out=b.png", "--save_labels=b_l.png")
    np.testing.assert_array_equal(np.asarray(Image.open("b_l.png")), together)
    (photos / "overlays" / "b.png").unlink()
    summary = segment(*argv, "--skip_existing")  # overlays below the folder are no images
    assert (summary.n_done, summary.n_skipped) == (1, 4)


def test_runs_that_share_a_folder_take_no_image_twice(photos, monkeypatch):
    """A run looks for the files of an image; before it goes on, another run writes them."""
    exists, others = os.path.exists, []

    def run():
        return segment("photos", "--out=o", "--skip_existing")

    def exists_on_slow_drive(path):
        answer = exists(path)
        if not others:
            others.append(None)
            others.append(run())
        return answer

    monkeypatch.setattr(os.path, "exists", exists_on_slow_drive)
    assert run().n_done == 0
    assert others[1].n_done == len(ALL)
    assert files_below(photos.parent / "o") == [f"{name}.png" for name in ALL]  # and no lock


@pytest.mark.parametrize(
    ("given", "names"),
    [
        (["photos/**/?.png"], ["a", "trip/d", "trip/day 1/e"]),
        (["photos/a.png", "photos", "photos/trip"], ALL),  # no image twice
        (["photos/a.png", "photos/trip"], ["a", "d", "day 1/e"]),
        (["q/1/img.png", "q/2/img.png"], ["1/img", "2/img"]),  # as a shell gives an unquoted pattern
        (["q/[3]/*.png"], ["z"]),
        (["q"], ["1/img", "2/img", "[3]/z", "x.jpg", "x.png", "y"]),
    ],
)
def test_names(photos, tmp_path, given, names):
    image = Image.open(photos / "a.png")
    for name in ("1/img.png", "2/img.png", "[3]/z.png", "x.jpg", "x.png", "y.png"):
        (tmp_path / "q" / name).parent.mkdir(parents=True, exist_ok=True)
        image.save(tmp_path / "q" / name)
    segment("--image", *given, "--out=o")
    assert files_below(tmp_path / "o") == [f"{name}.png" for name in names]


def test_label_maps_beside_their_images_are_left_out(photos, tmp_path, caplog):
    grey = Image.fromarray(make_quadrants()[1].astype(np.uint8))
    for name in ("b.png", "a.0.png", "a.1.png", "f.png"):  # the last has no image
        grey.save(photos / name)
    grey.resize((20, 10)).save(photos / "a.2.png")  # of another size
    segment("--image=photos", "--out=o")
    assert files_below(tmp_path / "o") == sorted(f"{name}.png" for name in [*ALL, "a.2", "f"])
    assert "skipped 3 label maps next to their images" in caplog.text


def test_a_label_map_with_the_orientation_of_its_image_is_skipped(photos, tmp_path):
    (image_rgb, labels), exif = make_quadrants(), Image.Exif()
    exif[ExifTags.Base.Orientation] = 6
    Image.fromarray(image_rgb).save(photos / "f.jpg", exif=exif)
    Image.fromarray(labels.astype(np.uint8)).save(photos / "f.png", exif=exif)
    segment("--image=photos", "--out=o")
    assert files_below(tmp_path / "o") == sorted(f"{name}.png" for name in [*ALL, "f"])


@pytest.mark.parametrize("mask", ["photos/{name}_mask.png", "masks"])
def test_masks_of_a_folder(photos, mask):
    file = mask if mask != "masks" else "masks/{name}.bmp"
    for name in ALL:
        inside = np.zeros((48 if name == "trip/d" else 60, 92), dtype=np.uint8)
        inside[:, 20:] = 255
        path = photos.parent / file.replace("{name}", name)
        path.parent.mkdir(parents=True, exist_ok=True)
        Image.fromarray(inside).save(path)
    argv = ["--image=photos", f"--mask={mask}", "--save_labels=l", "--out=o"]
    assert segment(*argv).n_done == 5
    labels = np.load("l/trip/d.npy")
    assert (labels[:, :20] == -1).all()
    assert len(np.unique(labels[:, 20:])) == 24


@pytest.mark.parametrize("images", ["photos", "photos/a.png"])
def test_an_unknown_ending_makes_no_folder(photos, tmp_path, images):
    for output in ("out=a.gif", "save_labels=a.mat", "save_outlines=a.shp", "save_annotations=a.txt"):
        with pytest.raises(InputError, match="a.*: the name must end in"):
            segment(images, f"--{output}")
    assert os.listdir(tmp_path) == ["photos"]


def test_folders_with_a_dot(photos, tmp_path):
    segment("photos", "--out=overlays_1.5", "--save_labels=label.maps")
    assert len(files_below(tmp_path / "overlays_1.5")) == len(files_below(tmp_path / "label.maps")) == 5


def test_one_file_of_annotations_for_several_images(photos, tmp_path):
    argv = ["photos", "--save_annotations=all.json", "--out=o"]

    def read():
        content = json.loads((tmp_path / "all.json").read_text())
        return [image["file_name"] for image in content["images"]], len(content["annotations"])

    assert segment(*argv).n_done == 5
    names = ["a.png", "b.jpg", "c.PNG", "trip/d.png", "trip/day 1/e.png"]
    assert read() == (names, 5 * 24)
    shutil.copy(photos / "a.png", photos / "f.png")
    (tmp_path / "o/b.png").unlink()
    assert segment(*argv, "--skip_existing")[1:3] == (2, 4)
    assert read() == ([*names[:3], "f.png", *names[3:]], 6 * 24)
    (photos / "b.jpg").write_bytes(b"broken")
    with pytest.raises(RunError, match="1 of the images failed"):
        segment(*argv, "--nspix=12")
    assert read() == ([*names[:3], "f.png", *names[3:]], 5 * 12 + 24)
    assert sorted(os.listdir()) == ["all.json", "o", "photos"]


@pytest.mark.parametrize("images", ["photos", "photos/a.png"])
@pytest.mark.parametrize(
    "content",
    [
        {
            "images": [{"id": 1, "file_name": "a.png"}],
            "annotations": [{"id": 1, "image_id": 1, "category_id": 2, "bbox": [1, 2, 3, 4]}],
            "categories": [{"id": 1, "name": "superpixel"}, {"id": 2, "name": "face"}],
        },
        [{"image": "a.png", "annotations": [{"label": "face", "coordinates": {"x": 1, "y": 2}}]}],
    ],
    ids=["COCO boxes", "unknown format"],
)
def test_annotations_without_masks_are_not_overwritten(photos, tmp_path, images, content):
    (tmp_path / "all.json").write_text(json.dumps(content))
    with pytest.raises(InputError, match=r"all\.json would be overwritten"):
        segment(images, "--save_annotations=all.json")
    assert json.loads((tmp_path / "all.json").read_text()) == content


@pytest.mark.parametrize("is_empty", [True, False], ids=["empty", "labelme superpixels"])
def test_a_file_without_annotations_is_replaced(photos, tmp_path, is_empty):
    (tmp_path / "all.json").touch()
    if not is_empty:
        segment("photos/a.png", "--save_annotations=all.json", "--annotation_format=labelme")
    segment("photos", "--save_annotations=all.json")
    assert len(json.loads((tmp_path / "all.json").read_text())["images"]) == 5


@pytest.mark.slow
@pytest.mark.parametrize(
    ("given", "options", "in_threads"),
    [
        ("photos", {}, [False, *4 * [True]]),
        ("photos", {"compile": True}, 5 * [False]),
        ("photos/trip/d.png", {}, [False]),
    ],
)
def test_threads_of_a_gpu(photos, monkeypatch, given, options, in_threads):
    """Ctrl-C reaches only the main thread, and each thread would compile the network again."""
    segmenter, found = Segmenter.from_checkpoint("none"), []

    class OnGPU:
        device, stopwatch, prepare = torch.device("cuda"), segmenter.stopwatch, segmenter.prepare
        model, scales, reduce = segmenter.model, segmenter.scales, None
        _select_stages = segmenter._select_stages

        def __call__(self, *args, **kwargs):
            found.append(threading.current_thread() is not threading.main_thread())
            return segmenter(*args, **kwargs)

    Image.open(photos / "a.png").resize((400, 300)).save(photos / "a.png")
    monkeypatch.setattr(threads, "_MAX_PIXELS", 200_000)
    image_files.segment_images(OnGPU(), ImageOptions(image=[given], nspix=6, **options))
    assert sorted(found) == in_threads


@pytest.mark.parametrize(
    ("argv", "message"),
    [
        (["fotos", "--out=overlays"], r"no image file fotos; did you mean photos\?"),
        (["clips", "--out=overlays"], r"clips/a\.MTS is a video; give each video as the only input"),
        (["clips/a.MTS", "--out=o.mp4"], r"clips/a\.MTS is not a video that can be decoded"),
    ],
)
def test_messages_name_the_cause(photos, tmp_path, argv, message):
    (tmp_path / "clips").mkdir()
    (tmp_path / "clips/a.MTS").write_bytes(b"video")
    with pytest.raises(InputError, match=message):
        segment(*argv)


@pytest.mark.slow
def test_overlays_are_no_photos(photos):
    for suffix in ("bmp", "png", "jpg", "webp", "tif"):
        segment("photos", f"--out=photos/{{name}}_o.{suffix}")
    assert segment("photos", "--out=o").n_done == 5


def test_bad_images_do_not_stop_the_others(photos, tmp_path, caplog):
    (photos / "aa.jpg").write_bytes(b"\xff\xd8\xff broken")
    Image.fromarray(make_quadrants(4, 5)[0]).save(photos / "small.png")
    with pytest.raises(RunError, match="2 of the images failed"):
        segment("--image=photos", "--out=o")
    assert files_below(tmp_path / "o") == [f"{name}.png" for name in ALL]
    assert "photos/aa.jpg is not a readable image" in caplog.text
    assert "photos/small.png: `n_spixels` 24 is above the 20 pixels" in caplog.text


def test_full_disk_leaves_whole_files(photos, tmp_path):
    # Overlays fit, labels do not.
    with full_disk(15_000), pytest.raises(RunError, match="5 of the images failed"):
        segment("--image=photos", "--out=o", "--save_labels=o")
    assert files_below(tmp_path / "o") == []


def test_out_of_core_gives_the_same_files(photos, tmp_path):
    argv = ["--image=photos/a.png", "--levels", "5", "20", "--save_outlines={name}.svg", "--save_labels=l.h5"]
    argv = ["--base_model_weights=none", "--device=cpu", *argv]
    written = []
    for option in ("--out_of_core=False", "--out_of_core"):
        inference_base_model.main([*argv, option, "--out=a.png"])
        written.append([(tmp_path / name).read_bytes() for name in ("a.png", "l.h5", "a.svg")])
    assert written[0] == written[1]


@pytest.mark.integration
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
@pytest.mark.posix_signals
def test_stopped_run_leaves_whole_files(photos, tmp_path, number):
    Image.open(photos / "a.png").resize((920, 600)).save(photos / "0.jpg")
    for idx in range(1, 200):
        (photos / f"{idx}.jpg").write_bytes((photos / "0.jpg").read_bytes())
    command = [sys.executable, cli.REPO_ROOT / "inference_base_model.py", "--base_model_weights=none"]
    command += ["--image=photos", "--out=o", "--save_labels=o", "--save_annotations=all.json"]
    process = subprocess.Popen(command, cwd=tmp_path)
    while len(files_below(tmp_path / "o")) < 5:
        assert process.poll() is None
        time.sleep(0.05)
    os.kill(process.pid, number)
    assert process.wait(60) == 128 + number
    written = [file for file in files_below(tmp_path / "o") if file != ".lock"]
    assert 4 <= len(written) < 400
    for name in {name.rpartition(".")[0] for name in written}:
        Image.open(tmp_path / "o" / f"{name}.png").load()
        assert np.load(tmp_path / "o" / f"{name}.npy").max() > 0
    assert len(json.loads((tmp_path / "all.json").read_text())["images"]) == len(written) // 2
