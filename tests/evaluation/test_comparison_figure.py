"""The figure with images in rows, and with the ground truth and each method in columns."""

import numpy as np
import pytest
import torch
from PIL import Image

from lib.datasets.base import SegmentedImage
from lib.evaluation import figures
from lib.evaluation.evaluate import run_evaluation
from lib.evaluation.examples import choose_examples
from lib.evaluation.methods import GRID, Setting
from lib.evaluation.record import EvaluationSet
from lib.metrics.definitions import ALL_METRICS
from lib.runtime.reuse import NetworkCache

HALVES = np.repeat([[0, 1]], 20, axis=0).repeat(50, axis=1).astype(np.int32)


class Shifted:
    """Method that misplaces the boundary of each image by a given number of columns, each 1 % of it."""

    pos_scales, description = (None,), {}

    def __init__(self, name, shifts):
        self.name, self.shifts, self.n_calls = name, shifts, 0

    def segment(self, image, settings):
        self.n_calls += 1
        return [np.int32(np.indices(HALVES.shape)[1] >= 50 + self.shifts[int(image.name)])]


@pytest.fixture
def draw(tmp_path, monkeypatch, all_samples):
    """A function that evaluates methods on 11 images, and returns the rows and the caption of the figure."""

    def draw(*methods, metric="asa", counts=(2,)):
        sheets = []
        monkeypatch.setattr(figures, "draw_sheet", lambda *arguments: sheets.append(arguments))
        monkeypatch.setattr(figures, "save_figure", lambda *arguments, **options: None)
        images = [SegmentedImage(str(idx), np.zeros((20, 100, 3), np.uint8), [HALVES]) for idx in range(11)]
        options = {
            "n_spixels": counts,
            "metrics": [metric],
            "device": torch.device("cpu"),
            "out_dir": tmp_path,
        }
        run_evaluation(methods, [EvaluationSet("Set", "set", images)], **options)
        (sheet,) = sheets
        return sheet

    return draw


@pytest.mark.parametrize("metric", ["asa", "ue_bergh"])
def test_rows_are_ranked_against_the_strongest_competitor(draw, metric):
    ours, weak, strong = Shifted("ours", 11 * [5]), Shifted("weak", range(30, 8, -2)), Shifted("b", range(11))
    rows, caption = draw(ours, weak, strong, metric=metric)
    assert "of ours compared with b" in caption
    assert all(list(panels) == ["ground truth", "ours", "weak", "b"] for _, panels in rows)
    named = {panels["ground truth"].caption: name for name, panels in rows}
    assert named.pop("5") == "typical case"
    assert named.pop("4" if "4" in named else "6").startswith("typical")
    assert named == {"10": "best case", "9": "best case", "0": "worst case", "1": "worst case"}
    assert ours.n_calls == 11 + 6


@pytest.mark.parametrize("shifts", [{2: 9, 3: 6, 4: 5}, {2: 5, 3: 6, 4: 1}], ids=["gain", "loss"])
def test_the_count_with_the_largest_difference_is_shown(draw, shifts):
    class ByCount(Shifted):
        def segment(self, image, settings):
            return [
                np.int32(np.indices(HALVES.shape)[1] >= 50 + self.shifts[each.n_spixels]) for each in settings
            ]

    rows, _ = draw(ByCount("ours", dict.fromkeys(shifts, 5)), ByCount("theirs", shifts), counts=list(shifts))
    assert rows[0][1]["theirs"].caption.startswith("ASA 0.9100" if shifts[2] == 9 else "ASA 0.9900")


def test_the_summary_repeats_no_table(tmp_path):
    images = [
        SegmentedImage(f"clip/{idx}", np.zeros((80, 100, 3), np.uint8), [HALVES.repeat(4, 0)])
        for idx in (0, 1)
    ]
    options = {
        "n_spixels": [120, 320],
        "metrics": ["asa"],
        "device": torch.device("cpu"),
        "out_dir": tmp_path,
    }
    run_evaluation([GRID], [EvaluationSet("Set", "set", images)], **options)
    titles = [line for line in (tmp_path / "summary.md").read_text().splitlines() if line.startswith("##")]
    assert titles == ["## Means", "## All metrics", "## Means over the counts that all curves cover"]


def test_boundaries_are_visible_in_print():
    labels = np.int32(np.indices((30, 1200))[1] >= 600)
    drawn = figures.draw_leaks(np.zeros((30, 1200, 3), np.uint8), labels, labels)
    printed = np.asarray(Image.fromarray(drawn).convert("L").reduce(6), int)  # 1.3 inches at 150 dpi
    assert np.median(printed) - printed.min() > 30


def test_a_single_method_is_ranked_by_its_scores(draw):
    rows, _ = draw(Shifted("ours", range(11)))
    shown = [(name, panels["ours"].caption) for name, panels in rows[::2]]
    scores = {"typical case": 0.95, "best case": 1, "worst case": 0.9}
    assert shown == [(name, f"ASA {score:.4f}, 2 superpixels") for name, score in scores.items()]


@pytest.mark.usefixtures("all_samples")
def test_examples_come_from_different_videos_and_are_never_repeated():
    qualities, videos = np.array([9, 8, 7, 5, 5, np.nan, 2, 1, 0]), "aabcddeff"
    chosen = {3: "typical", 4: "typical", 0: "best", 2: "best", 8: "worst", 6: "worst"}
    assert choose_examples(qualities, videos) == list(chosen.items())
    assert choose_examples(np.array([1.0, 2.0]), "aa") == [(1, "best"), (0, "worst")]
    assert choose_examples(np.array([np.nan]), "a") == []


def test_wrong_pixels_are_red_in_the_column_after_the_ground_truth(tmp_path, rendered_figures):
    gt_labels = np.zeros((40, 60), np.int32)
    gt_labels[4:10, 40:55] = 1  # The grid misses this wide object at the upper right.
    image = SegmentedImage("gray", np.full((40, 60, 3), 100, np.uint8), [gt_labels])
    figures.write_comparison(tmp_path / "comparison.png", [image], {"grid": GRID}, 6)

    with Image.open(tmp_path / "comparison.png") as figure:
        pixels = np.asarray(figure, int)
    rows, cols = np.nonzero(pixels[..., 0] - pixels[..., 1] > 100)
    assert rows.max() < figure.height / 2
    assert cols.min() > 0.75 * figure.width
    assert np.ptp(cols) > 2 * np.ptp(rows)


def draw_panels(extra, n_vector_channels=0):
    image = SegmentedImage("a", np.zeros((20, 100, 3), np.uint8), [HALVES], extra, n_vector_channels)
    return figures.draw_panels(image, {"grid": (GRID, Setting(2))}, ALL_METRICS["asa"], NetworkCache())


def test_depth_has_a_column_with_black_holes():
    depth = np.float32(500 + 100 * HALVES[..., None])
    depth[0, 0] = np.nan
    panels = draw_panels(depth)
    assert list(panels) == ["ground truth", "extra channel", "grid"]
    shown, caption = panels["extra channel"]
    assert [shown[0, col].tolist() for col in (0, 1, 99)] == [[0, 0, 0], [68, 1, 84], [253, 231, 36]]
    assert caption == "500 (violet) to 600 (yellow)"
    assert draw_panels(np.dstack([depth, np.nan * depth]))["extra channel 2 of 2"].caption == "missing"


@pytest.mark.parametrize("motion", [(0, 3, 0, -3), (0, 0, 0, -3)], ids=["middle frame", "last frame"])
def test_flow_has_a_column(motion):
    shown, _ = draw_panels(np.float32(HALVES[..., None] * motion), 4)["optical flow"]
    np.testing.assert_array_equal(shown, np.where(HALVES[..., None], (255, 0, 0), 255))
