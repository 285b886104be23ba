"""The installed command uses the model that its options are for."""

import h5py
import numpy as np
import pytest
from PIL import ExifTags, Image
from skimage.data import gravel

import inference_base_model
import inference_optflow_composite_model
import segment
from helpers import fails_with, translated_frames, write_frames
from lib.files.marks import mark_of, read_mark
from lib.runtime.defaults import DEFAULT_BASE_WEIGHTS, DEFAULT_COMPOSITE_WEIGHTS
from ssn_superpixels import Segmenter


@pytest.fixture
def here(tmp_path, monkeypatch, caplog):
    caplog.set_level("INFO")
    monkeypatch.chdir(tmp_path)
    return tmp_path


@pytest.fixture
def disk(here):
    """Write two frames of noise and their depth, which alone shows a disk; return the disk's mask."""
    rows, cols = np.indices((60, 80))
    is_near = np.hypot(rows - 27, cols - 43) < 18
    write_frames(here / "frames", np.random.default_rng(0).normal(128, 6, (2, 60, 80, 3)).astype(np.uint8))
    write_frames(here / "depth", 2 * [np.where(is_near, 1500, 3000).astype(np.uint16)])
    return is_near


def object_iou(labels, mask):
    chosen = (np.bincount(labels.ravel(), mask.ravel()) > np.bincount(labels.ravel()) / 2)[labels]
    return (chosen & mask).sum() / (chosen | mask).sum()


@pytest.mark.parametrize("script", [segment, inference_base_model, inference_optflow_composite_model])
def test_depth_needs_no_training(script, disk, caplog):
    script.main(["frames/0.png", "--extra", "depth/0.png", "--nspix=12", "--save_labels=labels.npy"])
    assert object_iou(np.load("labels.npy"), disk) > 0.9
    assert "model: fast, on RGB and extra channels" in caplog.text


@pytest.mark.parametrize(("source", "out"), [("frames/0.png", "out.png"), ("frames", "out.mp4")])
def test_the_log_names_the_outputs_and_omits_routine_steps(source, out, disk, caplog):
    segment.main([source, "--extra=depth", "--nspix=12", f"--out={out}", "--save_labels=labels.h5"])
    assert caplog.messages[-2] == "labels in labels.h5"
    assert caplog.messages[-1].endswith(f"overlay in {out}")
    assert "black to white" not in caplog.text
    assert caplog.text.count("depth/0.png") <= 1


def test_extra_weight_of_zero_gives_the_rgb_result(disk):
    segment.main(["frames", "--nspix=12", "--save_labels=rgb"])
    segment.main(["frames", "--nspix=12", "--save_labels=rgbd", "--extra=depth", "--extra_weight=0"])
    np.testing.assert_array_equal(np.load("rgbd/1.npy"), np.load("rgb/1.npy"))


@pytest.mark.parametrize("options", [["frames", "--temporal"], ["clip.mp4"]])
def test_video_with_a_depth_folder(disk, options):
    pytest.importorskip("av")
    segment.main(["frames", "--base_model_weights=none", "--nspix=1", "--out=clip.mp4"])
    segment.main([*options, "--extra=depth", "--nspix=12", "--save_labels=labels.h5"])
    with h5py.File("labels.h5") as file:
        assert [object_iou(labels, disk) > 0.9 for labels in file["labels"]] == [True, True]


@pytest.mark.slow
def test_flow_selects_the_flow_model_for_a_video_file(here, caplog):
    pytest.importorskip("av")
    write_frames(here / "frames", [frame[:48, :64] for frame in translated_frames(3, 1, 2)])
    segment.main(["frames", "--base_model_weights=none", "--nspix=1", "--out=clip.mp4"])
    for argv, weights in (
        (["clip.mp4"], DEFAULT_BASE_WEIGHTS),
        (["clip.mp4", "--flow"], DEFAULT_COMPOSITE_WEIGHTS),
        (["--flow", "clip.mp4"], DEFAULT_COMPOSITE_WEIGHTS),
    ):
        caplog.clear()
        assert segment.main(["--nspix=6", "--save_labels=labels.h5", *argv]).n_frames == 3
        assert f"model: {weights.name.removesuffix('_model.pth')}, on" in caplog.text
        with h5py.File("labels.h5") as file:
            assert file.attrs["model"] == weights.name


@pytest.mark.parametrize("suffix", [".png", ".tif", ".h5"])
def test_saved_labels_name_the_model(disk, here, suffix):
    path = here / f"labels{suffix}"
    segment.main(["frames/0.png", "--base_model_weights=base", "--nspix=6", f"--save_labels={path}"])
    if suffix == ".h5":
        with h5py.File(path) as file:
            assert file.attrs["model"] == "best_model.pth"
        return
    with Image.open(path) as image:
        description, labels = image.getexif()[ExifTags.Base.ImageDescription], np.asarray(image)
    assert description == "model: best_model.pth"
    assert read_mark(path) == mark_of(labels)


def test_a_flow_file_gives_the_labels_of_the_python_call(disk, composite_weights):
    flow = disk[..., None] * np.float32([3, -1])
    np.save("flow.npy", flow)
    options = ["--flow=flow.npy", f"--comp_model_weights={composite_weights}", "--save_labels=labels.npy"]
    segment.main(["frames/0.png", "--nspix=12", *options])
    expected = Segmenter.from_checkpoint(composite_weights)(Image.open("frames/0.png"), 12, flow=flow)
    np.testing.assert_array_equal(np.load("labels.npy"), expected.labels)


def test_an_option_of_extra_channels_chooses_the_composite(
    davis_root, optflow_folder, base_weights, composite_weights, tmp_path, monkeypatch
):
    monkeypatch.chdir(tmp_path)
    frames = davis_root / "DAVIS/JPEGImages/480p/car"
    by_base = ["--base_model_weights", base_weights]
    by_composite = ["--comp_model_weights", composite_weights, "--optflow_data", optflow_folder]
    for script, options in (
        (inference_base_model, by_base),
        (inference_optflow_composite_model, by_composite),
    ):
        argv = [str(each) for each in (frames, "--nspix", 12, *options, "--save_labels")]
        script.main([*argv, "expected"])
        segment.main([*argv, "found"])
        for expected in (tmp_path / "expected").iterdir():
            np.testing.assert_array_equal(np.load(tmp_path / "found" / expected.name), np.load(expected))


@pytest.mark.parametrize(
    ("argv", "message"),
    [
        (["--nspx", "9"], "did you mean --nspix?"),
        (["a.jpg", "--extra", "depth", "--flow"], "exclude the options of optical flow"),
        (["a.jpg", "--comp_model_weights=composite"], "needs optical flow: give --flow"),
        (["a.jpg", "--flow", "--optflow_data=auto"], "give only one"),
        (["--flow", "."], "no image is given; give it before --flow"),
        (["--save_features", "a.npz", "--base_model_weights", "none"], "--save_features needs a network"),
    ],
)
def test_wrong_options(argv, message, capsys):
    assert message in fails_with(segment.main, argv, capsys)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("script", "options"),
    [
        (segment, ["--flow", "--base_model_weights=fast"]),
        (inference_base_model, ["--flow"]),
        (inference_optflow_composite_model, ["--comp_model_weights=fast"]),
    ],
)
def test_a_base_model_uses_flow_without_training(script, options, here, caplog):
    frames = [np.dstack(3 * [gravel()[:96, :128]]) for _ in range(3)]
    for idx, frame in enumerate(frames):
        frame[30:66, 40 + 3 * idx : 84 + 3 * idx] = gravel()[200:236, 200:244, None]
    write_frames(here / "frames", frames)
    script.main(["--video=frames", "--nspix=12", "--save_labels=labels.h5", *options])
    assert "model: fast, on RGB and optical flow" in caplog.text
    is_moving = np.zeros((96, 128), bool)
    is_moving[30:66, 43:87] = True
    with h5py.File("labels.h5") as file:
        with_flow = object_iou(file["labels"][1], is_moving)
    assert with_flow > 0.1 + object_iou(Segmenter.from_checkpoint()(frames[1], 12).labels, is_moving)


@pytest.mark.parametrize("flow", ["flow/0.npy", "flow"])
def test_stored_flow_of_an_image_that_exif_turns_gets_a_warning(flow, here, caplog):
    exif = Image.Exif()
    exif[ExifTags.Base.Orientation] = 3
    for name in ("frames", "flow"):
        (here / name).mkdir()
    for idx in range(2):
        Image.fromarray(gravel()[:40, :60]).save(f"frames/{idx}.jpg", exif=exif)
    np.save("flow/0.npy", np.zeros((40, 60, 2), np.float32))
    segment.main(["frames/0.jpg", "--nspix=4", "--flow", flow])
    assert "has an EXIF orientation" in caplog.text
