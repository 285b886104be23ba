"""An object has the same label in all annotated frames, whatever their formats."""

import logging
import shutil
from itertools import product
from pathlib import Path

import numpy as np
import pytest
from hypothesis import assume, example, given, settings, strategies as st
from PIL import Image
from skimage.data import astronaut

from lib.apps.video_masks.propagation.keyframe_files import read_keyframes
from lib.datasets.constraints import find_corrections, find_frame_labels
from lib.files.ground_truth.label_maps import LabelMapFile, voc_colors
from lib.files.ground_truth.meaning import Decision
from lib.files.pairing.sequences import name_frames
from lib.runtime.errors import InputError
from mask_formats import COLORS, EDITORS, FOLDER, FORMATS, NAMES, cut_out, save, write_labelme, write_parts

VIDEO = Path("clip.mp4")
MASK = np.zeros((64, 96), np.uint8)
MASK[8:24, 8:30], MASK[36:56, 40:60], MASK[8:24, 66:90] = 1, 2, 3
CENTERS = [16, 46, 16, 0], [20, 50, 80, 0]  # of the objects, followed by the background


@pytest.fixture(autouse=True)
def _in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def only(*labels):
    return MASK * np.isin(MASK, labels)


def read(sources=(str(FOLDER),), n_frames=8, ignore_label=None, video=VIDEO, corrections=None, **options):
    """Return the annotated frames as they are written."""
    if corrections is not None:
        options["corrections"] = find_corrections(corrections, sources, video, n_frames)
        corrections = options["corrections"].values()
    labels = find_frame_labels(sources, video, n_frames, corrections)
    keyframes = read_keyframes(labels, name_frames(video, n_frames), MASK.shape, ignore_label, **options)
    return {idx: keyframes.to_image(mask) for idx, mask in keyframes.masks.items()}


def labels_in(image):
    return np.asarray(image)[CENTERS].tolist()


def warnings_in(caplog):
    return " ".join(record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "editor"),
    [*product(["own palette", "numbers", "grays", "colors", "named folders", "labelme"], EDITORS)],
)
@pytest.mark.parametrize(
    ("objects", "corrected"), [((1,), 0), ((1, 2), 3)], ids=["one, earlier", "two, later"]
)
def test_a_correction_and_a_new_object_change_no_label(name, editor, objects, corrected):
    FORMATS[name](1, only(*objects))
    output = read()[1]
    EDITORS[editor](output).save(FOLDER / f"{corrected:05}.png")
    found = read()
    np.testing.assert_array_equal(found[1], output)
    np.testing.assert_array_equal(found[corrected], output)

    FORMATS[name](5, only(3))
    found = read(partial=True)
    for idx in (1, corrected):
        np.testing.assert_array_equal(found[idx].convert("RGB"), output.convert("RGB"))
        assert labels_in(found[idx]) == labels_in(output)
    assert labels_in(found[5])[2] not in labels_in(output)
    assert np.max(found[5].convert("RGB")) >= 64


@pytest.mark.slow
@pytest.mark.parametrize("name", FORMATS)
def test_a_second_annotation_changes_no_label(name):
    FORMATS[name](1, only(1, 2))
    first = labels_in(read()[1])
    FORMATS[name](4, MASK)
    found = read()
    assert labels_in(found[1]) == first
    assert labels_in(found[4])[:2] == first[:2]
    assert labels_in(found[4])[2] not in first


@pytest.mark.parametrize("name", ["labelme", "COCO", "folder per object", "file per object", "CVAT masks"])
@pytest.mark.parametrize("folder", [FOLDER, Path("corrections")])
def test_only_a_stated_correction_replaces_the_annotation_of_its_frame(name, folder):
    FORMATS[name](1, only(1, 2))
    edited = read()[1]
    edited.paste(0, (0, 0, 96, 12))
    folder.mkdir(exist_ok=True)
    edited.convert("RGB").save(folder / "00001.png")
    with pytest.raises(InputError, match="if one corrects the other, move it to a folder for `corrections`"):
        read(sorted({str(FOLDER), str(folder)}))
    found = read(corrections=[str(folder)])[1]
    np.testing.assert_array_equal(found.convert("RGB"), edited.convert("RGB"))


@pytest.mark.parametrize("name", FORMATS)
@pytest.mark.parametrize("editor", ["same mode", pytest.param("RGB", marks=pytest.mark.slow)])
def test_a_stated_correction_is_returned_however_much_it_differs(name, editor):
    FORMATS[name](1, MASK)
    output = read()[1]
    edits = [output.rotate(180), output.rotate(0, translate=(-62, 0)), output.rotate(0, translate=(96, 0))]
    Path("new").mkdir()
    for edited in edits:  # All objects move, only the last one remains, or none remains.
        for idx in (0, 1):
            EDITORS[editor](edited).save(f"new/{idx:05}.png")
        np.testing.assert_array_equal(list(read(corrections=["new"]).values()), [edited, edited])


@pytest.mark.parametrize("file", ["new/1_edited.tif", "annotations/new/00001.png", "annotations/00001.png"])
def test_corrections_may_lie_anywhere(file, caplog):
    for idx in (1, 4):
        FORMATS["file per object"](idx, MASK)
    before, folder = read(), Path(file).parent
    folder.mkdir(exist_ok=True)
    before[1].rotate(180).save(file)
    found = read(corrections=[str(folder)])
    np.testing.assert_array_equal([found[1].rotate(180), found[4]], [before[1], before[4]])
    assert not warnings_in(caplog)


def test_two_corrections_of_one_frame_are_rejected():
    for name in ("drawn/00001.png", "new/00001.png", "new/00001_copy.png"):
        save(name, MASK)
    with pytest.raises(InputError, match="one mask per frame"):
        read([f"{FOLDER}/drawn"], corrections=[f"{FOLDER}/new"])


def make_palette(kind, mask, rng):
    if kind == "scaled":
        return np.linspace((0, 0, 90), (255, 255, 0), int(mask.max()) + 1).astype(np.uint8)
    cyclic, random = np.vstack([COLORS[:1], *85 * [COLORS[1:]]]), rng.integers(0, 256, (256, 3), np.uint8)
    return {"gray": None, "VOC": voc_colors(), "cyclic": cyclic, "random": random}[kind]


def is_ambiguous(kind, frames):
    """Return True if an editor could have made one of these label maps from an output.

    - All gray values of a frame are the brightness of other objects, as 38 is for the red of object 1.
    - A colormap is scaled per frame, and the palette of one frame has only colors of objects in other frames.
    """
    known = {0}.union(*frames)
    if kind == "gray":
        grays = {label: voc_colors()[label] @ (0.299, 0.587, 0.114) for label in known}
        alike = {value for value, label in product(known, known) if abs(grays[label] - value) < 1}
        return any(any(ids) and set(ids) <= alike for ids in frames)
    return kind == "scaled" and any(0 < max(ids) < len(known) for ids in frames)


@st.composite
def ids_of_keyframes(draw):
    """Draw the IDs of the three boxes in each keyframe. A box with the ID 0 is absent."""
    ids = draw(st.lists(st.integers(1, 254), min_size=1, max_size=6, unique=True))
    return draw(st.lists(st.tuples(*3 * [st.sampled_from([*ids, 0])]), min_size=2, max_size=4))


@pytest.mark.slow
@settings(max_examples=40, derandomize=True, deadline=None)
@given(st.sampled_from(["gray", "VOC", "cyclic", "random", "scaled"]), ids_of_keyframes(), st.booleans())
@example("gray", [(1, 2, 3), (37, 38, 39)], False)
@example("cyclic", [(1, 2, 3), (4, 0, 8)], False)
def test_annotated_pixels_return_unchanged(kind, frames, partial):
    assume(not is_ambiguous(kind, frames))
    shutil.rmtree(FOLDER, ignore_errors=True)
    masks, rng = [np.uint8([0, *ids])[MASK] for ids in frames], np.random.default_rng(np.ravel(frames))
    for idx, mask in enumerate(masks):
        save(f"{idx:05}.png", mask, make_palette(kind, mask, rng))
    np.testing.assert_array_equal(list(read(partial=partial).values()), masks)


@pytest.mark.parametrize(
    ("editor", "changes"), [("gray", "38 to 1, 75 to 2"), ("new palette", "0 to 1, 1 to 0")]
)
def test_a_translation_is_reported(editor, changes, caplog):
    save("00001.png", only(1, 2), voc_colors())
    EDITORS[editor](read()[1]).save(FOLDER / "00003.png")
    np.testing.assert_array_equal(read()[3], only(1, 2))
    assert f"00003.png has the colors of known objects, so it is translated: {changes}" in warnings_in(caplog)


def test_the_path_identifies_the_mask_of_one_object():
    for (idx, red), label in product([(0, 237), (2, 255)], (1, 2)):
        save(f"{idx}_{NAMES[label]}.png", np.uint8([red, 0, 0]) * (label == MASK)[..., None])
    assert [labels_in(each) for each in read().values()] == 2 * [[1, 2, 0, 0]]


@pytest.mark.parametrize("idx", [0, 3])
def test_two_sources_are_both_used(idx, caplog):
    nucleus = np.zeros_like(MASK)
    nucleus[9:23, 10:28] = 255
    save("cell/00000.png", 255 * only(1))
    save(f"nucleus/{idx:05}.png", nucleus)
    found = read(
        [f"{FOLDER}/cell", f"{FOLDER}/nucleus"], video=Path("cell.mp4"), partial=idx > 0, corrections=[]
    )
    assert (len(np.unique(list(found.values()))), warnings_in(caplog)) == (3, "")


@pytest.mark.parametrize("partial", [False, True])
def test_a_group_that_only_joins_parts_is_not_a_new_object(partial):
    write_labelme(0, only(1, 3), lambda label: {"label": "dog", "group_id": 7 if label == 3 else None})
    write_labelme(4, MASK, lambda label: {"label": "dog", "group_id": 7 if label == 3 else 0})
    assert [labels_in(each) for each in read(partial=partial).values()] == [[1, 0, 2, 0], [1, 1, 2, 0]]


@pytest.mark.parametrize("video", ["clip_02.mp4", "video1/clip.mp4", "IMG_0002.mov"])
@pytest.mark.parametrize("folder", ["{label:03}", "cell_{label}", "{label:03}/masks"])
def test_a_number_in_the_path_of_the_video_selects_no_object(video, folder):
    write_parts(folder + "/{idx:05}.png")(0, MASK)
    assert labels_in(read(video=Path(video))[0]) == [1, 2, 3, 0]


@pytest.mark.parametrize(
    ("video", "folder"),
    [("clip_02", "clip_0{label}/001"), ("002", "00{label}"), ("02", "seq{label}")],
)
def test_the_annotations_of_other_videos_are_skipped(video, folder):
    for name in ("clip_01.mp4", "clip_02.mp4"):
        Path(name).touch()
    write_parts(folder + "/{idx:05}.png")(0, MASK)
    assert labels_in(read(video=Path(f"{video}.mp4"))[0]) == [0, 255, 0, 0]


@pytest.mark.parametrize("corrections", [None, []])
def test_previews_next_to_the_masks_are_skipped(corrections):
    save("00001.png", only(1), voc_colors())
    save("00001_preview.png", astronaut()[:64, :96])
    np.testing.assert_array_equal(read(corrections=corrections)[1], only(1))


def test_a_color_that_is_painted_into_a_correction_is_a_new_object():
    write_labelme(1, only(1, 2))
    save("00003.png", np.uint8([*voc_colors()[:3], (255, 255, 0)])[MASK])
    found = read()[3]
    assert (labels_in(found), found.convert("RGB").getpixel((80, 16))) == ([1, 2, 3, 0], (255, 255, 0))


def test_shapes_add_an_object_to_a_label_map():
    save("00000.png", only(1, 2), voc_colors())
    write_labelme(4, only(3))
    assert [labels_in(each) for each in read(partial=True).values()] == [[1, 2, 0, 0], [0, 0, 3, 0]]


def test_a_white_mask_and_a_cut_out_show_one_object():
    save("00000_cutout.png", cut_out(MASK == 1))
    save("00004_mask.png", 255 * only(1))
    assert [labels_in(each) for each in read(partial=True).values()] == 2 * [[1, 0, 0, 0]]


def test_an_object_with_the_label_255_is_not_written_as_void():
    save("00001.png", np.uint16([0, 1, 255, 0])[MASK])
    read()[1].save("output.png")
    stored = Decision().read(LabelMapFile(Path("output.png")), MASK.shape, None)
    assert stored.labels[CENTERS].tolist() == [1, 255, 0, 0]


def test_no_object_gets_the_ignored_label():
    write_labelme(1, MASK)
    assert labels_in(read(ignore_label=2)[1]) == [1, 3, 4, 0]


def test_objects_with_one_name_are_rejected_if_a_second_frame_has_that_name(caplog):
    def describe(label):
        return {"label": "cat" if label == 3 else "dog"}

    write_labelme(0, MASK, describe)
    assert (labels_in(read()[0]), warnings_in(caplog)) == ([1, 2, 3, 0], "")
    write_labelme(4, MASK, describe)
    with pytest.raises(InputError, match=r"frame 0 has 2 objects named 'dog'.*group_id"):
        read()


def test_white_masks_with_different_names_are_rejected():
    save("cat/00000.png", 255 * only(1))
    save("dog/00004.png", np.uint8(255) * (MASK == 2))
    with pytest.raises(InputError, match=r"have the same value.*`partial_masks`"):
        read()


@pytest.mark.slow
def test_the_log_names_the_objects_of_each_frame_in_bounded_length(caplog):
    caplog.set_level(logging.INFO)
    write_labelme(1, only(1, 2))
    read()
    assert "objects in frame 00001: 1 (red), 2 (blue)" in caplog.text
    caplog.clear()
    for idx in range(2, 60):
        save(f"{idx:05}.png", np.arange(384, dtype=np.uint16).reshape(16, 24).repeat(4, 0).repeat(4, 1))
    read(n_frames=60)
    assert sum(map(len, caplog.messages)) < 6000


@pytest.mark.parametrize(
    ("name", "mode"), [("0.png", "RGB"), ("0.png", "RGBA"), ("0.png", "L"), ("0.png", "P"), ("0.jpg", "RGB")]
)
def test_a_natural_image_is_rejected(name, mode):
    FOLDER.mkdir()
    Image.fromarray(astronaut()[100:164, 150:246]).convert(mode).save(FOLDER / name)
    with pytest.raises(InputError, match="lossy format" if name == "0.jpg" else "seems to be an image"):
        read()
