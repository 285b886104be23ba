"""GeoTIFF files: what has no data, where an image lies, and label maps for GIS software."""

import sys

import numpy as np
import pytest
import tifffile
from PIL import Image

from helpers import write_geotiff
from lib.datasets.channels import ChannelFiles
from lib.files import gdal
from lib.files.gdal import PIXELS, check_same_grid, is_geotiff, read_georeference
from lib.files.geotiff import read_geo_tags, write_label_geotiff
from lib.files.images import ImageReader, read_image_shape, read_mask
from lib.files.values import read_bands, read_values
from lib.outputs.writing import write_labels
from lib.runtime.errors import InputError
from lib.runtime.notices import logged

rasterio = pytest.importorskip("rasterio", reason="needs rasterio")
pytest.importorskip("rasterio.shutil")

SHAPE = 20, 31
UTM = {"crs": "EPSG:32633", "transform": rasterio.Affine(10, 0, 500_000, 0, -10, 4_600_000)}
TURNED = rasterio.Affine(8, 6, 500_000, 6, -8, 4_600_000)


@pytest.fixture
def path(tmp_path):
    logged.clear()
    return tmp_path / "a.tif"


def make_bands(n_bands, dtype=np.uint16):
    return np.random.default_rng(0).integers(1, 200, (*SHAPE, n_bands)).astype(dtype)


def read_colors(path, bands=None):
    """Return the stored values of the bands that are segmented, masked where they have no data."""
    with gdal.open_raster(path) as file:
        stored = gdal.read_colors(file, bands)
    return stored.pixels[..., :-1] if stored.has_opacity else stored.pixels


def test_bands_and_place(path):
    values = make_bands(100)
    write_geotiff(path, values, crs="EPSG:2056", transform=TURNED, compress="lzw")
    image, georeference = ImageReader(bands=(99, 1, 50)).read(path), read_georeference(path)
    np.testing.assert_array_equal(image.colors, values[..., [98, 0, 49]])
    assert image.has_data is None
    assert rasterio.CRS.from_wkt(georeference.crs) == rasterio.CRS.from_epsg(2056)
    corners = np.array([[0, 0], [31, 20], [3, 7]])
    x, y = rasterio.transform.xy(TURNED, corners[:, 1], corners[:, 0], offset="ul")
    np.testing.assert_allclose(georeference.to_ground(corners), np.stack([x, y], axis=1))
    assert georeference.pixel_area == pytest.approx(100)
    numbers, bands = zip(*read_bands(path).items(), strict=True)
    assert numbers == tuple(range(1, 101))
    np.testing.assert_array_equal(np.stack(bands, axis=2), values)


@pytest.mark.parametrize("dtype", [np.uint8, np.uint16])
def test_an_orthophoto_with_nodata_0_keeps_pure_colours(path, dtype):
    values = make_bands(3, dtype)
    values[:4] = 0
    values[6, :, 1:] = values[7, :, 0] = 0
    write_geotiff(path, values, photometric="rgb", nodata=0, **UTM)
    is_empty = np.arange(20) < 4
    np.testing.assert_array_equal(
        ~ImageReader().read(path).has_data, np.broadcast_to(is_empty[:, None], SHAPE)
    )
    np.testing.assert_array_equal(ImageReader().read(path).colors[4:], values[4:])
    for band, pixels in read_bands(path).items():
        np.testing.assert_array_equal(pixels.data, values[..., band - 1])
        np.testing.assert_array_equal(pixels.mask, np.broadcast_to(is_empty[:, None], SHAPE))


def test_nodata_of_single_bands(path):
    values = make_bands(4, np.int16)
    values[2:5, :, 0] = values[4:7, :, 3] = values[4, :, 1] = -9999
    write_geotiff(path, values, nodata=-9999, **UTM)
    image = ImageReader(bands=(4, 2, 1)).read(path)
    np.testing.assert_array_equal(image.has_data[:, 0], np.arange(20) != 4)
    np.testing.assert_array_equal(image.colors[7:], values[7:, :, [3, 1, 0]])
    assert image.colors[image.has_data].min() >= 0
    for band, pixels in read_bands(path).items():
        np.testing.assert_array_equal(pixels.mask, values[..., band - 1] == -9999)


def test_nan_in_one_band_leaves_a_pixel_out(path):
    values = make_bands(3, np.float32) / 200
    values[0, :3, 0] = np.nan, np.inf, -np.inf
    write_geotiff(path, values, photometric="rgb", **UTM)
    image = ImageReader().read(path)
    assert np.argwhere(~image.has_data).tolist() == [[0, 0], [0, 1], [0, 2]]
    np.testing.assert_array_equal(image.colors[1:], values[1:])


@pytest.mark.parametrize("nodata", [None, 0])
def test_opacity_masks_unless_it_is_chosen(path, nodata):
    values = make_bands(4, np.uint8)
    values[:4, :, 3] = 0
    roles = ["red", "green", "blue", "alpha"]
    write_geotiff(path, values, photometric="rgb", alpha="yes", roles=roles, nodata=nodata, **UTM)
    expected = np.repeat(values[..., 3:] == 0, 3, axis=2)
    np.testing.assert_array_equal(read_colors(path).mask, expected)
    chosen = read_colors(path, bands=(4,))
    np.testing.assert_array_equal(chosen.data, values[..., 3:])
    assert not np.ma.is_masked(chosen)
    assert [band for band, _ in read_bands(path).items()] == [1, 2, 3]


def test_names_and_palettes(path):
    values = make_bands(5, np.uint8)
    write_geotiff(path, values, roles=["blue", "green", "undefined", "red", "undefined"], **UTM)
    np.testing.assert_array_equal(read_colors(path), values[..., [3, 1, 0]])
    write_geotiff(path, values, photometric="minisblack", **UTM)
    with pytest.raises(InputError, match=r"a\.tif has 5 bands; select three"):
        ImageReader().read(path)
    write_geotiff(path, values[..., :1], nodata=7, photometric="palette", **UTM)
    with rasterio.open(path, "r+") as file:
        file.write_colormap(1, {index: (index, 255 - index, 9) for index in range(256)})
    pixels = read_colors(path)
    expected = np.stack([values[..., 0], 255 - values[..., 0], np.full(SHAPE, 9)], axis=2)
    np.testing.assert_array_equal(pixels.data, expected)
    np.testing.assert_array_equal(pixels.mask[..., 0], values[..., 0] == 7)


def test_a_mask_inside_a_file(path):
    mask = np.arange(31) < np.arange(20)[:, None]
    with rasterio.Env(GDAL_TIFF_INTERNAL_MASK=True):
        write_geotiff(path, make_bands(3, np.uint8), photometric="rgb", mask=mask)
    np.testing.assert_array_equal(read_colors(path).mask[..., 2], ~mask)
    assert read_georeference(path) == PIXELS


@pytest.mark.parametrize("has_rasterio", [False, True])
@pytest.mark.parametrize("is_georeferenced", [False, True])
def test_only_images_without_a_georeference_are_turned(path, monkeypatch, is_georeferenced, has_rasterio):
    if not has_rasterio:
        monkeypatch.setitem(sys.modules, "rasterio", None)
    tags = [(274, "H", 1, 6, True), (42113, "s", 0, "7", True)]  # orientation and nodata
    geo_tags = [(33550, "d", 3, (10, 10, 0), True), (33922, "d", 6, (0, 0, 0, 500_000, 4_600_000, 0), True)]
    tifffile.imwrite(path, make_bands(1, np.uint8)[..., 0], extratags=tags + geo_tags * is_georeferenced)
    upright = SHAPE if is_georeferenced else SHAPE[::-1]
    assert ImageReader().read(path).shape == read_image_shape(path) == upright
    assert read_mask(path).shape == read_values(path).shape[:2] == upright


def test_places_of_other_formats(tmp_path):
    values = make_bands(1, np.uint8)
    write_geotiff(tmp_path / "a.jp2", values, driver="JP2OpenJPEG", **UTM)
    Image.fromarray(values[..., 0]).save(tmp_path / "a.png")
    (tmp_path / "a.pgw").write_text("10\n0\n0\n-10\n500005\n4599995\n")  # centre of the first pixel
    assert read_georeference(tmp_path / "a.jp2").transform == tuple(UTM["transform"])[:6]
    assert read_georeference(tmp_path / "a.png").transform == tuple(UTM["transform"])[:6]


@pytest.mark.parametrize("compress", ["none", "lzw"])
@pytest.mark.parametrize(("dtype", "nodata"), [(np.uint8, 0), (np.uint16, 0), (np.float32, -9999)])
def test_nodata_is_the_same_without_rasterio(path, monkeypatch, dtype, nodata, compress):
    values = make_bands(1 if compress == "lzw" else 3, dtype)
    values[:4], values[6, :, 0] = nodata, nodata
    write_geotiff(path, values, nodata=nodata, compress=compress)
    expected = ImageReader().read(path)
    monkeypatch.setitem(sys.modules, "rasterio", None)
    image = ImageReader().read(path)
    np.testing.assert_array_equal(image.has_data, expected.has_data)
    np.testing.assert_array_equal(image.colors[image.has_data], expected.colors[image.has_data])


def test_without_rasterio(path, monkeypatch, caplog):
    values = make_bands(1, np.uint8)
    values[0] = 3
    write_geotiff(path, values, nodata=3, **UTM)
    assert is_geotiff(path)
    monkeypatch.setitem(sys.modules, "rasterio", None)
    for _ in range(2):
        image = ImageReader().read(path)
        np.testing.assert_array_equal(image.colors[..., 0], values[..., 0])
    np.testing.assert_array_equal(image.has_data, values[..., 0] != 3)
    (message,) = caplog.messages
    assert "a.tif has a georeference, which is only copied" in message
    assert message.endswith("pip install rasterio pyogrio")
    with pytest.raises(InputError, match="need rasterio: pip install rasterio pyogrio"):
        gdal.import_rasterio()


CORNERS = [rasterio.control.GroundControlPoint(y, x, 10 * x, -10 * y) for y in (0, 20) for x in (0, 31)]
RPCS = rasterio.rpc.RPC(0, 1, 48, 1, [1] * 20, [2] * 20, 10, 10, 9, 1, [3] * 20, [4] * 20, 15, 15)


def read_location(path):
    with rasterio.open(path) as file:
        points = [(point.row, point.col, point.x, point.y) for point in file.gcps[0]]
        return file.shape, file.crs, file.transform, points, file.gcps[1], file.rpcs and file.rpcs.to_dict()


@pytest.mark.parametrize("has_rasterio", [False, True])
@pytest.mark.parametrize(
    "location",
    [
        UTM,
        UTM | {"endianness": "big"},
        UTM | {"rpcs": RPCS},
        {"crs": "+proj=laea +lat_0=12 +lon_0=7", "transform": TURNED},
        {"crs": "EPSG:32633", "gcps": CORNERS},
        {"rpcs": RPCS},
    ],
)
def test_labels_keep_the_location_of_their_image(path, tmp_path, monkeypatch, location, has_rasterio):
    write_geotiff(path, make_bands(1, np.uint8), **location)
    if not has_rasterio:
        monkeypatch.setitem(sys.modules, "rasterio", None)
    write_labels(np.ones(SHAPE, np.int32), path, "fast", tmp_path / "labels.tif", {1: (200, 10, 0)})
    monkeypatch.undo()
    assert read_location(tmp_path / "labels.tif") == read_location(path)
    with rasterio.open(tmp_path / "labels.tif") as file:
        assert file.colormap(1)[1] == (200, 10, 0, 255)


@pytest.mark.parametrize("name", ["a.tif", "a.png"])
@pytest.mark.parametrize("location", [{"crs": "EPSG:32633", "gcps": CORNERS}, {"rpcs": RPCS}])
@pytest.mark.filterwarnings("ignore::rasterio.errors.NotGeoreferencedWarning")
def test_labels_keep_a_location_from_a_sidecar_file(tmp_path, name, location):
    write_geotiff(tmp_path / "tagged.tif", make_bands(1, np.uint8), **location)
    options = {"driver": "GTiff", "profile": "BASELINE"} if name == "a.tif" else {"driver": "PNG"}
    rasterio.shutil.copy(tmp_path / "tagged.tif", tmp_path / name, **options)
    assert len(list(tmp_path.glob("a.*"))) > 1
    write_labels(np.ones(SHAPE, np.int32), tmp_path / name, "fast", tmp_path / "labels.tif", {})
    assert read_location(tmp_path / "labels.tif") == read_location(tmp_path / "tagged.tif")


def test_damaged_and_complex_files_are_named(path):
    write_geotiff(path, make_bands(3, np.uint8), **UTM)
    path.write_bytes(path.read_bytes()[:900])
    with pytest.raises(InputError, match=r"^\S*a\.tif is not a readable image \(.*TIFFRead"):
        ImageReader().read(path)
    write_geotiff(path, make_bands(1, np.complex64), **UTM)
    with pytest.raises(InputError, match=r"^\S*a\.tif has complex pixels"):
        ImageReader().read(path)


@pytest.mark.parametrize(("largest", "dtype"), [(254, "uint8"), (255, "uint16"), (65_535, "uint32")])
def test_label_maps(largest, dtype, path):
    labels = np.full(SHAPE, -1, dtype=np.int32)
    labels[3:, 4:] = largest
    write_geotiff(path, make_bands(1, np.uint8), crs="EPSG:2056", transform=TURNED)
    write_label_geotiff(path, labels, read_geo_tags(path))
    with rasterio.open(path) as file:
        assert (file.dtypes, file.nodata) == ((dtype,), np.iinfo(dtype).max)
        assert (file.crs, file.transform) == (rasterio.CRS.from_epsg(2056), TURNED)
        np.testing.assert_array_equal(file.read(1, masked=True).filled(0), labels.clip(0))
    with Image.open(path) as image:
        assert image.size == (31, 20)


def test_the_mask_of_an_image(tmp_path):
    image, mask = tmp_path / "a.tif", tmp_path / "m.tif"
    write_geotiff(image, make_bands(1, np.uint8), **UTM)
    inside = np.zeros((*SHAPE, 1), dtype=np.float32)
    inside[3:9], inside[12:] = 1, -9999
    write_geotiff(mask, inside, nodata=-9999)
    np.testing.assert_array_equal(read_mask(mask), inside[..., 0] == 1)
    check_same_grid(image, mask)  # a mask without a georeference has that of its image
    write_geotiff(mask, inside, **{**UTM, "crs": "EPSG:32632"})
    with pytest.raises(InputError, match=r"m\.tif is offset from .*a\.tif by 50050\.3 pixels; warp"):
        check_same_grid(image, mask)
    write_geotiff(mask, inside, **{**UTM, "transform": UTM["transform"] @ rasterio.Affine.translation(3, 0)})
    with pytest.raises(InputError, match=r"m\.tif is offset from .*a\.tif by 3\.0 pixels"):
        check_same_grid(image, mask)
    # Older files describe a CRS by parameters, with the shift of its datum.
    old = "+proj=tmerc +lon_0=12 +x_0=4500000 +ellps=bessel +towgs84=598.1,73.7,418.2,0.202,0.045,-2.455,6.7"
    for file, crs in ((image, old), (mask, "EPSG:31468")):
        write_geotiff(file, inside, **{**UTM, "crs": crs})
    check_same_grid(image, mask)


def test_a_coarser_surface_model_is_resampled_to_its_image(tmp_path):
    image, surface = tmp_path / "a.tif", tmp_path / "dsm.tif"
    write_geotiff(image, make_bands(3, np.uint8), **UTM)
    heights = np.arange(12, dtype=np.float32).reshape(3, 4, 1)  # The cells cover 24x32 pixels.
    coarse = UTM["transform"] @ rasterio.Affine.scale(8)
    write_geotiff(surface, heights, **{**UTM, "transform": coarse})
    expected = heights.repeat(8, axis=0).repeat(8, axis=1)[: SHAPE[0], : SHAPE[1]]
    np.testing.assert_array_equal(ChannelFiles(image, [surface]).read(SHAPE), expected)
    write_geotiff(surface, heights, **{**UTM, "transform": coarse @ rasterio.Affine.translation(2, 0)})
    with pytest.raises(InputError, match="is offset from"):
        ChannelFiles(image, [surface]).read(SHAPE)
