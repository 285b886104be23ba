"""The frozen guesses about the files of keyframes. Rows may be added to `LAYOUTS`, but never changed."""

import json
import logging
import os
from pathlib import Path

import numpy as np
import pytest
from PIL import Image

import propagate_masks
from lib.datasets.constraints import find_frame_labels, find_known_in_frames
from lib.files.ground_truth.label_maps import voc_colors
from lib.files.pairing.sequences import name_frames
from lib.video.propagation.keyframe_files import read_keyframes
from mask_formats import COLORS, cut_out

SHAPE, N_FRAMES = (64, 96), 5
# Each object is a box (left, top, right, bottom).
A, B, C = (4, 10, 44, 54), (50, 20, 66, 44), (72, 20, 90, 44)
REDRAWN, TRIMMED, CORE, COAT = (5, 11, 43, 53), (7, 13, 41, 51), (18, 26, 30, 38), (4, 24, 44, 54)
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
ALL, ONLY_B = [[1, 1, 2, 3]], [[0, 0, 255, 0]]
REPLACES, SEPARATE = "taken for a correction", "taken for separate objects"
VIDEOS, OBJECTS = "if they are objects of this video", "if they are videos"

# Each row has the arguments, the files from the oldest to the newest, the labels at the `PROBES` of each
# keyframe, and a part of the only warning, if there is one. A shell expands the patterns without quotes.
LAYOUTS = [
    # A file may be a correction or another object.
    (
        "clip.mp4 --labels drawn corrected",
        ROUGH | {"corrected/00000.png": indexed({TRIMMED: 1})},
        [[0, 1, 0, 0]],
        REPLACES,
    ),
    (
        "clip.mp4 --labels drawn new",
        ROUGH | {f"new/0000{idx}.png": indexed({TRIMMED: 1}) for idx in (0, 3)},
        2 * [[0, 1, 0, 0]],
        REPLACES,
    ),
    ("clip.mp4 --labels drawn new", ROUGH | {"new/00000.png": indexed({CORE: 1})}, [[1, 2, 0, 0]], SEPARATE),
    ("clip.mp4 --labels drawn new", ROUGH | {"new/00000.png": white(TRIMMED)}, [[1, 2, 0, 0]], SEPARATE),
    ("clip.mp4 --labels drawn", ROUGH | {"drawn/00000.png": indexed({CORE: 1})}, [[0, 1, 0, 0]], REPLACES),
    ("clip.mp4 --labels drawn", ROUGH | {"drawn/00000.png": white(B)}, [[1, 1, 2, 0]], SEPARATE),
    (
        "clip.mp4 --labels drawn",
        {"drawn/cat/00000.png": white(A), "drawn/00000.png": white(TRIMMED)},
        [[0, 255, 0, 0]],
        REPLACES,
    ),
    (
        "clip.mp4 --labels drawn",
        {"drawn/00000_mask.png": white(A), "drawn/00000.png": white(TRIMMED)},
        [[0, 255, 0, 0]],
        REPLACES,
    ),
    (
        "clip.mp4 --labels drawn new",
        {"drawn/00000_mask.png": white(A), "new/00000.png": white(TRIMMED)},
        [[0, 255, 0, 0]],
        REPLACES,
    ),
    (
        "clip.mp4 --labels drawn fixed",
        {"fixed/00000.png": white(TRIMMED), "drawn/00000.png": white(A)},
        [[0, 255, 0, 0]],
        REPLACES,
    ),
    (
        "clip.mp4 --labels old new",
        {"old/00000.png": white(A), "new/00000.png": white(REDRAWN)},
        [[0, 255, 0, 0]],
        REPLACES,
    ),
    (
        "clip.mp4 --labels old new",
        {"old/00000.png": indexed({A: 1}), "new/00000.png": indexed({TRIMMED: 1})},
        [[0, 1, 0, 0]],
        REPLACES,
    ),
    ("clip.mp4 --labels cell nucleus", CELL, [[1, 2, 0, 0]], SEPARATE),
    ("clip.mp4 --labels cell nucleus --corrections", CELL, [[1, 2, 0, 0]], None),
    ("clip.mp4 --labels cell nucleus", CELL | {"cell/00000.png": indexed({A: 1})}, [[1, 2, 0, 0]], SEPARATE),
    ("clip.mp4 --labels person coat", PERSON, [[0, 255, 0, 0]], REPLACES),
    ("clip.mp4 --labels person coat --corrections", PERSON, [[2, 1, 0, 0]], None),
    # Folders may be videos or objects.
    ("videos/video_2 --labels masks", TASKS, ONLY_B, VIDEOS),
    ("videos/video_2 --labels masks --corrections", TASKS, ONLY_B, VIDEOS),
    ("videos/video_2 --labels masks/*", TASKS, ONLY_B, VIDEOS),
    ("videos/video_2 --labels masks/* --corrections", TASKS, ALL, OBJECTS),
    ("videos/video_2 --labels masks/task_2", TASKS, ONLY_B, None),
    ("02.mp4 --labels masks", videos("0{}.mp4") | folders("masks/patient_0{}"), ONLY_B, VIDEOS),
    ("02.mp4 --labels masks", videos("0{}.mp4") | folders("masks/0{}_ST/SEG"), ONLY_B, VIDEOS),
    ("cam1_take2.mp4 --labels masks", videos("cam1_take{}.mp4") | folders("masks/{}"), ONLY_B, VIDEOS),
    ("clip_02.mp4 --labels masks", videos("clip_0{}.mp4") | folders("masks/00{}"), ALL, OBJECTS),
    ("clip_02.mp4 --labels masks", folders("masks/00{}"), ALL, OBJECTS),
    ("clip_02.mp4 --labels masks/* --corrections", folders("masks/00{}"), ALL, None),
    ("clip_02.mp4 --labels masks", folders("masks/task_{}"), ALL, OBJECTS),
    ("JPEGImages/camel --labels Annotations/*/00000.png", DAVIS, ONLY_B, VIDEOS),
    ("JPEGImages/camel --labels 'Annotations/*/00000.png'", DAVIS, ONLY_B, VIDEOS),
    ("JPEGImages/camel --labels Annotations/*", DAVIS, ONLY_B, VIDEOS),
    ("camel.mp4 --labels masks/*/00000.png", folders("masks/{}", ANIMALS), ONLY_B, VIDEOS),
    (
        "camel/images --labels */masks",
        videos("{}/images", ANIMALS) | folders("{}/masks", ANIMALS),
        ONLY_B,
        VIDEOS,
    ),
    # No file or folder competes with another.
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
        "clip.mp4 --labels drawn",
        ROUGH | {"drawn/00003.json": shapes({C: 2})},
        [[1, 1, 0, 0], [0, 0, 0, 1]],
        "share a label",
    ),
]


def write_files(files):
    for time, (name, content) in enumerate(files.items()):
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
        os.utime(path, (1e9 + time, 1e9 + time))


@pytest.mark.parametrize(("command", "files", "expected", "warning"), LAYOUTS)
def test_a_layout_keeps_its_labels_and_its_warning(
    command, files, expected, warning, tmp_path, monkeypatch, caplog
):
    monkeypatch.chdir(tmp_path)
    write_files(files)
    argv = [str(each) for word in command.split() for each in sorted(Path().glob(word)) or [word.strip("'")]]
    args = propagate_masks.build_parser().parse_args(argv)
    corrections = None if args.corrections is None else {}
    labels = find_frame_labels(args.labels, args.video, N_FRAMES, corrections)
    frames = name_frames(args.video, N_FRAMES)
    found = read_keyframes(labels, frames, SHAPE, None, partial=args.partial_masks, corrections=corrections)
    assert [mask[PROBES].tolist() for mask in found.masks.values()] == expected
    warnings = [record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING]
    assert len(warnings) == (warning is not None), warnings
    assert all(warning in each for each in warnings)


def test_mask_constraints_of_other_videos_are_skipped_too(tmp_path, monkeypatch, caplog):
    monkeypatch.chdir(tmp_path)
    write_files(TASKS)
    labels = find_known_in_frames(["masks"], Path("videos/video_2"), N_FRAMES, parameter="within")
    assert [label.file.parent.name for label in labels[0]] == ["task_2"]
    assert VIDEOS in caplog.text
