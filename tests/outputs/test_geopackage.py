"""GeoTIFF files in, label maps and polygons on the ground out."""

import sys
from pathlib import Path

import numpy as np
import pytest
from PIL import Image

import inference_base_model
from helpers import fails_with, make_quadrants, write_geotiff
from lib.files.gdal import PIXELS, Georeference
from lib.outputs.geopackage import describe_superpixels, write_polygons
from lib.pipeline.preprocessing.pil_images import turn
from lib.runtime.errors import InputError
from ssn_superpixels import Segmenter

pyogrio = pytest.importorskip("pyogrio", reason="needs pyogrio")
rasterio = pytest.importorskip("rasterio", reason="needs rasterio")
rasterize = pytest.importorskip("rasterio.features").rasterize
shapely = pytest.importorskip("shapely", reason="needs shapely")

UTM = {"crs": "EPSG:32633", "transform": rasterio.Affine(10, 0, 500_000, 0, -10, 4_600_000)}
TURNED = Georeference(rasterio.CRS.from_epsg(32633).to_wkt(), (8.1, 5.9, 500_000.3, 5.9, -8.1, 4_600_000.7))


def segment(*argv):
    """Run the script without a network, because that is fast."""
    return inference_base_model.main(["--base_model_weights=none", "--nspix=24", "--device=cpu", *argv])


def read_polygons(path):
    """Read the CRS, the polygons and the attributes by name of a GeoPackage."""
    meta, _, geometry, values = pyogrio.raw.read(path, layer="superpixels")
    return meta["crs"], shapely.from_wkb(geometry), dict(zip(meta["fields"], values, strict=True))


@pytest.mark.slow
@pytest.mark.parametrize("tolerance", [0, 1.5])
@pytest.mark.parametrize("georeference", [PIXELS, TURNED], ids=["pixels", "turned"])
def test_polygons_and_their_statistics(tmp_path, georeference, tolerance):
    image_rgb, _ = make_quadrants()
    superpixels = Segmenter.from_checkpoint("none")(image_rgb, 24)
    values = np.ma.masked_less(image_rgb[..., 0].astype(float), 60)
    layer = describe_superpixels(superpixels, [(3, values)], georeference, tolerance=tolerance)
    write_polygons(tmp_path / "a.gpkg", [layer], georeference.crs, None)
    crs, polygons, fields = read_polygons(tmp_path / "a.gpkg")
    assert crs == (None if georeference == PIXELS else "EPSG:32633")
    assert list(fields) == ["label", "n_pixels", "area", "mean_3", "std_3"]
    assert shapely.coverage_is_valid(polygons)
    assert shapely.is_ccw(shapely.get_exterior_ring(polygons)).all()
    if tolerance == 0:
        np.testing.assert_allclose(shapely.area(polygons), fields["area"], rtol=1e-9)
    for label in range(24):
        assert fields["n_pixels"][label] == np.sum(superpixels.labels == label)
        inside = values[superpixels.labels == label].compressed()
        expected = [inside.mean(), inside.std()] if inside.size else [np.nan, np.nan]
        np.testing.assert_allclose([fields["mean_3"][label], fields["std_3"][label]], expected, atol=1e-3)


@pytest.mark.slow
def test_too_many_bands_are_rejected():
    image_rgb, _ = make_quadrants()
    superpixels = Segmenter.from_checkpoint("none")(image_rgb, 24)
    bands = [(band, image_rgb[..., 0]) for band in range(1000)]
    with pytest.raises(InputError, match="statistics of about 1000 bands"):
        describe_superpixels(superpixels, bands, PIXELS, tolerance=0)


def test_scene_of_a_hundred_bands(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    values = (make_quadrants()[0][..., [0, 1, 2] * 34][..., :100] * np.linspace(0.5, 1.5, 100)).astype("f4")
    values[:15, :20] = np.nan
    write_geotiff("a.tif", values, **UTM)
    outputs = "--save_labels=l.tif", "--save_outlines=p.gpkg"
    segment("--image=a.tif", "--bands", "34", "2", "3", "--value_range", "0", "260", "--out=o.png", *outputs)
    with rasterio.open("l.tif") as file:
        assert (file.crs, file.transform) == (UTM["crs"], UTM["transform"])
        labels = file.read(1, masked=True)
    np.testing.assert_array_equal(labels.mask, np.isnan(values[..., 0]))
    crs, polygons, fields = read_polygons("p.gpkg")
    assert crs == UTM["crs"]
    for label in range(24):
        means = [fields[f"mean_{band}"][label] for band in range(1, 101)]
        inside = values[(labels == label).filled(False)].astype(np.float64)
        np.testing.assert_allclose(means, inside.mean(axis=0), rtol=1e-6)
    shapes = zip(polygons, fields["label"].tolist(), strict=True)
    painted = rasterize(shapes, labels.shape, fill=255, transform=UTM["transform"], dtype="uint8")
    np.testing.assert_array_equal(painted, labels.filled(255))


@pytest.mark.slow
@pytest.mark.parametrize("suffix", [".tif", ".png"])
@pytest.mark.parametrize("orientation", [1, 3, 5, 6, 8])  # by EXIF, as phones turn photos
def test_polygons_lie_on_the_photo_in_qgis(tmp_path, monkeypatch, orientation, suffix):
    """QGIS does not turn it, and shows it at y from 0 to -height."""
    monkeypatch.chdir(tmp_path)
    image_rgb, _ = make_quadrants()
    exif = Image.Exif()
    exif[274] = orientation
    Image.fromarray(image_rgb).save(f"a{suffix}", exif=exif)
    segment(f"a{suffix}", "--save_outlines=p.gpkg", "--save_labels=l.npy", "--out=o.png")
    crs, polygons, fields = read_polygons("p.gpkg")
    assert crs is None
    shown = {"out_shape": image_rgb.shape[:2], "transform": rasterio.Affine(1, 0, 0, 0, -1, 0)}
    painted = rasterize(zip(polygons, fields["label"].tolist(), strict=True), fill=255, **shown)
    np.testing.assert_array_equal(turn(painted, orientation), np.load("l.npy"))
    means = np.stack([fields[f"mean_{band}"] for band in (1, 2, 3)], axis=1)
    np.testing.assert_allclose(means, [image_rgb[painted == label].mean(axis=0) for label in range(24)], 1e-6)


def test_other_layers_of_a_project_are_kept(tmp_path, capsys):
    project = tmp_path / "project.gpkg"
    roads = shapely.to_wkb(np.array([shapely.LineString([(5, 4), (7, 9)])]))
    pyogrio.raw.write(project, roads, [], [], layer="roads", geometry_type="LineString", crs="EPSG:32633")
    Image.fromarray(make_quadrants()[0]).save(tmp_path / "a.png")
    argv = [str(tmp_path / "a.png"), f"--out={tmp_path / 'o.png'}", f"--save_outlines={project}"]
    for _ in range(2):  # the second run replaces its own layer
        segment(*argv)
        assert pyogrio.list_layers(project)[:, 0].tolist() == ["roads", "superpixels"]
        assert len(read_polygons(project)[1]) == 24
    (tmp_path / "project.gpkg-wal").touch()
    assert "project.gpkg is open in another program" in fails_with(lambda argv: segment(*argv), argv, capsys)


def test_missing_packages_are_named_before_any_work(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setitem(sys.modules, "pyogrio", None)
    Image.fromarray(make_quadrants()[0]).save("a.png")
    argv = ["--image=a.png", "--save_outlines={name}.gpkg", "--out=o.png"]
    message = fails_with(inference_base_model.main, argv, capsys)
    assert "need pyogrio: pip install rasterio pyogrio" in message
    assert not Path("o.png").exists()
