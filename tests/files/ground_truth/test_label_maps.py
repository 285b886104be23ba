"""Label maps as other software writes them."""

import numpy as np
import pytest
import tifffile
from PIL import ExifTags, Image, ImageFilter, ImageOps
from skimage.segmentation import slic

from helpers import make_quadrants, write_geotiff
from lib.files.ground_truth.label_maps import read_colors, read_label_map
from lib.runtime.errors import InputError
from lib.runtime.notices import logged

LABELS = np.zeros((40, 62), np.int64)
LABELS[5:30, 9:50] = 1
LABELS[33:, :20] = 2
MASK = 255 * (LABELS == 1).astype(np.uint8)


@pytest.mark.parametrize("dtype", [np.int8, np.int16, np.uint16, np.int32, np.uint32, np.int64, np.float32])
def test_numbers_are_kept(tmp_path, dtype):
    largest = 2**24 if dtype == np.float32 else np.iinfo(dtype).max
    lowest = 0 if np.dtype(dtype).kind == "u" else -3
    labels = np.choose(LABELS, [lowest, 1, largest]).astype(dtype)
    tifffile.imwrite(tmp_path / "a.tif", labels)
    np.testing.assert_array_equal(read_label_map(tmp_path / "a.tif"), labels)


@pytest.mark.parametrize("n_bits", [2, 3, 4, 7])
def test_labels_of_few_bits(tmp_path, n_bits):
    """As GDAL writes them."""
    write_geotiff(tmp_path / "a.tif", LABELS[..., None].astype(np.uint8), nbits=n_bits)
    np.testing.assert_array_equal(read_label_map(tmp_path / "a.tif"), LABELS)


def test_wide_colours_and_further_axes(tmp_path):
    tifffile.imwrite(tmp_path / "a.tif", np.array([[0, 0, 0], [1, 2, 3], [1, 2, 4]], np.uint16)[LABELS])
    np.testing.assert_array_equal(read_label_map(tmp_path / "a.tif"), LABELS)
    np.save(tmp_path / "a.npy", LABELS[None])
    np.testing.assert_array_equal(read_label_map(tmp_path / "a.npy"), LABELS)


@pytest.mark.parametrize("n_bands", [1, 3])
def test_pixels_without_data(tmp_path, n_bands):
    pytest.importorskip("rasterio", reason="needs rasterio")
    colors = np.array([[0, 0, 0], [1, 2, 3], [9, 9, 9]], np.uint8)[LABELS]
    write_geotiff(tmp_path / "a.tif", colors[..., :n_bands], nodata=9)
    labels = read_label_map(tmp_path / "a.tif")
    np.testing.assert_array_equal(labels.mask, LABELS == 2)
    np.testing.assert_array_equal(labels.filled(2), LABELS)


@pytest.mark.parametrize("mode", ["L", "RGB"])
def test_soft_edges_are_no_labels(tmp_path, caplog, mode):
    logged.clear()
    drawn = Image.fromarray(MASK).convert(mode).filter(ImageFilter.GaussianBlur(1))
    drawn.save(tmp_path / "a.png")
    labels = read_label_map(tmp_path / "a.png")
    assert np.unique(labels).tolist() == [0, 255]
    assert (labels != MASK).sum() < 10
    assert "a.png has anti-aliased boundaries" in caplog.text


@pytest.mark.parametrize("factor", [2, 3, 4])
@pytest.mark.parametrize("resample", [Image.Resampling.BOX, Image.Resampling.BILINEAR])
def test_the_blended_edge_of_a_reduced_mask_is_not_an_object(tmp_path, factor, resample):
    disk = np.hypot(*np.indices((80 * factor, 80 * factor)) - 40 * factor) < 25 * factor
    Image.fromarray(np.uint8(255 * disk)).resize((80, 80), resample).save(tmp_path / "a.png")
    labels = read_label_map(tmp_path / "a.png")
    assert np.unique(labels).tolist() == [0, 255]
    assert np.count_nonzero(labels) == pytest.approx(np.pi * 25**2, rel=0.02)


def test_thin_objects_stay(tmp_path):
    """Lines, points, and superpixels with some single pixels."""
    rng = np.random.default_rng(0)
    lines, points = np.zeros((2, 80, 100), np.uint8)
    lines[:, 30], lines[:, 60], lines[40] = 1, 2, 3
    points[rng.integers(0, 80, 60), rng.integers(0, 100, 60)] = np.arange(1, 61)
    superpixels = slic(make_quadrants()[0], 200, start_label=0, enforce_connectivity=False)
    for labels in (lines, points, superpixels.astype(np.uint8)):
        for name in ("a.png", "a.tif", "a.gif"):
            Image.fromarray(labels).save(tmp_path / name)
            np.testing.assert_array_equal(read_label_map(tmp_path / name), labels)


def test_soft_edges_of_colours(tmp_path):
    colors = np.array([[0, 0, 0], [255, 0, 0], [90, 90, 200]], np.uint8)[LABELS]
    large = Image.fromarray(colors).resize((620, 400), Image.Resampling.NEAREST)
    large.resize((155, 100), Image.Resampling.LANCZOS).save(tmp_path / "a.png")
    labels = read_label_map(tmp_path / "a.png")
    assert np.unique(labels[5::5, 5::5]).size == np.unique(labels).size == 3


def paint_disk(colors):
    """Return a disk of radius 25 with soft edges, given the colors of the background and of its halves."""
    rows, cols = np.indices((320, 320))
    disk = np.hypot(rows - 160, cols - 160) < 100
    return Image.fromarray(np.uint8(colors)[disk * (1 + (rows > 159))]).reduce(4)


@pytest.mark.parametrize("black", [(0, 0, 0), (7, 8, 8)])
@pytest.mark.parametrize(
    ("shade", "n_labels"), [((250, 251, 251), 2), ((255, 255, 253), 2), ((255, 255, 0), 3)]
)
def test_the_shades_of_white_in_a_painted_mask_are_one_object(tmp_path, black, shade, n_labels):
    paint_disk([black, (255, 255, 255), shade]).save(tmp_path / "a.png")
    labels = read_label_map(tmp_path / "a.png")
    assert len(np.unique(labels)) == n_labels
    assert np.count_nonzero(labels != labels[0, 0]) == pytest.approx(np.pi * 25**2, rel=0.02)
    assert labels[0, 0] == 0 or n_labels == 3


@pytest.mark.parametrize(
    ("grays", "expected"),
    [
        ((0, 255, 250), [0, 255]),
        ((8, 251, 255), [0, 255]),
        ((6, 253, 253), [0, 255]),
        ((0, 255, 2), [0, 2, 255]),
        ((3, 255, 255), [3, 255]),
    ],
)
def test_the_shades_of_a_gray_mask_are_joined_but_its_class_numbers_are_not(tmp_path, grays, expected):
    paint_disk(grays).save(tmp_path / "a.png")
    assert np.unique(read_label_map(tmp_path / "a.png")).tolist() == expected


def test_the_shades_of_a_painted_mask_do_not_name_its_classes(tmp_path):
    paint_disk([(7, 8, 8), (255, 255, 255), (250, 251, 251)]).save(tmp_path / "shaded.png")
    paint_disk([(0, 0, 0), (255, 255, 255), (255, 255, 255)]).save(tmp_path / "pure.png")
    assert read_colors(tmp_path / "shaded.png") == read_colors(tmp_path / "pure.png")


def test_close_colors_are_different_objects_in_a_mask_with_hard_edges(tmp_path):
    Image.fromarray(np.uint8([(0, 0, 0), (0, 0, 1), (255, 255, 254)])[LABELS]).save(tmp_path / "a.png")
    np.testing.assert_array_equal(read_label_map(tmp_path / "a.png"), LABELS)


def test_white_may_come_first_in_a_palette(tmp_path):
    """As in a GIF file that Pillow writes."""
    for inside in (MASK, 255 - MASK):
        Image.fromarray(inside).convert("RGB").quantize(4).save(tmp_path / "a.png")
        np.testing.assert_array_equal(read_label_map(tmp_path / "a.png") > 0, inside > 0)


def make_mask(mode):
    """Return `MASK` as an image of a mode, which is red in a palette."""
    if mode != "P":
        return Image.fromarray(MASK).convert(mode)
    image = Image.fromarray(MASK // 255)
    image.putpalette([0, 0, 0, 128, 0, 0])
    return image


@pytest.mark.parametrize("name", ["a.png", "a.tif"])
@pytest.mark.parametrize("mode", ["1", "P", "L", "RGB"])
def test_every_mode_follows_its_orientation(tmp_path, mode, name):
    for orientation in range(1, 9):
        image = make_mask(mode)
        image.getexif()[ExifTags.Base.Orientation] = orientation
        image.save(tmp_path / name, exif=image.getexif())
        expected = np.asarray(ImageOps.exif_transpose(image).convert("L")) > 0
        np.testing.assert_array_equal(read_label_map(tmp_path / name) > 0, expected)
        if mode == "P":
            assert read_colors(tmp_path / name) == ({0: 0, 1: "#800000"}, True)


@pytest.mark.parametrize("mode", ["1", "P", "L"])
def test_a_georeferenced_mask_ignores_its_orientation_like_its_image(tmp_path, mode):
    pytest.importorskip("rasterio")
    place = {33550: (2.0, 2.0, 0.0), 33922: (0.0, 0.0, 0.0, 500.0, 900.0, 0.0)}  # pixel size and tie point
    for orientation in range(1, 9):
        make_mask(mode).save(tmp_path / "a.tif", tiffinfo={**place, ExifTags.Base.Orientation: orientation})
        np.testing.assert_array_equal(read_label_map(tmp_path / "a.tif") > 0, MASK > 0)


@pytest.mark.parametrize("name", ["a.jpg", "a.webp", "a.jp2"])
def test_formats_that_lose_details_keep_black_and_white(tmp_path, name):
    Image.fromarray(MASK).convert("RGB").save(tmp_path / name)
    assert (read_label_map(tmp_path / name) != MASK // 255).sum() < 10
    for step in (1, 100):
        Image.fromarray(step * LABELS.astype(np.uint8)).convert("RGB").save(tmp_path / name)
        with pytest.raises(InputError, match="corrupts labels"):
            read_label_map(tmp_path / name)


@pytest.mark.parametrize("is_inverted", [False, True])
def test_thin_objects_with_soft_edges_are_read_from_jpeg(tmp_path, is_inverted):
    lines = (np.indices((80, 124)).sum(axis=0) % 24 < 7) ^ is_inverted
    soft = Image.fromarray(np.uint8(255 * lines)).resize((62, 40), Image.Resampling.BILINEAR)
    soft.save(tmp_path / "a.jpg")
    assert np.mean(read_label_map(tmp_path / "a.jpg") == (np.asarray(soft) > 127)) > 0.95
    Image.fromarray(np.random.default_rng(0).integers(0, 256, (40, 62), np.uint8)).save(tmp_path / "a.jpg")
    with pytest.raises(InputError, match="corrupts labels"):
        read_label_map(tmp_path / "a.jpg")


@pytest.mark.parametrize("color", [(255, 255, 255), (0, 0, 0), (200, 30, 30)])
@pytest.mark.parametrize("peak", [255, 100])
def test_a_soft_brush_on_a_transparent_layer_ends_at_half_its_alpha(tmp_path, color, peak):
    radius = np.hypot(*(np.indices(LABELS.shape) - np.reshape([20, 30], (2, 1, 1))))
    alpha = peak * np.clip(0.5 + (10.5 - radius) / 10, 0.01, 1)
    Image.fromarray(np.dstack([np.full((40, 62, 3), color), alpha]).astype(np.uint8)).save(tmp_path / "a.png")
    assert np.mean((read_label_map(tmp_path / "a.png") > 0) == (radius < 10.5)) > 0.995


@pytest.mark.parametrize("first_row", [30, 33], ids=["touching", "apart"])
def test_a_translucent_object_counts_next_to_an_opaque_one(tmp_path, first_row):
    labels = LABELS.copy()
    labels[first_row:, :20] = 2
    Image.fromarray(np.uint8([[0, 0, 0, 0], [128, 0, 0, 255], [0, 128, 0, 60]])[labels]).save(
        tmp_path / "a.png"
    )
    np.testing.assert_array_equal(read_label_map(tmp_path / "a.png"), labels)


def test_a_mask_whose_object_was_erased_to_transparency_is_empty(tmp_path):
    Image.fromarray(np.dstack([0 * MASK, 255 - MASK])).save(tmp_path / "a.png")
    assert not read_label_map(tmp_path / "a.png").any()
