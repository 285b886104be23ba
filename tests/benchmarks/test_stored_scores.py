"""The rows of the tables of videos follow from the stored scores of the single videos."""

import csv
from functools import cache

import numpy as np
import pytest
from scipy.stats import sem, ttest_1samp

from lib.cli import REPO_ROOT

GAIN = "gain"  # of `fast_flow` over the control
BOTH = "segtrack", "visal"


def columns(datasets, measure, counts):
    return [(dataset, f"{measure} {count}") for dataset in datasets for count in counts]


JHMDB = columns(["jhmdb"], "object IoU at", [10, 50])
SUPERPIXELS = columns(BOTH, "object IoU at", [10, 50, 200])
CLICKS = columns(BOTH, "IoU after click", [1, 3, 5])
PROPAGATION = [(dataset, measure) for dataset in BOTH for measure in "JF"]
MOVING_OBJECTS = [(dataset, f"{measure} without a mask") for dataset, measure in PROPAGATION]

# Each table has its columns, and the text with which the title of each method's row ends.
MODELS = {"fast": "`fast`", "control": "control", "fast_flow": "`fast_flow`"}
JHMDB_ROWS = {"control": "#the-control)", "fast_flow with a gap of 4": "--frame_gap 4`"}
TABLES = {
    "J-HMDB": (JHMDB, {"SLIC": "SLIC", **MODELS, GAIN: "over the control", **JHMDB_ROWS}),
    "superpixels": (SUPERPIXELS, {"SLIC": "SLIC", **MODELS, GAIN: "over<br>the control"}),
    "clicks": (CLICKS, MODELS),
    "propagation": (PROPAGATION, {"copying": "copying the mask", "fast_flow": "`fast_flow`"}),
    "moving objects": (
        MOVING_OBJECTS,
        {"motion threshold": "on the motion", "first object": "first object", "fast_flow": "our objects"},
    ),
}


@cache
def read_scores(dataset):
    """Return the score of each video, by measure and method."""
    scores = {}
    with (REPO_ROOT / f"benchmarks/results/{dataset}.csv").open(encoding="utf-8") as file:
        for row in csv.DictReader(file):
            scores.setdefault((row["measure"], row["method"]), {})[row["video"]] = float(row["score"])
    return scores


def read_gains(dataset, measure):
    """Return the gain of `fast_flow` over the control in each video."""
    scores = read_scores(dataset)
    control = scores[measure, "control"]
    return np.array([score - control[video] for video, score in scores[measure, "fast_flow"].items()])


def format_cell(dataset, measure, method):
    if method != GAIN:
        values = list(read_scores(dataset)[measure, method].values())
        return f"{np.mean(values):.3f} ± {sem(values):.3f}"
    gains = read_gains(dataset, measure)
    return f"{np.mean(gains):+z.3f} ± {sem(gains):.3f}".replace("+0.000", "0.000")


@pytest.mark.parametrize(("dataset", "n_videos"), [("jhmdb", 219), ("segtrack", 10), ("visal", 17)])
def test_every_method_has_a_score_for_every_video(dataset, n_videos):
    assert {len(videos) for videos in read_scores(dataset).values()} == {n_videos}


@pytest.mark.parametrize("table", TABLES)
def test_the_rows_of_the_manual(table):
    page, (table_columns, titles) = (REPO_ROOT / "docs/results.md").read_text("utf-8"), TABLES[table]
    for method, title in titles.items():
        cells = [format_cell(*column, method) for column in table_columns]
        assert page.count(f"{title} | {' | '.join(cells)} |\n") == 1, (method, cells)


def test_the_rows_of_the_readme():
    page = (REPO_ROOT / "README.md").read_text("utf-8")
    for model in ("fast", "accurate"):
        names = model, f"{model}_flow"
        cells = [format_cell("accurate_jhmdb", "object IoU at 50", name).split()[0] for name in names]
        assert f"`{model}` and `{model}_flow` | {' | '.join(cells)} |\n" in page


def test_the_loss_on_visal():
    gains = read_gains("visal", "object IoU at 200")
    assert ttest_1samp(gains, 0).pvalue < 0.05
    assert f"loss in {np.sum(gains < 0)} of the 17 videos" in (REPO_ROOT / "docs/results.md").read_text(
        "utf-8"
    )


def test_the_median_gain_and_the_titles_that_gain():
    page = (REPO_ROOT / "docs/results.md").read_text("utf-8")
    coarse, fine = (read_gains(*column) for column in JHMDB)
    assert f"| median gain | {np.median(coarse):+.3f} | {np.median(fine):+.3f} |" in page
    assert f"| titles that improve, of 219 | {np.sum(coarse > 0)} | {np.sum(fine > 0)} |" in page


@pytest.mark.parametrize(
    ("dataset", "title"), [("jhmdb", "J-HMDB"), ("segtrack", "SegTrack v2"), ("visal", "ViSal")]
)
def test_the_measured_counts_of_slic(dataset, title):
    row = f"| Measured number on {title} |"
    for n_spixels in (10, 50) if dataset == "jhmdb" else (10, 50, 200):
        counts = read_scores(dataset)[f"superpixels at {n_spixels}", "SLIC"]
        row += f" {np.mean(list(counts.values())):.1f} |"
    assert row in (REPO_ROOT / "benchmarks/README.md").read_text("utf-8")


def read_propagation(dataset, masks, method):
    """Return J and F of each object, (n, 2)."""
    with (REPO_ROOT / "benchmarks/results/propagation.csv").open(encoding="utf-8") as file:
        return np.array([row[-2:] for row in csv.reader(file) if row[:3] == [dataset, masks, method]], float)


@pytest.mark.parametrize(
    ("method", "title"),
    [
        ("first object", "our first object"),
        ("all objects", "all of our objects"),
        ("motion threshold", "a tuned threshold on the motion"),
    ],
)
def test_the_rows_of_the_moving_objects(method, title):
    scores = read_propagation("davis", "none", f"fast_flow {method}")
    cells = [f"{np.mean(column):.3f} ± {sem(column):.3f}" for column in scores.T]
    assert f"| {title} | {' | '.join(cells)} |" in (REPO_ROOT / "docs/results.md").read_text("utf-8")


def test_the_row_of_the_propagation():
    j, f = read_propagation("davis2017", "first", "fast_flow").mean(axis=0)
    row = f"| `fast_flow` | {j:.3f} | {f:.3f} | {(j + f) / 2:.3f} |"
    assert row in (REPO_ROOT / "docs/results.md").read_text("utf-8")
