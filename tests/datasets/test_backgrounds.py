"""The background may have any label: training finds it, and the object IoU warns of it."""

import json
from pathlib import Path

import numpy as np
import pytest
import torch
from PIL import ExifTags, Image

import eval_base_model
import train_base_model
from lib.checkpoints.weights import load_model
from lib.datasets.backgrounds import ZeroBackground, find_backgrounds
from lib.datasets.folder import FolderDataset
from lib.runtime.defaults import VOID
from lib.training.crops import CachedImages
from lib.training.fusion_crops import FusionCrops
from lib.training.recipe import Recipe
from scenes import make_scene, make_scenes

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


def build_crops(dataset, still_images=(), **recipe):
    model, scales, *_ = load_model("fast_flow")
    recipe = Recipe(batch_size=1, **recipe)
    return FusionCrops(dataset, recipe, model=model, scales=scales, still_images=still_images)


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
def test_most_masks_decide_for_all(masks, background):
    dataset = [SCENE._replace(annotations=[mask]) for mask in masks]
    assert find_backgrounds(dataset) == len(masks) * [background]


def test_each_video_with_enough_masks_has_its_own_background(caplog):
    dataset = write_videos(a=[INVERTED, *6 * [DISK]], b=3 * [INVERTED], c=[INVERTED])
    assert find_backgrounds(dataset) == 7 * [0] + 3 * [1] + [0]
    build_crops(CachedImages([dataset[idx] for idx in range(len(dataset))], dataset))
    assert "3 of 11 masks" in caplog.text
    assert "b/00000" in caplog.text


@pytest.mark.parametrize("color", [(255, 255, 255), (0, 200, 0)])
def test_a_color_is_the_background_whichever_objects_a_mask_shows(color):
    palette = np.array([color, (255, 0, 0), (0, 0, 255), (0, 0, 0)])
    objects = [DISK, 0 * DISK, DISK * (1 + (COLUMNS > 20)), 3 * DISK, INVERTED, 0 * DISK + 3]
    write_videos(a=[palette[each] for each in objects])
    images = build_crops(FolderDataset(Path("data"))).dataset
    for idx, expected in enumerate(objects):
        np.testing.assert_array_equal(images[idx].annotations[0] == 0, expected == 0)


@pytest.mark.parametrize("has_own_orientation", [True, False])
def test_the_colors_of_a_mask_are_turned_like_its_labels(has_own_orientation):
    exif, is_object = Image.Exif(), (COLUMNS < 20) & (np.indices(DISK.shape)[0] < 20)
    exif[ExifTags.Base.Orientation] = 6
    mask = Image.fromarray(np.uint8(np.where(~is_object[..., None], (0, 200, 0), (255, 0, 0))))
    for folder in ("images", "masks"):
        Path(folder).mkdir()
    Image.fromarray(SCENE.image_rgb).save("images/a.png", exif=exif)
    mask.save("masks/a.png", exif=exif if has_own_orientation else b"")
    dataset = FolderDataset(Path.cwd())
    assert find_backgrounds(dataset) == [(0, 200, 0)]
    (labels,) = ZeroBackground(dataset, dataset, [(255, 0, 0)])[0].annotations
    np.testing.assert_array_equal(labels == 0, np.rot90(is_object, -1))


def test_a_polygon_is_an_object_even_if_it_fills_the_border():
    Image.fromarray(SCENE.image_rgb).save("a.png")
    shape = {"label": "cat", "shape_type": "polygon", "points": [[0, 0], [55, 0], [55, 48], [0, 48]]}
    annotation = {"imagePath": "a.png", "imageHeight": 48, "imageWidth": 64, "shapes": [shape]}
    Path("a.json").write_text(json.dumps(annotation))
    assert find_backgrounds(FolderDataset(Path.cwd())) == [0]


@pytest.mark.slow
@pytest.mark.parametrize("still_images", [(), None], ids=["own videos", "synthetic scenes"])
def test_both_polarities_give_the_same_crops(still_images, caplog):
    scenes = make_scenes("flow", 3)
    usual = build_crops(scenes, still_images, keeps_appearance=True)
    assert "background" not in caplog.text
    scenes = [each._replace(annotations=[1 - each.annotations[0]]) for each in scenes]
    inverted = build_crops(scenes, still_images, keeps_appearance=True)
    assert caplog.text.count("the label 1") == 1
    for idx in range(16):
        torch.testing.assert_close(inverted[idx], usual[idx], rtol=0, atol=0)


@pytest.mark.slow
@pytest.mark.parametrize("script", [eval_base_model, train_base_model])
@pytest.mark.parametrize(("background", "is_ignored"), [(255, True), (255, False), (0, True)])
@pytest.mark.usefixtures("no_training")
def test_the_object_iou_warns_of_a_white_background(script, background, is_ignored, caplog):
    write_videos(a=2 * [np.where(DISK[..., None], (255, 0, 0), background)])
    script.main(f"--data_root data --nspix 4 --nworkers 0 --eval_iou_ignore_background {is_ignored}".split())
    for words in ("(255, 255, 255)", "save the masks"):
        assert (words in caplog.text) == (is_ignored and background > 0)
