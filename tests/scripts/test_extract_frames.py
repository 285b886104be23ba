"""extract_frames.py writes the frames that inference reads, in the layout that training expects."""

import errno
from pathlib import Path
from unittest.mock import Mock

import numpy as np
import pytest
import tifffile
from PIL import Image

import extract_frames
from helpers import fails_with, translated_frames, write_video
from lib.checkpoints.weights import load_model
from lib.datasets.folder import FolderDataset
from lib.datasets.videos import add_flow
from lib.files.videos import open_video
from lib.optflow.settings import choose_flow_settings
from lib.runtime.errors import InputError, RunError
from lib.video.frames import FrameFiles, read_frames

SHAPE = 64, 96


@pytest.fixture(autouse=True)
def _in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def write_clip(n_frames, times=None, name="clip.mp4"):
    frames = [frame[: SHAPE[0], : SHAPE[1]] for frame in translated_frames(n_frames, 0, 2)]
    return write_video(pytest.importorskip("av"), Path(name), frames, times=times, shape=SHAPE)


def write_stack(name, values, axes):
    Path(name).parent.mkdir(parents=True, exist_ok=True)
    tifffile.imwrite(name, values, imagej=True, metadata={"axes": axes})


def test_a_variable_frame_rate_gives_the_flow_of_inference():
    clip = write_clip(6, times=[0, 1, 2, 5, 9, 10])
    (folder,) = extract_frames.main([str(clip)])
    assert sorted(folder.iterdir()) == [Path(f"videos/images/clip/{idx:05}.png") for idx in range(6)]
    Path("videos/masks/clip").mkdir(parents=True)
    for idx in (0, 3, 5):
        Image.fromarray(np.tri(*SHAPE, dtype=np.uint8)).save(f"videos/masks/clip/{idx:05}.png")
    settings = choose_flow_settings(load_model("fast_flow").model)
    dataset = FolderDataset(Path("videos"), flow_paths=())
    add_flow(dataset, settings)
    video = open_video(clip)
    inferred = list(read_frames(video, video.read_raw(), FrameFiles(), settings))
    for image, idx in zip(dataset, (0, 3, 5), strict=True):
        np.testing.assert_array_equal(image.extra, inferred[idx].flow.channels)
    assert np.median(dataset[1].extra, axis=(0, 1)) == pytest.approx([0, 2, 0, -2], abs=0.3)


@pytest.mark.parametrize(
    ("axes", "shape", "dtype", "suffix"),
    [
        ("TYX", (3, 20, 31), np.uint16, ".png"),
        ("TYX", (6, 20, 31), np.float32, ".tif"),
        ("TYXS", (3, 20, 31, 3), np.uint8, ".png"),
        ("TCYX", (2, 3, 20, 31), np.uint16, ".tif"),
    ],
)
def test_a_time_series_keeps_its_values(axes, shape, dtype, suffix):
    values = np.random.default_rng(0).integers(0, 60000, shape).astype(dtype)
    write_stack("cells.tif", values, axes)
    (folder,) = extract_frames.main(["cells.tif"])
    assert {file.suffix for file in folder.iterdir()} == {suffix}
    frames = [frame.colors for frame in open_video(folder).read_raw()]
    expected = np.moveaxis(values, 1, 3) if "C" in axes else values
    np.testing.assert_array_equal(np.squeeze(frames), expected)


def test_stacks_are_rejected_until_they_are_extracted():
    frames = np.stack([frame[: SHAPE[0], : SHAPE[1], 0] for frame in translated_frames(4, 0, 2)])
    masks = np.zeros((4, *SHAPE), np.uint16)
    masks[0, 10:30, 20:40] = 300
    write_stack("videos/images/cells.tif", frames, "TYX")
    write_stack("videos/masks/cells.tif", masks, "TYX")
    with pytest.raises(InputError, match=r"python extract_frames\.py videos/images/cells\.tif"):
        FolderDataset(Path("videos"), flow_paths=())
    extract_frames.main(["videos/images/cells.tif"])
    extract_frames.main(["videos/masks/cells.tif", "--masks"])
    (image,) = FolderDataset(Path("videos"), flow_paths=())
    np.testing.assert_array_equal(image.annotations[0], masks[0])


def test_the_frames_of_another_video_are_replaced_only_on_request(capsys):
    (folder,) = extract_frames.main([str(write_clip(4))])
    (folder / "00001.json").touch()
    assert "--overwrite" in fails_with(extract_frames.main, [str(write_clip(2))], capsys)
    assert len(list(folder.iterdir())) == 5
    extract_frames.main(["clip.mp4", "--overwrite"])
    assert sorted(file.name for file in folder.iterdir()) == ["00000.png", "00001.json", "00001.png"]


@pytest.mark.parametrize(
    ("inputs", "message"),
    [
        (["a/volume.tif", "b/volume.tif"], "several videos would be written"),
        (["a/volume.tif"], "has the axes TZYX"),
        (["a"], "a is a folder"),
        (["clip.mp4"], "no video file clip.mp4"),
    ],
)
def test_wrong_inputs_write_nothing(inputs, message, capsys):
    for folder in "ab":
        write_stack(f"{folder}/volume.tif", np.zeros((2, 3, 20, 31), np.uint8), "TZYX")
    assert message in fails_with(extract_frames.main, inputs, capsys)
    assert not Path("videos").exists()


def read_files():
    return {file: file.read_bytes() for file in Path("videos").rglob("[0-9]*.*")}


@pytest.mark.parametrize(
    ("mask", "options"),
    [
        ("images/clip/00001.png", []),
        ("images/clip/00009.png", []),
        ("masks/clip/00001.png", ["--masks"]),
        ("images/clip/1.png", ["--overwrite"]),
        ("images/clip/00009.tif", ["--overwrite"]),
    ],
)
def test_no_file_changes_if_a_mask_would_be_lost(mask, options, capsys):
    options = ["other.mp4", "clip.mp4", *options]
    write_clip(2)
    write_clip(3, name="other.mp4")
    extract_frames.main(options)
    Image.fromarray(np.tri(*SHAPE, dtype=np.uint8)).save(f"videos/{mask}")
    Path("videos", mask).parents[1].joinpath("other/00002.png").unlink()
    before = read_files()
    assert Path(mask).name in fails_with(extract_frames.main, options, capsys)
    assert read_files() == before


def test_a_failed_extraction_deletes_no_frame(monkeypatch):
    extract_frames.main([str(write_clip(4))])
    before = read_files()
    monkeypatch.setattr(Path, "replace", Mock(side_effect=OSError(errno.EXDEV, "Invalid cross-device link")))
    with pytest.raises(RunError, match="cross-device"):
        extract_frames.main([str(write_clip(2)), "--overwrite"])
    assert read_files() == before


def test_a_range_keeps_its_numbers_and_the_other_frames(capsys, caplog):
    caplog.set_level("INFO")
    frames = list(open_video(write_clip(6)).read())
    extract_frames.main(["clip.mp4", "--first", "1", "--last", "2"])
    (folder,) = extract_frames.main(["clip.mp4", "--first", "5", "--overwrite"])
    assert caplog.messages[-1].endswith("videos/masks/clip/00005.png")
    assert sorted(int(file.stem) for file in folder.iterdir()) == [1, 2, 5]
    for file in folder.iterdir():
        np.testing.assert_array_equal(Image.open(file), frames[int(file.stem)])
    assert "only the frames 0 to 5" in fails_with(extract_frames.main, ["clip.mp4", "--first", "6"], capsys)


def test_colors_of_10_bits_fill_their_file():
    av, image = pytest.importorskip("av"), translated_frames(1, 0, 0)[0][:64, :96].copy()
    with av.open("clip.mkv", "w") as container:
        stream = container.add_stream("ffv1", 30, width=96, height=64, pix_fmt="yuv444p10le")
        container.mux(stream.encode(av.VideoFrame.from_ndarray(image, "rgb24")) + stream.encode())
    file = extract_frames.main(["clip.mkv"])[0] / "00000.tif"
    with Image.open(file) as shown:
        np.testing.assert_allclose(np.asarray(shown, float), image, atol=3)
    (frame,) = open_video(Path("clip.mkv")).read_raw()
    np.testing.assert_array_equal(tifffile.imread(file) >> 6, frame.colors)
    assert file.stat().st_size < frame.colors.nbytes


def test_only_frames_are_inverted_and_not_masks():
    values = np.stack(2 * [np.tri(*SHAPE, dtype=np.uint8)])
    tifffile.imwrite("cells.tif", values, photometric="miniswhite")
    for options, expected in (([], 255 - values[0]), (["--masks"], values[0])):
        (folder,) = extract_frames.main(["cells.tif", *options])
        np.testing.assert_array_equal(Image.open(folder / "00000.png"), expected)
