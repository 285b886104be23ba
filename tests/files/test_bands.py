"""All readers agree on the bands of a file."""

import numpy as np
import pytest
import rasterio
import tifffile
from PIL import Image

from lib.files.geotiff import read_each_band
from lib.files.images import ImageReader, is_image, read_image
from lib.files.values import read_bands

VALUES = np.random.default_rng(0).integers(1, 250, (4, 20, 31), np.uint8)


def write_geotiff(path):
    place = {"crs": "EPSG:32633", "transform": rasterio.Affine(1, 0, 5e5, 0, -1, 5e6)}
    with rasterio.open(
        path, "w", "GTiff", 31, 20, 4, dtype="uint8", photometric="rgb", alpha="unspecified", **place
    ) as file:
        file.write(VALUES)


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
    assert list(dict(read_each_band(path))) == [1, 2, 3, 4]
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
