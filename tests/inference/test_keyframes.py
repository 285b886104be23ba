"""An object has the same label in all annotated frames, whatever their formats."""

import logging
from itertools import product
from pathlib import Path

import numpy as np
import pytest
from PIL import Image
from skimage.data import astronaut

from lib.annotations.label_maps import voc_colors
from lib.datasets.constraints import find_frame_labels
from lib.inference.keyframes import read_keyframes
from lib.pairing.sequences import name_frames
from lib.runtime.errors import InputError
from mask_formats import EDITORS, FOLDER, FORMATS, cut_out, save, write_labelme

VIDEO = Path("clip.mp4")
MASK = np.zeros((64, 96), np.uint8)
MASK[8:24, 8:30], MASK[36:56, 40:60], MASK[8:24, 66:90] = 1, 2, 3
CENTERS = [16, 46, 16, 0], [20, 50, 80, 0]  # of the objects, followed by the background


@pytest.fixture(autouse=True)
def _in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def only(*labels):
    return MASK * np.isin(MASK, labels)


def read(places=(str(FOLDER),), n_frames=8, ignore_label=None, **options):
    """Return the annotated frames as they are written."""
    labels = find_frame_labels(places, VIDEO, n_frames)
    keyframes = read_keyframes(labels, name_frames(VIDEO, n_frames), MASK.shape, ignore_label, **options)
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
def test_a_second_annotation_changes_no_label(name, caplog):
    FORMATS[name](1, only(1, 2))
    first = labels_in(read()[1])
    FORMATS[name](4, MASK)
    found = read()
    assert labels_in(found[1]) == first
    assert labels_in(found[4])[:2] == first[:2]
    assert labels_in(found[4])[2] not in first
    assert "share a label" not in warnings_in(caplog)


@pytest.mark.parametrize("name", ["labelme", "COCO", "folder per object", "file per object", "CVAT masks"])
@pytest.mark.parametrize("folder", [FOLDER, Path("corrections")])
def test_a_correction_replaces_the_annotation_of_its_frame(name, folder):
    FORMATS[name](1, only(1, 2))
    edited = read()[1]
    edited.paste(0, (0, 0, 96, 12))
    folder.mkdir(exist_ok=True)
    edited.convert("RGB").save(folder / "00001.png")
    found = read(sorted({str(FOLDER), str(folder)}))[1]
    np.testing.assert_array_equal(found.convert("RGB"), edited.convert("RGB"))


def test_previews_next_to_the_masks_are_skipped():
    save("00001.png", only(1), voc_colors())
    save("00001_preview.png", astronaut()[:64, :96])
    np.testing.assert_array_equal(read()[1], only(1))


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


def test_no_object_gets_the_ignored_label():
    write_labelme(1, MASK)
    assert labels_in(read(ignore_label=2)[1]) == [1, 3, 4, 0]


def test_objects_with_one_name_cause_a_warning_and_shift_no_other_label(caplog):
    def describe(label):
        return {"label": "cat" if label == 3 else "dog"}

    write_labelme(0, MASK, describe)
    assert (labels_in(read()[0]), warnings_in(caplog)) == ([1, 2, 3, 0], "")
    write_labelme(4, MASK, describe)
    assert labels_in(read()[4]) == [1, 1, 3, 0]
    assert "share a label: dog;" in warnings_in(caplog)


def test_white_masks_with_different_names_cause_a_warning(caplog):
    save("cat/00000.png", 255 * only(1))
    save("dog/00004.png", np.uint8(255) * (MASK == 2))
    read()
    assert "have the same value" in warnings_in(caplog)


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
    with pytest.raises(InputError, match="seems to be an image"):
        read()
