"""Images and masks as people have them: each kind of file gives the right pixels, a damaged one a line."""

import struct
import tracemalloc
import zlib

import cv2
import numpy as np
import pytest
import tifffile
from PIL import Image

from helpers import insert_png_chunk, make_quadrants, show_file, to_rgb_array
from lib.files import tiff
from lib.files.images import ImageReader, is_image, read_image, read_image_shape, read_mask, read_stored
from lib.files.values import read_values
from lib.pipeline.preprocessing.in_memory import accept_image
from lib.runtime.errors import InputError
from lib.runtime.notices import logged

IMAGE_RGB, LABELS = make_quadrants(20, 31)
GREY = IMAGE_RGB[..., :1]
OPACITY = np.where(LABELS == 0, 0, 255).astype(np.uint8)[..., None]
ON_WHITE = np.where(LABELS[..., None] == 0, 255, IMAGE_RGB)
RAMP = np.linspace(0, 1, 20 * 31 * 3).reshape(20, 31, 3)


def as_rgb(values, top):
    return np.broadcast_to(np.rint(values / top * 255), (*values.shape[:2], 3))


def write(path, values, **options):
    """Write values (H, W, bands) as stored; `options` are of tifffile or Pillow."""
    if path.suffix == ".tif" and values.shape[2] > 1:
        options = {"photometric": "minisblack", "planarconfig": "contig", **options}
    if path.suffix == ".tif":
        tifffile.imwrite(path, values.squeeze(), **options)
    elif values.dtype == np.uint16 and (values.shape[2] > 1 or path.suffix == ".pgm"):
        assert cv2.imwrite(
            str(path), values[..., [2, 1, 0, 3][: values.shape[2]]] if values.shape[2] > 1 else values
        )
    else:
        Image.fromarray(values.squeeze()).save(path, **options)
    return path


@pytest.mark.parametrize("suffix", [".png", ".tif", ".bmp", ".webp", ".gif", ".jp2"])
def test_formats(tmp_path, suffix):
    options = {"photometric": "rgb"} if suffix == ".tif" else {"lossless": True} if suffix == ".webp" else {}
    pixels = IMAGE_RGB // 64 * 64 if suffix == ".gif" else IMAGE_RGB
    path = write(tmp_path / f"a{suffix}", pixels, **options)
    np.testing.assert_array_equal(read_image(path), pixels)
    assert read_image(path).dtype == np.uint8


@pytest.mark.parametrize("n_bits", [8, 10, 12, 14, 16])
@pytest.mark.parametrize(
    ("name", "n_channels"),
    [("a.png", 1), ("a.png", 3), ("a.tif", 1), ("a.tif", 3), ("a.pgm", 1), ("a.ppm", 3)],
)
def test_values_fill_their_bits(tmp_path, name, n_channels, n_bits):
    values = np.rint(RAMP[..., 3 - n_channels :] * (2**n_bits - 1)).astype(np.uint16)
    path = write(tmp_path / name, values)
    np.testing.assert_array_equal(read_image(path), as_rgb(values, 2**n_bits - 1))
    clipped = (values.clip(50, 200) - 50.0) / 150
    np.testing.assert_array_equal(show_file(path, value_range=(50, 200)), as_rgb(clipped, 1))


@pytest.mark.parametrize("dtype", [np.uint8, np.uint16])
@pytest.mark.parametrize("name", ["a.png", "a.tif"])
def test_transparent_pixels_are_white(tmp_path, name, dtype):
    values = np.concatenate([IMAGE_RGB, OPACITY], axis=2).astype(dtype) * (257 if dtype == np.uint16 else 1)
    options = {"photometric": "rgb", "extrasamples": ["unassalpha"]} if name == "a.tif" else {}
    path = write(tmp_path / name, values, **options)
    np.testing.assert_array_equal(read_image(path), ON_WHITE)
    np.testing.assert_array_equal(read_mask(path), LABELS > 0)


def test_other_kinds_of_colours(tmp_path):
    Image.fromarray(IMAGE_RGB).convert("CMYK").save(tmp_path / "cmyk.tif")
    np.testing.assert_array_equal(read_image(tmp_path / "cmyk.tif"), IMAGE_RGB)
    colors = np.array([[255, 0, 0], [0, 255, 0], [0, 0, 255], [0, 0, 0]], np.uint8)
    palette = Image.fromarray(LABELS.astype(np.uint8)).convert("P")
    palette.putpalette(colors.ravel().tolist())
    palette.save(tmp_path / "palette.png", transparency=0)
    expected = np.where(LABELS[..., None] == 0, 255, colors[LABELS])
    np.testing.assert_array_equal(read_image(tmp_path / "palette.png"), expected)
    np.testing.assert_array_equal(read_mask(tmp_path / "palette.png"), (LABELS > 0) & (LABELS < 3))
    write(tmp_path / "inverted.tif", GREY.astype(np.uint16) * 257, photometric="miniswhite")
    np.testing.assert_array_equal(read_image(tmp_path / "inverted.tif"), as_rgb(255 - GREY, 255))
    values = np.full((20, 31, 4), [20_000, 20_000, 20_000, 32_768], np.uint16)  # multiplied by the opacity
    write(tmp_path / "half.tif", values, photometric="rgb", extrasamples=["assocalpha"])
    np.testing.assert_allclose(read_image(tmp_path / "half.tif"), 20_000 / 257 + 127.5, atol=1)


@pytest.mark.parametrize("orientation", range(1, 9))
@pytest.mark.parametrize("name", ["a.png", "grey.tif", "wide.tif"])
def test_turned_images(tmp_path, name, orientation):
    pixels = GREY if name == "grey.tif" else IMAGE_RGB
    if name == "a.png":
        exif = Image.Exif()
        exif[0x0112] = orientation
        path = write(tmp_path / name, pixels, exif=exif)
    else:
        stored = pixels if name == "grey.tif" else pixels.astype(np.uint16) * 257
        path = write(tmp_path / name, stored, extratags=[(0x0112, "H", 1, orientation, True)])
    # By orientation: flips of columns and rows, then a transposition.
    turns = ["", "", "x", "xy", "y", "t", "yt", "xyt", "xt"]
    expected = as_rgb(pixels, 255)
    for step in turns[orientation]:
        expected = {"x": np.fliplr, "y": np.flipud, "t": lambda each: each.swapaxes(0, 1)}[step](expected)
    np.testing.assert_array_equal(read_image(path), expected)
    assert read_image_shape(path) == expected.shape[:2]
    if name != "wide.tif":  # of which Pillow keeps 8 bits
        with Image.open(path) as image:
            np.testing.assert_array_equal(to_rgb_array(image), expected)


@pytest.mark.parametrize("planar", ["contig", "separate"])
@pytest.mark.parametrize("dtype", [np.uint8, np.uint16, np.float32])
def test_chosen_bands(tmp_path, dtype, planar):
    values = np.random.default_rng(0).integers(0, 256, (20, 31, 5)).astype(dtype)
    stored = values if planar == "contig" else np.moveaxis(values, 2, 0)
    path = write(tmp_path / "a.tif", stored, planarconfig=planar, compression="zlib")
    value_range = None if dtype == np.uint8 else (0, 255)
    for bands, channels in {(4, 3, 2): [3, 2, 1], (5, 1): [4, 0, 4], (5,): [4]}.items():
        image_rgb = show_file(path, bands=bands, value_range=value_range)
        np.testing.assert_array_equal(image_rgb, as_rgb(values[..., channels], 255))
    for bands, error in (
        (None, r"a\.tif has 5 bands; select three"),
        ((1, 2, 6), r"a\.tif has only 5 bands, so there is no band 6 for `bands`"),
        ((1, 2, 3, 4), "`bands` 1 2 3 4: expected one to three bands"),
    ):
        with pytest.raises(InputError, match=error):
            show_file(path, bands=bands)


def test_fourth_band_without_a_meaning_is_left_out(tmp_path, caplog):
    logged.clear()
    values = np.concatenate([IMAGE_RGB, GREY], axis=2)
    path = write(tmp_path / "a.tif", values, photometric="rgb", extrasamples=["unspecified"])
    np.testing.assert_array_equal(read_image(path), IMAGE_RGB)
    assert "a.tif has 4 bands, but superpixels use only 3" in caplog.text
    np.testing.assert_array_equal(show_file(path, bands=(4,)), as_rgb(GREY, 255))


def test_floats_and_nan(tmp_path):
    values = RAMP.astype(np.float32)
    path = write(tmp_path / "a.tif", values, photometric="rgb")
    np.testing.assert_allclose(show_file(path, value_range=(0, 2)), RAMP * 127.5, atol=0.51)
    np.testing.assert_allclose(read_image(path), RAMP * 255, atol=0.51)
    values[3, 4, 1] = np.nan
    write(path, values, photometric="rgb")
    assert np.argwhere(~ImageReader().read(path).has_data).tolist() == [[3, 4]]
    write(path, np.array([[0, 0.1, np.nan], [-1, 1, 0]], np.float32)[..., None])
    np.testing.assert_array_equal(read_mask(path), [[0, 1, 0], [1, 1, 0]])


def test_arrays_in_memory():
    for image, top in ((IMAGE_RGB, 255), (GREY[..., 0], 255), (GREY.astype(np.uint16) * 257, 65_535)):
        np.testing.assert_array_equal(to_rgb_array(image), as_rgb(np.atleast_3d(image), top))
    smoothed = np.where(RAMP > 0.5, 1 + 1e-12, RAMP)
    np.testing.assert_array_equal(to_rgb_array(smoothed), np.minimum(smoothed, 1).astype(np.float32))
    masked = np.ma.masked_equal(np.arange(12).reshape(3, 4), 5)
    assert np.argwhere(~accept_image(masked).has_data).tolist() == [[1, 1]]
    for image, error in (
        (255 * RAMP, r"the image must have floats in \[0, 1\], got 0 to 255"),
        (np.zeros((4, 5, 6)), r"must be \(H, W\)"),
        ([[1]], "must be an array, a tensor or a PIL image"),
    ):
        with pytest.raises(InputError, match=error):
            to_rgb_array(image)


@pytest.mark.parametrize(
    ("name", "options"),
    [
        ("a.jpg", {"quality": 60}),
        ("a.avif", {}),
        ("a.webp", {}),
        ("a.webp", {"lossless": True}),
        ("a.tif", {"compression": "jpeg"}),
        ("a.jp2", {"quality_layers": [10]}),
    ],
)
def test_masks_have_no_rings(tmp_path, name, options):
    expected = np.add.outer(np.arange(60) ** 2, np.arange(92) ** 2) < 50**2
    Image.fromarray(np.uint8(255 * expected)).convert("RGB").save(tmp_path / name, **options)
    assert (read_mask(tmp_path / name) != expected).sum() < 15


@pytest.mark.parametrize(
    "options",
    [
        {"imagej": True, "metadata": {"axes": "CYX"}},
        {"ome": True, "metadata": {"axes": "CYX"}},
        {"photometric": "minisblack", "bigtiff": True},
        {"append": True},
    ],
    ids=["ImageJ", "OME", "NumPy", "one by one"],
)
def test_pages_count_as_bands(tmp_path, caplog, options):
    logged.clear()
    pages = np.random.default_rng(0).integers(0, 256, (4, 20, 31), dtype=np.uint8)
    for part in pages if "append" in options else [pages]:
        tifffile.imwrite(tmp_path / "a.tif", part, **options)
    np.testing.assert_array_equal(read_image(tmp_path / "a.tif"), as_rgb(pages[0][..., None], 255))
    assert "a.tif has 4 bands, but superpixels use only 1" in caplog.text
    np.testing.assert_array_equal(read_values(tmp_path / "a.tif"), np.moveaxis(pages, 0, 2))
    expected = np.moveaxis(pages[[3, 0, 1]], 0, 2)
    np.testing.assert_array_equal(show_file(tmp_path / "a.tif", bands=(4, 1, 2)), expected)


def test_an_array_that_tifffile_saved_with_a_page_for_each_row(tmp_path):
    values = np.random.default_rng(0).integers(0, 256, (20, 31, 5)).astype(np.uint16)
    tifffile.imwrite(tmp_path / "a.tif", values)
    np.testing.assert_array_equal(
        ImageReader(bands=(5, 1, 2)).read(tmp_path / "a.tif").colors, values[..., [4, 0, 1]]
    )
    assert read_image_shape(tmp_path / "a.tif") == (20, 31)
    with pytest.raises(InputError, match=r"a\.tif has 5 bands; select three"):
        read_image(tmp_path / "a.tif")


@pytest.mark.parametrize("name", ["a.gif", "a.png", "a.webp", "a.mpo"])
def test_the_first_of_several_pictures(tmp_path, caplog, name):
    logged.clear()
    frames = [Image.fromarray(np.full((20, 31, 3), grey, np.uint8)) for grey in (10, 200)]
    frames[0].save(tmp_path / name, save_all=True, append_images=frames[1:])
    np.testing.assert_allclose(read_image(tmp_path / name), 10, atol=1)
    assert f"{name} contains several images; only the first image" in caplog.text


def test_grey_png_of_two_bits_with_a_transparent_value(tmp_path):
    """Programs that shrink PNG files write them."""
    path = tmp_path / "a.png"
    path.write_bytes(b"\x89PNG\r\n\x1a\n" + bytes(4) + b"IEND\xae\x42\x60\x82")
    insert_png_chunk(path, b"IHDR", struct.pack(">IIBBBBB", 2, 1, 2, 0, 0, 0, 0), before=b"IEND")
    insert_png_chunk(path, b"tRNS", b"\0\1", before=b"IEND")
    insert_png_chunk(path, b"IDAT", zlib.compress(b"\0" + bytes([0b01_10_00_00])), before=b"IEND")
    assert read_image(path)[0, :, 0].tolist() == [255, 170]
    assert read_mask(path).tolist() == [[False, True]]


@pytest.mark.parametrize("is_interlaced", [False, True])
def test_gray_and_alpha_of_16_bits_are_two_bands(tmp_path, is_interlaced):
    """A single pixel is stored alike with and without interlacing."""
    path, header = tmp_path / "a.png", struct.pack(">IIBBBBB", 1, 1, 16, 4, 0, 0, is_interlaced)
    path.write_bytes(b"\x89PNG\r\n\x1a\n" + bytes(4) + b"IEND\xae\x42\x60\x82")
    insert_png_chunk(path, b"IHDR", header, before=b"IEND")
    insert_png_chunk(path, b"IDAT", zlib.compress(struct.pack(">BHH", 0, 1000, 50_000)), before=b"IEND")
    assert read_stored(path).pixels.tolist() == [[[1000, 50_000]]]


def test_a_png_that_is_turned_by_a_note_behind_its_pixels(tmp_path):
    path, exif = write(tmp_path / "a.png", IMAGE_RGB), Image.Exif()
    exif[0x0112] = 6
    insert_png_chunk(path, b"eXIf", exif.tobytes()[6:], before=b"IEND")
    np.testing.assert_array_equal(read_image(path), np.rot90(IMAGE_RGB, -1))
    assert read_image_shape(path) == (31, 20)


def test_png_with_long_texts_and_a_transparent_value(tmp_path):
    values = np.rint(RAMP[..., :1] * 4095).astype(np.uint16)
    values[3, 4] = 65_535
    path = write(tmp_path / "a.png", values)
    insert_png_chunk(path, b"zTXt", b"prompt\0\0" + zlib.compress(b"a" * 3_000_000))
    insert_png_chunk(path, b"tRNS", struct.pack(">H", 65_535))
    expected = np.array(as_rgb(values, 4095))
    expected[3, 4] = 255
    np.testing.assert_array_equal(read_image(path), expected)


@pytest.mark.parametrize("progressive", [False, True])
def test_jpeg_without_its_end_marker(tmp_path, progressive):
    path = tmp_path / "a.jpg"
    Image.fromarray(IMAGE_RGB).save(path, progressive=progressive)
    data, whole = path.read_bytes(), read_image(path)
    path.write_bytes(data[:-2])
    np.testing.assert_array_equal(read_image(path), whole)
    for n_missing in (10, 100, len(data) // 2):
        path.write_bytes(data[:-n_missing])
        with pytest.raises(InputError, match=r"a\.jpg is not a readable image"):
            read_image(path)


@pytest.mark.parametrize("name", ["a.png", "a.tif", "a.webp"])
def test_unreadable_files_are_named(tmp_path, name):
    path = write(tmp_path / name, IMAGE_RGB)
    data = path.read_bytes()
    for content in (data[: len(data) // 2], data[:30], b"no image", b""):
        path.write_bytes(content)
        for read, kind in ((read_image, "image"), (read_mask, "mask")):
            with pytest.raises(InputError, match=rf"{path} is not a readable {kind} \(.*\)$"):
                read(path)
    with pytest.raises(InputError, match=f"no image file {tmp_path}"):
        read_image(tmp_path)


def test_a_program_can_refuse_large_files(tmp_path, monkeypatch):
    monkeypatch.setattr(tiff, "max_pixels", 300_000)
    path = write(tmp_path / "a.tif", np.zeros((600, 900, 1), np.uint8), compression="zlib")
    with pytest.raises(InputError, match=r"a\.tif has 0\.5 megapixels; at most 0\.3 are accepted"):
        read_image(path)


def test_images_by_suffix_or_content(tmp_path):
    for kind in ("PNG", "JPEG", "GIF", "TIFF", "WEBP"):
        Image.fromarray(IMAGE_RGB).save(tmp_path / kind, kind)
        assert is_image(tmp_path / kind)
    (tmp_path / "TIFF").rename(tmp_path / "photo.dng")  # a raw file of a camera
    for name in ("photo.dng", "a.txt", "a.h5", "a.pdf"):
        with (tmp_path / name).open("ab") as file:
            file.write(b"more")
        assert not is_image(tmp_path / name)


def test_memory_for_sixteen_bits():
    values = np.random.default_rng(0).integers(0, 2**16, (600, 400, 3)).astype(np.uint16)
    tracemalloc.start()
    to_rgb_array(values)
    _, most = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert most < 10 * 600 * 400  # bytes, beside the values themselves
