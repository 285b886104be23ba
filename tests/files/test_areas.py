"""Areas are on the ground or on the slide, whatever the coordinates of a file are."""

from argparse import ArgumentTypeError

import numpy as np
import pytest
import tifffile

import segment
from helpers import import_rasterio, write_geotiff
from lib.cli.types import length
from lib.files.areas import read_pixel_areas
from lib.files.values import read_bands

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


def imagej(unit, resolution=(2, 4), tag="none"):
    about = f"ImageJ=1.54f\nunit={unit}\n".encode()
    return {"description": about, "metadata": None, "resolution": resolution, "resolutionunit": tag}


MICROMETERS = "micron", "Microns", "uM", "micrometres", "\u00b5m", r"\u00B5m", r"\u03BCm", r"\xb5m", "xb5m"


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({"ome": True, "metadata": OME}, 625),
        ({"ome": True, "metadata": {"PhysicalSizeX": 25_400 / 150, "PhysicalSizeY": 1}}, 846_667),
        *((imagej(unit), 625) for unit in MICROMETERS),
        (imagej("Nanometer", (0.002, 0.004)), 625),
        (imagej(r"\u00C5", (0.0002, 0.0004)), 625),
        (imagej("um", (20_000, 40_000), "centimeter"), 625),
        (imagej("cm", (118.11, 118.11), "centimeter"), 5000 * (25_400 / 300) ** 2),
        ({"description": "Aperio Image Library|AppMag = 20|MPP = 5e-1|Left = 2", "metadata": None}, 1250),
        ({"ome": True}, None),
        (imagej("pixel"), None),
        ({"resolution": (72, 72), "resolutionunit": "inch"}, None),
    ],
)
def test_only_a_calibration_gives_micrometers(tmp_path, caplog, options, expected):
    tifffile.imwrite(tmp_path / "a.tif", PIXELS, **options)
    row = measure(tmp_path / "a.tif")
    assert (row["area"], row["area_unit"]) == (5000, "pixels")
    assert row.get("area_um2") == (expected and pytest.approx(expected, rel=1e-4))
    assert not caplog.text


@pytest.mark.parametrize(
    ("options", "reason"),
    [
        (imagej("furlong"), '"furlong" is not a known length'),
        (imagej("inch", (300, 300)), "the unit inch"),
        (imagej("mm", (20, 20), "centimeter"), "contradicts"),
        (imagej("cm", (28.346, 28.346)), "72 dpi is the default"),
        ({"ome": True, "metadata": {"PhysicalSizeX": 0.5}}, "lacks PhysicalSizeX or PhysicalSizeY"),
        ({"resolution": (600, 600), "resolutionunit": "inch"}, "600 dpi (42.33um per pixel)"),
    ],
)
def test_the_log_explains_an_unused_scale(tmp_path, caplog, options, reason):
    tifffile.imwrite(tmp_path / "a.tif", PIXELS, **options)
    assert "area_um2" not in measure(tmp_path / "a.tif")
    assert all(part in caplog.text for part in ("a.tif", reason, "`pixel_spacing`"))


@pytest.mark.parametrize("has_companion", [False, True])
def test_each_file_of_an_ome_set_has_its_own_scale_and_values(tmp_path, has_companion):
    images = "".join(
        f'<Image ID="Image:{idx}"><Pixels ID="Pixels:{idx}" DimensionOrder="XYCZT" Type="uint8" SizeX="100" '
        f'SizeY="50" SizeC="1" SizeZ="1" SizeT="1" PhysicalSizeX="{idx}" PhysicalSizeY="{idx}"><TiffData>'
        f'<UUID FileName="{idx}.ome.tif">urn:uuid:{idx}</UUID></TiffData></Pixels></Image>'
        for idx in (1, 2)
    )
    root = (
        '<?xml version="1.0"?><OME xmlns="http://www.openmicroscopy.org/Schemas/OME/2016-06" UUID="urn:uuid:'
    )
    (tmp_path / "set.ome").write_text(f'{root}0">{images}</OME>')
    content = '<BinaryOnly MetadataFile="set.ome" UUID="urn:uuid:0"/>' if has_companion else images
    for idx in (1, 2):
        about = f'{root}{idx}">{content}</OME>'
        tifffile.imwrite(tmp_path / f"{idx}.ome.tif", PIXELS + idx, description=about, metadata=None)
    for idx in (1, 2):
        assert measure(tmp_path / f"{idx}.ome.tif")["area_um2"] == 5000 * idx**2
        assert [band.mean() for band in read_bands(tmp_path / f"{idx}.ome.tif").values()] == [idx]


def test_ground_areas_do_not_jump_where_the_datum_shift_changes(tmp_path):
    grid = import_rasterio().Affine(0.2, 0, 4_464_413, 0, -0.2, 5_562_529)
    write_geotiff(tmp_path / "a.tif", PIXELS[..., None], crs="EPSG:31468", transform=grid)
    np.testing.assert_allclose(read_pixel_areas(tmp_path / "a.tif", PIXELS.shape).physical, 0.04, rtol=1e-3)
    assert read_pixel_areas(tmp_path / "a.tif", PIXELS.shape, spacing=length("30 cm")).physical == 0.09


@pytest.mark.parametrize("text", ["0.25", "um", "0um", "-1um", "2px", "1e999m"])
def test_a_pixel_spacing_is_a_positive_length(text):
    with pytest.raises(ArgumentTypeError, match="expected a positive length"):
        length(text)


def test_the_polygons_of_superpixels_have_the_calibrated_area(tmp_path, monkeypatch):
    pyogrio = pytest.importorskip("pyogrio")
    monkeypatch.chdir(tmp_path)
    tifffile.imwrite("a.tif", PIXELS, ome=True, metadata=OME)
    segment.main(["a.tif", "--nspix=6", "--save_outlines=a.gpkg"])
    *_, (areas,) = pyogrio.raw.read("a.gpkg", columns=["area_um2"])
    assert areas.sum() == pytest.approx(625)
    segment.main(["a.tif", "--nspix=6", "--save_outlines=b.gpkg", "--pixel_spacing=30cm"])
    *_, (areas,) = pyogrio.raw.read("b.gpkg", columns=["area_m2"])
    assert areas.sum() == pytest.approx(450)
