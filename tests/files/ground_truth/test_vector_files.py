"""Polygons of GIS software as labels."""

import json

import numpy as np
import pytest
from PIL import Image

from helpers import write_geotiff
from lib.datasets.constraints import find_known, read_objects
from lib.datasets.folder import FolderDataset
from lib.files.ground_truth.labels import find_labels, read_labels
from lib.outputs.outlines import to_geojson
from lib.runtime.errors import InputError
from lib.segmentation.result import Superpixels

pyogrio = pytest.importorskip("pyogrio", reason="needs pyogrio")
rasterio = pytest.importorskip("rasterio", reason="needs rasterio")
shapely = pytest.importorskip("shapely", reason="needs shapely")

HEIGHT, WIDTH = 60, 92
LABELS = np.zeros((HEIGHT, WIDTH), np.int32)
LABELS[10:40, 10:60], LABELS[20:30, 20:40] = 1, 2
IMAGE_RGB = np.zeros((HEIGHT, WIDTH, 3), np.uint8)
GRID = rasterio.Affine(10, 0, 500_000, 0, -10, 4_600_000)
CORNERS = np.array([[10, 10], [60, 10], [60, 40], [10, 40]])  # of a field, in pixels (x, y)


def test_polygons_in_pixels_are_read_where_they_are_named(tmp_path):
    """The outlines of `--save_outlines` are not ground truth otherwise. One of them has a hole."""
    Image.fromarray(IMAGE_RGB).save(tmp_path / "a.jpg")
    (tmp_path / "a.geojson").write_text(to_geojson(Superpixels(LABELS, IMAGE_RGB, 3)))
    with pytest.raises(InputError, match="images have no labels"):
        FolderDataset(tmp_path)
    (image,) = FolderDataset(tmp_path, label_sources=["{name}.geojson"])
    np.testing.assert_array_equal(image.annotations[0], LABELS + 1)


@pytest.mark.slow
@pytest.mark.parametrize("crs", ["EPSG:32633", "EPSG:4326"])
@pytest.mark.parametrize("suffix", [".gpkg", ".geojson", ".shp", ".kml", ".fgb"])
def test_fields_on_the_ground_are_those_of_all_tiles(tmp_path, caplog, crs, suffix):
    tiles = {tmp_path / f"{name}.tif": shift for name, shift in (("a", 0), ("b", 20), ("c", 900))}
    for tile, shift in tiles.items():
        transform = GRID @ rasterio.Affine.translation(shift, 0)
        write_geotiff(tile, IMAGE_RGB, crs="EPSG:32633", transform=transform)
    points = rasterio.warp.transform("EPSG:32633", crs, *(GRID @ CORNERS.T))
    field = shapely.to_wkb([shapely.Polygon(np.column_stack(points))])
    place = tmp_path / f"fields{suffix}"
    driver = "KML" if suffix == ".kml" else None  # GDAL may have two drivers for it.
    pyogrio.raw.write(
        place, field, [np.array([5])], ["crop"], geometry_type="Polygon", crs=crs, driver=driver
    )

    found = find_labels(tiles, [str(place)])
    for tile, shift in tiles.items():
        (labels,) = read_labels(found[tile], (HEIGHT, WIDTH), tile)
        expected = np.zeros((HEIGHT, WIDTH))
        expected[10:40, max(10 - shift, 0) : max(60 - shift, 0)] = 1
        assert (labels != expected).sum() < 10  # sides are bent a little by degrees
    with pytest.raises(InputError, match=rf"fields{suffix} has no polygon inside .*c\.tif"):
        find_known([tmp_path / "c.tif"], [str(place)], parameter="within")
    assert FolderDataset(tmp_path, label_sources=[str(place)]).image_names == ["a", "b"]


@pytest.mark.parametrize(
    ("suffix", "feature_ids", "expected"),
    [(".gpkg", [2, 7, 255], [7, 255]), (".shp", [2, 7, 255], [2, 3]), (".gpkg", [2, 7, 2**40], [2, 3])],
)
def test_objects_are_numbered_by_feature_id(tmp_path, suffix, feature_ids, expected):
    """The first feature has lost its geometry. A shapefile ignores the IDs, and counts from 0."""
    tile, source = tmp_path / "a.tif", tmp_path / f"fields{suffix}"
    write_geotiff(tile, IMAGE_RGB, crs="EPSG:32633", transform=GRID)
    fields = [None, *(shapely.box(*GRID @ (left, 10), *GRID @ (left + 20, 40)) for left in (10, 50))]
    columns = [np.array(feature_ids)], ["fid"]
    pyogrio.raw.write(source, shapely.to_wkb(fields), *columns, geometry_type="Polygon", crs="EPSG:32633")
    objects = read_objects(find_labels([tile], [str(source)])[tile], (HEIGHT, WIDTH), tile)
    assert objects[20, [5, 20, 60]].tolist() == [0, *expected]


def test_an_unsupported_format_is_named(tmp_path):
    (tmp_path / "fields.dxf").write_text("0\nEOF\n")
    with pytest.raises(InputError, match=r"fields\.dxf: this file format is not supported; .*\.gpkg"):
        find_labels([tmp_path / "a.tif"], [str(tmp_path / "fields.dxf")])


def test_files_without_polygons(tmp_path, caplog):
    Image.fromarray(IMAGE_RGB).save(tmp_path / "a.jpg")
    point = {"type": "Feature", "properties": {}, "geometry": {"type": "Point", "coordinates": [3, 4]}}
    (tmp_path / "a.geojson").write_text(json.dumps({"type": "FeatureCollection", "features": [point]}))
    with pytest.raises(InputError, match="have no labels"):
        FolderDataset(tmp_path, label_sources=[str(tmp_path / "a.geojson")])[0]
    assert "a.geojson: no class (1); draw polygons" in caplog.text
