"""`--compare` with pretrained models by name, and with folders of label maps from other software."""

import csv
import re
from contextlib import nullcontext
from pathlib import Path
from unittest.mock import create_autospec

import numpy as np
import pytest
from matplotlib.image import imsave
from PIL import Image
from skimage.segmentation import mark_boundaries

import eval_base_model
from helpers import fails_with, make_quadrants
from lib.datasets.bsds import BSDSDataset
from lib.datasets.davis import DAVISDataset
from lib.evaluation.label_folders import LabelFolder, check_superpixels
from lib.files.ground_truth.label_maps import read_label_map
from lib.metrics import score_label_maps
from lib.networks.detector import ContourNetwork
from lib.runtime.errors import InputError
from lib.segmentation.segmenter import Segmenter

WRITERS = {
    "png": lambda path, labels: Image.fromarray(np.uint16(300 * labels)).save(path),
    "npy": lambda path, labels: np.save(path, labels - 1),
    "csv": lambda path, labels: np.savetxt(path, labels, fmt="%d", delimiter=","),
}


@pytest.fixture
def argv(bsds_root, base_weights, tmp_path, monkeypatch, caplog):
    monkeypatch.chdir(tmp_path)
    caplog.set_level("INFO")
    data = [f"--bsds_root={bsds_root}", "--bsds_split=train", f"--base_model_weights={base_weights}"]
    return [*data, "--nspix", "24", "30", "--metrics=asa", "--nworkers=0", "--device=cpu"]


def stripes(n_stripes):
    return np.broadcast_to(np.arange(92) * n_stripes // 92, (60, 92))


def write_stripes(folder, counts, suffix="png"):
    for name, n_stripes in counts.items():
        path = Path(folder, f"{name}.{suffix}")
        path.parent.mkdir(parents=True, exist_ok=True)
        WRITERS[suffix](path, stripes(n_stripes))


@pytest.mark.slow
@pytest.mark.parametrize("suffix", WRITERS)
def test_paired_difference_at_the_count_of_each_image(argv, suffix, bsds_root, base_weights, caplog):
    counts = {"100": 5, "102": 9, "103": 13}
    write_stripes("theirs", {**counts, "unrelated": 3}, suffix)
    (rows,) = eval_base_model.main([*argv, "--compare", "theirs"]).values()

    segmenter, differences = Segmenter.from_checkpoint(base_weights), []
    for image in BSDSDataset(bsds_root, "train").subset([0, 2, 3]):
        label_maps = [segmenter(image.image_rgb, counts[image.name]).labels, stripes(counts[image.name])]
        scores = score_label_maps(label_maps, image.image_rgb, image.annotations, ["asa"])
        ours, theirs = (np.mean([pair["asa"] for pair in each.pairs]) for each in scores)
        differences.append(ours - theirs)
    mean, error = np.mean(differences), np.std(differences, ddof=1) / np.sqrt(3)
    sizes = {row["method"]: (row["images"], row["n_spixels"]) for row in rows}
    assert sizes == {"base": (4, 30), "theirs": (3, 9), "base@theirs": (3, 9), "base - theirs": (3, 0)}
    assert f"base - theirs: ASA {mean:+.4f} ± {error:.4f} (3 images" in caplog.messages[-1]
    assert re.search(rf"\| \S+ - theirs .* \+{mean:.4f} \| {error:.4f} \|", caplog.text)


@pytest.mark.slow
def test_results_are_written_and_resumed(argv, capsys):
    write_stripes("a", {"100": 5, "101": 7})
    write_stripes("b/csv", {"103": 5}, "csv")
    argv += ["--out_dir=results", "--compare", "a", "other=b"]
    whole = eval_base_model.main(argv)
    journal = Path("results/scores.jsonl")
    journal.write_text("".join(journal.read_text().splitlines(keepends=True)[:1]))
    resumed = eval_base_model.main([*argv, "--resume"])
    assert [row["asa"] for row in resumed["BSDS500 train"]] == [row["asa"] for row in whole["BSDS500 train"]]
    with open("results/comparisons.csv") as file:
        has_error = {row["method"]: bool(row["asa_error"]) for row in csv.DictReader(file)}
    assert (has_error["base - a"], has_error["base - other"]) == (True, False)
    assert "base.pth - other" in Path("results/summary.md").read_text()
    write_stripes("a", {"101": 8})
    assert "contains another run" in fails_with(eval_base_model.main, [*argv, "--resume"], capsys)


def test_frames_take_only_the_labels_of_their_video(davis_root, tmp_path):
    dataset = DAVISDataset(davis_root, str(davis_root / "both.txt"))
    write_stripes(tmp_path / "theirs", {"dogs/00001": 5, "horse/00000": 7})
    folder = LabelFolder("theirs", tmp_path / "theirs", dataset)
    assert [image.name for image in folder.dataset] == ["dogs/00001"]
    with pytest.raises(ValueError, match="matches both car/00001 and dogs/00001"):
        LabelFolder("theirs", tmp_path / "theirs/dogs", dataset)


@pytest.mark.parametrize(
    ("files", "expected"),
    [
        ({"other.csv": "0,1"}, "theirs has no label map .* such as 100.png"),
        ({"100.csv": "0,1"}, "100.csv has labels for 2x1 pixels, but the image has 92x60"),
        ({"100.csv": "0,0.5"}, "100.csv has non-integer labels"),
        ({"100.csv": "metric,mean"}, "100.csv is not a readable label map"),
        ({"200/100.csv": "0", "400/100.csv": "0"}, "both match 100.jpg"),
    ],
)
def test_unusable_folders(argv, files, expected, capsys):
    for name, text in files.items():
        Path("theirs", name).parent.mkdir(parents=True)
        Path("theirs", name).write_text(text)
    assert re.search(expected, fails_with(eval_base_model.main, [*argv, "--compare", "theirs"], capsys))


@pytest.mark.slow
def test_pretrained_models_by_name(argv, caplog):
    argv += ["--limit=1", "--compare", "base", "fast", "mine=fast"]
    (rows,) = eval_base_model.main(argv).values()
    assert list(dict.fromkeys(row["method"] for row in rows)) == ["base", "pretrained_base", "fast", "mine"]
    assert re.search(r"best_model.pth, under the key pretrained_base", caplog.text)


def test_object_iou_has_a_standard_error_over_videos(davis_root, caplog):
    caplog.set_level("INFO")
    argv = [f"--davis_root={davis_root}", f"--davis_split={davis_root / 'both.txt'}", "--nspix=3"]
    argv += [
        "--base_model_weights=none",
        "--eval_iou_ignore_background",
        "--metrics=mean_iou",
        "--nworkers=0",
    ]
    ((both,),) = eval_base_model.main(argv).values()
    ((car,),) = eval_base_model.main([*argv, "--limit=2"]).values()
    # The standard error of two values is the distance of either one from their mean.
    expected = abs(both["mean_iou_foreground"] - car["mean_iou_foreground"])
    assert expected > 0
    assert f"| {both['mean_iou_foreground']:7.4f} | {expected:.4f} |" in caplog.text


ROWS, COLS = np.indices((60, 92))
GRID = ROWS // 4 * 23 + COLS // 4  # 345 superpixels
NOISE = np.random.default_rng(0).integers(0, 200, GRID.shape)


@pytest.mark.parametrize(
    ("labels", "problem"),
    [
        (GRID % 256, "overflow of 8 bits"),
        ((GRID + 1).clip(max=255), "clipping to 8 bits"),
        (np.where((ROWS % 8 == 0) | (COLS % 8 == 0), 255, NOISE), "overlay"),
        ((ROWS % 8 == 0) | (COLS % 8 == 0), "scattered"),
        (GRID, None),
        (np.where(NOISE < 20, np.roll(GRID, 2, axis=0), GRID), None),  # without enforced connectivity
        (ROWS * 16 // 60 * 16 + COLS * 16 // 92, None),
    ],
)
def test_files_that_are_not_superpixels_are_rejected(tmp_path, bsds_root, labels, problem):
    np.savetxt(tmp_path / "100_img.csv", labels, fmt="%d", delimiter=",")  # as SpixelFCN names it
    with pytest.raises(InputError, match=f"100_img.csv.*{problem}") if problem else nullcontext():
        folder = LabelFolder("theirs", tmp_path, BSDSDataset(bsds_root, "train"))
        assert folder.counts == {"100": len(np.unique(labels))}


@pytest.mark.parametrize("mode", ["RGB", "RGBA", "P", "L"])
@pytest.mark.parametrize("is_flat", [False, True])
def test_one_overlay_stops_the_evaluation_before_it_writes(mode, is_flat, tmp_path, monkeypatch, capsys):
    """With flat colors and few lines, an overlay consists of large connected regions, as a label map does."""
    monkeypatch.chdir(tmp_path)
    image_rgb, gt_labels = make_quadrants()
    if is_flat:
        image_rgb = np.uint8([(200, 40, 40), (40, 200, 40), (40, 40, 200), (90, 90, 90)])[gt_labels]
    for folder in ("data/images", "data/masks"):
        Path(folder).mkdir(parents=True)
    for name in "ab":
        Image.fromarray(image_rgb).save(f"data/images/{name}.png")
        Image.fromarray(np.uint8(gt_labels)).save(f"data/masks/{name}.png")
    write_stripes("theirs", {"a": 5})
    overlay = Image.fromarray(np.uint8(255 * mark_boundaries(image_rgb, stripes(3))))
    (overlay.quantize() if mode == "P" else overlay.convert(mode)).save("theirs/b.png")
    argv = ["--data_root=data", "--nspix=6", "--compare=theirs", "--out_dir=results"]
    assert "b.png" in fails_with(eval_base_model.main, argv, capsys)
    assert not Path("results").exists()


def test_a_label_map_in_random_colors_is_not_an_overlay(tmp_path, bsds_root):
    colors = np.random.default_rng(0).integers(256, size=(345, 3), dtype=np.uint8)
    Image.fromarray(colors[GRID]).save(tmp_path / "100.png")
    assert LabelFolder("theirs", tmp_path, BSDSDataset(bsds_root, "train")).counts == {"100": 345}


@pytest.mark.parametrize(
    ("colormap", "n_labels", "is_merged"),
    [("viridis", 600, True), ("gray", 300, True), ("tab20", 30, True), ("viridis", 60, False)],
)
def test_labels_that_a_colormap_has_merged_are_rejected(colormap, n_labels, is_merged, tmp_path):
    file = tmp_path / "labels.png"
    imsave(file, np.arange(n_labels).reshape(-1, 10).repeat(3, 0).repeat(3, 1), cmap=colormap)
    with pytest.raises(InputError, match="colors of a colormap") if is_merged else nullcontext():
        check_superpixels(read_label_map(file), file)


@pytest.mark.parametrize("colormap", ["VIRIDIS", "PINK", "HSV", "JET"])
def test_labels_that_a_colormap_of_opencv_has_merged_are_rejected(colormap, tmp_path):
    cv2, file = pytest.importorskip("cv2"), tmp_path / "labels.png"
    labels = np.arange(600).reshape(-1, 25).repeat(3, 0).repeat(3, 1)
    cv2.imwrite(file, cv2.applyColorMap(np.uint8(labels * 255 / 599), getattr(cv2, f"COLORMAP_{colormap}")))
    with pytest.raises(InputError, match=r"labels.png .* needs label maps with one value"):
        check_superpixels(read_label_map(file), file)


@pytest.mark.slow
def test_folders_of_the_same_images_share_the_detector(argv, monkeypatch):
    detect = create_autospec(ContourNetwork.detect, side_effect=ContourNetwork.detect)
    monkeypatch.setattr(ContourNetwork, "detect", detect)
    for name, counts in {"a": {"100": 5, "101": 7}, "b": {"102": 9}, "c": {"100": 8, "101": 6}}.items():
        write_stripes(name, counts)
    write_stripes("whole", {"100": 4, "101": 5, "102": 6, "103": 7})
    argv += ["--base_model_weights=fast", "--out_dir=results"]
    eval_base_model.main([*argv[:-1], "--compare", "a", "b", "c", "whole"])
    assert detect.call_count == 2 + 1 + 4  # for the images of a and c, of b, and of the whole dataset

    (alone,) = eval_base_model.main([*argv, "--compare", "c"]).values()
    (extended,) = eval_base_model.main([*argv, "--resume", "--compare", "a", "b", "c"]).values()
    counts = {row["method"]: row["n_spixels"] for row in extended}
    assert [counts[f"base@{name}"] for name in "abc"] == [6, 9, 7]
    assert alone[-1] == extended[-1]
