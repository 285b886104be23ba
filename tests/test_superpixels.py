"""The arguments and the result of `skimage.segmentation.slic`, side by side with it."""

import doctest
import shutil

import numpy as np
import pytest
import torch
from scipy.ndimage import gaussian_filter
from skimage.data import astronaut
from skimage.measure import label
from skimage.segmentation import slic
from skimage.util import img_as_float

import lib.segmentation.segmenter
import lib.superpixels
from helpers import agreement, make_quadrants
from lib.checkpoints.weights import shipped_weights
from lib.metrics.definitions import compactness as measure_compactness
from lib.metrics.label_map import LabelMap
from lib.runtime.errors import InputError
from lib.segmentation.segmenter import Segmenter
from lib.superpixels import superpixels

IMAGE = astronaut()[60:130:2, 150:270:2]  # 35x60, the face
GREY = IMAGE[..., 1]
MASK = np.zeros(GREY.shape, dtype=bool)
MASK[4:30, 7:50] = True
STRIPES = np.broadcast_to(np.arange(GREY.shape[1]) % 10 < 5, GREY.shape)  # six parts

both = pytest.mark.parametrize("segment", [slic, superpixels])


@pytest.mark.slow
def test_docstring_examples():
    results = doctest.testmod(lib.superpixels)
    assert results.attempted > 3
    assert results.failed == 0


def test_labels_are_those_of_the_segmenter():
    """A compactness of 10 is the scale of the weight file."""
    rescaled = (IMAGE - IMAGE.min()) / np.ptp(IMAGE)
    for compactness, pos_scale_dist in ((10, 1), (25, 2.5)):
        segmenter = Segmenter.from_checkpoint(pos_scale_dist=pos_scale_dist)
        labels = superpixels(IMAGE, 24, compactness)
        np.testing.assert_array_equal(labels, segmenter(rescaled, 24).labels + 1)


@pytest.mark.parametrize("mask", [None, MASK])
@pytest.mark.parametrize("start_label", [0, 1])
def test_replaces_one_line(start_label, mask):
    """Ours are exactly as many as requested, within the mask, and connected."""
    theirs = slic(IMAGE, n_segments=24, compactness=10, start_label=start_label, mask=mask)
    ours = superpixels(IMAGE, n_segments=24, compactness=10, start_label=start_label, mask=mask)
    assert (ours.dtype, ours.shape) == (theirs.dtype, theirs.shape)
    np.testing.assert_array_equal(ours < start_label, theirs < start_label)
    np.testing.assert_array_equal(np.unique(ours[ours >= start_label]), start_label + np.arange(24))
    assert label(ours + 1, background=start_label, connectivity=1).max() == 24


BRIGHT = np.where(MASK[..., None], IMAGE, IMAGE[MASK].max()).astype(float)


@pytest.mark.slow
@both
@pytest.mark.parametrize(
    ("one", "other"),
    [
        ((IMAGE, {"mask": 3 * MASK.astype(np.uint8)}), (IMAGE, {"mask": MASK})),
        ((np.where(MASK[..., None], BRIGHT, 1e6), {"mask": MASK}), (BRIGHT, {"mask": MASK})),
        ((GREY, {"channel_axis": None}), (GREY[..., None], {})),
        ((GREY > 100, {"channel_axis": None}), ((GREY > 100).astype(float), {"channel_axis": None})),
        *(((np.moveaxis(IMAGE, -1, axis), {"channel_axis": axis}), (IMAGE, {})) for axis in range(-3, 3)),
    ],
)
def test_equal_images_in_other_forms(segment, one, other):
    labels, expected = (segment(image, 24, **options) for image, options in (one, other))
    np.testing.assert_array_equal(labels, expected)


def test_equal_images_in_forms_of_our_own():
    grey = superpixels(GREY, 24.9, channel_axis=None)  # the fraction is cut off
    np.testing.assert_array_equal(grey, superpixels(np.stack([GREY] * 3, axis=-1), 24))
    infinite = np.where(MASK[..., None], img_as_float(IMAGE), [0, np.inf, -np.inf])
    clipped = np.where(MASK[..., None], img_as_float(IMAGE), [IMAGE[MASK].min() / 255, 1, 0])
    np.testing.assert_array_equal(superpixels(infinite, 12, mask=MASK), superpixels(clipped, 12, mask=MASK))


@both
def test_arguments_by_position_and_defaults(segment):
    labels = segment(IMAGE, 100, 10, 10, 0, None, None, True, 0.5, 3, False, 0, MASK, channel_axis=-1)
    np.testing.assert_array_equal(labels, segment(IMAGE, start_label=0, mask=MASK))
    with pytest.raises(TypeError, match="'n_spixels'"):
        segment(IMAGE, n_spixels=24)


@both
def test_channel_axes_that_do_not_exist(segment):
    with pytest.raises(ValueError, match="channel_axis"):
        segment(GREY, 24)
    with pytest.raises(np.exceptions.AxisError):
        segment(IMAGE, 24, channel_axis=3)


@both
@pytest.mark.parametrize(
    "convert",
    [
        img_as_float,
        lambda image: img_as_float(image).astype(np.float32),
        lambda image: image.astype(np.uint16) * 257,
        lambda image: image.astype(np.int64) * 1000 - 77_000,
        lambda image: image.astype(np.int16) - 128,
        lambda image: image * 40.0 - 3,
    ],
    ids=["float64", "float32", "uint16", "int64", "int16", "any range"],
)
def test_only_the_order_and_spacing_of_values_count(segment, convert):
    changed = segment(convert(IMAGE), 24) != segment(IMAGE, 24)
    assert changed.mean() < 0.01  # up to rounding


@both
def test_one_colour_is_cut_as_well(segment):
    labels = segment(np.full((20, 30, 3), 7.5), 6)
    np.testing.assert_array_equal(np.unique(labels), np.arange(1, 7))


@both
@pytest.mark.parametrize("value", [np.nan, np.inf])
def test_values_that_are_not_finite_must_be_masked(segment, value):
    image = img_as_float(IMAGE)
    image[0, 0, 1] = value
    with pytest.raises(ValueError, match=r"infinite|NaN"):
        segment(image, 12)


@both
def test_masked_values_may_be_nan(segment):
    image = np.where(MASK[..., None], img_as_float(IMAGE), np.nan)
    before = image.copy()
    labels = segment(image, 12, 20, mask=MASK)
    np.testing.assert_array_equal(image, before)
    np.testing.assert_array_equal(labels == 0, ~MASK)
    assert len(np.unique(labels)) > 6


@both
def test_higher_compactness_is_more_compact(segment):
    measured = [measure_compactness(LabelMap(segment(IMAGE, 24, value))) for value in (5, 20, 80)]
    assert measured == sorted(measured)
    assert measured[2] > measured[0] + 0.08


def test_without_connectivity_superpixels_may_be_in_pieces():
    labels = superpixels(IMAGE, 60, enforce_connectivity=False, start_label=0)
    assert 55 < len(np.unique(labels)) < 75
    assert label(labels + 1, connectivity=1).max() > len(np.unique(labels))


QUADRANTS = np.array([[0, 1], [2, 3]]).repeat(10, axis=0).repeat([10, 11], axis=1)  # 20x21
IN_COLOUR = np.eye(4)[QUADRANTS][..., :3]  # red, green, blue and black


@pytest.mark.parametrize("with_mask", [False, True])
@pytest.mark.parametrize(
    ("image", "options"),
    [
        (IN_COLOUR, {}),
        (np.array([0.33, 0, 0.67, 1])[QUADRANTS], {"channel_axis": None, "compactness": 1}),
        (np.eye(4)[QUADRANTS].repeat(2, axis=2), {}),
        (IN_COLOUR, {"convert2lab": False}),
    ],
    ids=["colour", "grey", "eight channels", "three channels"],
)
def test_quadrants(image, options, with_mask):
    mask = np.zeros(QUADRANTS.shape, dtype=bool)
    mask[2:-2, 2:-2] = True
    noisy = image + np.random.default_rng(0).normal(0, 0.003, image.shape)
    labels = superpixels(noisy, 4, start_label=0, mask=mask if with_mask else None, **options)
    if with_mask:
        assert (labels[~mask] == -1).all()
        labels = np.where(mask, labels, QUADRANTS)
    assert agreement(labels, QUADRANTS) == 1


def test_quadrants_with_the_network():
    image, labels = make_quadrants()
    assert agreement(superpixels(image, 4), labels) > 0.97  # a border may be a pixel off


@pytest.mark.parametrize(
    ("image", "opaque"),
    [(IMAGE, 255), (IMAGE / 255, 1), (IMAGE * np.uint16(257), 65_535), (GREY[..., None], 255)],
)
def test_opaque_alpha_changes_nothing(image, opaque):
    with_alpha = np.dstack([image, np.full_like(image[..., 0], opaque)])
    with_alpha[::2, :, -1] = 0.997 * opaque  # as after resizing
    np.testing.assert_array_equal(superpixels(with_alpha, 12), superpixels(image, 12))


def test_transparent_pixels_give_a_warning_unless_they_are_masked():
    image_rgba = np.dstack([IMAGE, 255 * MASK.astype(np.uint8)])
    with pytest.warns(UserWarning, match="transparent pixels, .* without the network"):
        superpixels(image_rgba, 12)
    np.testing.assert_array_equal(superpixels(image_rgba, 12, mask=MASK), superpixels(IMAGE, 12, mask=MASK))


@pytest.mark.slow
def test_tensors_have_their_channels_first(device):
    image, mask = torch.tensor(IMAGE).movedim(-1, 0).to(device), torch.tensor(MASK).to(device)
    np.testing.assert_array_equal(superpixels(image, 12), superpixels(IMAGE, 12))
    np.testing.assert_array_equal(superpixels(image[1:2], 12), superpixels(GREY, 12, channel_axis=None))
    batch = superpixels(torch.stack([image, image]), 12, start_label=0, mask=torch.stack([~mask, mask]))
    np.testing.assert_array_equal(batch[1], superpixels(IMAGE, 12, start_label=0, mask=MASK))


def test_an_array_that_looks_channels_first_needs_its_axis():
    planes = np.moveaxis(IMAGE, -1, 0)
    with pytest.raises(InputError, match="set channel_axis=0"):
        superpixels(planes, 12)
    np.testing.assert_array_equal(superpixels(planes, 12, channel_axis=0), superpixels(IMAGE, 12))
    assert superpixels(planes, 12, channel_axis=-1).shape == planes.shape[:2]


@pytest.mark.parametrize("shape", [(1, 40, 50), (3, 28, 28), (3, 40, 5), (4, 9, 12), (13, 40, 50)])
def test_channels_first_arrays_of_any_width_are_rejected(shape):
    with pytest.raises(InputError, match="set channel_axis=0"):
        superpixels(np.zeros(shape), 4)


@pytest.mark.parametrize("shape", [(1, 40, 3), (3, 40, 1), (9, 9, 103), (40, 50, 60)])
def test_strips_and_hyperspectral_arrays_are_channels_last(shape):
    assert superpixels(np.random.default_rng(0).random(shape), 4).shape == shape[:2]


def test_sigma_smooths():
    rescaled = (IMAGE - IMAGE.min()) / np.ptp(IMAGE)
    smooth = gaussian_filter(rescaled, (1, 2, 0))
    expected = Segmenter.from_checkpoint()(smooth, 24).labels + 1
    np.testing.assert_array_equal(superpixels(IMAGE, 24, sigma=(1, 2)), expected)
    hidden = np.where(MASK[..., None], img_as_float(IMAGE), np.nan)
    assert len(np.unique(superpixels(hidden, 12, sigma=2, mask=MASK)[MASK])) == 12


@pytest.mark.parametrize("n_channels", [1, 2])
def test_spacing_weighs_the_position_along_an_axis(n_channels):
    """Where columns are far apart, a superpixel has few of them."""
    labels = superpixels(np.ones((40, 40, n_channels)), 4, spacing=(1, 8), start_label=0)
    heights, widths = zip(*(np.ptp(np.argwhere(labels == each), axis=0) for each in range(4)), strict=True)
    assert np.mean(heights) > 2 * np.mean(widths)


def test_fewer_iterations():
    labels = [superpixels(IMAGE, 24, max_num_iter=n) for n in (1, 10, 99)]
    np.testing.assert_array_equal(labels[1], labels[2])
    assert (labels[0] != labels[1]).any()


def test_one_warning_names_what_is_ignored():
    with pytest.warns(UserWarning, match="min_size_factor, slic_zero: ignored") as caught:
        labels = superpixels(IMAGE, 24, min_size_factor=0.1, max_size_factor=3, slic_zero=True)
    assert len(caught) == 1
    np.testing.assert_array_equal(labels, superpixels(IMAGE, 24))


@both
@pytest.mark.parametrize("mask", [None, MASK])
def test_more_segments_than_pixels_give_one_for_each(segment, mask):
    labels = segment(GREY, 5000, channel_axis=None, mask=mask)
    inside = np.ones_like(MASK) if mask is None else mask
    np.testing.assert_array_equal(labels[inside], np.arange(1, inside.sum() + 1))


@both
def test_mask_in_more_parts_than_segments(segment):
    labels = segment(IMAGE, 3, mask=STRIPES)
    np.testing.assert_array_equal(labels == 0, ~STRIPES)


@pytest.mark.parametrize(
    ("image", "arguments", "message"),
    [
        (IMAGE, {"n_segments": 0}, "`n_segments` 0 is below 1"),
        (IMAGE, {"mask": MASK[::2], "n_segments": 9}, r"`mask` is \(18, 60\), but the image is \(35, 60\)"),
        (IMAGE, {"mask": MASK & ~MASK}, "`mask` leaves no pixel"),
        (IMAGE, {"start_label": 2}, "`start_label` must be 0 or 1, got 2"),
        (IMAGE[..., :2], {"convert2lab": True}, "`convert2lab` needs the three channels of RGB, got 2"),
        (IMAGE, {"sigma": (1, 2, 3)}, "`sigma` must be two numbers"),
        (IMAGE, {"spacing": (1, 0)}, "`spacing` must be above 0"),
        (IMAGE, {"max_num_iter": 0}, "`max_num_iter` must be at least 1"),
        (IMAGE, {"compactness": 0}, "`compactness` must be a number above 0, got 0"),
        (IMAGE, {"compactness": np.inf}, "`compactness` must be a number above 0, got inf"),
        (IMAGE, {"channel_axis": None}, "3 dimensions, .*volumes, use skimage.segmentation.slic"),
        (np.stack([IMAGE, IMAGE]), {}, "4 dimensions, .*volumes"),
        (IMAGE[:0], {}, "the image is empty"),
        (IMAGE.astype(complex), {}, "bools, integers or floats, got complex128"),
        (np.where(IMAGE > 99, 1e308, -1e308), {}, "too large values"),
        (np.ma.masked_greater(IMAGE, 250), {}, "masked values.*`mask`"),
    ],
)
def test_bad_input(image, arguments, message):
    with pytest.raises(InputError, match=message):
        superpixels(image, **arguments)


def test_weights_are_read_once(monkeypatch):
    superpixels(IMAGE, 5)
    monkeypatch.setattr(lib.segmentation.segmenter, "load_model", None)
    superpixels(IMAGE, 5, compactness=20)


def test_numpy_scalars_give_the_same_labels():
    image, mask = astronaut()[:80, :120], np.tri(80, 120, 40, dtype=bool)
    expected = superpixels(image, 200, 20, 3, 1, start_label=0, mask=mask)
    numbers = np.uint8(200), np.float16(20), np.uint8(3), np.float32(1)
    found = superpixels(image, *numbers, start_label=np.uint8(0), mask=mask, channel_axis=np.int8(-1))
    np.testing.assert_array_equal(found, expected)


@pytest.mark.parametrize("shape", [(40, 48, 31), (40, 48, 103), (103, 40, 48)])
def test_a_tensor_with_many_bands_needs_its_channel_axis(shape):
    with pytest.raises(InputError, match="set channel_axis=0"):
        superpixels(torch.rand(shape), 4)


def test_the_model_may_be_a_name_a_path_or_a_segmenter(tmp_path):
    image = np.random.default_rng(0).integers(0, 256, (6, 8, 3), np.uint8).repeat(8, 0).repeat(8, 1)
    image[0, :2] = [[0], [255]]
    file = tmp_path / "own.pth"
    for name in ("accurate", "base"):  # The second model replaces the file of the first.
        segmenter = Segmenter.from_checkpoint(name)
        shutil.copy(shipped_weights(name), file)
        expected = segmenter(image, 9).labels + 1
        assert (superpixels(image, 9) != expected).any()
        for model in (name, file, str(file), segmenter):
            np.testing.assert_array_equal(superpixels(image, 9, model=model), expected)
    batch = torch.tensor(image).movedim(-1, 0)[None]
    np.testing.assert_array_equal(superpixels(batch, 9, model=segmenter)[0], expected)
    assert (superpixels(image, 9, compactness=300, model=segmenter) != expected).any()
    assert segmenter.pos_scale_dist == 1


@pytest.mark.parametrize(
    ("model", "message"),
    [("fast_flow", "is a composite"), ("acurate", "no checkpoint"), (3, "must be a name")],
)
def test_an_unsuitable_model_is_rejected(model, message):
    with pytest.raises(InputError, match=message):
        superpixels(np.zeros((8, 8, 3)), 4, model=model)


def test_a_named_model_is_used_or_rejected():
    rgbd = np.random.default_rng(0).random((24, 40, 4))
    np.testing.assert_array_equal(superpixels(rgbd, 6, model="none"), superpixels(rgbd, 6))
    for image, options in ((rgbd, {}), (rgbd[..., :3], {"convert2lab": False})):
        with pytest.raises(InputError, match=r'"none" clusters any channels.*`extra`'):
            superpixels(image, 6, model="fast", **options)
    small = astronaut()[:240:10, 100:400:10]
    assert (superpixels(small, 6, model="fast") != superpixels(small, 6, model="none")).any()
