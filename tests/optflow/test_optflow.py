"""Optical flow: archives, estimation, files of other programs, and the flow of single images."""

import h5py
import numpy as np
import pytest
import torch
from PIL import Image
from skimage.data import gravel

import estimate_optflow
from helpers import INSIDE, fails_with, full_disk, translated_frames, write_frames, write_geotiff
from lib.files.videos import open_video
from lib.optflow.archive import FlowArchive, find_archives
from lib.optflow.estimation import ADAPTIVE, estimate_flow, estimate_video_flow
from lib.optflow.settings import FlowSettings
from lib.optflow.sources import flows_of_images
from lib.runtime.errors import InputError, RunError
from lib.video.frames import FrameFiles, read_frames

SHAPE = (20, 31)
MOTION = np.array([1, -1])  # (dy, dx) from a frame to the next


def write_archive(path, flow, **settings):
    """Write the published layout with h5py alone; `flow` is (2, n_pairs, H, W, 2)."""
    with h5py.File(path, "w") as file:
        for name, values in zip(("flows", "inv_flows"), flow, strict=True):
            file.create_dataset(name, data=values, **settings)
    return path


def make_flow(n_pairs=3):
    return np.random.default_rng(0).integers(-80, 80, (2, n_pairs, *SHAPE, 2)).astype(np.float16) / 8


@pytest.fixture
def clip(tmp_path):
    """Folder with twelve frames, 0.png to 11.png, and files of other kinds."""
    frames = write_frames(tmp_path / "clip", translated_frames(12, *MOTION))
    for idx in (3, 4):
        Image.new("L", (260, 210)).save(tmp_path / f"clip/{idx}_mask.png")
    return frames


@pytest.mark.parametrize("settings", [{}, {"chunks": (2, 7, 9, 1), "compression": "gzip"}])
def test_archives_of_any_layout_are_read(tmp_path, settings):
    flow = make_flow()
    archive = FlowArchive(write_archive(tmp_path / "flow.h5", flow, **settings))
    assert (archive.n_frames, archive.frame_shape) == (4, SHAPE)
    nothing = np.zeros((*SHAPE, 2))
    for idx, expected in enumerate(zip([*flow[0], nothing], [nothing, *flow[1]], strict=True)):
        frame_flow = archive.read_frame(idx)
        assert frame_flow.dtype == np.float32
        np.testing.assert_array_equal(frame_flow, np.concatenate(expected, axis=2))
    with pytest.raises(InputError, match="covers frames 0 to 3, not frame 4"):
        archive.read_frame(4)


def test_unusable_archives_are_named(tmp_path):
    flow, path = make_flow(), tmp_path / "flow.h5"
    with pytest.raises(InputError, match="no HDF5 flow file"):
        FlowArchive(path)
    for values in (flow[..., :1], flow.astype(int), flow[:, :, 0], flow[:, :0]):
        with pytest.raises(InputError, match=r"flow\.h5 (is not an HDF5 flow file|holds no flow)"):
            FlowArchive(write_archive(path, values))
    path.write_bytes(write_archive(path, flow).read_bytes()[:-5000])
    with pytest.raises(InputError, match=r"flow\.h5 is not a readable HDF5 file"):
        FlowArchive(path)
    flow[1, 1, 2, 3, 0] = np.nan
    with pytest.raises(InputError, match=r"flow\.h5: the flow of frame 2 is NaN"):
        FlowArchive(write_archive(path, flow)).read_frame(2)
    with h5py.File(path, "w") as file:
        for name in ("flows", "inv_flows"):
            file.create_dataset(name, (3, *SHAPE, 2), "f4", chunks=(1, *SHAPE, 2))[:2] = 0.0
    with pytest.raises(InputError, match=r"flow\.h5 is incomplete"):
        FlowArchive(path)


def test_archives_are_found_by_video_and_method(tmp_path):
    for name in ("gma_car", "dis_car", "dis_sports_car", "dis_dogs"):
        write_archive(tmp_path / f"optflow_{name}.h5", make_flow())
    found = find_archives(tmp_path, ["dogs", "car"], "dis")
    assert [archive.path.name for archive in found] == ["optflow_dis_dogs.h5", "optflow_dis_car.h5"]
    with pytest.raises(
        InputError, match=r"contains optflow_dis_car.h5 and optflow_gma_car.h5: choose a method"
    ):
        find_archives(tmp_path, ["car"])
    with pytest.raises(InputError, match=r"lacks optflow_<method>_cat\.h5, optflow_<method>_cow\.h5"):
        find_archives(tmp_path, ["dogs", "cat", "cow"])


@pytest.mark.slow
def test_estimated_archives(clip, tmp_path, caplog, capsys):
    caplog.set_level("INFO")
    write_frames(tmp_path / "still", 2 * translated_frames(1, 0, 0))
    argv = [f"--out_dir={tmp_path / 'o'}", "--consistency_check", "--frames"]
    argv += [str(tmp_path / name) for name in ("clip", "still")]
    reports = estimate_optflow.main(argv)
    assert [(report.path.name, report.n_frames) for report in reports] == [
        ("optflow_dis_clip.h5", 12),
        ("optflow_dis_still.h5", 2),
    ]
    assert reports[0].consistency_error < 0.3
    assert "optflow_dis_clip.h5: made, 12 frames, forward-backward error 0." in caplog.text
    flow = FlowArchive(tmp_path / "o/optflow_dis_clip.h5").read_frame(10)
    assert np.abs(flow[INSIDE] - [*MOTION, *-MOTION]).max() < 0.5
    with h5py.File(tmp_path / "o/optflow_dis_clip.h5") as file:
        assert (file["flows"].dtype, file["flows"].shape) == (np.float16, (11, 210, 260, 2))
    assert [report.existed for report in estimate_optflow.main(argv)] == [True, True]
    error = fails_with(estimate_optflow.main, ["--preset=fast", *argv[:-1]], capsys)
    assert "exists, made with preset medium: delete it" in error
    clip[-1].unlink()
    error = fails_with(estimate_optflow.main, argv[:-1], capsys)
    assert "made with 12 frames, while the video has 11" in error


def test_failed_estimation_leaves_no_archive(clip, tmp_path):
    with full_disk(100_000), pytest.raises(RunError, match=r"cannot write .*optflow_dis_clip\.h5"):
        estimate_optflow.main([f"--frames={clip[0].parent}", f"--out_dir={tmp_path / 'o'}"])
    clip[5].write_bytes(b"broken")
    with pytest.raises(InputError, match=r"5\.png"):
        estimate_optflow.main([f"--frames={clip[0].parent}", f"--out_dir={tmp_path / 'o'}"])
    assert not (tmp_path / "o").exists()


def test_flow_of_two_frames_has_the_layout_of_opencv():
    first, second = translated_frames(2, 1, -2)
    for frames in (
        (first, second),
        (Image.fromarray(first), Image.fromarray(second)),
        (first / 255, second / 255),
    ):
        flow = estimate_flow(*frames)
        assert (flow.shape, flow.dtype) == ((210, 260, 2), np.float32)
        assert np.abs(flow[INSIDE] - [-2, 1]).max() < 0.5
    with pytest.raises(InputError, match="the second frame is 260x100, but .* here 260x210"):
        estimate_flow(first, second[:100])


def test_flow_of_another_video_is_not_kept(tmp_path):
    """Both videos have the same name and length."""
    left, right = (tmp_path / side / "images" for side in ("left", "right"))
    for folder, dx in ((left, 2), (right, -2)):
        folder.parent.mkdir()
        write_frames(folder, translated_frames(2, 0, dx))
    argv = [f"--out_dir={tmp_path}", "--video_name=clip", "--frames"]
    (report,) = estimate_optflow.main([*argv, str(left)])
    moved = left.parent.rename(tmp_path / "moved") / "images"
    assert estimate_optflow.main([*argv, str(moved)])[0].existed
    with pytest.raises(InputError, match="exists, made from another video"):
        estimate_optflow.main([*argv, str(right)])
    with h5py.File(report.path, "r+") as file:
        del file.attrs[estimate_optflow.CHECKSUM]
    with pytest.raises(InputError, match="exists, made without a checksum"):
        estimate_optflow.main([*argv, str(moved)])


def test_flow_of_single_images(clip, tmp_path):
    images = [clip[1], clip[11], clip[0]]  # 1.png lies before 2.png, not before 10.png
    flows = flows_of_images(images, FlowSettings("medium"))
    for flow, has_next, has_last in zip(flows, (1, 0, 1), (1, 1, 0), strict=True):
        expected = [*has_next * MOTION, *-has_last * MOTION]
        assert np.abs(flow.read((210, 260)).channels[INSIDE] - expected).max() < 0.5
    path = write_archive(tmp_path / "optflow_gma_clip.h5", np.zeros((2, 11, 210, 260, 2), np.float16))
    (flow,) = flows_of_images([clip[11]], FlowSettings("medium", [tmp_path]))
    assert str(flow) == f"{path}, frame 11: flow to the previous frame only, as this is the last frame"
    with pytest.raises(InputError, match="is 260x210, but the image is 21x26"):
        flow.read((26, 21))
    clip[10].unlink()
    with pytest.raises(InputError, match=r"covers 12 frames, but .*\.png has 11; .*`frame_idx`"):
        flows_of_images([clip[0]], FlowSettings("medium", [path]))


def test_shot_changes_and_repeated_frames_give_no_flow(tmp_path):
    """Frame 2 repeats frame 1 with noise, and frame 4 starts another shot. Videos and images agree."""
    first, second, third = (frame[:90, :120] for frame in translated_frames(3, 0, 3))
    noisy = (second + np.random.default_rng(0).integers(-2, 3, second.shape)).clip(0, 255).astype(np.uint8)
    other_shot = [gravel()[:90, left : left + 120] for left in (0, 2)]
    files = write_frames(tmp_path / "clip", [first, second, noisy, third, *other_shot])
    settings = FlowSettings(preset=ADAPTIVE, drops_invalid=True)
    video = open_video(tmp_path / "clip")
    frames = list(read_frames(video, video.read_raw(), FrameFiles(), settings))
    expected = [(3, 0), (0, -3), (3, 0), (0, -3), (-2, 0), (0, 2)]
    for of_image, first_copy in zip(flows_of_images(files, settings), (0, 1, 1, 3, 4, 5), strict=True):
        np.testing.assert_array_equal(of_image.read((90, 120)).channels, frames[first_copy].flow.channels)
    for frame, speeds in zip(frames, expected, strict=True):
        np.testing.assert_allclose(np.median(frame.flow.channels[..., 1::2], axis=(0, 1)), speeds, atol=0.1)
        assert [frame.flow.channels[..., :2].any(), frame.flow.channels[..., 2:].any()] == [
            speed != 0 for speed in speeds
        ]
    assert frames[4].flow_pair[0][..., :2].any()  # The tracker still gets the flow across the shot change.


@pytest.mark.parametrize("preset", estimate_optflow.PRESETS)
def test_narrow_frames_do_not_crash_opencv(preset):
    frames = [frame[:24, :90].copy() for frame in translated_frames(2, 0, 1)]
    assert np.median(next(estimate_video_flow("clip", frames, preset))[..., 1]) == pytest.approx(1, abs=0.3)


def test_adaptive_flow_of_large_frames_is_in_their_pixels():
    frames = [frame.repeat(4, axis=0).repeat(4, axis=1) for frame in translated_frames(2, 1, -2)]
    flow = next(estimate_video_flow("clip", frames, ADAPTIVE))
    assert flow.shape == (840, 1040, 4)
    np.testing.assert_allclose(np.median(flow[::8, ::8], axis=(0, 1)), [4, -8, 0, 0], atol=0.1)


def test_equal_frames_without_data_in_places_have_no_flow(tmp_path):
    """Neighbours are read in one range of values, also where a brighter pixel or nodata would change it."""
    pytest.importorskip("rasterio")
    values = translated_frames(1, 0, 0)[0][..., :1].astype(np.uint16) * 8
    values[:30] = 65535
    for idx in range(3):
        values[100, 100] = 4000 if idx == 1 else 1000
        write_geotiff(tmp_path / f"{idx}.tif", values, nodata=65535)
    for flow in flows_of_images(sorted(tmp_path.glob("*.tif")), FlowSettings("medium")):
        assert np.abs(flow.read(values.shape[:2]).channels).mean() < 0.01


def test_flow_of_tensors_and_batches(device):
    frames = [frame[:40, :60].copy() for frame in translated_frames(3, 1, 2)]
    expected = np.stack([estimate_flow(frames[0], frames[1]), estimate_flow(frames[1], frames[2])])
    batch = (torch.from_numpy(np.stack(frames)).movedim(-1, 1) / 255).to(device)
    np.testing.assert_array_equal(estimate_flow(batch[0], batch[1]), expected[0])
    np.testing.assert_array_equal(estimate_flow(batch[:1], frames[1]), expected[0])
    np.testing.assert_array_equal(estimate_flow(batch[:2], batch[1:]), expected)
    gray = estimate_flow(batch[0, :1], batch[1, :1])
    np.testing.assert_allclose(np.median(gray, axis=(0, 1)), (2, 1), atol=0.2)
    with pytest.raises(InputError, match="number of frames, got 3 and 2"):
        estimate_flow(batch, batch[1:])


@pytest.mark.parametrize("convert", [np.asarray, Image.fromarray])
def test_frames_of_16_bits_share_one_range(convert):
    first = translated_frames(1, 0, 0)[0][:40, :60, 0].astype(np.uint16) * 4
    second = first.copy()
    second[0, 0] = 4000
    assert np.abs(estimate_flow(convert(first), convert(second))[20:, 20:]).max() < 0.01
