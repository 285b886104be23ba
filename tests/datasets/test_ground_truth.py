"""Label maps that are not segmentations, and segmentations that resemble them."""

from contextlib import nullcontext

import numpy as np
import pytest
from PIL import Image
from skimage.segmentation import find_boundaries

import choose_settings
import classify_superpixels
import eval_base_model
import train_base_model
from helpers import fails_with, make_quadrants
from lib.datasets.folder import FolderDataset
from lib.datasets.ground_truth import check_scribbles
from lib.runtime.errors import InputError

IMAGE, SEGMENTS = make_quadrants()
ROWS, COLS = np.indices(SEGMENTS.shape)
EDGES = find_boundaries(SEGMENTS)


def write_dataset(root, image, labels):
    for folder, pixels in (("images", image), ("masks", labels)):
        (root / folder).mkdir()
        Image.fromarray(pixels.astype(np.uint8)).save(root / folder / "a.png")
    return root


@pytest.mark.parametrize(
    "labels",
    [255 * EDGES, 255 * ~EDGES, EDGES * (50 + 50 * (COLS // 20)), find_boundaries(SEGMENTS, mode="outer")],
    ids=["white", "black", "several annotators", "0 and 1"],
)
def test_edge_maps_are_rejected(tmp_path, labels):
    with pytest.raises(InputError, match=r"a\.png is a boundary map"):
        FolderDataset(write_dataset(tmp_path, IMAGE, labels))


@pytest.mark.parametrize("width", [1, 3, 6])
def test_thin_objects_are_ground_truth(tmp_path, width):
    cracks = (width > ROWS % 30) | (width > (COLS + 9) % 40)
    (image,) = FolderDataset(write_dataset(tmp_path, np.where(cracks, 40, 180), cracks))
    np.testing.assert_array_equal(image.annotations[0], cracks)


def test_void_band_around_objects_is_not_an_edge_map(tmp_path):
    (image,) = FolderDataset(write_dataset(tmp_path, IMAGE, np.where(EDGES, 255, SEGMENTS)))
    np.testing.assert_array_equal(image.annotations[0], np.where(EDGES, -1, SEGMENTS))


@pytest.mark.parametrize(
    ("usual", "rare", "options", "is_void"),
    [
        ([0, 1, 255], [0, 255], {}, True),
        ([0, 7, 18], [7, 255], {}, True),
        ([0, 1], [0, 1, 255], {}, True),
        ([0, 1, 255], [0, 1, 255], {"ignore_label": -1}, False),
        ([0, 255], [0, 255], {}, False),
        ([0, 1], [0, 255], {}, False),
        ([0, 128, 255], [0, 255], {}, False),
        ([0, 1, 2], [1, 254, 255], {}, False),
    ],
)
def test_255_is_void_among_small_class_numbers(tmp_path, caplog, usual, rare, options, is_void):
    for folder in ("images", "masks"):
        (tmp_path / folder).mkdir()
    for idx in range(14):  # The second mask is not in the sample that decides.
        values = np.uint8(rare if idx == 1 else usual)
        Image.fromarray(values[COLS * len(values) // COLS.shape[1]]).save(tmp_path / f"masks/{idx:02}.png")
        Image.fromarray(np.uint8(IMAGE)).save(tmp_path / f"images/{idx:02}.png")
    with caplog.at_level("INFO"):
        labels = FolderDataset(tmp_path, **options)[1].annotations[0]
    assert labels[0, -1] == (-1 if is_void else 255)
    assert not is_void or "255 is void" in caplog.text


def test_a_stated_background_is_not_void(tmp_path):
    write_dataset(tmp_path, IMAGE, np.uint8([1, 2, 255])[COLS * 3 // COLS.shape[1]])
    assert FolderDataset(tmp_path, background=[255])[0].annotations[0][0, -1] == 0


def test_field_of_view_is_ground_truth_only_if_it_is_named(tmp_path):
    disk = np.hypot(ROWS - 30, COLS - 46) < 38
    with pytest.raises(InputError, match=r"a\.png looks like a field-of-view mask"):
        FolderDataset(write_dataset(tmp_path, IMAGE, disk))
    (image,) = FolderDataset(tmp_path, label_sources=["masks"])
    np.testing.assert_array_equal(image.annotations[0], disk)


@pytest.mark.parametrize(("columns", "is_doubtful"), [(slice(30, 70), True), (slice(None), False)])
def test_a_coarse_road_is_not_a_sample_polygon(tmp_path, caplog, columns, is_doubtful):
    labels = np.zeros((100, 100))
    labels[35:65, columns] = 1
    write_dataset(tmp_path, np.random.default_rng(0).integers(0, 256, (100, 100, 3)), labels)
    check_scribbles(FolderDataset(tmp_path, ignore_label=-1))
    assert "sample polygons" not in caplog.text
    assert "no effect" not in caplog.text
    with pytest.raises(InputError, match="sample polygons") if is_doubtful else nullcontext():
        check_scribbles(FolderDataset(tmp_path), allows_camouflage=False)


def test_large_textured_samples_stop_the_classifier(tmp_path, capsys, monkeypatch):
    labels = np.pad(np.ones((30, 40)), ((35, 35), (30, 30)))
    monkeypatch.chdir(
        write_dataset(tmp_path, np.random.default_rng(0).integers(0, 256, (100, 100, 3)), labels)
    )
    assert "--ignore_label 0" in fails_with(classify_superpixels.main, ["images", "--data_root=."], capsys)


def test_complete_masks_with_a_void_label_have_a_way_into_the_classifier(tmp_path, capsys, monkeypatch):
    labels = np.pad(np.ones((30, 40), np.int16), ((35, 35), (30, 30)))
    labels[:9] = -1
    image = np.random.default_rng(0).integers(0, 256, (100, 100, 3))
    monkeypatch.chdir(write_dataset(tmp_path, image, labels % 256))
    argv = ["images", "--data_root=."]
    assert "void pixels as -1" in fails_with(classify_superpixels.main, [*argv, "--ignore_label=255"], capsys)
    (tmp_path / "masks/a.png").unlink()
    np.save("masks/a.npy", labels)
    classify_superpixels.main([*argv, "--ignore_label=-1"])
    assert np.all(FolderDataset(tmp_path, ignore_label=-1)[0].annotations[0][:9] == -1)


@pytest.fixture
def samples(tmp_path):
    """A dataset with a sample polygon of another size in each of three classes."""
    rows, cols = np.indices((96, 129))
    colors = np.array([(40, 70, 160), (90, 150, 60), (200, 180, 90)])[cols // 43]
    image = np.random.default_rng(0).normal(colors, 10).clip(0, 255)
    distances = np.maximum(np.abs(rows - 40), np.abs(cols % 43 - 21))
    return write_dataset(tmp_path, image, (1 + cols // 43) * (distances < 5 + 4 * (cols // 43)))


@pytest.mark.parametrize(
    ("script", "options"),
    [
        (eval_base_model, []),
        (choose_settings, ["--weights=fast", "--out=tuned.pth"]),
        (classify_superpixels, ["images"]),
        (train_base_model, ["--out_dir=log", "--train_iter=1"]),
    ],
    ids=["evaluation", "settings", "classifier", "training"],
)
def test_sample_polygons_stop_every_command(samples, script, options, capsys, monkeypatch):
    monkeypatch.chdir(samples)
    error = fails_with(script.main, [*options, "--data_root=."], capsys)
    assert "sample polygons" in error
    assert "--ignore_label 0" in error


def test_camouflaged_objects_pass_with_an_unused_label_or_with_depth(samples, caplog):
    check_scribbles(FolderDataset(samples, ignore_label=-1))
    (samples / "depth").mkdir()
    np.save(samples / "depth/a.npy", 2 - np.float32(np.asarray(Image.open(samples / "masks/a.png")) > 0))
    check_scribbles(FolderDataset(samples, channels={"sources": [str(samples / "depth")]}))
    assert "sample polygons" not in caplog.text


def test_a_void_margin_does_not_hide_sample_polygons(samples, caplog):
    labels = np.array(Image.open(samples / "masks/a.png"))
    labels[:4] = 255
    Image.fromarray(labels).save(samples / "masks/a.png")
    with pytest.raises(InputError, match="add `background` 0"):
        check_scribbles(FolderDataset(samples, ignore_label=255))
    caplog.clear()
    check_scribbles(FolderDataset(samples, ignore_label=255, background=[0]))
    Image.fromarray(labels - 1).save(samples / "masks/a.png")  # The surroundings become 255.
    check_scribbles(FolderDataset(samples, ignore_label=255))
    assert "sample polygons" not in caplog.text


@pytest.mark.parametrize(("value", "options"), [(0, []), (255, ["--ignore_label=255"])])
def test_ground_truth_without_a_boundary_is_not_evaluated(tmp_path, value, options, capsys, monkeypatch):
    monkeypatch.chdir(write_dataset(tmp_path, IMAGE, value * (SEGMENTS == 1)))
    argv = ["--data_root=.", "--labels=masks", *options]
    assert "has no object" in fails_with(
        choose_settings.main, [*argv, "--weights=fast", "--out=a.pth"], capsys
    )
    assert "choose --metrics" in fails_with(eval_base_model.main, argv, capsys)
    assert eval_base_model.main([*argv, "--base_model_weights=none", "--nspix=4", "--metrics=compactness"])


def test_a_loose_outline_is_not_a_sample_polygon(tmp_path, caplog):
    radius = np.hypot(ROWS - 30, COLS - 30)
    image = np.random.default_rng(0).normal(80 + 100 * (radius < 15), 10)
    check_scribbles(FolderDataset(write_dataset(tmp_path, image, radius < 20)))
    assert "sample polygons" not in caplog.text


@pytest.mark.parametrize(("has_two_areas", "n_classes"), [(False, 1), (False, 2), (True, 1)])
def test_a_large_shape_without_edges_may_be_a_sample(tmp_path, has_two_areas, n_classes):
    rows, cols = np.indices((64, 128))
    image = (
        np.random.default_rng(0).normal(80, 6, (64, 128, 3)) + 120 * has_two_areas * (cols > 64)[..., None]
    )
    labels = sum((1 + idx) * (np.hypot(rows - 32, cols - 30 - 64 * idx) < 20) for idx in range(n_classes))
    dataset = FolderDataset(write_dataset(tmp_path, image, labels))
    is_camouflaged = n_classes == 1 and not has_two_areas
    with nullcontext() if is_camouflaged else pytest.raises(InputError, match="sample polygons"):
        check_scribbles(dataset)
    with pytest.raises(InputError, match="sample polygons"):
        check_scribbles(dataset, allows_camouflage=False)
    check_scribbles(FolderDataset(tmp_path, ignore_label=-1))
