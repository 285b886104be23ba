"""From an image in memory to its superpixels."""

import copy
import doctest
import pickle

import numpy as np
import pytest
import torch
from hypothesis import given, settings, strategies as st
from PIL import Image
from skimage.measure import label
from torch.backends import cudnn

import lib.segmentation.segmenter
from built_models import weights_of
from helpers import full_disk, make_quadrants
from lib.checkpoints.weights import read_checkpoint, save_checkpoint
from lib.networks.inputs import InputScales
from lib.runtime.errors import InputError
from lib.segmentation.segmenter import Segmenter
from model import CompositeSSNModel, SSNModel, SSNPix

SCALES = InputScales(0.26, 2.5)
WITH_EXTRA = SCALES._replace(extra_scale=1.0)
IMAGE_RGB, QUADRANTS = make_quadrants()  # 60x92


def check_count(superpixels, n_spixels):
    assert superpixels.n_measured == superpixels.labels.max() + 1 == n_spixels
    assert label(superpixels.labels, background=-1, connectivity=1).max() == n_spixels


def test_docstring_examples(pytestconfig, monkeypatch):
    monkeypatch.chdir(pytestconfig.rootpath)
    results = doctest.testmod(lib.segmentation.segmenter)
    assert results.attempted >= 5
    assert results.failed == 0


def test_superpixels_follow_the_quadrants(device):
    superpixels = Segmenter(SSNPix(), SCALES, device=device)(IMAGE_RGB, 24)
    check_count(superpixels, 24)
    for idx in range(24):
        counts = np.bincount(QUADRANTS[superpixels.labels == idx])
        assert counts.max() > 0.95 * counts.sum()
    np.testing.assert_array_equal(superpixels.image_rgb, IMAGE_RGB)


def test_kinds_of_images_agree():
    segmenter = Segmenter(SSNModel(4), SCALES)
    expected = segmenter(IMAGE_RGB, 24)
    for same in (Image.fromarray(IMAGE_RGB), IMAGE_RGB / 255, IMAGE_RGB.astype(np.uint16) * 257):
        superpixels = segmenter(same, 24)
        np.testing.assert_array_equal(superpixels.labels, expected.labels)
        np.testing.assert_array_equal(superpixels.image_rgb, IMAGE_RGB)


@pytest.mark.parametrize("copied", [copy.deepcopy, lambda segmenter: pickle.loads(pickle.dumps(segmenter))])
def test_copies_segment_alike(copied):
    segmenter = Segmenter(SSNModel(4), SCALES, pos_scale_dist=2.0, n_iter=3)
    np.testing.assert_array_equal(copied(segmenter)(IMAGE_RGB, 24).labels, segmenter(IMAGE_RGB, 24).labels)


@pytest.mark.usefixtures("real_loading")
def test_results_do_not_depend_on_what_the_caller_allows():
    def segment():
        segmenter = Segmenter.from_checkpoint(weights_of("base_with_detector"))
        return segmenter(IMAGE_RGB, 24, with_features=True)

    expected = segment()
    torch.set_float32_matmul_precision("medium")
    torch.set_default_dtype(torch.bfloat16)
    try:
        with cudnn.flags(benchmark=True, allow_tf32=True), torch.autocast("cpu", torch.bfloat16):
            superpixels = segment()
            assert cudnn.allow_tf32
        assert torch.get_float32_matmul_precision() == "medium"
        assert torch.get_default_dtype() == torch.bfloat16
    finally:
        torch.set_float32_matmul_precision("highest")
        torch.set_default_dtype(torch.float32)
    np.testing.assert_array_equal(superpixels.labels, expected.labels)
    np.testing.assert_array_equal(superpixels.pixel_features, expected.pixel_features)


def test_bfloat16_changes_features_a_little():
    model = SSNModel(4)
    exact, rounded = (
        Segmenter(model, SCALES, with_bfloat16=is_narrow)(IMAGE_RGB, 24, with_features=True).pixel_features
        for is_narrow in (False, True)
    )
    assert not np.array_equal(exact, rounded)
    np.testing.assert_allclose(rounded, exact, rtol=0, atol=0.05 * np.abs(exact).max())


HOLE = np.zeros((60, 92), dtype=bool)
HOLE[:20, 5:] = True


@pytest.mark.parametrize("kind", ["nan", "masked", "mask", "tensor"])
def test_pixels_without_a_value_are_left_out(kind):
    segmenter = Segmenter(SSNModel(4), SCALES)
    expected = segmenter(IMAGE_RGB, 24, mask=~HOLE).labels
    image, options = IMAGE_RGB, {}
    if kind == "nan":
        image = np.where(HOLE[..., None], np.nan, IMAGE_RGB / 255)
    elif kind == "masked":
        image = np.ma.masked_array(IMAGE_RGB, HOLE[..., None].repeat(3, axis=2))
    else:
        options["mask"] = torch.from_numpy(~HOLE) if kind == "tensor" else ~HOLE
    labels = segmenter(image, 24, **options).labels
    np.testing.assert_array_equal(labels == -1, HOLE)
    if options:
        np.testing.assert_array_equal(labels, expected)


def test_masked_extra_channels_are_left_out():
    extra = np.random.default_rng(0).normal(size=(60, 92, 4)).astype(np.float32)
    extra[HOLE, 2] = np.nan
    segmenter = Segmenter(CompositeSSNModel(4, 2), WITH_EXTRA)
    labels = segmenter(IMAGE_RGB, 24, extra=np.ma.masked_invalid(extra)).labels
    np.testing.assert_array_equal(labels == -1, HOLE)


def test_value_range():
    values = np.linspace(0, 4095, 60 * 92).reshape(60, 92)
    segmenter = Segmenter(SSNPix(), SCALES)
    for same in (values, values.astype(np.uint16)):
        superpixels = segmenter(same, 24, value_range=(1000, 2000))
        expected = np.rint((same.clip(1000, 2000) - 1000.0) / 1000 * 255)
        np.testing.assert_allclose(superpixels.image_rgb[..., 0], expected, atol=1)


def test_batch_equals_one_by_one():
    images = np.stack([make_quadrants(seed=seed)[0] for seed in range(2)])
    masks = np.random.default_rng(0).random((2, 60, 92)) < 0.9
    segmenter = Segmenter(SSNModel(4), SCALES)
    batch = torch.from_numpy(images).movedim(-1, 1)
    for together in (segmenter.segment_batch(batch, 24, mask=masks), segmenter(batch, 24, mask=masks)):
        for superpixels, image, mask in zip(together, images, masks, strict=True):
            np.testing.assert_array_equal(superpixels.labels, segmenter(image, 24, mask=mask).labels)


def test_extra_channels_change_the_superpixels_of_a_composite():
    segmenter = Segmenter(CompositeSSNModel(4, 2, n_extra_channels=1), SCALES._replace(extra_scale=50.0))
    extras = np.stack([np.zeros((60, 92)), QUADRANTS])[..., None]
    plain, moved = (segmenter(IMAGE_RGB, 24, extra=extra).labels for extra in extras)
    assert not np.array_equal(plain, moved)
    batch = np.moveaxis(IMAGE_RGB, -1, 0)[None].repeat(2, axis=0)
    _, second = segmenter.segment_batch(batch, 24, extra=np.moveaxis(extras, -1, 1))
    np.testing.assert_array_equal(second.labels, moved)


def test_soft_assignment_is_that_of_the_labels_before_connectivity():
    segmenter = Segmenter(SSNModel(4), SCALES)
    superpixels = segmenter(IMAGE_RGB, 24, connected=False, with_soft_assignment=True)
    np.testing.assert_array_equal(superpixels.soft_assignment.labels()[0], superpixels.labels)
    values = torch.rand(1, 2, 60, 92, requires_grad=True)  # what is learnt on top gets gradients
    superpixels.soft_assignment.spixel_means(values).square().sum().backward()
    assert values.grad.abs().sum() > 0


def test_features_serve_several_settings():
    model = SSNModel(4)
    features = Segmenter(model, SCALES).features(IMAGE_RGB, 24)
    for settings_of_merges in ({"fine_factor": 2}, {"merge_pos_scale": 2.0, "n_iter": 3}):
        segmenter = Segmenter(model, SCALES, **settings_of_merges)
        shared = segmenter(IMAGE_RGB, 24, pixel_features=features)
        np.testing.assert_array_equal(shared.labels, segmenter(IMAGE_RGB, 24).labels)


@pytest.mark.slow
def test_features_in_a_file_and_in_tiles_give_the_same_superpixels(tmp_path):
    image_rgb = np.tile(IMAGE_RGB, (18, 14, 1))  # 1080x1288, above the size of a tile
    segmenter = Segmenter(SSNModel(4, n_mid_channels=8), SCALES)
    expected = segmenter(image_rgb, 100)
    channels = segmenter.features(image_rgb, 100)
    assert channels.shape == (1, 9, 1080, 1288)
    in_file = segmenter(image_rgb, 100, features_dir=tmp_path)
    np.testing.assert_array_equal(in_file.labels, expected.labels)
    np.testing.assert_array_equal(in_file.at(20).labels, expected.at(20).labels)
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize("fine_factor", [None, 1, 20])  # 20 times 500 are more than the pixels
@pytest.mark.parametrize("n_spixels", [1, 24, 500])
def test_exact_counts(n_spixels, fine_factor):
    segmenter = Segmenter(SSNModel(4), SCALES, fine_factor=fine_factor)
    check_count(segmenter(IMAGE_RGB, n_spixels, exact=True), n_spixels)


@settings(deadline=None, max_examples=40)
@given(
    shape=st.tuples(st.integers(1, 40), st.integers(1, 40)),
    share=st.floats(0, 1),
    kept=st.sampled_from([1.0, 0.7, 0.2]),
    fine_factor=st.sampled_from([None, 1]),
    seed=st.integers(0, 9),
)
def test_count_is_exact_for_any_image_and_mask(shape, share, kept, fine_factor, seed):
    rng = np.random.default_rng(seed)
    image_rgb = rng.integers(0, 256, (*shape, 3), dtype=np.uint8)
    mask = rng.random(shape) < kept
    mask[0, 0] = True
    n_parts = label(mask, connectivity=1).max()
    n_spixels = round(n_parts + share * (mask.sum() - n_parts))
    segmenter = Segmenter(SSNPix(), SCALES, fine_factor=fine_factor)
    superpixels = segmenter(image_rgb, n_spixels, mask=mask, exact=True)
    check_count(superpixels, n_spixels)
    np.testing.assert_array_equal(superpixels.labels >= 0, mask)


@pytest.mark.parametrize("shape", [(1, 300), (2000, 2), (10, 30_000)])
def test_images_of_odd_sizes(shape):
    segmenter = Segmenter(SSNModel(4, n_mid_channels=8), SCALES)
    check_count(segmenter(np.full((*shape, 3), 0.5), 50), 50)


def test_position_makes_merges_compact():
    image_rgb = np.random.default_rng(0).integers(0, 256, (60, 92, 3), dtype=np.uint8)
    places = np.indices((60, 92)).transpose(1, 2, 0)
    loose, compact = (
        Segmenter(SSNPix(), SCALES, merge_pos_scale=scale)(image_rgb, 24).std_of(places).max()
        for scale in (0, 10)
    )
    assert compact < 0.8 * loose


def test_settings_of_the_merges_come_from_the_weight_file(base_weights):
    merge_args = {"fine_factor": {10: 2.0, 1000: 4.0}, "merge_pos_scale": {100: 0.7}}
    save_checkpoint({**read_checkpoint(base_weights), "merge_args": merge_args}, base_weights)
    merging = Segmenter.from_checkpoint(base_weights).merging
    assert (merging.fine_factor, merging.merge_pos_scale) == tuple(merge_args.values())
    assert Segmenter.from_checkpoint(base_weights, fine_factor=1)(IMAGE_RGB, 24).tree is None


PARTS = np.zeros((60, 92), dtype=bool)
PARTS[::20, ::30] = True  # 12 parts
BASE, COMPOSITE = SSNPix(), CompositeSSNModel(4, 2)


@pytest.mark.parametrize(
    ("model", "image", "n_spixels", "options", "message"),
    [
        (BASE, np.zeros((8, 9, 5), np.uint8), 24, {}, r"got \(8, 9, 5\)"),
        (BASE, np.full((8, 9, 3), 200.0), 24, {}, r"floats in \[0, 1\]"),
        (BASE, np.full((8, 9, 3), np.nan), 24, {}, "no (unmasked )?pixel"),
        (BASE, "photo.jpg", 24, {}, "got <class 'str'>"),
        (BASE, np.zeros((2, 2, 3), np.uint8), 24, {}, "`n_spixels` 24 is above the 4 pixels"),
        (BASE, IMAGE_RGB, 0, {}, "`n_spixels` 0 is below 1"),
        (BASE, IMAGE_RGB, 24, {"mask": PARTS[:, :9]}, r"the mask is \(60, 9\), but the image is \(60, 92\)"),
        (BASE, IMAGE_RGB, 24, {"mask": np.zeros((60, 92), bool)}, "leaves no pixel to segment"),
        (BASE, IMAGE_RGB, 2, {"mask": PARTS}, "the mask is in 12 parts, .* but 2 are requested"),
        (BASE, IMAGE_RGB, 2, {"exact": True, "connected": False}, "needs connected ones"),
        (BASE, IMAGE_RGB, 24, {"with_features": True}, "without a network has no learned features"),
        (COMPOSITE, IMAGE_RGB, 24, {}, "needs optical flow, but the image has none.*`neighbors`"),
        (COMPOSITE, IMAGE_RGB, 24, {"extra": np.zeros((60, 60, 4))}, "is 60x60, but the image is 92x60"),
        (COMPOSITE, IMAGE_RGB, 24, {"extra": np.full((60, 92, 4), np.nan)}, "NaN or infinite values"),
        (COMPOSITE, IMAGE_RGB, 24, {"extra": np.full((60, 92, 4), 1e30)}, "features .* cannot be clustered"),
    ],
)
def test_input_that_cannot_be_used(model, image, n_spixels, options, message):
    with pytest.raises(InputError, match=message):
        Segmenter(model, WITH_EXTRA)(image, n_spixels, **options)


def test_settings_that_cannot_be_used():
    for name, value, message in (
        ("fine_factor", 0.5, "at least 1"),
        ("fine_factor", np.inf, "at least 1"),
        ("merge_pos_scale", np.nan, "at least 0"),
    ):
        with pytest.raises(InputError, match=message):
            Segmenter(BASE, SCALES, **{name: value})(IMAGE_RGB, 800)
    one_level = Segmenter(BASE, SCALES, fine_factor=1)(IMAGE_RGB, 24)
    with pytest.raises(InputError, match="need a superpixel hierarchy: use `fine_factor`"):
        one_level.at(12)


def test_a_disk_too_small_for_the_features_is_reported(tmp_path):
    segmenter = Segmenter(SSNModel(4, n_mid_channels=8), SCALES)
    with full_disk(100_000), pytest.raises(InputError, match=r"temporary file of 0\.0 GB in .*: File"):
        segmenter(IMAGE_RGB, 24, features_dir=tmp_path)
    assert list(tmp_path.iterdir()) == []
