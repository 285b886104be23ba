"""Random crops: the same for a seed however they are loaded, and right in their geometry."""

from functools import partial

import numpy as np
import pytest
import torch

from lib.datasets.base import SegmentedImage
from lib.datasets.bsds import BSDSDataset
from lib.datasets.synthetic import SyntheticDataset
from lib.training.crops import Crop, TrainingCrops, draw_patch_jitter, jitter_colors, training_batches
from lib.training.recipe import Recipe, RunSettings
from scenes import make_scene

CPU = torch.device("cpu")
CHANGES = {"vertical_flips": True, "quarter_turns": True, "color_jitter": 0.3, "patch_jitter": 0.5}


def test_crops_of_a_seed_never_change():
    crops = TrainingCrops(SyntheticDataset(7), Recipe(n_annotations=2, seed=5, crop_size=64, **CHANGES))
    found = [[crops[idx]["gt_labels"].sum().item(), crops[idx]["image_lab"].mean().item()] for idx in (0, 17)]
    assert found == [pytest.approx([3352, 31.3439], rel=1e-4), pytest.approx([414, 9.0841], rel=1e-4)]


def test_images_held_in_memory_give_the_same_crops(bsds_root):
    """Images of two splits share names."""
    dataset = BSDSDataset(bsds_root, "train", "val")
    recipe = Recipe(n_annotations=2, seed=1, crop_size=40, batch_size=3, n_steps=3, **CHANGES)
    held, read = (
        training_batches(
            dataset,
            {"features": (partial(TrainingCrops, recipe=recipe), 3)},
            recipe,
            RunSettings(data_on_device=value, n_workers=0),
            CPU,
        )
        for value in (True, "auto")
    )
    for batch, expected in zip(held, read, strict=True):
        torch.testing.assert_close(batch, expected, rtol=0, atol=0)


@pytest.mark.parametrize(
    ("kinds", "is_cached"), [("rgb rgb", True), ("flow flow", False), ("rgb flow", False)]
)
def test_the_cache_is_limited_in_bytes(kinds, is_cached, bsds_root, monkeypatch, caplog):
    """A pixel takes 7 bytes with its label, and 23 with flow."""
    caplog.set_level("INFO")
    scenes = [make_scene(kind, (48, 64)) for kind in kinds.split()]
    monkeypatch.setattr(BSDSDataset, "__getitem__", lambda _, idx: scenes[idx])
    monkeypatch.setattr(BSDSDataset, "__len__", lambda _: 2)
    monkeypatch.setattr("lib.training.crops.MAX_CACHED_BYTES", 2 * 48 * 64 * 10)
    monkeypatch.setattr("lib.training.crops.is_discrete_gpu", lambda _: True)
    monkeypatch.setattr("lib.training.crops.start_loader", lambda *_, **__: iter([{}]))
    recipe = Recipe(crop_size=32, batch_size=1, n_steps=1)
    crops = {"features": (partial(TrainingCrops, recipe=recipe), 1)}
    next(training_batches(BSDSDataset(bsds_root, "train"), crops, recipe, RunSettings(n_workers=0), CPU))
    assert ("held in memory" in caplog.text) == is_cached


@pytest.mark.slow
def test_batches_do_not_depend_on_workers_or_interruptions():
    dataset = SyntheticDataset(3)
    recipe = Recipe(n_annotations=1, crop_size=32, batch_size=2, n_steps=2)
    crops = {
        "two": (partial(TrainingCrops, recipe=recipe), 2),
        "one": (partial(TrainingCrops, recipe=recipe), 1),
    }  # with tensors of the same names
    first, second = training_batches(dataset, crops, recipe, RunSettings(n_workers=1), CPU)
    settings = RunSettings(n_workers=0)
    (resumed,) = training_batches(dataset, crops, recipe, settings, CPU, step=1, first_sample=2)
    torch.testing.assert_close(second, resumed, rtol=0, atol=0)
    assert first["two"]["image_lab"].shape == (2, 3, 32, 32)
    assert first["one"]["image_lab"].shape == (1, 3, 32, 32)


@pytest.mark.parametrize(
    ("crop", "vector"),
    [
        (Crop(0, 0, 8, is_flipped=False, size=8), [1, 2]),
        (Crop(0, 0, 8, is_flipped=False, size=16), [2, 4]),
        (Crop(0, 0, 8, is_flipped=True, size=8), [1, -2]),
        (Crop(0, 0, 8, is_flipped=True, size=8, n_quarter_turns=2), [-1, 2]),  # upside down
        (Crop(0, 0, 8, is_flipped=False, size=8, n_quarter_turns=1), [-2, 1]),
    ],
)
def test_vectors_turn_with_the_image(crop, vector):
    extra = np.empty((8, 8, 3), np.float32)
    extra[:] = [1, 2, 7]
    image = SegmentedImage("", np.zeros((8, 8, 3), np.uint8), [np.eye(8, dtype=np.int32)], extra, 2)
    np.testing.assert_allclose(crop.apply(image).extra[3, 3], [*vector, 7])


def test_crops_of_small_images_and_single_segments():
    rng = np.random.default_rng(0)
    for shape in ((1, 9), (30, 20)):
        crop = Crop.draw(np.zeros(shape, np.int32), rng, 200)
        assert crop.extent <= min(shape)
    labels = np.zeros((500, 500), np.int32)
    labels[250:] = 1
    crops = [Crop.draw(labels, rng, 60) for _ in range(50)]
    n_with_border = sum(crop.top < 250 < crop.top + crop.extent for crop in crops)
    assert n_with_border > 25  # a single draw sees it in an eighth of the cases


def test_patch_jitter_moves_pixels_and_loses_none():
    rng = np.random.default_rng(0)
    for size in (1, 3, 40):
        source = draw_patch_jitter(size, rng)
        assert sorted(source.ravel()) == list(range(size * size))
    assert 0.05 < (source.ravel() != np.arange(1600)).mean() < 0.5


def test_colour_jitter_stays_in_the_range_of_cielab():
    image_lab = torch.tensor([0.0, -120, 120]).view(3, 1, 1).expand(3, 4, 5)
    jittered = torch.stack([jitter_colors(image_lab, 1, np.random.default_rng(seed)) for seed in range(20)])
    assert jittered[:, 0].min() >= 0
    assert jittered[:, 0].max() <= 100
    assert jittered[:, 1:].abs().max() <= 128
    assert len(jittered[:, 1, 0, 0].unique()) > 5
    torch.testing.assert_close(jitter_colors(image_lab, 0, np.random.default_rng(0)), image_lab)


def test_pixels_without_a_measurement_keep_their_neighbours():
    rng = np.random.default_rng(0)
    depth = np.where(rng.random((90, 120, 1)) < 0.2, np.nan, 7).astype(np.float32)
    depth[:, 60:] = np.nan
    image = SegmentedImage("a", np.zeros((90, 120, 3), np.uint8), [np.zeros((90, 120), np.int32)], depth)
    for extent in (60.0, 22.5):  # as large as the crop, and enlarged
        left, right = (Crop(10, x, extent, is_flipped=False, size=60).apply(image).extra for x in (0, 60))
        assert np.isnan(left).mean() == pytest.approx(0.2, abs=0.08)
        np.testing.assert_allclose(left[~np.isnan(left)], 7, rtol=1e-5)
        assert np.isnan(right).all()
