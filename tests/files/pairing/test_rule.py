"""The rule that pairs frames with files, and the order of frames."""

import cProfile
import logging
import tempfile
from contextlib import suppress
from pathlib import Path

import pytest
from hypothesis import given, settings, strategies as st

from helpers import write_video
from lib.datasets.channels import find_channels
from lib.datasets.constraints import find_frame_labels, find_known_in_frames
from lib.files.ground_truth.labels import find_labels
from lib.files.pairing.candidates import CandidateFile
from lib.files.pairing.numbering import in_order
from lib.files.pairing.rule import Rule, pair_files
from lib.files.pairing.sequences import name_frames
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


def pair_images(images, source):
    return {extra.image: extra.files[0] for extra in find_channels(images, [source]) if extra.files}


def count_calls(function, *args, **kwargs):
    """Return the result of a function and the number of calls within it, which no other process affects."""
    profile = cProfile.Profile()
    result = profile.runcall(function, *args, **kwargs)
    return result, sum(entry.callcount for entry in profile.getstats())


def pair_frames(frames, files):
    """Return the file of each frame or None, and the rules."""
    pairs = pair_files(
        frames, [CandidateFile("depth" / file) for file in files], are_labels=False, by_order=True
    )
    found = [Path(pairs[frame].candidates[0].file.name) if frame in pairs else None for frame in frames]
    return found, {match.rule for match in pairs.values()}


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
    found, rules = pair_frames(frames, files)
    assert found == [None if idx is None else files[idx] for idx in indices]
    assert rules == {rule} - {None}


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
    files, _ = pair_frames(name_frames(Path("clip.mp4"), 6), named("{}", numbers))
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
    assert (
        f"paired {frames[3]} with {files[2]} by nearest timestamp; 1 of 1 not paired by name" in caplog.text
    )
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


@pytest.mark.slow
@pytest.mark.parametrize(("name", "n_frames"), [("{:.6f}", 100), ("{:.6f}", 1000), ("cam0_{:.6f}", 100)])
def test_pairing_by_timestamp_takes_a_fixed_amount_of_work_per_frame(name, n_frames):
    kept = [idx for idx in range(n_frames) if idx % 100 != 50]
    frames = touch(named(f"rgb/{name}", seconds(range(n_frames), 0.175)))
    depths = touch(named(f"depth/{name}", seconds(kept, 0.179)))
    found, n_calls = count_calls(pair_images, frames, "depth")
    assert found == {frames[idx]: depth for idx, depth in zip(kept, depths, strict=True)}
    assert n_calls < 1400 * n_frames  # Comparing names and frame numbers first takes 600 more per frame.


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
    with pytest.raises(InputError, match="3 of 3 images have no extra channels"):
        pair_images(without, "depth")
    assert pair_images(without, f"depth/{other}") == dict(zip(without, others, strict=True))


def test_folders_of_one_scene_may_differ_in_a_word(monkeypatch):
    Path("day_1").mkdir()  # A parent folder may hold the number of a scene.
    monkeypatch.chdir("day_1")
    frames = touch(named("rgb/take1_left/{}", range(3))) + touch(named("rgb/take2_left/{}", range(3)))
    files = touch(named("depth/take1_gt/{}", range(3))) + touch(named("depth/take2_gt/{}", range(3)))
    assert pair_images(frames, "depth") == dict(zip(frames, files, strict=True))


@pytest.mark.parametrize(
    ("own", "other", "is_doubtful"), [("cam_", "zed_", True), ("a", "b", True), ("t", "depth", False)]
)
def test_depth_with_another_title_gets_a_warning(own, other, is_doubtful, caplog):
    frames, files = (touch(named(start + "{}", range(2))) for start in (f"rgb/{own}", f"depth/{other}"))
    assert list(pair_images(frames, "depth").values()) == files
    assert ("their words differ" in caplog.text) == is_doubtful


@pytest.mark.parametrize("video", ["clip", "clip.mp4"])
@pytest.mark.parametrize(
    ("mask", "source"),
    [
        ("masks/{:05}", "masks"),
        ("masks/{:05}", "masks/00003.png"),
        ("masks/clip/001/{:04}", "masks"),
        ("masks/clip_{}", "masks"),
        ("masks/mask_1_{:06}", "masks"),
        ("masks/car{}", "masks/car{name}.png"),
        ("clip/{:05}_mask", "clip"),
        ("clip/{:05}", "clip"),
    ],
)
def test_labels_of_one_frame_of_a_video(video, mask, source):
    if video == "clip":
        touch([Path(f"clip/{idx:05}.jpg") for idx in range(5)])
    else:
        write_video(pytest.importorskip("av"), Path(video), range(5))
    (file,) = touch(named(mask, [3]))
    found = find_frame_labels([source], Path(video), 5)
    assert list(found) == [3]
    assert find_known_in_frames([source], Path(video), 5, parameter="within")[3][0].file == file
    assert [label.file for label in found[3]] == [file]


@pytest.mark.parametrize("is_truth", [True, False], ids=["ground truth", "constraints"])
@pytest.mark.parametrize(
    ("masks", "message"), [(["1_3", "1_7", "2_5"], "may belong to 1.png or 3.png"), (range(7), "shifted")]
)
def test_doubtful_numbers_of_still_images_are_rejected(masks, message, is_truth):
    images = touch(named("images/{}", range(1, 8)))
    touch(named("masks/{}", masks))
    with pytest.raises(InputError, match=message):
        find_labels(images, ["masks"], is_truth=is_truth)


def test_the_labels_of_a_video_file_may_count_from_1():
    files = touch(named("masks/{}", [1, 2, 3]))
    known = find_known_in_frames(["masks"], Path("clip.mp4"), 3, parameter="within")
    assert [labels[0].file for labels in known] == files
    assert list(find_frame_labels(["masks"], Path("clip.mp4"), 3)) == [1, 2, 3]


# Each layout has the paths of an image and of its file, given a scene {s} and a name {n}, and their source.
LAYOUTS = [
    ("images/{s}/{n}", "gt/{s}/{n}", "gt"),
    ("{s}/images/{n}", "{s}/gt/{n}", "*/gt"),
    ("{s}/{n}", "{s}_GT/{n}", "*_GT"),
    ("images/{s}_{n}", "gt/{s}_{n}", "gt"),
    ("images/{s}/{n}", "gt/{s}_{n}", "gt"),
    ("images/{s}_{n}", "gt/{s}/{n}", "gt"),
]
SCENES = [
    ("hall", "road", "yard"),
    ("hall", "hall_2", "hall_day"),
    ("s1", "s2", "s10"),
    ("01", "02", "10"),
    ("000003", "000010", "000011"),
    ("train", "val", "test"),
    ("ir", "forward", "face_mask"),
    ("a", "b", "猫"),
    ("2024-01-02", "2024-02-01", "2024-02-02"),
]
NAMES = [("{}", "{}"), ("{:05}", "{:05}"), ("frame_{:04}", "{:06}"), ("t{:03}", "man_seg{:03}")]
DATASETS = st.tuples(
    st.sampled_from(LAYOUTS),
    st.sampled_from(SCENES).flatmap(st.permutations),
    st.sampled_from(NAMES),
    st.sampled_from([(0, 1, 2), (1, 2, 3), (10, 11)]),
    st.integers(1, 2),
)


def write_dataset(root, layout, scenes, names, numbers, n_complete):
    """Return the file of each image, and the source. Only the first `n_complete` scenes keep their files."""
    own = {}
    for scene in scenes:
        for number in numbers:
            image, file = (
                path.format(s=scene, n=name.format(number))
                for path, name in zip(layout[:2], names, strict=True)
            )
            own[Path(root, f"{image}.jpg")] = (
                Path(root, f"{file}.png") if scene in scenes[:n_complete] else None
            )
    touch([*own, *filter(None, own.values())])
    return own, str(Path(root, layout[2]))


def pair_truth(images, source):
    found = find_labels(images, [source], is_truth=True)
    return {image: [label.file for label in labels] for image, labels in found.items()}


@pytest.mark.slow
@settings(max_examples=25, derandomize=True, deadline=None)
@given(dataset=DATASETS)
def test_a_scene_without_files_never_gets_those_of_another(dataset):
    with tempfile.TemporaryDirectory() as root:
        own, source = write_dataset(root, *dataset)
        lacking = [image for image in own if own[image] is None]
        for images in (list(own), lacking, lacking[-1:]):
            assert all(files == [own[image]] for image, files in pair_truth(images, source).items())
            with suppress(InputError):  # No image has a file.
                assert pair_images(images, source).items() <= own.items()


@pytest.mark.parametrize("layout", LAYOUTS[-2:], ids=["images in folders", "files in folders"])
@pytest.mark.parametrize("date", ["2024-01-0{}", "2024010{}", "cam_2024-01-0{}"])
def test_a_date_may_be_a_folder_or_the_start_of_a_name(tmp_path, layout, date):
    dates = [date.format(day) for day in (2, 3, 5)]
    own, source = write_dataset(tmp_path, layout, dates, ("{}", "{}"), (10, 11), n_complete=2)
    expected = {image: file for image, file in own.items() if file}
    assert pair_images(list(own), source) == expected
    assert pair_truth(list(own), source) == {image: [file] for image, file in expected.items()}


@pytest.mark.slow
@settings(max_examples=15, derandomize=True, deadline=None)
@given(dataset=DATASETS)
def test_an_image_gets_the_same_ground_truth_alone_as_among_others(dataset):
    with tempfile.TemporaryDirectory() as root:
        own, source = write_dataset(root, *dataset)
        together = pair_truth(list(own), source)
        for image in own:
            assert pair_truth([image], source).get(image) == together.get(image)


@pytest.mark.slow
def test_the_work_grows_linearly_with_the_number_of_scenes():
    def measure(n_scenes):
        images = [Path(f"rgb/scene{idx}/cam_{n}.jpg") for idx in range(n_scenes) for n in range(2)]
        candidates = [CandidateFile(Path(f"depth/scene{2 * idx}/zed_0.png")) for idx in range(n_scenes)]
        pairs, n_calls = count_calls(pair_files, images, candidates, are_labels=False, by_order=True)
        assert len(pairs) == n_scenes // 2
        return n_calls

    assert measure(400) < 5 * measure(100)  # A comparison of all scenes would take 16 times as many calls.
