"""RGB-D recordings are segmented as they were saved, and every frame gets its own depth."""

import shlex
from pathlib import Path

import av
import h5py
import numpy as np
import pytest
import tifffile
from PIL import Image

import segment
from lib.datasets.channels import find_channels, find_frame_channels
from lib.datasets.folder import FolderDataset
from lib.runtime.errors import InputError

SHAPE = (48, 80)
EDGES = [12, 22, 32, 48, 58, 68]  # the column of the depth edge in each frame
DEPTHS = np.stack([np.where(np.indices(SHAPE)[1] < edge, 900, 2000) for edge in EDGES]).astype(np.uint16)
IMAGE = np.random.default_rng(0).integers(118, 122, (*SHAPE, 3), np.uint8)

DRIVE = "2011_09_26_drive_0001_sync"
LAYOUTS = {  # the paths of frame i and of its depth, and the frames without depth
    "TUM": (
        lambda i: f"fr1/rgb/{1305031102.175304 + i / 30:.6f}.png",
        lambda i: f"fr1/depth/{1305031102.169407 + i / 30:.6f}.png",
        {2},
    ),
    "Replica": ("room0/results/frame{:06}.jpg".format, "room0/results/depth{:06}.png".format, set()),
    "KITTI": (
        f"raw/2011_09_26/{DRIVE}/image_02/data/{{:010}}.png".format,
        f"train/{DRIVE}/proj_depth/groundtruth/image_02/{{:010}}.png".format,
        {0, 5},
    ),
    "KITTI selection": (
        f"val/image/{DRIVE}_image_{{:010}}_image_02.png".format,
        f"val/groundtruth_depth/{DRIVE}_groundtruth_depth_{{:010}}_image_02.png".format,
        set(),
    ),
}


@pytest.fixture(autouse=True)
def _in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def save(path, values):
    Path(path).parent.mkdir(parents=True, exist_ok=True)
    Image.fromarray(values).save(path)
    return Path(path)


def write_layout(layout):
    image_path, depth_path, lacking = LAYOUTS[layout]
    for idx in {*range(len(EDGES))} - lacking:
        save(depth_path(idx), DEPTHS[idx])
    return [save(image_path(idx), IMAGE) for idx in range(len(EDGES))], lacking


def write_video(path, frames, pixels="rgb24", rate=24):
    with av.open(path, "w") as container:
        stream = container.add_stream("ffv1", rate=rate, width=SHAPE[1], height=SHAPE[0])
        stream.codec_context.pix_fmt = "bgr0" if pixels == "rgb24" else pixels
        for frame in frames:
            container.mux(stream.encode(av.VideoFrame.from_ndarray(frame, format=pixels)))
        container.mux(stream.encode())
    return Path(path)


def run(command, *, as_video=False):
    """Return the label map of each frame."""
    outputs = "--out out.mp4 --save_labels labels.h5" if as_video else "--out out --save_labels labels"
    segment.main(shlex.split(f"{command} {outputs} --nspix 2 --device cpu"))
    if not as_video:
        return [np.load(file) for file in sorted(Path("labels").rglob("*.npy"))]
    with h5py.File("labels.h5") as file:
        return file["labels"][:]


def edge_of(labels):
    return np.median((labels == labels[SHAPE[0] // 2, 0]).sum(axis=1))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("layout", "command", "as_video"),
    [
        ("TUM", "fr1/rgb --extra fr1/depth", False),
        ("TUM", "fr1/rgb --extra fr1/depth", True),
        ("Replica", "room0/results --extra room0/results", False),
        ("Replica", "room0/results --extra 'room0/results/depth*.png'", True),
        ("KITTI", "raw --extra train", False),
        ("KITTI", f"raw/2011_09_26/{DRIVE}/image_02/data --extra train", True),
        ("KITTI selection", "val/image --extra val/groundtruth_depth", False),
    ],
)
def test_every_frame_gets_its_own_depth(caplog, layout, command, as_video):
    frames, lacking = write_layout(layout)
    labels = run(command, as_video=as_video)
    assert len(labels) == len(EDGES)
    for idx in {*range(len(EDGES))} - lacking:
        assert edge_of(labels[idx]) == pytest.approx(EDGES[idx], abs=3)
    assert caplog.text.count("have no extra channels") == bool(lacking)
    if lacking:
        assert f"{len(lacking)} of 6 images have no extra channels" in caplog.text
        segment.main([str(frames[0]), "--nspix=2", "--device=cpu", "--save_labels=rgb.npy"])
        np.testing.assert_array_equal(labels[min(lacking)], np.load("rgb.npy"))


@pytest.mark.parametrize(
    ("layout", "root", "source"), [("TUM", "fr1", "fr1/depth"), ("Replica", "room0", "room0/results")]
)
def test_training_and_evaluation_use_the_same_pairs(layout, root, source):
    frames, lacking = write_layout(layout)
    for frame in frames:
        save(f"{root}/masks/{frame.stem}.png", np.uint8(DEPTHS[2] > 1000))
    dataset = FolderDataset(Path(root), channels={"sources": [source]})
    assert dataset.image_files == frames
    for idx in range(len(frames)):
        np.testing.assert_array_equal(dataset[idx].extra[..., 0], np.nan if idx in lacking else DEPTHS[idx])


STACKS = {
    "a.npy": lambda path: np.save(path, DEPTHS[:, None]),
    "a.npz": lambda path: np.savez(path, depths=DEPTHS, intrinsics=np.ones((6, 3, 3))),
    "a.tif": lambda path: tifffile.imwrite(path, DEPTHS),
    "a.mkv": lambda path: write_video(path, DEPTHS, "gray16le"),
}


@pytest.mark.parametrize("name", STACKS)
def test_depth_of_all_frames_in_one_file(name):
    STACKS[name](name)
    video = write_video("clip.mkv", 6 * [IMAGE])
    frames = [save(f"frames/{idx + 8:02}.png", IMAGE) for idx in range(6)]
    for extras, expected in (
        (find_frame_channels(video, 6, [name]), DEPTHS),
        (find_frame_channels(Path("frames"), 3, [name], every=2), DEPTHS[::2]),
        (find_channels(frames[:1:-1], [name]), DEPTHS[:1:-1]),
    ):
        np.testing.assert_array_equal([extra.read(SHAPE)[..., 0] for extra in extras], expected)
    with pytest.raises(InputError, match=r"frames need one map each|needs one for each frame"):
        find_frame_channels(Path("frames"), 2, [name], every=2)


def test_gray_video_at_half_the_frame_rate():
    write_video("clip.mkv", 5 * [IMAGE])
    write_video("clip_depth.mkv", np.uint8(DEPTHS[:2, ..., None] // 10).repeat(3, axis=3), rate=12)
    labels = run("clip.mkv --extra {name}_depth.mkv", as_video=True)
    assert [*map(edge_of, labels[:4])] == pytest.approx([12, 12, 22, 22], abs=3)
    assert edge_of(labels[4]) != pytest.approx(22, abs=3)


def test_stack_for_a_single_image_gets_a_warning(caplog):
    np.save("a.npy", DEPTHS)
    segment.main([str(save("a.jpg", IMAGE)), "--extra", "a.npy", "--nspix=2", "--device=cpu"])
    assert "a.npy is read as 6 channels of one image" in caplog.text
