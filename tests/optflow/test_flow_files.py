"""Flow files of other programs: their formats, their layouts in folders, and the checks of their content."""

from contextlib import nullcontext
from dataclasses import replace
from functools import partial
from itertools import product
from pathlib import Path

import h5py
import numpy as np
import pytest
from PIL import Image
from scipy.ndimage import gaussian_filter
from skimage.data import astronaut

import estimate_optflow
from helpers import translated_frames, write_flo, write_frames
from lib.datasets.davis import DAVISDataset, read_split
from lib.files.videos import open_video
from lib.optflow.archive import FlowArchive, write_flow_archive
from lib.optflow.consistency import invert_flow
from lib.optflow.files import read_flow_file
from lib.optflow.settings import FlowSettings
from lib.optflow.sources import flows_of_images, open_video_flow
from lib.runtime.errors import InputError

SHAPE = (42, 60)


@pytest.fixture(autouse=True)
def _in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def frames(tmp_path):
    """Three frames whose content moves 1 pixel down and 2 pixels to the left."""
    return write_frames(tmp_path / "clip", [frame[:42, :60] for frame in translated_frames(3, 1, -2)])


def write_flow(path, dy, dx, shape=SHAPE):
    """Write constant flow in the format of the file extension."""
    import cv2

    path.parent.mkdir(parents=True, exist_ok=True)
    flow = np.full((*shape, 2), (dy, dx), np.float32)
    if path.suffix == ".flo":
        write_flo(path, flow)
    elif path.suffix == ".npy":
        np.save(path, flow[..., ::-1])
    else:  # OpenCV takes BGR, which is (valid, dy, dx).
        cv2.imwrite(str(path), np.dstack([np.ones(shape), 64 * flow + 2**15]).astype(np.uint16))
    return path


def import_flow(*folders):
    argv = ["--method=raft", "--video_name=clip", "--out_dir=out", "--flow_files", *map(str, folders)]
    (report,) = estimate_optflow.main(argv)
    return FlowArchive(report.path)


@pytest.mark.slow
@pytest.mark.parametrize("suffix", [".flo", ".npy", ".png"])
@pytest.mark.parametrize(
    ("forward", "backward", "given"),
    [
        ("a/{}", "b/{}", ["a", "b"]),
        ("a/clip/{}", "b/clip/{}", ["a", "b"]),
        ("a/{}_pred", "a/{}_pred_bwd", ["a", "a"]),
        ("a/{}_pred", "a/{}_pred_bwd", ["a"]),
        ("a/forwardFlow/{}", "a/backwardFlow/{}", ["a"]),
        ("a/flowFwd_{}", "a/flowBwd_{}", ["a"]),
        ("a/fw/{}", "a/bw/{}", ["a"]),
        ("a/forward/clip/{}", "a/backward/clip/{}", ["a"]),
        ("a/{}", None, ["a"]),
        ("a/back_yard_{}", None, ["a"]),
    ],
)
def test_layouts_of_folders(tmp_path, frames, caplog, suffix, forward, backward, given):
    """Each flow file lies next to its visualization. Without backward files, the forward flow is inverted."""
    for idx in (9, 10):
        for name, motion in ((forward, (1, -2)), (backward, (-1, 2.25))):
            if name is not None:
                path = write_flow(tmp_path / f"{name.format(idx)}{suffix}", *motion)
                Image.new("RGB", SHAPE[::-1]).save(path.with_name(f"v{path.stem}.png"))
    expected = [1, -2, -1, 2.25 if backward else 2]
    settings = FlowSettings("medium", [tmp_path / folder for folder in given])
    for flow in (
        import_flow(*given).read_frame(1),
        open_video_flow(settings, open_video(frames[0].parent)).read_frame(1),
        flows_of_images(frames, settings)[1].read(SHAPE).channels,
    ):
        assert (flow == expected).all()
    assert all("by position" in message for message in caplog.messages)


@pytest.mark.parametrize(
    ("stored", "factor"), [((42, 60), 1), ((48, 64), 1), ((21, 30), 2)], ids=["same", "padded", "half"]
)
def test_one_file_for_one_image(tmp_path, frames, stored, factor):
    image = frames[0].rename("image.png")
    forward, backward = (
        write_flow(tmp_path / "f.flo", 1, 3, stored),
        write_flow(tmp_path / "b.npy", 0, -2, stored),
    )
    for files, expected in (([forward], [1, 3, -1, -3]), ([forward, backward], [1, 3, 0, -2])):
        (flow,) = flows_of_images([image], FlowSettings("medium", files))
        np.testing.assert_allclose(
            flow.read(SHAPE).channels, np.full((*SHAPE, 4), factor * np.array(expected))
        )
    with pytest.raises(InputError, match=r"f\.flo is \d+x\d+, but the image is .*; rotate it like the image"):
        flow.read(stored[::-1])
    with pytest.raises(InputError, match="is the flow of one image; give a folder"):
        flows_of_images(frames, FlowSettings("medium", [forward]))


def write_pan(folder, numbers):
    """Write frames that pan by 2 + i pixels after frame i, and the flow files of some numbers."""
    image, left = astronaut(), np.cumsum([0, *range(2, 8)])
    frames = write_frames(folder / "pan", [image[100:142, 250 - x : 310 - x] for x in left])
    for number in numbers:
        write_flow(folder / f"flow/flow_{number}.flo", 0, 2 + number)
    return frames


def read_speeds(frames, *folders, as_file=False):
    """Return the forward and backward dx of each frame, which must not depend on how frames are given."""
    settings, video = FlowSettings("medium", folders), open_video(frames[0].parent)
    stored = open_video_flow(settings, replace(video, files=()) if as_file else video)
    speeds = [stored.read_frame(idx)[20, 30, 1::2].tolist() for idx in range(len(frames))]
    assert speeds == [
        flow.read(SHAPE).channels[20, 30, 1::2].tolist() for flow in flows_of_images(frames, settings)
    ]
    return speeds


@pytest.mark.parametrize("n_files", [6, 7])
def test_images_get_the_same_flow_as_their_video(tmp_path, caplog, n_files):
    frames = write_pan(tmp_path, range(n_files))
    write_flow(tmp_path / "flow/0_mask.flo", 9, 9)
    assert read_speeds(frames, tmp_path / "flow") == [
        [2, 0],
        [3, -2],
        [4, -3],
        [5, -4],
        [6, -5],
        [7, -6],
        [8 if n_files == 7 else 0, -7],
    ]
    assert not caplog.messages


@pytest.mark.parametrize("as_file", [False, True])
@pytest.mark.parametrize("n_files", [6, 7])
def test_missing_file_does_not_shift_the_later_frames(tmp_path, caplog, n_files, as_file):
    frames = write_pan(tmp_path, {*range(n_files)} - {3})
    speeds = read_speeds(frames, tmp_path / "flow", as_file=as_file)
    assert speeds[2:6] == [[4, -3], [0, -4], [6, 0], [7, -6]]
    assert "1 of 7 frames have no forward flow" in caplog.text
    with pytest.raises(InputError, match=r"the flow file after .*flow_2\.flo is missing"):
        import_flow("flow")


@pytest.mark.parametrize("numbers", [range(6), range(1, 7), range(7), [0, 1, 2, 4, 5, 6]], ids=str)
def test_backward_files_are_named_after_either_frame(tmp_path, caplog, numbers):
    frames = write_pan(tmp_path, range(6))
    for number in numbers:
        pair_idx = number if numbers == range(6) else number - 1
        write_flow(tmp_path / f"bw/{number}.flo", 0, -2.25 - pair_idx)
    backward = [speeds[1] for speeds in read_speeds(frames, tmp_path / "flow", tmp_path / "bw")]
    is_complete = isinstance(numbers, range)
    assert backward[1:] == [-2 - idx - 0.25 * (is_complete or idx != 2) for idx in range(6)]
    assert ("backward flow is incomplete" in caplog.text) != is_complete


def test_unrelated_images_use_only_their_own_flow(tmp_path):
    images = write_frames(
        tmp_path / "images", np.random.default_rng(0).integers(0, 255, (3, *SHAPE, 3), np.uint8)
    )
    for idx in range(3):
        write_flow(tmp_path / f"flow/{idx}.flo", 0, 3 + idx)
    flows = flows_of_images(images, FlowSettings("medium", [tmp_path / "flow"]))
    assert [flow.read(SHAPE).channels[20, 30, 1::2].tolist() for flow in flows] == [[3, -3], [4, -4], [5, -5]]


def test_flow_of_a_shorter_video_is_rejected(tmp_path):
    frames = write_pan(tmp_path, range(3))
    with pytest.raises(InputError, match=r"holds 3 flow files, .* but pan has 7 frames; expected 6 or 7"):
        open_video_flow(FlowSettings("medium", [tmp_path / "flow"]), open_video(frames[0].parent))
    with pytest.raises(InputError, match=r"none of them matches .*5\.png"):
        flows_of_images(frames[5:6], FlowSettings("medium", [tmp_path / "flow"]))


def test_flow_just_below_a_power_of_2_survives_after_a_subnormal_value(tmp_path):
    flow = np.full((8, 8, 4), (1e-6, 1.9999, -1e-6, -1.9999), np.float32)
    write_flow_archive(tmp_path / "a.h5", 3 * [flow], {})
    np.testing.assert_allclose(FlowArchive(tmp_path / "a.h5").read_frame(1), flow, atol=1e-3)


def test_layouts_of_arrays_and_unknown_pixels(tmp_path, caplog):
    flow, path = np.random.default_rng(0).normal(size=(*SHAPE, 2)).astype(np.float16), tmp_path / "flow.npy"
    for stored in (flow, flow[None], np.moveaxis(flow, 2, 0), np.moveaxis(flow, 2, 0)[None]):
        np.save(path, stored)
        np.testing.assert_array_equal(read_flow_file(path), flow[..., ::-1])
    sparse = np.full((*SHAPE, 2), 1e10)
    sparse[5, 5], sparse[6, 6] = (1, 2), np.nan
    np.save(path, sparse)
    assert (read_flow_file(path) == (2, 1)).all()
    assert "has no valid flow in 100.0 % of its pixels" in caplog.text


@pytest.mark.parametrize(
    ("names", "message"),
    [
        (["0.pfm"], r"holds only \.pfm files, but flow must be \.flo, \.npy"),
        (["0.png"], "8-bit images are visualizations"),
        (["0.flo"], r"0\.flo is not a Middlebury \.flo file"),
        (["0.npy"], r"0\.npy holds float64 of shape \(6, 8, 4\); expected \(dx, dy\)"),
        (["0_bwd.flo", "1_bwd.flo"], "holds only backward flow"),
        (["0_pred.flo", "0_gt.flo"], r"0_gt\.flo and 0_pred\.flo have the same frame number"),
        (["0.flo", "1.flo", "2.flo", "0_bwd.flo"], "3 files of forward flow, but 1 of backward flow"),
    ],
)
def test_messages_name_the_cause(tmp_path, names, message):
    for name in names:
        with (tmp_path / name).open("wb") as file:
            np.save(file, np.zeros((6, 8, 4)))
    with pytest.raises(InputError, match=message):
        import_flow(tmp_path)


def test_corrected_flow_files_are_not_ignored(tmp_path):
    write_flow(tmp_path / "flow/0.flo", 0, 1)
    import_flow("flow")
    write_flow(tmp_path / "flow/0.flo", 1, 0)
    with pytest.raises(InputError, match="made from another video or from other files"):
        import_flow("flow")


@pytest.mark.parametrize(
    ("backward", "cause"),
    [
        ([-14, -10, -6, -2], "reverse order"),
        ([2, 6, 10, 14], "point the same way"),
        ([-4, -12, -20, -28], "4 of 4"),
    ],
)
def test_inconsistent_flow_gets_a_warning(tmp_path, caplog, backward, cause):
    for idx, speeds in enumerate(zip([2, 6, 10, 14], backward, strict=True)):
        for folder, speed in zip("ab", speeds, strict=True):
            write_flow(tmp_path / f"{folder}/{idx}.flo", 0, speed)
    import_flow("a", "b")
    assert "fails the forward-backward consistency check" in caplog.text
    assert cause in caplog.text


@pytest.mark.parametrize("n_files", [2, 3])
def test_flow_of_another_video_is_rejected(tmp_path, frames, n_files):
    for idx in range(n_files):
        write_flow(tmp_path / f"flow/{idx}.npy", 5, 5)
    with pytest.raises(InputError, match=r"contradict the forward flow.*`flow` without a path"):
        flows_of_images(frames, FlowSettings("medium", [tmp_path / "flow"]))


@pytest.mark.parametrize("factor", [1 / 20, 1 / 2, 2, 1 / np.array(SHAPE)])
def test_flow_of_another_scale_is_rejected(tmp_path, factor):
    write_frames(tmp_path / "clip", [frame[:42, :60] for frame in translated_frames(3, 2, 4)])
    for idx in range(2):
        write_flow(tmp_path / f"flow/{idx}.npy", *np.multiply(factor, (2, 4)))
    with pytest.raises(InputError, match="fits clearly better when it is multiplied by"):
        flows_of_images(sorted((tmp_path / "clip").iterdir()), FlowSettings("medium", [tmp_path / "flow"]))


def write_fixed_camera(folder, factor, *, has_light=False):
    """Write a noisy clip in which a small object moves only at the end, and its noisy flow times a factor."""
    rng, (rows, cols) = np.random.default_rng(0), np.indices((96, 128))
    texture, frames = gaussian_filter(rng.normal(128, 250, (200, 200)), 2), []
    for idx, shift in enumerate([0, 0, 0, 0, 3]):
        is_object = (np.abs(rows - 50) < 16) & (np.abs(cols - 60 - shift) < 16) & (not has_light)
        gray = np.where(is_object, texture[rows + 100, cols + 50 - shift], texture[rows, cols])
        gray[20:32, 10:70] += 100 * (has_light and idx == 4)
        frames.append(np.uint8((gray[..., None] + rng.normal(0, 3, (96, 128, 3))).clip(0, 255)))
        flow = rng.normal(0, 0.1, (96, 128, 2)) + (0.2 if has_light else 0)
        flow[..., 0] += 3 * (is_object & (idx == 3))
        if idx < 4:
            (folder / "flow").mkdir(exist_ok=True)
            np.save(folder / f"flow/{idx}.npy", np.float32(factor * flow))
    write_frames(folder / "clip", frames)
    return sorted((folder / "clip").iterdir()), FlowSettings("medium", [folder / "flow"])


@pytest.mark.parametrize("factor", [1 / 20, 4, 1 / np.array([128, 96])])
def test_a_wrong_scale_is_noticed_with_a_fixed_camera(tmp_path, factor):
    with pytest.raises(InputError, match="fits clearly better when it is multiplied by"):
        flows_of_images(*write_fixed_camera(tmp_path, factor))


@pytest.mark.parametrize("has_light", [False, True])
def test_correct_flow_of_a_fixed_camera_is_accepted(tmp_path, has_light):
    assert len(flows_of_images(*write_fixed_camera(tmp_path, 1, has_light=has_light))) == 5


def test_each_image_pair_gets_the_flow_of_its_number(tmp_path):
    for pair in (1, 2, 3):
        for idx, frame in enumerate(translated_frames(2, 0, pair), 1):
            Image.fromarray(frame[:42, :60]).save(tmp_path / f"{pair:05}_img{idx}.ppm")
        write_flow(tmp_path / f"flow/{pair:05}_flow.npy", 0, pair)
    images, settings = sorted(tmp_path.glob("*img1.ppm")), FlowSettings("medium", [tmp_path / "flow"])
    assert [flow.files[0].stem[:5] for flow in flows_of_images(images, settings)] == [
        "00001",
        "00002",
        "00003",
    ]
    (tmp_path / "flow/00003_flow.npy").unlink()
    with pytest.raises(InputError, match="holds the flow of other videos"):
        flows_of_images(images[2:], settings)


def test_inverted_flow_moves_with_the_object():
    forward, expected = np.zeros((2, 30, 40, 2), np.float32)
    forward[10:20, 10:20], expected[10:20, 16:26] = (0, 6), (0, -6)
    is_visible = np.ones((30, 40), bool)
    is_visible[10:20, 10:16] = False  # This part of the background was occluded.
    np.testing.assert_array_equal(invert_flow(forward)[is_visible], expected[is_visible])


def write_davis(root, videos, shape, resolution="480p"):
    for video in videos:
        for kind, suffix in (("JPEGImages", "jpg"), ("Annotations", "png")):
            folder = root / "DAVIS" / kind / resolution / video
            folder.mkdir(parents=True)
            for idx in range(2):
                Image.new("L", shape[::-1]).save(folder / f"{idx:05}.{suffix}")
    (root / "videos.txt").write_text("\n".join(videos))
    return str(root / "videos.txt")


@pytest.mark.slow
@pytest.mark.parametrize(("resolution", "shape"), [("480p", (480, 910)), ("Full-Resolution", (540, 960))])
def test_davis_flow_is_resized_with_its_frames(tmp_path, resolution, shape):
    videos = write_davis(tmp_path, ["clip"], shape, resolution)
    write_flow(tmp_path / "flow/0.flo", shape[0] / 120, shape[1] / 2, shape)
    image = DAVISDataset(tmp_path, videos, optflow_folder=import_flow("flow").path.parent)[0]
    assert image.image_rgb.shape[:2] == image.annotations[0].shape == (480, 854)
    np.testing.assert_allclose(image.extra, np.full((480, 854, 4), [4, 427, 0, 0]), atol=1e-3)


def test_training_skips_davis_videos_without_flow(tmp_path, caplog):
    """The published code needs flow for the test videos, and for 45 of the 60 others."""
    videos = read_split("val")
    write_davis(tmp_path, videos, (8, 8))
    for video in videos[:10] + read_split("test"):
        with h5py.File(f"optflow_gma_{video}.h5", "w") as file:
            file["flows"] = file["inv_flows"] = np.zeros((1, 8, 8, 2), np.float16)
    dataset = DAVISDataset(tmp_path, "val", optflow_folder=tmp_path, parameter="davis_val_split")
    assert list(dataset.video_lengths) == videos[:10]
    assert ", ".join(videos[10:]) in caplog.text
    with pytest.raises(InputError, match=r"with estimate_optflow\.py$"):  # A score needs all videos.
        DAVISDataset(tmp_path, "val", optflow_folder=tmp_path)


def write_davis_clip(frames):
    """Copy frames to the layout of DAVIS, and return the arguments of `DAVISDataset`."""
    videos = write_davis(Path(), ["clip"], SHAPE)
    for idx, frame in enumerate(frames):
        Image.open(frame).save(f"DAVIS/JPEGImages/480p/clip/{idx:05}.jpg", quality=95)
        Image.new("L", SHAPE[::-1]).save(f"DAVIS/Annotations/480p/clip/{idx:05}.png")
    return Path(), videos


def list_uses(frames, *folders):
    """Return a function for each way to use the flow files of some frames, also after their import."""
    video, archive = open_video(frames[0].parent), import_flow(*folders).path
    uses = [partial(DAVISDataset, *write_davis_clip(frames), optflow_folder=archive.parent)]
    for paths in ([*map(Path, folders)], [archive]):
        settings = FlowSettings("medium", paths)
        uses.append(partial(flows_of_images, frames, settings))
        uses += [partial(open_video_flow, settings, each) for each in (video, replace(video, files=()))]
    return uses


@pytest.mark.slow
@pytest.mark.parametrize("n_files", [2, 3])
@pytest.mark.parametrize(
    ("forward", "backward", "mistake"),
    [
        ((-1, 2), None, "forward flow fits clearly better when it is reversed;"),
        ((-2, 1), None, "forward flow fits clearly better when its channels are swapped"),
        ((2, -1), None, "reversed and its channels are swapped"),
        ((-1, 2), (1, -2), "forward flow fits clearly better when it is reversed;"),
        ((1, -2), (1, -2), "backward flow fits clearly better when it is reversed;"),
        ((1, -2), (2, -1), "backward flow fits clearly better when its channels are swapped"),
    ],
)
def test_reversed_or_swapped_flow_is_rejected_everywhere(frames, n_files, forward, backward, mistake):
    folders = {"a": forward, "b": backward} if backward else {"a": forward}
    for (folder, motion), idx in product(folders.items(), range(n_files)):
        write_flow(Path(f"{folder}/{idx}.flo"), *motion)
    for use in list_uses(frames, *folders):
        with pytest.raises(InputError, match=mistake):
            use()


@pytest.mark.slow
@pytest.mark.parametrize("is_reversed", [False, True])
def test_backward_flow_that_is_numbered_from_the_last_frame_is_rejected(tmp_path, is_reversed):
    """A reversed video gives such files."""
    motions = np.array([(0, 6), (0, 6), (-3, -2), (-3, -2)])
    corners = np.array([100, 250]) - np.cumsum([(0, 0), *motions], axis=0)
    frames = write_frames(tmp_path / "clip", [astronaut()[y : y + 42, x : x + 60] for y, x in corners])
    for idx, motion in enumerate(motions):
        write_flow(Path(f"a/{idx}.flo"), *motion)
        write_flow(Path(f"b/{3 - idx if is_reversed else idx}.flo"), *-motion)
    for use in list_uses(frames, "a", "b"):
        with pytest.raises(InputError, match="numbered in reverse order") if is_reversed else nullcontext():
            use()


@pytest.mark.parametrize("path", ["flow", "flow/1.flo"])
def test_the_flow_of_a_single_frame_is_checked_too(frames, path):
    settings = FlowSettings("medium", [Path(path)])
    write_flow(Path("flow/1.flo"), 1, -2)
    assert flows_of_images(frames[1:2], settings)[0].read(SHAPE).channels[20, 30, :2].tolist() == [1, -2]
    write_flow(Path("flow/1.flo"), -1, 2)
    with pytest.raises(InputError, match="reversed"):
        flows_of_images(frames[1:2], settings)


@pytest.mark.parametrize(
    ("speeds", "is_repeated", "is_late"),
    [
        ((0, 1, 1), False, True),
        ((0, 0, 1), True, True),
        ((0, 1, 1), True, False),
        ((1, 1, 0), False, False),
        ((0, 0, 0), False, False),
    ],
    ids=["padded first", "padded before a pause", "repeated frame", "padded last", "still"],
)
def test_a_first_file_of_zeros_must_not_make_the_flow_late(frames, speeds, is_repeated, is_late):
    if is_repeated:
        frames[0].write_bytes(frames[1].read_bytes())
    for frame, speed in zip(frames, speeds, strict=True):
        write_flow(Path(f"flow/{frame.stem}.flo"), speed, -2 * speed)
    for use in list_uses(frames, "flow"):
        with pytest.raises(InputError, match="one frame late") if is_late else nullcontext():
            use()


@pytest.mark.slow
@pytest.mark.parametrize("n_forward", [6, 7])
@pytest.mark.parametrize("backward", [range(0), range(7), range(1, 7), range(1, 8)], ids=str)
def test_imported_flow_may_have_a_file_for_each_frame(tmp_path, caplog, n_forward, backward):
    if (n_forward, backward) == (6, range(1, 8)):
        backward = range(6)  # These are named after their pairs, like the forward files.
    frames = write_pan(tmp_path, range(n_forward))
    for number in backward:
        write_flow(tmp_path / f"bw/{number}.flo", 0, -1 - number - (backward == range(6)))
    archive = import_flow("flow", *(["bw"] if backward else [])).path
    forward, backward = zip(*read_speeds(frames, archive), strict=True)
    assert (forward[:-1], backward[1:]) == ((2, 3, 4, 5, 6, 7), (-2, -3, -4, -5, -6, -7))
    dataset = DAVISDataset(*write_davis_clip(frames), optflow_folder=archive.parent)
    assert dataset[3].extra[20, 30].tolist() == [0, 5, 0, -4]
    assert not caplog.messages


def test_imported_flow_is_not_fitted_to_a_video_that_lacks_a_frame(tmp_path):
    frames = write_pan(tmp_path, range(6))
    settings = FlowSettings("medium", [import_flow("flow").path])
    frames[2].unlink()
    with pytest.raises(InputError, match="covers 7 frames, but pan has 6"):
        open_video_flow(settings, open_video(frames[0].parent))
