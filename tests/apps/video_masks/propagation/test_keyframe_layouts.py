"""The files of keyframes give the right objects, or are rejected if they have two readings."""

import json
import logging
from pathlib import Path

import numpy as np
import pytest
from PIL import Image

import propagate_masks
from lib.apps.video_masks.propagation.keyframe_files import read_keyframes
from lib.datasets.constraints import find_frame_labels, find_known_in_frames
from lib.files.ground_truth.label_maps import voc_colors
from lib.files.pairing.sequences import name_frames
from lib.runtime.errors import InputError
from mask_formats import COLORS, cut_out

SHAPE, N_FRAMES = (64, 96), 5
# Each object is a box (left, top, right, bottom).
A, B, C = (4, 10, 44, 54), (50, 20, 66, 44), (72, 20, 90, 44)
REDRAWN, TRIMMED, CORE, COAT = (5, 11, 43, 53), (7, 13, 41, 51), (18, 26, 30, 38), (4, 24, 44, 54)
TOUCHING = 43, 20, 66, 44  # shares one column with A
PROBES = [10, 32, 32, 32], [24, 24, 58, 80]  # the upper rim of A, and the centers of A, B and C


def draw(boxes):
    mask = np.zeros(SHAPE, np.uint8)
    for (left, top, right, bottom), value in boxes.items():
        mask[top:bottom, left:right] = value
    return mask


def gray(boxes):
    return Image.fromarray(draw(boxes))


def white(box):
    return gray({box: 255})


def indexed(boxes, palette=None):
    image = gray(boxes)
    image.putpalette((voc_colors() if palette is None else palette).tobytes())
    return image


def painted(box, *color):
    return Image.fromarray(draw({box: 1})[..., None] * np.uint8(color))


def shapes(groups):
    """Return boxes of one class, with their groups, as labelme stores them."""
    return [
        {"label": "dog", "shape_type": "rectangle", "points": [box[:2], box[2:]], "group_id": group}
        for box, group in groups.items()
    ]


def folders(template, keys="123"):
    """Return three folders, with the masks of A, B and C."""
    return {f"{template.format(key)}/00000.png": white(box) for key, box in zip(keys, (A, B, C), strict=True)}


def videos(template, keys="123"):
    return dict.fromkeys(map(template.format, keys))


ANIMALS, CYCLIC = ("bear", "camel", "dog"), np.vstack([COLORS[:1], *85 * [COLORS[1:]]])
ROUGH = {"drawn/00000.json": shapes({A: None})}
CELL = {"cell/00000.png": white(A), "nucleus/00000.png": white(TRIMMED)}
PERSON = {"person/00000.png": white(A), "coat/00000.png": white(COAT)}
TASKS = videos("videos/video_{}") | folders("masks/task_{}")
DAVIS = videos("JPEGImages/{}", ANIMALS) | folders("Annotations/{}", ANIMALS)
PEOPLE = {"masks/sample0_1.png": white(A), "masks/sample0_2.png": white(B)}
ALL, ONLY_B = [[1, 1, 2, 3]], [[0, 0, 255, 0]]
OBJECTS = "if they are videos"
OVERLAP, VIDEOS = "overlaps .* `corrections` without a folder", "may hold two videos or two objects"

# Each row has the arguments, the files, and a part of the error. A shell expands the patterns without quotes.
AMBIGUOUS = [
    ("clip.mp4 --labels drawn", ROUGH | {"drawn/00003.json": shapes({C: 2})}, "group_id in only some frames"),
    ("clip.mp4 --labels drawn", ROUGH | {"drawn/00003.json": shapes({B: None, C: None})}, "2 objects named"),
    ("clip.mp4 --labels drawn more", ROUGH | {"more/00000.json": shapes({C: None})}, "2 objects named"),
    ("clip.mp4 --labels drawn new", ROUGH | {"new/00000.png": indexed({TRIMMED: 1})}, OVERLAP),
    ("clip.mp4 --labels drawn", ROUGH | {"drawn/00000.png": indexed({CORE: 1})}, OVERLAP),
    ("clip.mp4 --labels drawn", {"drawn/00000_a.png": white(A), "drawn/00000_fix.png": white(CORE)}, OVERLAP),
    ("clip.mp4 --labels drawn", {"drawn/cat/00000.png": white(A), "drawn/00000.png": white(CORE)}, OVERLAP),
    ("clip.mp4 --labels drawn", {"drawn/00000_mask.png": white(A), "drawn/00000.png": white(CORE)}, OVERLAP),
    ("clip.mp4 --labels old new", {"old/00000.png": white(A), "new/00000.png": white(REDRAWN)}, OVERLAP),
    ("clip.mp4 --labels cell nucleus", CELL, OVERLAP),
    ("clip.mp4 --labels person coat", PERSON, OVERLAP),
    ("videos/video_2 --labels masks", TASKS, VIDEOS),
    ("videos/video_2 --labels masks --corrections", TASKS, VIDEOS),
    ("videos/video_2 --labels masks/*", TASKS, VIDEOS),
    ("02.mp4 --labels masks", videos("0{}.mp4") | folders("masks/patient_0{}"), VIDEOS),
    ("02.mp4 --labels masks", videos("0{}.mp4") | folders("masks/0{}_ST/SEG"), VIDEOS),
    ("cam1_take2.mp4 --labels masks", videos("cam1_take{}.mp4") | folders("masks/{}"), VIDEOS),
    ("camel.mp4 --labels masks/*/00000.png", folders("masks/{}", ANIMALS), VIDEOS),
    ("sample0.mp4 --labels masks", PEOPLE, "may count frames or objects"),
    ("sample0.mp4 --labels masks/sample0_2.png", PEOPLE, "may count frames or objects"),
    ("00003.mp4 --labels 00003.png", {"00003.png": white(B)}, "named like its video, and like one of its"),
]

# Here the files are followed by the labels at the `PROBES` of each keyframe, and a part of the only warning.
LAYOUTS = [
    # Files are objects if they are disjoint, if none is named like an output, or if the user states it.
    ("clip.mp4 --labels drawn", ROUGH | {"drawn/00000.png": white(B)}, [[1, 1, 2, 0]], None),
    (
        "clip.mp4 --labels drawn",
        {"drawn/00000_dog.png": white(A), "drawn/00000.png": white(B)},
        [[1, 1, 2, 0]],
        None,
    ),
    (
        "clip.mp4 --labels cat dog",
        {"cat/00000.png": white(A), "dog/00000.png": white(TOUCHING)},
        [[1, 1, 2, 0]],
        None,
    ),
    (
        "clip.mp4 --labels drawn",
        {"drawn/00000_cell.png": white(A), "drawn/00000_core.png": white(CORE)},
        [[1, 2, 0, 0]],
        None,
    ),
    ("clip.mp4 --labels cell nucleus --corrections", CELL, [[1, 2, 0, 0]], None),
    ("clip.mp4 --labels person coat --corrections", PERSON, [[2, 1, 0, 0]], None),
    # Folders are videos if they are named like them.
    ("videos/video_2 --labels masks/* --corrections", TASKS, ALL, OBJECTS),
    ("videos/video_2 --labels masks/task_2", TASKS, ONLY_B, None),
    ("clip_02.mp4 --labels masks", videos("clip_0{}.mp4") | folders("masks/00{}"), ALL, OBJECTS),
    ("clip_02.mp4 --labels masks", folders("masks/00{}"), ALL, OBJECTS),
    ("clip_02.mp4 --labels masks/* --corrections", folders("masks/00{}"), ALL, None),
    ("clip_02.mp4 --labels masks", folders("masks/task_{}"), ALL, OBJECTS),
    ("JPEGImages/camel --labels Annotations/*/00000.png", DAVIS, ONLY_B, None),
    (
        "JPEGImages/camel --labels 'Annotations/*/00000.png'",
        DAVIS,
        ONLY_B,
        "if they are objects of this video",
    ),
    ("camel.mp4 --labels masks/*", videos("{}.mp4", ANIMALS) | folders("masks/{}", ANIMALS), ONLY_B, None),
    ("JPEGImages/camel --labels Annotations/*", DAVIS, ONLY_B, None),
    (
        "camel/images --labels */masks",
        videos("{}/images", ANIMALS) | folders("{}/masks", ANIMALS),
        ONLY_B,
        None,
    ),
    # No file or folder competes with another.
    (
        "clip.mp4 --labels masks",
        {"masks/001/00000.png": white(A), "masks/005/00002.png": white(B)},
        [[255, 255, 0, 0], [0, 0, 1, 0]],
        None,
    ),
    ("clip.mp4 --labels masks", folders("masks/00{}"), ALL, None),
    ("clip.mp4 --labels bear camel dog", folders("{}", ANIMALS), ALL, None),
    ("clip_02.mp4 --labels masks", videos("clip_0{}.mp4") | folders("masks/clip_02/0{}"), ALL, None),
    (
        "cell.mp4 --labels cell nucleus --partial_masks",
        {"cell/00000.png": white(A), "nucleus/00003.png": white(CORE)},
        [[255, 255, 0, 0], [0, 1, 0, 0]],
        None,
    ),
    (
        "clip.mp4 --labels drawn",
        {"drawn/00000_mask.png": white(A), "drawn/00003.png": white(CORE)},
        [[255, 255, 0, 0], [0, 255, 0, 0]],
        None,
    ),
    (
        "clip.mp4 --labels drawn",
        {
            "drawn/00000_cutout.png": Image.fromarray(cut_out(draw({A: 1}))),
            "drawn/00004.png": indexed({CORE: 1}),
        },
        [[1, 1, 0, 0], [0, 1, 0, 0]],
        "is a cut-out",
    ),
    (
        "clip.mp4 --labels drawn",
        {"drawn/00000.json": shapes({A: 0, B: 1}), "drawn/00003.png": indexed({A: 1, B: 2})},
        2 * [[1, 1, 2, 0]],
        None,
    ),
    (
        "clip.mp4 --labels drawn",
        {f"drawn/0000{idx}.json": shapes({A: 0, B: 1}) for idx in (0, 4)},
        2 * [[1, 1, 2, 0]],
        None,
    ),
    (
        "clip.mp4 --labels drawn",
        ROUGH | {"drawn/00003.json": shapes({A: 1, B: 1})},
        [[1, 1, 0, 0], [1, 1, 1, 0]],
        None,
    ),
    (
        "clip.mp4 --labels drawn",
        {"drawn/00000.png": gray({A: 1}), "drawn/00003.png": gray({B: 2})},
        [[1, 1, 0, 0], [0, 0, 2, 0]],
        None,
    ),
    (
        "clip.mp4 --labels drawn",
        {"drawn/00000.png": gray({A: 1, B: 2, C: 3}), "drawn/00002.png": gray({A: 37, B: 38, C: 39})},
        [*ALL, [37, 37, 38, 39]],
        "keeps its values",
    ),
    (
        "clip.mp4 --labels drawn",
        {"drawn/00000.png": indexed({A: 1, B: 2}, CYCLIC), "drawn/00002.png": indexed({A: 4, B: 8}, CYCLIC)},
        [[1, 1, 2, 0], [4, 4, 8, 0]],
        None,
    ),
    (
        "clip.mp4 --labels drawn",
        {
            f"drawn/0000{idx}_{name}.png": painted(box, red, 0, 0)
            for idx, red in ((0, 237), (2, 255))
            for name, box in (("cat", A), ("dog", B))
        },
        2 * [[1, 1, 2, 0]],
        None,
    ),
    ("clip.mp4 --labels drawn", {"drawn/00000.png": painted(B, 0, 0, 0, 100)}, ONLY_B, None),
    (
        "clip.mp4 --labels cvat",
        {f"cvat/SegmentationClass/{idx}.png": indexed({A: 1, B: 2}, COLORS).convert("RGB") for idx in (1, 2)}
        | {f"cvat/SegmentationObject/{idx}.png": indexed({A: idx, B: 3 - idx}) for idx in (1, 2)},
        2 * [[1, 1, 2, 0]],
        None,
    ),
    # A group may join the parts of an object, or add another one.
    (
        "clip.mp4 --labels drawn --partial_masks",
        ROUGH | {"drawn/00003.json": shapes({C: 2})},
        [[1, 1, 0, 0], [0, 0, 0, 2]],
        None,
    ),
]


def write_files(files):
    for name, content in files.items():
        path = Path(name)
        path.parent.mkdir(parents=True, exist_ok=True)
        if path.suffix == ".png":
            content.save(path)
        elif path.suffix == ".json":
            image = {"imagePath": f"{path.stem}.png", "imageHeight": SHAPE[0], "imageWidth": SHAPE[1]}
            path.write_text(json.dumps({"shapes": content, **image}))
        elif path.suffix:
            path.touch()
        else:
            write_files({f"{name}/{idx:05}.jpg": None for idx in range(N_FRAMES)})


@pytest.fixture(autouse=True)
def _in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def read_probes(command, files):
    """Return the labels at the `PROBES`, by the index of each keyframe."""
    write_files(files)
    argv = [str(each) for word in command.split() for each in sorted(Path().glob(word)) or [word.strip("'")]]
    args = propagate_masks.build_parser().parse_args(argv)
    corrections = None if args.corrections is None else {}
    labels = find_frame_labels(args.labels, args.video, N_FRAMES, corrections)
    frames = name_frames(args.video, N_FRAMES)
    found = read_keyframes(labels, frames, SHAPE, None, partial=args.partial_masks, corrections=corrections)
    return {idx: mask[PROBES].tolist() for idx, mask in found.masks.items()}


@pytest.mark.parametrize(("command", "files", "expected", "warning"), LAYOUTS)
def test_a_layout_keeps_its_labels_and_its_warning(command, files, expected, warning, caplog):
    assert list(read_probes(command, files).values()) == expected
    warnings = [record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING]
    assert len(warnings) == (warning is not None), warnings
    assert all(warning in each for each in warnings)


@pytest.mark.parametrize(("command", "files", "error"), AMBIGUOUS)
def test_a_layout_with_two_readings_is_rejected(command, files, error):
    with pytest.raises(InputError, match=error):
        read_probes(command, files)


@pytest.mark.parametrize(
    ("command", "names", "frames"),
    [
        ("sample3.mp4 --labels sample3.png", ["sample3.png"], [0]),
        ("sample3 --labels sample3.png", ["sample3", "sample3.png"], [0]),
        ("sample3/images --labels m", ["sample3/images", "m/sample3_mask.png"], [0]),
        ("clip.mp4 --labels m", ["m/clip.png", "m/00002.png"], [0, 2]),
        ("sample3.mp4 --labels m", ["m/sample1.png", "m/sample3.png", "m/sample70.png"], [0]),
        ("sample3.mp4 --labels m", ["m/sample3_dog.png"], [0]),
        ("3.mp4 --labels m", ["1.mp4", "m/1.png", "m/3.png"], [0]),
        ("input1.mp4 --labels m", ["m/input1_mask.png"], [0]),
        # These numbers are those of frames.
        ("3.mp4 --labels m", ["m/1.png", "m/3.png"], [1, 3]),
        ("00003 --labels 00003.png", ["00003", "00003.png"], [3]),
        ("00003.mp4 --labels m", ["m/frame_00003.png"], [3]),
        ("sample3.mp4 --labels m", ["m/sample3_00001.png", "m/sample3_00002.png"], [1, 2]),
        ("sample3.mp4 --labels m", ["m/sample3_0.png", "m/sample3_4.png"], [0, 4]),
        ("sample3.mp4 --labels m", ["m/sample3_frame1.png"], [1]),
        ("sample3.mp4 --labels m/sample3_{name}.png", ["m/sample3_1.png", "m/sample3_2.png"], [1, 2]),
    ],
)
def test_a_mask_that_is_named_like_its_video_belongs_to_the_first_frame(command, names, frames):
    assert read_probes(command, dict.fromkeys(names, white(B))) == dict.fromkeys(frames, ONLY_B[0])


def test_numbered_objects_of_the_first_frame_can_be_renamed_as_advised():
    files = {name.replace("sample0", "00000"): mask for name, mask in PEOPLE.items()}
    assert read_probes("sample0.mp4 --labels masks", files) == {0: [1, 1, 2, 0]}


def test_mask_constraints_of_other_videos_are_told_apart_too():
    write_files(TASKS | DAVIS)
    labels = find_known_in_frames(["Annotations"], Path("JPEGImages/camel"), N_FRAMES, parameter="within")
    assert [label.file.parent.name for label in labels[0]] == ["camel"]
    with pytest.raises(InputError, match=f"{VIDEOS}.* list each folder in `within`"):
        find_known_in_frames(["masks"], Path("videos/video_2"), N_FRAMES, parameter="within")
