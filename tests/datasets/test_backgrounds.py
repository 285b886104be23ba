"""The background may have any label: flow training and the object IoU need it to be stated."""

import csv
import json
from pathlib import Path

import numpy as np
import pytest
from PIL import ExifTags, Image

import eval_base_model
import train_base_model
import train_optflow_composite_model
from helpers import fails_with
from lib.datasets.backgrounds import doubt_background
from lib.datasets.folder import FolderDataset
from lib.files.marks import PARTIAL, mark_mask
from lib.runtime.defaults import VOID
from lib.runtime.errors import InputError
from scenes import make_scene

SCENE = make_scene("flow", (48, 64))
(DISK,) = SCENE.annotations
INVERTED, COLUMNS = 1 - DISK, np.indices(DISK.shape)[1]


@pytest.fixture(autouse=True)
def _in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def write_videos(**masks_by_video):
    for video, masks in masks_by_video.items():
        for idx, mask in enumerate(masks):
            for kind, pixels in (("images", np.roll(SCENE.image_rgb, idx, axis=1)), ("masks", mask)):
                Path("data", kind, video).mkdir(parents=True, exist_ok=True)
                Image.fromarray(np.uint8(pixels)).save(f"data/{kind}/{video}/{idx:05}.png")
    return FolderDataset(Path("data"), flow_paths=[])


def suggested(dataset):
    """Return the value that the message offers for the option, or "0" without a message."""
    doubt = doubt_background(dataset) or "give `background` 0 if"
    return doubt.partition("give `background` ")[2].partition(" if")[0]


CASES = {
    "white on black": ([255 * DISK], 0),
    "black on white": ([255 * INVERTED], 255),
    "labels from 1": ([DISK + 1], 1),
    "close-ups first": (6 * [INVERTED] + 14 * [DISK], 0),
    "close-ups of a black object": ([0 * DISK, INVERTED, INVERTED], 1),
    "a tie": ([INVERTED, DISK], 0),
    "a void margin": ([np.pad(INVERTED[2:-2, 2:-2], 2, constant_values=VOID)], 1),
    "a void background": ([np.where(COLUMNS < 9, 4, VOID)], 0),
    "a moving class 0 among others": ([INVERTED * (1 + COLUMNS // 24)], 1),
    "several objects at the border": ([2 - COLUMNS // 24], 0),
}


@pytest.mark.parametrize(("masks", "background"), CASES.values(), ids=CASES)
def test_most_masks_raise_a_doubt(masks, background):
    assert suggested([SCENE._replace(annotations=[mask]) for mask in masks]) == str(background)


def test_each_video_with_enough_masks_is_checked():
    assert doubt_background(write_videos(a=[INVERTED, *6 * [DISK]], c=[INVERTED])) is None
    assert str(Path("masks/b/0000")) in doubt_background(write_videos(b=3 * [INVERTED]))


@pytest.mark.parametrize(("color", "stated"), [((255, 255, 255), [255]), ((0, 200, 0), [0, 200, 0])])
def test_a_stated_color_is_the_background_whichever_objects_a_mask_shows(color, stated):
    palette = np.array([color, (255, 0, 0), (0, 0, 255), (0, 0, 0)])
    objects = [DISK, 0 * DISK, DISK * (1 + (COLUMNS > 20)), 3 * DISK, INVERTED, 0 * DISK + 3]
    assert suggested(write_videos(a=[palette[each] for each in objects])) == " ".join(map(str, color))
    dataset = FolderDataset(Path("data"), background=stated)
    assert doubt_background(dataset) is None
    for idx, expected in enumerate(objects):
        np.testing.assert_array_equal(dataset[idx].annotations[0] == 0, expected == 0)


@pytest.mark.parametrize(("mask", "stated"), [(255 * INVERTED, 255), (DISK + 1, 1), (INVERTED, 1), (DISK, 0)])
def test_a_stated_label_becomes_0(mask, stated):
    write_videos(a=2 * [mask])
    (labels,) = FolderDataset(Path("data"), background=[stated])[0].annotations
    np.testing.assert_array_equal(labels > 0, DISK)


@pytest.mark.parametrize(("stated", "message"), [([7], "7 occurs in no mask"), ([1, 2], "takes one label")])
def test_a_wrong_background_is_rejected(stated, message):
    write_videos(a=2 * [INVERTED])
    with pytest.raises(InputError, match=message):
        FolderDataset(Path("data"), background=stated)


@pytest.mark.parametrize("has_own_orientation", [True, False])
def test_the_colors_of_a_mask_are_turned_like_its_labels(has_own_orientation):
    exif, is_object = Image.Exif(), (COLUMNS < 20) & (np.indices(DISK.shape)[0] < 20)
    exif[ExifTags.Base.Orientation] = 6
    mask = Image.fromarray(np.uint8(np.where(~is_object[..., None], (0, 200, 0), (255, 0, 0))))
    for folder in ("images", "masks"):
        Path(folder).mkdir()
    Image.fromarray(SCENE.image_rgb).save("images/a.png", exif=exif)
    mask.save("masks/a.png", exif=exif if has_own_orientation else b"")
    assert suggested(FolderDataset(Path.cwd())) == "0 200 0"
    (labels,) = FolderDataset(Path.cwd(), background=[255, 0, 0])[0].annotations
    np.testing.assert_array_equal(labels == 0, np.rot90(is_object, -1))


def test_a_polygon_is_an_object_even_if_it_fills_the_border():
    Image.fromarray(SCENE.image_rgb).save("a.png")
    shape = {"label": "cat", "shape_type": "polygon", "points": [[0, 0], [55, 0], [55, 48], [0, 48]]}
    annotation = {"imagePath": "a.png", "imageHeight": 48, "imageWidth": 64, "shapes": [shape]}
    Path("a.json").write_text(json.dumps(annotation))
    assert doubt_background(FolderDataset(Path.cwd())) is None


@pytest.mark.slow
@pytest.mark.parametrize(
    ("script", "option"),
    [(train_optflow_composite_model, "--flow"), (train_base_model, "--eval_iou_ignore_background")],
)
@pytest.mark.usefixtures("no_training")
def test_training_asks_for_the_background_and_obeys_it(script, option, capsys):
    write_videos(a=4 * [INVERTED])
    argv = ["--data_root=data", option, "--resume=auto"]
    assert "give --background 1 if" in fails_with(script.main, argv, capsys)
    assert not Path("log").exists()
    for stated, objects in ((0, INVERTED), (1, DISK)):
        script.main([*argv, f"--background={stated}", f"--out_dir={stated}"]).save()
        data = script.main([f"--resume={stated}/last_model.pth"]).data
        for dataset in (data.train_set, data.scored_set):
            np.testing.assert_array_equal(dataset[0].annotations[0], objects)


@pytest.mark.slow
def test_the_object_iou_is_empty_unless_the_background_is_known(caplog):
    def evaluate(options=""):
        argv = (
            "--data_root data --nspix 4 5 --nworkers 0 --eval_iou_ignore_background --out_dir out --overwrite"
        )
        eval_base_model.main(f"{argv} {options}".split())
        return next(csv.DictReader(Path("out/summary.csv").read_text("utf-8-sig").splitlines()))

    write_videos(a=2 * [255 * DISK])
    expected = evaluate()["mean_iou_foreground"]
    write_videos(a=2 * [255 * INVERTED])
    assert evaluate()["mean_iou_foreground"] == ""
    assert "give `background` 255 if" in caplog.text
    assert evaluate("--background 255")["mean_iou_foreground"] == expected


def test_the_missing_objects_of_a_partial_keyframe_are_not_background():
    write_videos(a=2 * [DISK])
    mask = Image.fromarray(np.uint8(DISK))
    marks = mark_mask(mask, PARTIAL)
    mask.save("data/masks/a/00000.png", pnginfo=marks)
    assert FolderDataset(Path("data")).image_names == ["images/a/00001"]
    mask.save("data/masks/a/00001.png", pnginfo=marks)
    with pytest.raises(InputError, match="partial keyframes such as"):
        FolderDataset(Path("data"))
