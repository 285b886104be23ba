"""The rule that pairs frames with files, and the order of frames."""

import logging
import time
from contextlib import suppress
from pathlib import Path

import pytest

from lib.datasets.channels import find_channels, find_frame_channels
from lib.files.numbering import in_order
from lib.files.pairing import Rule, pair_images, pair_sequence, pair_video
from lib.runtime.errors import InputError

START = 1_700_000_000


@pytest.fixture(autouse=True)
def _in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def named(template, values):
    return [Path(f"{template.format(value)}.png") for value in values]


def touch(files):
    for folder in {file.parent for file in files}:
        folder.mkdir(parents=True, exist_ok=True)
    for file in files:
        file.open("w").close()
    return files


def seconds(indices, delay=0.0):
    return [START + idx / 30 + delay for idx in indices]


@pytest.mark.parametrize(
    "names",
    [
        ["9", "10", "100"],
        ["1700000000.1333332", "1700000000.166667", "1700000000.2", "1700000001.0"],
        ["t_0.05", "t_0.125", "t_0.5", "t_10.0"],
        ["1700000000.33333333", "1700000000.133333337", "1700000001.5"],  # seconds and nanoseconds
        ["clip1.2", "clip1.9", "clip1.10"],
        ["take1_0.75", "take2_0.125", "take2_0.5"],
    ],
    ids=lambda names: names[0],
)
def test_order_of_frames(names):
    assert [file.stem for file in in_order(named("{}", names[::-1]))] == names


SEQUENCES = {  # frames, files, the index of each frame's file, and the rule
    "kinds": (named("color_{}", range(3)), named("{:04}-depth", range(3)), [0, 1, 2], Rule.NAME),
    "gap": (named("{}", range(4)), named("{}", [0, 1, 3, 4]), [0, 1, None, 2], Rule.NAME),
    "late start": (named("{}", range(10, 14)), named("{}", range(12, 16)), [None, None, 0, 1], Rule.NAME),
    "cameras": (named("cam0_{}", [7, 8, 9]), named("zed16_{}", [7, 9]), [0, None, 1], Rule.NUMBER),
    "IDs": (named("{}", [1007, 1039, 1402]), named("{}", [1007, 1041, 1402]), [0, None, 2], Rule.NAME),
    "seconds": (named("{}", seconds([1, 2, 3])), named("{}", seconds(range(5), 0.004)), [1, 2, 3], Rule.TIME),
    "dropped depth": (
        named("{:.6f}", seconds(range(5))),
        named("{:.6f}", seconds([0, 1, 3, 4, 5], -0.004)),
        [0, 1, None, 2, 3],
        Rule.TIME,
    ),
    "half the rate": (
        named("{:.6f}", seconds(range(4))),
        named("{:.6f}", seconds([0, 2, 4], 0.004)),
        [0, 0, 1, 1],
        Rule.TIME,
    ),
    "units": (
        named("{:.0f}", [1e9 * each for each in seconds([1, 2])]),
        named("_Depth_{:.3f}", [1e3 * each for each in seconds(range(3), 0.01)]),
        [1, 2],
        Rule.TIME,
    ),
    "milliseconds": (named("{}", [0, 33, 67, 100]), named("{}", [35, 69, 102]), [None, 0, 1, 2], Rule.TIME),
    "nanoseconds": (
        named("{}", ["1700000000_966000000", "1700000001_1000000"]),
        named("{}", ["1700000000_935000000", "1700000000_968000000", "1700000001_3000000"]),
        [1, 2],
        Rule.TIME,
    ),
    "dates": (
        named("2024-01-05_12-{}", ["30-59.970", "31-00.003"]),
        named("20240105_12{}", ["3059_930", "3059_965", "3059_999"]),
        [1, 2],
        Rule.TIME,
    ),
    "counted from 1": (named("{}", [1, 2, 3]), named("{}", [0, 1, 2]), [0, 1, 2], Rule.POSITION),
    "every tenth": (named("{}", [0, 10, 20]), named("{}", [0, 1, 2]), [0, 1, 2], Rule.POSITION),
    "enumerated": (named("{}", seconds([0, 1, 5])), named("{}", range(3)), [0, 1, 2], Rule.POSITION),
    "two clocks": (
        named("{}", seconds(range(3))),
        named("{}", seconds(range(3), 99)),
        [0, 1, 2],
        Rule.POSITION,
    ),
    "two clocks, gap": (
        named("{}", seconds([0, 1, 2])),
        named("{}", seconds([0, 1, 3], 99)),
        3 * [None],
        None,
    ),
    "offset and gap": (named("{}", range(3)), named("{}", [100, 101, 103]), 3 * [None], None),
}


@pytest.mark.parametrize(("frames", "files", "indices", "rule"), SEQUENCES.values(), ids=SEQUENCES)
def test_rule(frames, files, indices, rule):
    pairing = pair_sequence(frames, files)
    assert pairing.files == [None if idx is None else files[idx] for idx in indices]
    assert rule in (pairing.rule, None)


@pytest.mark.parametrize(
    ("numbers", "expected"),
    [
        ([0, 1, 3, 4, 5, 6], [0, 1, None, 3, 4, 5]),
        ([1, 2, 4, 5, 6], [1, 2, None, 4, 5, 6]),
        ([2, 3, 4, 5, 6], [None, 2, 3, 4, 5, 6]),
        ([1, 2, 3, 4, 5], 6 * [None]),  # Either the first or the last file is missing.
        ([0, 1, 2], 6 * [None]),  # half the frame rate
    ],
)
def test_gaps_in_the_files_of_a_video_file(numbers, expected):
    files = pair_video(6, named("{}", numbers)).files
    assert [file and int(file.stem) for file in files] == expected


@pytest.mark.parametrize(
    ("image", "depth", "source"),
    [
        ("a/kitchen_color", "b/kitchen_depth", "b"),
        ("a/color_kitchen", "b/depth_kitchen", "b"),
        ("a/frame-000000.color", "a/frame-000000.depth", "a"),
        ("a/0001-color", "a/0001-depth", "a/{name}-depth.png"),
        ("a/frame000007", "a/depth000007", "a/depth{name}.png"),
        ("a/rgbImage7", "b/depthMap7", "b"),
    ],
)
def test_single_image_with_the_kind_in_its_name(image, depth, source):
    image, depth = touch(named("{}", [image, depth]))
    assert pair_images([image], source) == {image: depth}


def test_single_frame_is_paired_like_its_folder(caplog):
    caplog.set_level(logging.INFO)
    frames = touch(named("rgb/{:.6f}", seconds(range(5))))
    files = touch(named("depth/{:.6f}", seconds([0, 1, 3, 4], 0.004)))
    assert pair_images(frames[3:4], "depth") == {frames[3]: files[2]}
    assert f"paired {frames[3]} with {files[2]} by nearest timestamp" in caplog.messages
    with pytest.raises(InputError, match="match neither by name, nor by frame number, timestamp or position"):
        find_channels(frames[2:3], ["depth"])


def test_another_scene_or_camera_never_fills_a_gap():
    images = {
        (scene, camera): touch(named(f"raw/drive_{scene}/image_{camera}/{{}}", range(3)))
        for scene in (1, 2, 3)
        for camera in (2, 3)
    }
    depths = {
        (scene, camera): touch(
            named(f"gt/drive_{scene}/depth/image_{camera}/{{}}", range(1 + camera % 2 + scene % 2))
        )
        for scene in (1, 2)
        for camera in (2, 3)
    }
    assert pair_images(images[1, 2], "gt") == dict(zip(images[1, 2], depths[1, 2], strict=False))
    expected = {image: file for key in depths for image, file in zip(images[key], depths[key], strict=False)}
    assert pair_images([image for each in images.values() for image in each], "gt") == expected


def test_two_sequences_with_timestamps_need_a_choice():
    frames = touch(named("rgb/{:.3f}", seconds(range(3))))
    depths = touch(named("other/depth_{:.3f}", seconds(range(3), 0.002)))
    touch(named("other/ir_{:.3f}", seconds(range(3), 0.002)))
    with pytest.raises(InputError, match=r"choose: `extra` 'other/depth_\{name\}\.png', or"):
        pair_images(frames, "other")
    assert list(pair_images(frames, "other/depth_{name}.png").values()) == depths


@pytest.mark.integration
def test_10000_timestamps_are_paired_in_seconds():
    kept = [idx for idx in range(10_000) if idx % 1000 != 500]
    touch(named("rgb/{}", seconds(range(10_000))))
    depths = touch(named("depth/{}", seconds(kept, 0.004)))
    start = time.process_time()
    extras = find_frame_channels(Path("rgb"), 10_000, ["depth"])
    assert time.process_time() - start < 8  # A search through all pairs would take far longer.
    assert {idx: extra.files[0] for idx, extra in enumerate(extras) if extra.files} == dict(
        zip(kept, depths, strict=True)
    )


@pytest.mark.parametrize(
    ("lacking", "scene", "other"),
    [
        ("09_28_drive_0001", "09_26_drive_0002", "09_28_drive_0037"),
        ("scene0000_01", "scene0002_00", "scene0001_01"),
        ("kitchen_a", "office", "kitchen_b"),
    ],
)
def test_a_scene_without_depth_gets_none_from_another_scene(lacking, scene, other):
    without, frames = (touch(named(f"rgb/{name}/{{}}", range(3))) for name in (lacking, scene))
    files, others = (touch(named(f"depth/{name}/{{}}", range(3))) for name in (scene, other))
    assert pair_images([*without, *frames], "depth") == dict(zip(frames, files, strict=True))
    with suppress(InputError):  # If two other scenes are equally similar, the source is rejected.
        assert pair_images(without, "depth") == {}
    assert pair_images(without, f"depth/{other}") == dict(zip(without, others, strict=True))


def test_folders_of_one_scene_may_differ_in_a_word(monkeypatch):
    Path("day_1").mkdir()  # A parent folder may hold the number of a scene.
    monkeypatch.chdir("day_1")
    frames = touch(named("rgb/take1_left/{}", range(3))) + touch(named("rgb/take2_left/{}", range(3)))
    files = touch(named("depth/take1_gt/{}", range(3))) + touch(named("depth/take2_gt/{}", range(3)))
    assert pair_images(frames, "depth") == dict(zip(frames, files, strict=True))
