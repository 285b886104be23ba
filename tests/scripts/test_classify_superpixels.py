"""From a few annotated images to class masks and a table, on generated cells with known areas."""

import csv
import json
import logging
import re
import shutil
from pathlib import Path
from unittest.mock import Mock

import numpy as np
import pytest
import tifffile
import torch
from PIL import Image
from scipy import ndimage

import classify_superpixels
import export_model
import train_base_model
from demo import make_cells
from helpers import import_rasterio, write_geotiff
from lib.apps.classification import features, fitting
from lib.apps.classification.classes import find_classes
from lib.checkpoints.weights import read_checkpoint, shipped_weights
from lib.datasets.folder import FolderDataset
from lib.datasets.provenance import describe_training_data
from lib.outputs.annotations import objects_to_coco, objects_to_labelme
from lib.runtime.errors import InputError, RunError
from lib.segmentation.segmenter import Segmenter

COLORS = np.array([(25, 25, 35), (220, 70, 60), (70, 110, 230)])  # background, and two kinds of cells


@pytest.fixture(autouse=True)
def in_tmp_path(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    for folder in ("annotated", "others"):
        Path(folder).mkdir()


@pytest.fixture(autouse=True)
def _small_forest(monkeypatch):
    """On these small images, the overhead of each tree takes most of the time."""
    monkeypatch.setattr("lib.apps.classification.forest._N_TREES", 30)


def draw_cells(seed, kinds=(1, 2, 1, 2)):
    """Return an image of separate cells, the number of each cell, and the kind of each pixel."""
    rng, (rows, cols) = np.random.default_rng(seed), np.indices((72, 96))
    cells = np.zeros(rows.shape, np.uint8)
    for number, place in enumerate(rng.permutation(6)[: len(kinds)], start=1):
        row, col = np.array([18 + 36 * (place // 3), 16 + 32 * (place % 3)]) + rng.integers(-2, 3, 2)
        cells[np.hypot(rows - row, cols - col) < rng.uniform(9, 12)] = number
    classes = np.uint8([0, *kinds])[cells]
    return np.uint8((COLORS[classes] + rng.normal(0, 3, (72, 96, 3))).clip(0, 255)), cells, classes


def annotate(seed, kinds=(1, 2, 1, 2), form="values", folder="annotated"):
    image, cells, classes = draw_cells(seed, kinds)
    path, names = (
        Path(folder, f"image_{'abcdefghijklm'[seed]}.tif"),
        [("", "red", "blue")[kind] for kind in kinds],
    )
    tifffile.imwrite(path, image)
    if form == "labelme":
        path.with_suffix(".json").write_text(objects_to_labelme(np.int32(cells) - 1, names, path.name))
    elif form == "coco":
        path.with_suffix(".json").write_text(objects_to_coco(np.int32(cells) - 1, names, path.name))
    else:
        colors = np.uint8([(0, 0, 0), (255, 255, 0), (128, 0, 0)])
        maps = {"values": 7 * classes, "colors": colors[classes], "instances": cells}
        maps["scribbles"] = (classes + 1) * (np.arange(72)[:, None] % 12 == 6)
        Image.fromarray(np.uint8(maps[form])).save(path.with_suffix(".png"))


def classify(*options, model="none"):
    return classify_superpixels.main(
        ["others", "--data_root=annotated", f"--weights={model}", "--spixel_size=8", *options]
    )


def read_table():
    with open("classes/classes.csv", encoding="utf-8-sig", newline="") as file:
        return {(row["image"], row["class"]): row for row in csv.DictReader(file)}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("form", "values", "names"),
    [
        ("values", (0, 7, 14), ["background", "class 7", "class 14"]),
        ("colors", (0, 2, 1), ["background", "#800000", "#ffff00"]),
        ("labelme", (0, 2, 1), ["background", "blue", "red"]),
        ("coco", (0, 2, 1), ["background", "blue", "red"]),
        ("scribbles", (1, 2, 3), ["class 1", "class 2", "class 3"]),
    ],
)
def test_a_class_keeps_its_identity_although_images_lack_it(form, values, names):
    for seed, kinds in enumerate([(1, 1, 1), (2, 2, 2), (2, 1, 1, 2)]):
        annotate(seed, kinds, form)
    image, _, classes = draw_cells(9)
    Image.fromarray(image).save("others/a.png")
    ious = classify(*(["--ignore_label=0"] if form == "scribbles" else []))
    assert list(ious) == names
    assert min(ious.values()) > 0.9
    assert np.mean(np.asarray(Image.open("classes/masks/a.png")) == np.take(values, classes)) > 0.98
    assert not np.array_equal(
        np.asarray(Image.open("classes/overlays/a.png"))[classes > 0], image[classes > 0]
    )


@pytest.mark.parametrize(
    ("form", "images", "names"),
    [
        ("instances", [(1, 1, 1, 1, 1), (1, 1, 1, 1, 1)], ["background", "object"]),
        ("instances", [(1, 2), (2, 1, 1), (1, 1, 2, 2)], ["background", "object"]),
        ("instances", [(1, 2, 1, 2, 1)], ["background", "object"]),
        ("values", [(1, 2), (2, 1), (1, 2)], ["background", "class 7", "class 14"]),
    ],
)
def test_instances_are_told_from_classes_with_one_object(form, images, names):
    for seed, kinds in enumerate(images):
        annotate(seed, kinds, form)
    assert find_classes(FolderDataset(Path("annotated"))).names == names


def test_a_geotiff_keeps_its_place_and_the_table_its_stored_values():
    rasterio = pytest.importorskip("rasterio")
    place = {"crs": "EPSG:32632", "transform": rasterio.Affine(2, 0, 500_000, 0, -2, 5_000_000)}
    for path, seed in (("annotated/a.tif", 0), ("others/=b.tif", 1)):
        image, _, classes = draw_cells(seed)
        stored = 10 * np.uint16(image).transpose(2, 0, 1) + 20_000
        stored[:, :2] = 0
        with rasterio.open(path, "w", "GTiff", 96, 72, 3, dtype="uint16", nodata=0, **place) as file:
            file.write(stored)
    Path("annotated/a.json").write_text(
        objects_to_labelme(np.int32(draw_cells(0)[2]) - 1, ["MARCH1", "007"], "a.tif")
    )
    assert classify() == {}  # A single image cannot be held out.
    with rasterio.open("classes/masks/=b.tif") as file:
        assert (file.crs, file.transform) == tuple(place.values())
        np.testing.assert_array_equal(file.read_masks(1)[:, 0] == 0, np.arange(72) < 2)
    table = read_table()
    assert list(table) == [("'=b.tif", name) for name in ("background", "'007", "'MARCH1")]
    row = table["'=b.tif", "'MARCH1"]
    assert float(row["area"]) == pytest.approx(4 * np.sum(classes == 1), rel=0.03)
    assert float(row["mean_1"]) == pytest.approx(22_200, abs=60)
    assert row["n_objects"] == "2"


@pytest.mark.slow
def test_an_extra_channel_tells_classes_of_one_color_apart():
    Path("heat").mkdir()
    for seed, folder in enumerate([*4 * ["annotated"], "others"]):
        image, cells, _ = draw_cells(seed, (1, 1, 1, 1))
        classes = np.uint8([0, 1, 2, 1, 2])[cells]
        Image.fromarray(image).save(f"{folder}/{'abcde'[seed]}.tif")
        Image.fromarray(classes).save(f"{folder}/{'abcde'[seed]}.png")
        np.save(f"heat/{'abcde'[seed]}.npy", 20.0 + 5 * (classes == 2))
    assert classify("--extra", "heat")["class 2"] > 0.9 > 0.7 > classify()["class 2"]


def test_a_test_folder_is_only_evaluated(caplog):
    for folder in ("annotated/train", "annotated/test"):
        Path(folder).mkdir()
    annotate(0, folder="annotated/train")
    annotate(1, folder="annotated/test")
    swapped = np.uint8([0, 14, 7])[draw_cells(1)[2]]
    Image.fromarray(swapped).save("annotated/test/image_b.png")
    Image.fromarray(draw_cells(1)[0]).save("others/a.png")
    with caplog.at_level(logging.INFO):
        assert classify()["class 7"] < 0.05
    assert "IoU on 1 test images" in caplog.text
    assert np.mean(np.asarray(Image.open("classes/masks/a.png")) == 7 * draw_cells(1)[2]) > 0.98


@pytest.mark.slow
@pytest.mark.parametrize(("n_trained", "message"), [(2, "IoU on 1 cross-validated images"), (3, "no IoU")])
def test_images_that_trained_the_model_are_not_evaluated(caplog, n_trained, message):
    for seed in range(3):
        annotate(seed)
    Image.fromarray(draw_cells(9)[0]).save("others/a.png")
    trained = describe_training_data(FolderDataset(Path("annotated")).subset(range(n_trained)), [])
    torch.save(read_checkpoint(shipped_weights("base")) | trained, "adapted.pth")
    with caplog.at_level(logging.INFO):
        classify(model="adapted.pth")
    assert message in caplog.text


@pytest.mark.slow
def test_an_export_remembers_the_images_that_trained_and_selected_it(caplog):
    for seed in range(3):
        annotate(seed)
    Image.fromarray(draw_cells(9)[0]).save("others/a.png")
    dataset = FolderDataset(Path("annotated"))
    record = describe_training_data(dataset.subset([0]), [], dataset.subset([1]))
    torch.save(read_checkpoint(shipped_weights("base")) | record, "adapted.pth")
    export_model.main(["--weights=adapted.pth", "--out=adapted.safetensors"])
    with caplog.at_level(logging.INFO):
        classify(model="adapted.safetensors")
    assert "IoU on 2 cross-validated images" in caplog.text
    assert "1 of these images selected the checkpoint" in caplog.text


def test_a_still_time_lapse_is_one_scene():
    image, _, classes = draw_cells(0)
    for idx in range(6):
        noise = np.random.default_rng(idx).integers(0, 6, image.shape, np.uint8)
        Image.fromarray(image + noise).save(f"annotated/t{idx}.tif")
        Image.fromarray(classes).save(f"annotated/t{idx}.png")
    Image.fromarray(image).save("others/a.png")
    assert classify() == {}


@pytest.mark.slow
def test_land_cover_from_one_geotiff_and_sample_polygons(caplog):
    """Forest and water differ only in the near infrared."""
    rasterio, pyogrio, shapely = import_rasterio(), *map(pytest.importorskip, ("pyogrio", "shapely"))
    names, blocks = ["forest", "road", "water"], np.array([[0, 1, 2, 1], [1, 2, 1, 0], [0, 1, 2, 1]])
    cover = blocks.repeat(32, axis=0).repeat(32, axis=1)
    spectra = np.array([(400, 600, 400, 3500), (2000, 2000, 2000, 2000), (400, 600, 400, 200)])
    bands = np.uint16(spectra[cover] + np.random.default_rng(0).normal(0, 20, (96, 128, 4)))
    grid = rasterio.Affine(10, 0, 500_000, 0, -10, 5_000_000)
    write_geotiff("scene.tif", bands, crs="EPSG:32632", transform=grid)
    centers = [grid @ (32 * col + 16, 32 * row + 16) for row, col in np.ndindex(blocks.shape)]
    polygons, field = (
        shapely.to_wkb(shapely.buffer(shapely.points(centers), 70)),
        np.array(names, object)[blocks.ravel()],
    )
    pyogrio.raw.write("samples.gpkg", polygons, [field], ["cover"], geometry_type="Polygon", crs="EPSG:32632")
    Path("scene.tif").rename("annotated/scene.tif")
    command = ["annotated", "--data_root=annotated", "--labels=samples.gpkg", "--save_outlines"]
    with caplog.at_level(logging.INFO):
        ious = classify_superpixels.main([*command, "--ignore_label=0"])
    assert list(ious) == names
    assert min(ious.values()) > 0.9
    assert "12 held-out polygons" in caplog.text
    assert "covers only the labeled pixels" in caplog.text
    with rasterio.open("classes/masks/scene.tif") as file:
        assert np.mean(file.read(1) == cover + 1) > 0.97
        assert len({file.colormap(1)[value] for value in range(4)}) == 4
    assert float(read_table()["scene.tif", "water"]["area_m2"]) == pytest.approx(3 * 320**2, rel=0.05)
    about, _, _, fields = pyogrio.raw.read("classes/outlines/scene.gpkg")
    columns = dict(zip(about["fields"], fields, strict=True))
    assert set(columns["class"]) == set(names)
    assert columns["area_m2"].sum() == pytest.approx(12 * 320**2, rel=0.002)
    assert "ignore_label" not in caplog.text
    with pytest.raises(InputError, match="sample polygons.*`ignore_label` 0"):
        classify_superpixels.main(command)


@pytest.mark.slow
@pytest.mark.parametrize("has_instances", [True, False])
def test_touching_sample_cells_are_split_only_if_they_were_annotated_so(monkeypatch, has_instances):
    monkeypatch.setattr(make_cells, "CELL", np.array([-110, -60, 20]))  # Such cells need no adapted model.
    for seed, name in enumerate(["annotated/a", "annotated/b", "others/c"]):
        image, cells = make_cells.draw_tissue(np.random.default_rng(seed))
        Image.fromarray(image).save(f"{name}.tif")
        if seed < 2:
            Image.fromarray(cells if has_instances else cells > 0).save(f"{name}.png")
    classify()
    n_clumps = ndimage.label(cells)[1]
    assert n_clumps < cells.max()
    assert int(list(read_table().values())[1]["n_objects"]) == (cells.max() if has_instances else n_clumps)


@pytest.mark.slow
def test_a_fold_tunes_the_splitting_as_if_its_test_images_did_not_exist(monkeypatch):
    choose = Mock(wraps=fitting.choose_prominence)
    monkeypatch.setattr(fitting, "choose_prominence", choose)
    Image.fromarray(draw_cells(0)[0]).save("others/c.png")
    for seed, name in enumerate("ab"):
        image, cells = make_cells.draw_tissue(np.random.default_rng(seed))
        Image.fromarray(image[:176]).save(f"annotated/{name}.tif")
        Image.fromarray(cells[:176]).save(f"annotated/{name}.png")
        classify("--label_maps=instances")
    only_a, both, _, without_b = (call.args[0].tolist() for call in choose.call_args_list)
    assert without_b == only_a != both


def test_all_outputs_describe_the_same_objects():
    annotate(0, form="labelme")
    image = draw_cells(9)[0]
    Image.fromarray(image).save("others/a.png")
    classify("--save_outlines")
    objects, mask = (np.asarray(Image.open(f"classes/{name}/a.png")) for name in ("objects", "masks"))
    rows = list(csv.DictReader(Path("classes/objects.csv").read_text(encoding="utf-8-sig").splitlines()))
    features = json.loads(Path("classes/outlines/a.geojson").read_text())["features"]
    assert [row["class"] for row in rows] == ["blue", "blue", "red", "red"]
    for row, feature in zip(rows, features, strict=True):
        inside = objects == int(row["label"])
        found = [float(row[name]) for name in ("area", "centroid_y", "centroid_x", "mean_1")]
        assert found == pytest.approx(
            [inside.sum(), *ndimage.center_of_mass(inside), image[inside, 0].mean()]
        )
        assert feature["properties"]["classification"]["name"] == row["class"]

    classify("--min_object_area=5000", "--save_outlines")
    assert read_table()["a.png", "red"]["n_objects"] == "0"
    assert not json.loads(Path("classes/outlines/a.geojson").read_text())["features"]
    with Image.open("classes/masks/a.png") as file:
        assert file.mode == "P"
        np.testing.assert_array_equal(file, mask)


@pytest.mark.slow
@pytest.mark.parametrize("form", ["values", "scribbles"])
def test_only_complete_labels_set_the_smallest_object(caplog, form):
    annotate(0, form=form)
    image, cells, _ = draw_cells(0)
    Image.fromarray(image).save("others/a.png")
    with caplog.at_level(logging.INFO):
        classify(*(["--ignore_label=0"] if form == "scribbles" else []))
    expected = np.median([np.sum(cells == 2), np.sum(cells == 4)]) / 20 if form == "values" else 0
    assert float(re.findall(r"specks below (\S+)", caplog.text)[-1]) == pytest.approx(expected, abs=0.06)


def test_a_class_that_superpixels_cannot_represent_is_reported(caplog):
    for seed in range(2):
        image, _, classes = draw_cells(seed)
        classes[36, ::8] = 3
        Image.fromarray(image).save(f"annotated/{'ab'[seed]}.tif")
        Image.fromarray(classes).save(f"annotated/{'ab'[seed]}.png")
    Image.fromarray(image).save("others/a.png")
    with caplog.at_level(logging.INFO):
        classify()
    assert "class 3: 24 pixels in 24 objects" in caplog.text
    assert "count of class 1 on the same images: 4 predicted, 4 annotated, F1 1.000" in caplog.text
    assert re.findall(r"class (\d) wins almost no superpixel", caplog.text) == ["3"]
    assert re.findall(r"class (\d): .* use areas instead of counts", caplog.text) == ["3"]


@pytest.mark.slow
def test_threads_and_kept_superpixels_change_no_result(monkeypatch):
    """The annotated images are classified in place with two threads, and as copies with one."""
    for seed in range(3):
        annotate(seed)
    images = sorted(Path("annotated").glob("*.tif"))
    for image in images:
        shutil.copy(image, "others")
    monkeypatch.setattr(features, "count_threads", lambda *_: 1)
    classify()
    segment = Mock(wraps=features.segment_with_maps)
    monkeypatch.setattr(features, "segment_with_maps", segment)
    monkeypatch.setattr(features, "count_threads", lambda *_: 2)
    options = "--data_root=annotated", "--weights=none", "--spixel_size=8", "--out_dir=again"
    classify_superpixels.main([*map(str, images), *options])
    assert segment.call_count == 3
    for name in ("classes.csv", "objects.csv", *(f"masks/{image.stem}.png" for image in images)):
        assert Path("again", name).read_bytes() == Path("classes", name).read_bytes()


def test_the_ground_truth_is_never_overwritten():
    annotate(0)
    Path("annotated/masks").mkdir()
    before = Path("annotated/image_a.png").rename("annotated/masks/image_a.png").read_bytes()
    Image.fromarray(draw_cells(1)[0]).save("others/image_a.png")
    with pytest.raises(InputError, match="an input are the same file"):
        classify("--out_dir=annotated")
    assert Path("annotated/masks/image_a.png").read_bytes() == before


def test_gray_may_join_rgb_but_other_bands_are_named(caplog):
    annotate(0)
    image = draw_cells(1)[0]
    Image.fromarray(image).convert("L").save("others/gray.png")
    Image.fromarray(image).convert("RGBA").save("others/opaque.png")
    tifffile.imwrite("others/four.tif", image[..., [0, 1, 2, 2]], photometric="rgb", extrasamples=[0])
    with pytest.raises(RunError, match="1 of the images failed"):
        classify()
    assert "four.tif has 4 bands" in caplog.text


@pytest.mark.slow
def test_an_image_that_cannot_fit_is_refused_before_fitting():
    annotate(0)
    shape, tile = (2**19, 2**19), (2**13, 2**13)
    tifffile.imwrite(
        "others/huge.tif", iter(4096 * [b""]), shape=shape, dtype="u1", tile=tile, compression="zlib"
    )
    with pytest.raises(InputError, match=r"classifying others.huge\.tif"):
        classify()
    assert not Path("classes").exists()


def test_bad_input_is_named():
    annotate(0, kinds=())
    Image.fromarray(draw_cells(1)[0]).save("others/a.png")
    with pytest.raises(InputError, match="needs two classes"):
        classify()
    annotate(0)
    Path("others/b.png").write_text("damaged")
    with pytest.raises(RunError, match="1 of the images failed"):
        classify(model="fast_flow")
    assert {image for image, _ in read_table()} == {"a.png"}


@pytest.mark.integration
def test_the_whole_way_from_clicks_to_areas():
    import demo_app

    for seed in range(4):
        image, cells, classes = draw_cells(seed)
        path = Path(f"annotated/image_{'abcd'[seed]}.png")
        Image.fromarray(image).save(path)
        clicks = []
        for number in range(1, 5):
            y, x = np.argwhere(cells == number).mean(axis=0).astype(int)
            clicks += ["--click", f"positive:{x},{y}:{('red', 'blue')[classes[y, x] - 1]} {number}"]
        demo_app.main(
            [
                f"--image={path}",
                "--nspix=40",
                *clicks,
                "--format=labelme",
                f"--out={path.with_suffix('.json')}",
            ]
        )
    short = ["--train_iter=10", "--test_interval=10", "--crop_size=64"]
    train_base_model.main(["--data_root=annotated", "--recipe=adapt", *short, "--out_dir=log"])
    scenes = {f"{seed}.png": draw_cells(seed, (1, 1, 1, 2, 2)) for seed in (7, 8)}
    for name, (image, *_) in scenes.items():
        Image.fromarray(image).save(f"others/{name}")
    classify(model="log/best_model.pth")
    table = read_table()
    for name, (_, _, classes) in scenes.items():
        for kind, class_name, n_objects in ((1, "red", "3"), (2, "blue", "2")):
            assert float(table[name, class_name]["area"]) == pytest.approx(np.sum(classes == kind), rel=0.05)
            assert table[name, class_name]["n_objects"] == n_objects


def draw_gray_cells(seed):
    """Return an image whose cells have the intensities 100 and 220, and the kind of each pixel."""
    *_, classes = draw_cells(seed)
    noise = np.random.default_rng(seed).integers(-3, 4, classes.shape)
    return np.uint8(np.array([20, 100, 220])[classes] + noise), classes


def annotate_gray(factor):
    image, classes = draw_gray_cells(0)
    tifffile.imwrite("annotated/a.tif", image * factor)
    Image.fromarray(classes).save("annotated/a.png")


def read_objects(image):
    with open("classes/objects.csv", encoding="utf-8-sig", newline="") as file:
        return [row for row in csv.DictReader(file) if row["image"] == image]


def test_the_same_cells_are_measured_alike_however_they_are_stored():
    annotate_gray(np.uint16(257))
    image, inverting = draw_gray_cells(1)[0], np.tile(np.arange(255, -1, -1, dtype=np.uint16) * 256, (3, 1))
    color_map_tag = 320, "H", inverting.size, inverting.ravel().tolist()  # Old tifffile needs it for 16 bits.
    files = {
        "plain.tif": (image, "um", 2, {}),
        "table.tif": (image, r"\u00B5m", 2, {"colormap": inverting}),
        "zero_is_white.tif": (image, "Microns", 2, {"photometric": "miniswhite"}),
        "wide.tif": (image * np.uint16(257), "nanometre", 0.002, {}),
        "wide_table.tif": (image * np.uint16(257), "mm", 2000, {"extratags": [color_map_tag]}),
    }
    for name, (pixels, unit, count, options) in files.items():
        scale = {"resolution": (count, count), "metadata": {"unit": unit}}
        tifffile.imwrite(f"others/{name}", pixels, imagej=True, **scale, **options)
    classify("--label_maps=classes")
    expected = read_objects("plain.tif")
    assert [float(row["mean_1"]) for row in expected] == pytest.approx([100, 100, 220, 220], abs=5)
    for name, (pixels, *_) in files.items():
        np.testing.assert_array_equal(
            *(Image.open(f"classes/objects/{each[:-4]}.png") for each in (name, "plain.tif"))
        )
        for row, plain in zip(read_objects(name), expected, strict=True):
            assert row["class"] == plain["class"]
            assert float(row["area_um2"]) == pytest.approx(int(plain["n_pixels"]) / 4)
            assert float(row["mean_1"]) == pytest.approx(
                float(plain["mean_1"]) * (257 if pixels.itemsize > 1 else 1)
            )


@pytest.mark.parametrize(("dtype", "found"), [("float32", "floats"), ("uint16", "no value above 223")])
def test_values_without_a_common_scale_need_a_range(dtype, found):
    annotate_gray(np.uint8(1))
    image, classes = draw_gray_cells(1)
    tifffile.imwrite("others/b.tif", image.astype(dtype))
    with pytest.raises(InputError, match=f"{found}.* no common scale.*value_range"):
        classify("--label_maps=classes")
    assert not Path("classes/masks").exists()
    classify("--label_maps=classes", "--value_range", "0", "255")
    assert np.mean(np.asarray(Image.open("classes/masks/b.png")) == classes) > 0.98


def test_a_dark_image_has_the_scale_of_the_others_of_its_bit_depth():
    annotate_gray(np.uint8(1))
    image, classes = draw_gray_cells(1)
    tifffile.imwrite("others/bright.tif", image * np.uint16(257))
    tifffile.imwrite("others/dark.tif", image.astype(np.uint16))
    classify("--label_maps=classes")
    assert np.mean(np.asarray(Image.open("classes/masks/bright.png")) == classes) > 0.98


@pytest.mark.parametrize("name", ["masks/b.png", "objects/b.png", "classes.csv", "objects.csv"])
def test_only_unedited_results_are_replaced(name, monkeypatch):
    annotate_gray(np.uint8(1))
    tifffile.imwrite("others/b.tif", draw_gray_cells(1)[0])
    classify("--label_maps=classes")
    classify("--label_maps=classes")
    file = Path("classes", name)
    if file.suffix == ".png":
        with Image.open(file) as image:
            image.putpixel((0, 0), 1)
            image.save(file, exif=image.getexif())
    else:
        file.write_bytes(file.read_bytes().replace(b"b.tif", b"c.tif"))
    monkeypatch.setattr(Segmenter, "encode", None)
    with pytest.raises(InputError, match=f"{file.name} would be overwritten.*out_dir"):
        classify("--label_maps=classes")


def test_a_cancelled_run_leaves_the_earlier_results_whole(monkeypatch):
    def interrupt(*_):
        raise KeyboardInterrupt

    annotate_gray(np.uint8(1))
    tifffile.imwrite("others/b.tif", draw_gray_cells(1)[0])
    classify("--label_maps=classes")
    before = {file: file.read_bytes() for file in Path("classes").rglob("*.*")}
    monkeypatch.setattr("lib.apps.classification.outputs.write_table", interrupt)
    with pytest.raises(KeyboardInterrupt):
        classify("--label_maps=classes", "--spixel_size=20")
    assert {file: file.read_bytes() for file in Path("classes").rglob("*.*")} == before


def test_a_failed_image_leaves_the_earlier_results_whole():
    annotate(0)
    for seed, name in enumerate("ab", start=1):
        Image.fromarray(draw_cells(seed)[0]).save(f"others/{name}.png")
    classify()
    before = {file: file.read_bytes() for file in Path("classes").rglob("*.*")}
    Path("others/b.png").write_text("damaged")
    with pytest.raises(RunError, match="1 of the images failed, so the earlier results in classes are kept"):
        classify("--spixel_size=20")
    assert {file: file.read_bytes() for file in Path("classes").rglob("*.*")} == before


def test_extra_channels_of_another_bit_depth_are_on_the_same_scale():
    Path("heat").mkdir()
    for seed, (path, factor) in enumerate({"annotated/a": np.uint16(257), "others/b": np.uint8(1)}.items()):
        heat, classes = draw_gray_cells(seed)
        tifffile.imwrite(f"{path}.tif", np.uint8(50 + 100 * (classes > 0)))
        Image.fromarray(heat * factor).save(f"heat/{path[-1]}.png")
    Image.fromarray(draw_gray_cells(0)[1]).save("annotated/a.png")
    classify("--label_maps=classes", "--extra=heat")
    assert np.mean(np.asarray(Image.open("classes/masks/b.png")) == classes) > 0.96  # A cell has 5 %.


def test_objects_have_the_given_scale_a_border_flag_and_the_colors_of_the_overlay():
    annotate(0)
    classes = np.zeros((72, 96), np.uint8)
    classes[:16, 8:24], classes[32:48, 8:24], classes[32:48, 64:80] = 1, 2, 1
    pixels = np.uint8(np.dstack([COLORS[classes], np.full(classes.shape, 255)]))
    pixels[:, 80:, 3] = pixels[40, 16, 3] = 0  # a margin, and a hole in the inner object
    scale = {"PhysicalSizeX": 7, "PhysicalSizeY": 7}
    tifffile.imwrite("others/a.tif", pixels, photometric="rgb", ome=True, metadata=scale)
    classify("--pixel_spacing=250nm", "--save_outlines")
    rows = read_objects("a.tif")
    assert [(row["class"], row["touches_border"]) for row in rows] == [
        *(2 * [("class 7", "True")]),
        ("class 14", "False"),
    ]
    assert all(float(row["area_um2"]) == int(row["n_pixels"]) / 16 for row in rows)
    overlay = np.asarray(Image.open("classes/overlays/a.png")).reshape(-1, 3).tolist()
    features = json.loads(Path("classes/outlines/a.geojson").read_text())["features"]
    colors = [each["properties"]["classification"]["color"] for each in features]
    assert colors[0] == colors[1] != colors[2]
    assert all(color in overlay for color in colors)  # The legend shows them without a tint.


@pytest.mark.parametrize("given", ["others", "others/clip.mp4"])
def test_a_video_gets_the_advice_to_extract_its_frames(given):
    image, _, kinds = draw_cells(0)
    Image.fromarray(image).save("annotated/a.png")
    Image.fromarray(kinds.astype(np.uint8)).save("annotated/a_mask.png")
    Path("others/clip.mp4").touch()
    with pytest.raises(InputError, match="python extract_frames.py others/clip.mp4"):
        classify_superpixels.main([given, "--data_root", "annotated"])
