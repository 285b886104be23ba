"""All readers agree on the bands of a file."""

import numpy as np
import pytest
import rasterio
import rasterio.shutil
import skimage.data
import tifffile
from PIL import Image

from lib.datasets.channels import ChannelFiles
from lib.datasets.sources import Sources, read_inputs
from lib.files.images import ImageReader, is_image, read_image
from lib.files.values import read_bands
from lib.runtime.errors import InputError

VALUES = np.random.default_rng(0).integers(1, 250, (4, 20, 31), np.uint8)


def write_geotiff(path, values=VALUES, photometric="rgb", alpha="unspecified"):
    place = {"crs": "EPSG:32633", "transform": rasterio.Affine(1, 0, 5e5, 0, -1, 5e6)}
    layout = {"dtype": values.dtype, "photometric": photometric, "alpha": alpha}
    with rasterio.open(path, "w", "GTiff", 31, 20, len(values), **layout, **place) as file:
        file.write(values)
    if path.suffix == ".jp2":
        source = path.rename(path.with_suffix(".tif"))
        rasterio.shutil.copy(source, path, driver="JP2OpenJPEG", quality=100, reversible="YES")


WRITERS = {
    "GeoTIFF": write_geotiff,
    "samples": lambda path: tifffile.imwrite(path, np.dstack(VALUES), photometric="rgb", extrasamples=[0]),
    "pages": lambda path: tifffile.imwrite(path, VALUES, imagej=True, metadata={"axes": "CYX"}),
}


@pytest.mark.parametrize("kind", WRITERS)
@pytest.mark.parametrize("window", [None, np.s_[3:15, 5:30]])
def test_all_bands_are_measured_and_unused_ones_are_named(tmp_path, caplog, kind, window):
    WRITERS[kind](path := tmp_path / "a.tif")
    np.testing.assert_array_equal(list(read_bands(path, window).values()), VALUES[:, *(window or ())])
    assert list(read_bands(path)) == [1, 2, 3, 4]
    assert not caplog.text
    ImageReader().read(path, window)
    assert "select others with `bands`, or add them with `extra_bands`" in caplog.text


@pytest.mark.parametrize("name", ["a.png", "a.tif"])
def test_alpha_is_not_a_band_but_hides_pixels(tmp_path, name):
    is_opaque = VALUES[3] > 99
    Image.fromarray(np.dstack([*VALUES[:3], np.uint8(255) * is_opaque])).save(tmp_path / name)
    np.testing.assert_array_equal(
        [~band.mask for band in read_bands(tmp_path / name).values()], 3 * [is_opaque]
    )
    np.testing.assert_array_equal(ImageReader(bands=(3, 2, 1)).read(tmp_path / name).find_valid(), is_opaque)


@pytest.mark.parametrize("name", ["a.png", "a.tif", "a.jp2"])
@pytest.mark.parametrize(("bands", "extra_band"), [(None, 4), ((1, 2, 3), 4), ((4, 1, 2), 3)])
def test_a_selected_band_is_not_transparency(tmp_path, name, bands, extra_band):
    path, values = tmp_path / name, VALUES * (VALUES > 99)
    if name == "a.png":
        Image.fromarray(np.dstack(values)).save(path)
    else:
        write_geotiff(path, values, alpha="yes")
    np.testing.assert_array_equal(ImageReader().read(path).find_valid(), values[3] > 0)
    sources = Sources(path, ImageReader(bands=bands), extra=ChannelFiles(path, [], (extra_band,), missing=-1))
    inputs = read_inputs(sources, with_bands=True)
    assert inputs.valid is None
    np.testing.assert_array_equal(inputs.image.colors, np.dstack(values[np.subtract(bands or (1, 2, 3), 1)]))
    np.testing.assert_array_equal(inputs.extra[..., 0], values[extra_band - 1])
    np.testing.assert_array_equal([band.filled(1) for band in inputs.bands.values()], values)


@pytest.mark.parametrize("dtype", [np.uint8, np.uint16])
@pytest.mark.parametrize(("n_bands", "photometric"), [(4, "rgb"), *((n, "minisblack") for n in (2, 3, 5))])
def test_jpeg_2000_bands_without_a_tag_are_data(tmp_path, dtype, n_bands, photometric):
    values = np.tile(VALUES, (2, 1, 1))[:n_bands].astype(dtype) * dtype(np.iinfo(dtype).max // 255)
    write_geotiff(path := tmp_path / "a.jp2", values, photometric)
    np.testing.assert_array_equal(list(read_bands(path).values()), values)
    assert ImageReader(bands=None if n_bands in (3, 4) else (2, 1)).read(path).opacity is None
    path.write_bytes(path.read_bytes()[:-200])
    with pytest.raises(InputError, match="is not a readable image"):
        read_bands(path)


RAMP = np.arange(256)
TABLES = {
    "inverted": np.stack(3 * [255 - RAMP]),
    "heat": np.stack([2 * RAMP, 3 * RAMP - 255, 4 * RAMP - 765]).clip(0, 255),
    "steps": np.random.default_rng(0).integers(0, 256, (3, 16)).repeat(16, axis=1),
    "random": np.random.default_rng(0).integers(0, 256, (3, 256)),
}
INTENSITIES = VALUES[0] // 16 + np.arange(31, dtype=np.uint8) * 6


@pytest.mark.parametrize("table", TABLES)
@pytest.mark.parametrize("window", [None, np.s_[3:15, 5:30]])
def test_a_lookup_table_of_imagej_is_only_for_display(tmp_path, table, window):
    tifffile.imwrite(
        path := tmp_path / "a.tif", INTENSITIES, imagej=True, colormap=np.uint16(256 * TABLES[table])
    )
    expected = INTENSITIES[window or ...]
    np.testing.assert_array_equal(list(read_bands(path, window).values()), [expected])
    np.testing.assert_array_equal(ImageReader().read(path, window).colors, expected[..., None])


@pytest.mark.parametrize("table", ["inverted", "heat"])
@pytest.mark.parametrize("name", ["a.png", "a.tif", "a.gif"])
def test_a_gradient_is_a_lookup_table_except_in_a_gif(tmp_path, table, name):
    image = Image.fromarray(INTENSITIES)
    image.putpalette(np.uint8(TABLES[table].T).tobytes())
    image.save(tmp_path / name)
    expected = TABLES[table][:, INTENSITIES] if name == "a.gif" else [INTENSITIES]
    np.testing.assert_array_equal(list(read_bands(tmp_path / name).values()), expected)


@pytest.mark.parametrize("kind", ["color", "gray", "ImageJ"])
def test_a_quantized_image_keeps_its_colors(tmp_path, kind):
    pixels = np.resize(np.uint8(RAMP), (20, 31)) if kind == "gray" else skimage.data.astronaut()[:99, :150]
    image = Image.fromarray(pixels).convert("RGB").quantize()
    image.save(path := tmp_path / "a.tif")
    if kind == "ImageJ":
        image.save(path, description="ImageJ=1.54f\n")
    np.testing.assert_array_equal(np.dstack(list(read_bands(path).values())), image.convert("RGB"))


def test_a_missing_codec_is_logged_once_with_the_file(tmp_path, caplog):
    tifffile.imwrite(tmp_path / "a.tif", VALUES[0], compression="png")
    for _ in range(2):
        np.testing.assert_array_equal(read_bands(tmp_path / "a.tif")[1], VALUES[0])
    assert caplog.text.count(f"GDAL lacks the codec of {tmp_path / 'a.tif'}") == 1


def test_signed_bytes_keep_their_sign(tmp_path):
    ramp = np.tile(np.arange(-128, 128, dtype=np.int8), (9, 1))
    tifffile.imwrite(tmp_path / "a.tif", ramp)
    np.testing.assert_array_equal(ImageReader().read(tmp_path / "a.tif").colors[..., 0], ramp)
    assert np.corrcoef(read_image(tmp_path / "a.tif")[0, :, 0], ramp[0])[0, 1] > 0.99


@pytest.mark.parametrize("name", ["a.webp", "a.jp2"])
def test_a_path_may_be_a_string(tmp_path, name):
    Image.fromarray(VALUES[0]).save(tmp_path / name)
    assert read_image(str(tmp_path / name)).shape == (20, 31, 3)


def test_slides_are_images_but_raw_files_and_overviews_are_not(tmp_path):
    names = {"a.svs": True, "a.btf": True, "a.qptiff": True, "a.dng": False, "a.tif.ovr": False}
    for name in names:
        tifffile.imwrite(tmp_path / name, VALUES[0])
    assert {name: is_image(tmp_path / name) for name in names} == names
