"""The rows of the tables of videos and of learned methods follow from the stored scores."""

import csv
from functools import cache

import numpy as np
import pytest
from scipy.stats import sem

from lib.cli import REPO_ROOT

BOTH = "segtrack", "visal"
COUNTS = {"jhmdb": (10, 50), "jhmdb_development": (10, 50), "davis_240p": (200,)}  # Others have all three.


def read_pages(*names):
    return "".join((REPO_ROOT / f"docs/{name}.md").read_text("utf-8") for name in names)


def columns(datasets, measure, counts):
    return [(dataset, f"{measure} {count}") for dataset in datasets for count in counts]


CLICKS = columns(BOTH, "IoU after click", [1, 3, 5])
PROPAGATION = [(dataset, measure) for dataset in BOTH for measure in "JF"]
MOVING_OBJECTS = [(dataset, f"{measure} without a mask") for dataset, measure in PROPAGATION]

# Each table has its columns, and the text with which the title of each method's row ends.
TABLES = {
    "clicks": (CLICKS, {"fast": "`fast`", "control": "control", "fast_flow": "`fast_flow --reduce 2`"}),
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


def read_ious(dataset, count, method):
    """Return the object IoU of the videos in the order of their names."""
    videos = read_scores(f"accurate_{dataset}")[f"object IoU at {count}", method]
    return np.array([videos[name] for name in sorted(videos)])


def read_control(dataset, count, name):
    """Return the scores of a control at the resolution that is better on development data."""
    development = dataset
    if dataset in ("jhmdb", *BOTH):
        development = "davis_240p" if count == 200 else "jhmdb_development"
    better = max(name, f"halved {name}", key=lambda each: read_ious(development, count, each).mean())
    return read_ious(dataset, count, better)


def format_gain(gains):
    return f"{np.mean(gains):+z.3f} ± {sem(gains):.3f}".replace("+0.000", "0.000")


def motion_cells(dataset, count):
    cells = []
    for model, name in (("fast_flow", "control"), ("accurate_flow", "control with head")):
        ours, control = read_ious(dataset, count, model), read_control(dataset, count, name)
        cells += [f"{control.mean():.3f}", f"{ours.mean():.3f}", format_gain(ours - control)]
    return cells


def resolution_cells(dataset, count):
    is_halved = dataset in ("davis", "davis2017")
    names = ("fast_flow --reduce 1", "fast_flow") if is_halved else ("fast_flow", "fast_flow --reduce 2")
    names += "accurate_flow", "accurate_flow --reduce 2"
    full, half, accurate_full, accurate_half = (read_ious(dataset, count, name) for name in names)
    gains = full - half, full - read_control(dataset, count, "control"), accurate_full - accurate_half
    return [f"{full.mean():.3f}", *map(format_gain, gains)]


def rgb_cells(dataset, count):
    fast, accurate = (read_ious(dataset, count, name) for name in ("fast", "accurate"))
    return [f"{fast.mean():.3f}", f"{accurate.mean():.3f}", format_gain(accurate - fast)]


def format_cell(dataset, measure, method):
    values = list(read_scores(dataset)[measure, method].values())
    return f"{np.mean(values):.3f} ± {sem(values):.3f}"


@pytest.mark.parametrize(("dataset", "n_videos"), [("jhmdb", 219), ("segtrack", 10), ("visal", 17)])
def test_every_method_has_a_score_for_every_video(dataset, n_videos):
    for name in (dataset, f"accurate_{dataset}"):
        assert {len(videos) for videos in read_scores(name).values()} == {n_videos}


@pytest.mark.parametrize(
    ("list_cells", "datasets"),
    [
        (motion_cells, ["jhmdb", *BOTH, "davis", "davis2017"]),
        (resolution_cells, ["davis", "davis2017", "davis_240p", "jhmdb_development"]),
        (rgb_cells, ["jhmdb", *BOTH, "davis"]),
    ],
)
def test_the_rows_of_the_superpixels(list_cells, datasets):
    page = read_pages("results", "../benchmarks/README")
    for dataset in datasets:
        for count in COUNTS.get(dataset, (10, 50, 200)):
            assert page.count(f"| {' | '.join(list_cells(dataset, count))} |\n") == 1, (dataset, count)


@pytest.mark.parametrize("n_cells", [216, 600, 1176])
@pytest.mark.parametrize("method", ["accurate", "fast", "unplaced", "CDS", "AINet", "SpixelFCN", "SIN"])
def test_the_rows_of_the_learned_methods(method, n_cells):
    with (REPO_ROOT / "benchmarks/results/bsds500_learned.csv").open(encoding="utf-8") as file:
        rows = {row["method"]: row for row in csv.DictReader(file)}
    if method.islower():
        title = "`fast --no_placement`" if method == "unplaced" else f"`{method}`"
        row, lead = rows[f"{method}@cds_{n_cells}"], ""
    else:
        name = f"{method.lower()}_{n_cells}"
        title, row, difference = method, rows[name], rows[f"fast - {name}"]
        lead = f"{float(difference['asa']):+.4f} ± {float(difference['asa_error']):.4f} "
        assert min(float(difference[metric]) for metric in ("asa", "boundary_recall")) > 0
    count, asa, recall = (float(row[name]) for name in ("n_spixels", "asa", "boundary_recall"))
    assert f"| {title} | {count:,.0f} | {asa:.4f} | {lead}| {recall:.3f} |" in read_pages("results")


@pytest.mark.parametrize("table", TABLES)
def test_the_rows_of_the_manual(table):
    page, (table_columns, titles) = read_pages("results", "video_masks", "clicks"), TABLES[table]
    for method, title in titles.items():
        cells = [format_cell(*column, method) for column in table_columns]
        assert page.count(f"{title} | {' | '.join(cells)} |\n") == 1, (method, cells)


@pytest.mark.parametrize("count", [10, 50])
def test_the_rows_of_the_readme(count):
    page, cells = (REPO_ROOT / "README.md").read_text("utf-8"), motion_cells("jhmdb", count)
    for model, own in (("fast_flow", cells[:3]), ("accurate_flow", cells[3:])):
        assert f"| `{model}` | {count} | {' | '.join(own)} |\n" in page


def test_the_titles_that_gain():
    coarse, fine = (
        read_ious("jhmdb", n, "fast_flow") > read_control("jhmdb", n, "control") for n in (10, 50)
    )
    page = read_pages("results")
    assert f"improves {coarse.sum()} and {fine.sum()} of the 219 titles" in page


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
    assert f"| {title} | {' | '.join(cells)} |" in read_pages("../benchmarks/video_masks")


def test_the_row_of_the_propagation():
    j, f = read_propagation("davis2017", "first", "fast_flow").mean(axis=0)
    row = f"| `fast_flow` | {j:.3f} | {f:.3f} | {(j + f) / 2:.3f} |"
    assert row in read_pages("../benchmarks/video_masks")
