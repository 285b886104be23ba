"""Areas are on the ground or on the slide, whatever the coordinates of a file are."""

import numpy as np
import pytest
import tifffile

import segment
from helpers import import_rasterio, write_geotiff
from lib.files.areas import read_pixel_areas

PIXELS = np.zeros((50, 100), np.uint8)


def measure(path):
    return {name: each[0] for name, each in read_pixel_areas(path, PIXELS.shape).measure(PIXELS, 1).items()}


@pytest.mark.parametrize("crs", ["EPSG:32633", "EPSG:3857", "EPSG:4326", "+proj=utm +zone=33 +units=us-ft"])
def test_fifty_hectares_at_60_degrees_north(tmp_path, crs):
    affine = import_rasterio().Affine
    from rasterio.warp import transform_bounds

    west, south, east, north = transform_bounds("EPSG:32633", crs, 499_500, 6_651_000, 500_500, 6_651_500)
    grid = affine((east - west) / 100, 0, west, 0, (south - north) / 50, north)
    write_geotiff(tmp_path / "a.tif", PIXELS[..., None], crs=crs, transform=grid)
    row = measure(tmp_path / "a.tif")
    assert row["area_m2"] == pytest.approx(500_000, rel=0.002)
    assert row["area"] == pytest.approx((east - west) * (north - south))


OME = {"PhysicalSizeX": 0.5, "PhysicalSizeY": 250, "PhysicalSizeYUnit": "nm"}


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({"ome": True, "metadata": OME}, 625),
        ({"imagej": True, "resolution": (2, 4), "metadata": {"unit": "micron"}}, 625),
        ({"description": "Aperio Image Library|AppMag = 20|MPP = 0.5", "metadata": None}, 1250),
        ({"ome": True}, None),
        ({"resolution": (72, 72), "resolutionunit": "inch"}, None),
        ({"imagej": True, "resolution": (300, 300), "metadata": {"unit": "inch"}}, None),
    ],
)
def test_only_a_calibration_gives_micrometers(tmp_path, options, expected):
    tifffile.imwrite(tmp_path / "a.tif", PIXELS, **options)
    row = measure(tmp_path / "a.tif")
    assert (row["area"], row["area_unit"]) == (5000, "pixels")
    assert row.get("area_um2") == pytest.approx(expected)


def test_the_polygons_of_superpixels_have_the_calibrated_area(tmp_path, monkeypatch):
    pyogrio = pytest.importorskip("pyogrio")
    monkeypatch.chdir(tmp_path)
    tifffile.imwrite("a.tif", PIXELS, ome=True, metadata=OME)
    segment.main(["a.tif", "--nspix=6", "--save_outlines=a.gpkg"])
    *_, (areas,) = pyogrio.raw.read("a.gpkg", columns=["area_um2"])
    assert areas.sum() == pytest.approx(625)
