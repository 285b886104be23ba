"""Annotated videos give the same frames, masks and flow under any names and in any layout."""

import hashlib
import json
import re
import shlex
import shutil
import tempfile
from pathlib import Path

import numpy as np
import pytest
from hypothesis import assume, given, settings, strategies as st
from PIL import Image

import estimate_optflow
from helpers import make_texture
from lib.datasets.folder import FolderDataset
from lib.datasets.videos import add_flow
from lib.files.pairing.sequences import find_videos, list_in_order
from lib.optflow.settings import FlowSettings
from lib.runtime.errors import InputError

SHAPE, N_FRAMES = (32, 48), 7
ANNOTATED = (2, 5), (3,)  # the frames of each of the two videos

# Each layout has the paths of a frame and of its mask, given a video {v} and the name {n} of the file.
LAYOUTS = [
    ("images/{v}/{n}", "masks/{v}/{n}"),
    ("frames/{v}/{n}", "ground_truth/{v}/{n}"),
    ("{v}/images/{n}", "{v}/masks/{n}"),
    ("{v}/color/{n}", "{v}/label/{n}"),
    ("{v}/{n}", "{v}_GT/SEG/{n}"),
    ("train/images/{v}/{n}", "train/masks/{v}/{n}"),
    ("JPEGImages/480p/{v}/{n}", "Annotations/480p/{v}/{n}"),
    ("images/{v}_{n}", "masks/{v}_{n}"),
]
VIDEO_NAMES = [
    *(
        ("hall", "road"),
        ("01", "02"),
        ("video0", "video1"),
        ("segment_1", "segment_2"),
        ("face_mask", "road"),
    ),
    *(("photo_shoot", "yard"), ("ir", "day"), ("hall", "hall_2"), ("forward", "backward"), ("猫", "狗")),
]
FRAME_NAMES = ["{:05}", "{}", "frame_{:04}", "color_{}", "{:06}-color", "t{:03}", "in{:06}", "thermal_{:03}"]
MASK_NAMES = [None, "mask_{:04}", "{:06}-label", "gt{:06}", "man_seg{:03}"]  # None for the name of the frame
FLOW_LAYOUTS = ["flow/{d}/{v}/{n}", "flow/{v}/{d}/{n}", "flow/{v}/{n}_{d}", "flow/{d}/{v}_{n}"]


@pytest.fixture(autouse=True)
def _in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def draw(video, time):
    """Return a gray frame, which moves by 2 pixels, and a mask whose area identifies the frame."""
    mask = np.zeros(SHAPE, np.uint8)
    mask[5 : 15 + video, 10 : 20 + time] = 1
    return make_texture(SHAPE[0], 80, seed=video)[:, 20 - 2 * time :][:, : SHAPE[1]].astype(np.uint8), mask


def save(path, array):
    Path(path).parent.mkdir(parents=True, exist_ok=True)
    np.save(path, array) if str(path).endswith(".npy") else Image.fromarray(array).save(path)


def speed(video, time, direction):
    """Return a dx that identifies a flow file."""
    return (2 + video / 8 + time / 64) * (1 if direction == "fwd" else -1)


def open_videos(root="data", flow=(), **options):
    dataset = FolderDataset(Path(root), flow_paths=list(map(str, flow)), **options)
    add_flow(dataset, FlowSettings("medium", list(map(Path, flow))))
    return dataset


@pytest.mark.slow
@settings(max_examples=15, derandomize=True, deadline=None)
@given(
    layout=st.sampled_from(LAYOUTS),
    videos=st.sampled_from(VIDEO_NAMES),
    frame_name=st.sampled_from(FRAME_NAMES),
    mask_name=st.sampled_from(MASK_NAMES),
    suffix=st.sampled_from([".png", ".jpg", ".tif"]),
    first=st.sampled_from([0, 1, 8]),
    has_prefixes=st.booleans(),
    flow_layout=st.sampled_from([None, *FLOW_LAYOUTS]),
    kept=st.sampled_from(["all", "all frames", "annotated"]),
)
def test_any_layout_gives_the_same_data(
    layout, videos, frame_name, mask_name, suffix, first, has_prefixes, flow_layout, kept
):
    is_flat = "{v}_{n}" in layout[0]
    assume(flow_layout or kept == "all")
    assume(not (is_flat and mask_name and "hall_2" in videos))  # hall_2_gt3 may be an object in frame hall_2.
    # In the names of files, these words say what kind of file it is, and no longer which video it is from.
    assume(
        not (is_flat or "{v}_{n}" in (flow_layout or "")) or videos[0] not in ("forward", "ir", "face_mask")
    )
    assume(kept != "annotated" or mask_name is None)  # A single frame has no sequence to be numbered in.
    with tempfile.TemporaryDirectory() as folder:
        root, frames, expected = Path(folder, "data"), {}, {}
        for video, name in enumerate(videos):
            for time in ANNOTATED[video] if kept == "annotated" else range(N_FRAMES):
                stem, (image, mask) = frame_name.format(first + time), draw(video, time)
                path = root / (layout[0].format(v=name, n=stem) + suffix)
                prefix = f"a{hashlib.sha256(f'{name}{time}'.encode()).hexdigest()[:7]}-" * has_prefixes
                frames[video, time] = path = path.with_name(prefix + path.name)
                save(path, image)
                if time in ANNOTATED[video]:
                    own = (mask_name or frame_name).format(first + time)
                    mask_path = root / f"{layout[1].format(v=name, n=own)}.png"
                    save(mask_path.with_name(prefix * (mask_name is None) + mask_path.name), mask)
                    expected[path] = video, time
                for direction, end in (("fwd", N_FRAMES - 1), ("bwd", 0)) if flow_layout else ():
                    if time != end and (kept == "all" or time in ANNOTATED[video]):
                        flow = np.full((*SHAPE, 2), (speed(video, time, direction), 0), np.float32)
                        save(Path(folder, flow_layout.format(v=name, n=stem, d=direction) + ".npy"), flow)
        dataset = open_videos(root, [Path(folder, "flow")] if flow_layout else ())
        assert set(dataset.image_files) == expected.keys()
        assert len(set(dataset.sequence_keys)) == 2
        for file, image, flow in zip(dataset.image_files, dataset, dataset.extras, strict=True):
            video, time = expected[file]
            np.testing.assert_array_equal(image.annotations[0], draw(video, time)[1])
            if flow_layout:
                assert image.extra[9, 9, 1::2].tolist() == [speed(video, time, d) for d in ("fwd", "bwd")]
            else:
                assert flow.files == [frames[video, time - 1], frames[video, time + 1]]


@pytest.mark.parametrize(
    "videos",
    [
        [["hall_9.jpg", "hall_10.jpg"], ["road_9.jpg", "road_10.jpg"], ["hall_9.png"]],
        [["v1_0003.jpg", "v1_0004.jpg"], ["v2_0005.jpg", "v2_0006.jpg"]],
        [["0001_cam0.png", "0002_cam0.png"], ["0001_cam1.png", "0002_cam1.png"]],
        [["1305031102.97.png", "1305031103.003.png", "1305031103.04.png"]],
        [["20240105_103059_966.jpg", "20240105_103100_000.jpg", "20240105_103100_033.jpg"]],
        [["10-30-58.jpg", "10-30-59.jpg", "10-31-00.jpg", "10-31-01.jpg"]],
        [[f"VID_{day}_103015_000{idx}.jpg" for idx in range(3)] for day in (20240105, 20240106)],
        [[f"2024-01-05_{time}.jpg" for time in ("09-30", "09-45", "10-00", "10-15")]],
        [[f"20240105_{time}.jpg" for time in ("2358", "2359")] + ["20240106_0000.jpg", "20240106_0001.jpg"]],
        [[f"14_07_{time}.jpg" for time in ("58_250", "58_750", "59_250", "59_750")]],
        [[f"{time}.jpg" for time in ("00m58s", "00m59s", "01m00s", "01m01s")]],
        [[f"cam{idx}_2024_{day}.jpg" for day in ("01_30", "01_31", "02_01", "02_02")] for idx in (1, 2)],
        [[f"20240105_10{time}_{idx}.jpg" for time in ("3059", "3100") for idx in range(3)]],
        [[f"10-30-{second}_{idx}.jpg" for second in (58, 59) for idx in range(3)]],
        [[f"{scene}_{idx}.jpg" for idx in (10, 11)] for scene in ("01", "02")],
        [[f"{scene}_{idx}.jpg" for idx in (10, 11)] for scene in ("000001", "000002")],
        [["1_0033.jpg", "2_0067.jpg", "3_0100.jpg"]],
        [["f0000000-1.jpg", "12345678-2.jpg", "0a000000-3.jpg"]],
        [["00000001-color.png", "00000002-color.png"]],
        [["c_1_jpg.rf.f9.jpg", "c_2_jpg.rf.0a1b.jpg"]],
        [["a.jpg", "b.jpg"], ["1.jpg", "2.jpg"]],
    ],
    ids=lambda videos: videos[0][0],
)
def test_what_a_video_is(videos):
    found = find_videos(Path(name) for names in videos for name in names[::-1])
    assert sorted([frame.name for frame in video.frames] for video in found) == sorted(videos)


@pytest.mark.parametrize(
    ("frame", "other", "kind"),
    [
        ("{}_rgb.png", "{}.png", "mask"),
        ("left_{}.png", "{}.png", "depth"),
        ("{}_color.png", "{}_instance.png", "colored mask"),
        ("left_{}.png", "id_{}.png", "colored mask"),
        ("frame_{}.jpg", "{}.png", "mask"),
        ("segment1_{}.jpg", "{}.png", "mask"),
        ("segment1_{}.jpg", "preview.jpg", "color"),
        ("rgba_{}.png", "normal_{}.png", "color"),
    ],
)
def test_only_the_frames_in_a_folder_are_the_video(frame, other, kind):
    gray, mask = draw(0, 0)
    color = np.dstack([gray, gray // 2, gray])
    others = {
        "mask": mask,
        "depth": gray.astype(np.uint16),
        "colored mask": np.dstack(3 * [mask]),
        "color": color,
    }
    for time in range(3):
        save(frame.format(time), color)
        save(other.format(time), others[kind])
    assert list_in_order(Path(), (".jpg", ".png")) == [Path(frame.format(time)) for time in range(3)]


@pytest.mark.parametrize("second", ["road_{}.jpg", "hall2_{}.jpg"])
def test_two_videos_in_one_folder_are_not_joined(second):
    for video, name in enumerate(["hall1_{}.jpg", second]):
        for time in range(3):
            save(name.format(time), draw(video, time)[0])
    with pytest.raises(InputError, match=r"several videos, such as hall1_\*\.jpg and .*its own folder"):
        list_in_order(Path(), (".jpg",))


def test_frames_may_each_have_their_own_title():
    names = ["0_start.jpg", "1_turn.jpg", "2_end.jpg"]
    for time, name in enumerate(names):
        save(name, draw(0, time)[0])
    assert list_in_order(Path(), (".jpg",)) == [*map(Path, names)]


def test_shifted_numbers_stop_a_run_without_flow():
    write_numbered(range(1, 4), range(3))
    with pytest.raises(InputError, match="seem to be shifted; renumber them"):
        FolderDataset(Path("data"))


def write_numbered(frames, masks, mask_name="{:05}", video="hall"):
    for time, number in enumerate(frames):
        save(f"data/images/{video}/{number:05}.jpg", draw(0, time)[0])
    for number in masks:
        save(f"data/masks/{video}/{mask_name.format(number)}.png", draw(0, 0)[1])


@pytest.mark.parametrize("mask_name", ["{:05}", "man_seg{:03}"])
@pytest.mark.parametrize(
    ("frames", "masks"),
    [
        (range(1, 6), [0, 3]),
        (range(5), [2, 5]),
        (range(5), range(1, 6)),
        (range(100, 105), range(5)),
        (range(0, 50, 10), range(5)),
    ],
    ids=str,
)
def test_shifted_numbers_stop_the_run(frames, masks, mask_name):
    write_numbered(frames, masks, mask_name)
    with pytest.raises(
        InputError, match=f"from {masks[0]} to {masks[-1]}, .* from {frames[0]} to .* shifted"
    ):
        open_videos()


@pytest.mark.parametrize(("frames", "is_shifted"), [(range(1, 7), True), (range(1, 4), False)])
def test_entries_without_shapes_reveal_a_shift(frames, is_shifted):
    """Without the shift, only the neighbors of the annotated frame were kept."""
    write_numbered(frames, [])
    images = [{"id": idx, "file_name": f"frame_{idx:06}.png"} for idx in range(6)]
    coco = {"images": images, "annotations": [{"image_id": 2, "segmentation": [[2, 2, 9, 2, 9, 9]]}]}
    Path("data/instances.json").write_text(json.dumps(coco))
    if is_shifted:
        with pytest.raises(InputError, match=r"instances\.json, are numbered from 0 to 5"):
            open_videos()
    else:
        assert open_videos().image_names == ["images/hall/00002"]


def test_labels_of_a_missing_video_are_not_given_to_another(caplog):
    write_numbered(range(4), [1], "seg_a{}")
    write_numbered(range(4), [], video="road")
    write_numbered([], [2], "seg_a{}", video="yard")
    assert open_videos().image_names == ["images/hall/00001"]
    assert "skipped 1 annotation without a matching image" in caplog.text


@pytest.mark.slow
@pytest.mark.parametrize(
    ("frame", "mask", "other"),
    [
        ("{}-color.png", "{}-label.png", "{}-depth.png"),
        ("in{}.jpg", "gt{}.png", "depth{}.png"),
        ("{}.png", "{}_mask.png", "{}_depth.png"),
        ("frames/{}.jpg", "masks/{}.png", "overlays/{}.jpg"),
        ("left/{}.jpg", "masks/{}.png", "depth/{}.png"),
        ("cam/c{}.jpg", "gt/g{}.png", "depth/d{}.png"),
        ("frame_{:05}.jpg", "masks/001/{:05}.png", "notes/{}.bmp"),
    ],
)
@pytest.mark.parametrize("videos", [["hall"], ["01"], ["hall", "face_mask"]], ids=str)
def test_other_files_next_to_the_frames_are_not_used(frame, mask, other, videos):
    for name in videos:
        for time in range(4):
            save(f"data/{name}/{frame.format(time)}", draw(0, time)[0])
            save(f"data/{name}/{other.format(time)}", draw(1, time)[0])
        save(f"data/{name}/{mask.format(2)}", np.dstack(3 * [255 * draw(0, 2)[1]]))
    dataset = open_videos()
    assert sorted(dataset.image_files) == sorted(Path("data", name, frame.format(2)) for name in videos)
    assert [file.name for file in dataset.extras[0].files] == [Path(frame.format(n)).name for n in (1, 3)]


@pytest.mark.parametrize("frame", ["{v}/images/{n}.png", "images/{v}_{n}.png"])
def test_hdf5_flow_files_are_named_after_the_videos(frame):
    for video, name in enumerate(["hall", "road"]):
        for time in range(3):
            save(f"data/{frame.format(v=name, n=time)}", draw(video, time)[0])
        save(f"data/{frame.format(v=name, n=1).replace('images', 'masks')}", draw(video, 1)[1])
    estimate_optflow.main(["--out_dir=flow", "--frames", *map(str, Path("data").rglob("images"))])
    files = [flow.files[0].name for flow in open_videos(flow=["flow"]).extras]
    assert files == ["optflow_dis_hall.h5", "optflow_dis_road.h5"]


def test_the_layout_of_the_cell_tracking_challenge():
    for time in range(3):
        for video in ("01", "02"):
            save(f"data/{video}/t{time:03}.tif", draw(0, time)[0])
            save(f"data/{video}_GT/TRA/man_track{time:03}.tif", draw(0, time)[1])
    for video in ("01", "02"):
        save(f"data/{video}_GT/SEG/man_seg001.tif", draw(0, 1)[1])
    with pytest.raises(InputError, match="several files match t001.tif") as caught:
        open_videos()
    _, advised = shlex.split(str(caught.value).partition("choose: ")[2].partition(", or ")[0])
    for source in (advised, "data/*_GT/SEG"):
        assert open_videos(label_sources=[source]).image_names == ["01/t001", "02/t001"]


@pytest.mark.parametrize("frame", ["face_mask/{}.png", "images/mask/{}.png", "images/bay/mask_{}.png"])
def test_the_name_of_a_video_does_not_turn_its_frames_into_masks(frame):
    other = str(Path(frame).parent.with_name("road") / "{}.png")
    for time in range(3):
        for name in (frame, other):
            save(f"data/{name.format(time)}", draw(0, time)[0])
    annotated = [name.format(1) for name in (frame, other)]
    if frame.startswith("images"):
        for name in annotated:
            save(f"data/{name.replace('images', 'masks')}", draw(0, 1)[1])
    else:
        images = [{"id": name, "file_name": name} for name in annotated]
        shapes = [{"image_id": name, "segmentation": [[2, 2, 9, 2, 9, 9]]} for name in annotated]
        Path("data/coco.json").write_text(json.dumps({"images": images, "annotations": shapes}))
    assert open_videos().image_files == [Path("data", name) for name in annotated]


def test_flow_of_all_frames_but_the_first_in_the_folder_of_each_video():
    for video, name in enumerate(["hall", "road"]):
        for time in range(3):
            save(f"data/{name}/images/{time}.jpg", draw(video, time)[0])
        for time in (1, 2):
            save(f"data/{name}/masks/{time}.png", draw(video, time)[1])
            save(f"data/{name}/flow/{time}.npy", np.full((*SHAPE, 2), speed(video, time, "fwd"), np.float32))
    speeds = [image.extra[9, 9, 1] for image in open_videos(flow=["data"])]
    assert speeds == [speed(video, time, "fwd") for video in (0, 1) for time in (1, 2)]


def test_the_first_and_the_last_frame_keep_both_given_directions():
    write_numbered(range(4, 7), range(4, 7))
    for time in range(3):
        for direction in ("fwd", "bwd"):
            flow = np.full((*SHAPE, 2), (speed(0, time, direction), 0), np.float32)
            save(f"flow/{direction}/hall/{4 + time:05}.npy", flow)
    speeds = [image.extra[9, 9, 1::2].tolist() for image in open_videos(flow=["flow"])]
    assert speeds == [[speed(0, time, "fwd"), speed(0, time, "bwd")] for time in range(3)]


@pytest.mark.parametrize(
    ("name", "content", "advice"),
    [
        ("tracks.xml", "<annotations><track/></annotations>", "CVAT for images"),
        ("instances.json", '{"videos": [], "annotations": []}', "one mask per frame"),
    ],
)
def test_unsupported_exports_name_the_next_step(name, content, advice):
    write_numbered(range(3), [])
    Path("data", name).write_text(content)
    with pytest.raises(InputError, match=f"{re.escape(name)}.*{advice}"):
        open_videos()


@pytest.mark.parametrize("root", ["exports", "all.zip"])
def test_zipped_exports_must_be_unpacked(root):
    write_numbered(range(3), [1])
    shutil.make_archive("exports/hall", "zip", "data")
    shutil.make_archive("all", "zip", "exports")
    with pytest.raises(InputError, match=r"hall\.zip; unpack each"):
        open_videos(root)
