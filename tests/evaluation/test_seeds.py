"""Checkpoints with the same name are seeds of one method, and the error of a difference includes them."""

import csv
import json
import re
from collections import Counter
from pathlib import Path

import numpy as np
import pytest
from scipy import stats

import eval_base_model
from helpers import fails_with
from lib.checkpoints.weights import load_model, save_checkpoint
from lib.evaluation import figures, scoring
from lib.evaluation.comparisons import collect_runs, compare_with, p_value

N_IMAGES = 20


def compare(ours, theirs):
    """Return the row of the difference between two methods, given their scores (seeds, images)."""
    rows = []
    for name, scores in {"ours": ours, "theirs": theirs}.items():
        for (seed, image), asa in np.ndenumerate(scores):
            run = {"method": f"{name}#{seed + 1}" if seed else name, "requested": 9, "pos_scale": None}
            rows.append({"dataset": "x", "image": str(image), **run, "asa": asa})
    (pair,) = compare_with("ours", collect_runs(rows, range(N_IMAGES)))
    return pair.to_row()


def simulate(n_trials, seed_deviation, n_seeds, n_their_seeds, n_errors=0):
    """Return the fraction of significant comparisons, if the true difference is `n_errors` standard errors.

    Each method suits each image differently. A method with one seed is not trained, like SLIC.
    """
    rng, n_significant = np.random.default_rng(0), 0

    def draw(n_seeds):
        noise = rng.normal(0, seed_deviation, (n_seeds, 1)) + rng.normal(size=(n_seeds, N_IMAGES))
        return rng.normal(size=(1, N_IMAGES)) + noise * (n_seeds > 1)

    n_trained = 1 + (n_their_seeds > 1)
    error = np.sqrt(2 / N_IMAGES + n_trained * (seed_deviation**2 + 1 / N_IMAGES) / n_seeds)
    for _ in range(n_trials):
        difficulty = rng.normal(0, 10, N_IMAGES)
        row = compare(difficulty + draw(n_seeds) + n_errors * error, difficulty + draw(n_their_seeds))
        n_significant += row["asa_p"] < 0.05
    return n_significant / n_trials


@pytest.mark.slow
@pytest.mark.parametrize(("seed_deviation", "n_seeds"), [(0, (3, 3)), (1, (2, 1)), (5, (3, 1))])
def test_a_difference_that_does_not_exist_is_rarely_significant(seed_deviation, n_seeds):
    assert simulate(600, seed_deviation, *n_seeds) <= 0.06  # 5 %, and the error of the simulation


@pytest.mark.parametrize("seed_deviation", [0, 1])
def test_a_true_difference_is_found(seed_deviation):
    assert simulate(50, seed_deviation, 3, 3, n_errors=6) > 0.7


def test_each_source_of_variance_alone_gives_a_t_test():
    ours, theirs = np.random.default_rng(0).normal(size=(2, N_IMAGES))
    assert compare([ours], [theirs])["asa_p"] == pytest.approx(stats.ttest_rel(ours, theirs).pvalue)
    row = compare(*(np.tile(each[:, None], N_IMAGES) for each in (ours[:3], theirs[:1])))
    assert row["asa_p"] == pytest.approx(stats.ttest_1samp(ours[:3], theirs[0]).pvalue)
    assert row["asa_error"] == pytest.approx(stats.sem(ours[:3]))


@pytest.mark.parametrize("level", [0.9, 0.05, 1e-9])
@pytest.mark.parametrize("errors", [[(1, 20), (2, 2)], [(3, 200), (1e-12, 2), (0, 3)], [(1, 5), (1, 5)]])
def test_the_p_value_is_the_level_at_which_the_bound_is_reached(level, errors):
    bound = np.sqrt(sum((error * stats.t.isf(level / 2, count - 1)) ** 2 for error, count in errors))
    assert p_value(-bound, errors) == pytest.approx(level)
    assert p_value(0, errors) == 1
    assert p_value(1e200, errors) < 1e-90


@pytest.fixture
def argv(bsds_root, base_weights, tmp_path, monkeypatch, caplog):
    """The options of an evaluation of a.pth. The other seeds also store other position scales."""
    monkeypatch.chdir(tmp_path)
    caplog.set_level("INFO")
    for idx, name in enumerate("abc"):
        loaded = load_model(base_weights)
        loaded = loaded._replace(scales=loaded.scales._replace(pos_scale=4.0**idx))
        save_checkpoint({"weights": loaded.model.state_dict(), **loaded.settings()}, Path(f"{name}.pth"))
    return [f"--bsds_root={bsds_root}", "--base_model_weights=ours=a.pth", "--device=cpu", "--nspix=6"]


def read_rows(path):
    with open(path) as file:
        return list(csv.DictReader(file))


def read_table(path, title):
    """Return the rows of a table in a Markdown file, by the titles of their columns."""
    table = Path(path).read_text("utf-8").split(f"## {title}\n\n")[1].split("\n\n")[0]
    titles, _, *rows = ([cell.strip() for cell in line.split("|")[1:-1]] for line in table.splitlines())
    return [dict(zip(titles, row, strict=True)) for row in rows]


def test_seeds_share_a_row_and_a_curve(argv, caplog, monkeypatch):
    curves = {}
    monkeypatch.setattr(figures, "plot_curves", lambda panels, **labels: curves.update(panels))
    monkeypatch.setattr(figures, "save_figure", lambda *arguments, **options: None)
    compared = ["--compare", "ours=b.pth", "other=c.pth", "grid", "--nspix", "6", "12", "--out_dir=o"]
    eval_base_model.main([*argv, *compared])
    seeds = [row for row in read_rows("o/summary.csv") if row["seed"] and row["requested"] == "6"]
    assert [(row["seed"], row["model"]) for row in seeds] == [("1", "a.pth"), ("2", "b.pth")]
    assert {row["seed"] for row in read_rows("o/scores.csv") if row["method"] == "ours"} == {"1", "2"}

    values = [float(row["compactness"]) for row in seeds]
    cell = f"{np.mean(values):.4f} ± {np.std(values, ddof=1):.4f}"
    table = read_table("o/summary.md", "Means")
    assert [row["method"] for row in table] == 2 * ["ours", "other", "grid"]
    assert table[0]["CO"] == cell
    assert list(table[0])[4:] == ["ASA", "BR", "CO", "mIoU", "tiny"]
    assert "EV" not in read_table("o/summary.md", "Paired differences")[0]
    scores = [row for row in read_rows("o/scores.csv") if (row["method"], row["requested"]) == ("ours", "6")]
    error = stats.sem(np.reshape([float(row["asa"]) for row in scores], (2, -1)).mean(axis=1))
    assert json.loads(Path("o/results.json").read_text())["summaries"][0]["asa_error"] == pytest.approx(error)
    assert read_table("o/summary.md", "All metrics")[0]["±"]
    assert [row["CO"].startswith("**") for row in table] == 2 * [False, False, True]
    for text in (caplog.text, Path("o/summary.md").read_text("utf-8")):
        assert cell in text
        assert re.findall(r"only the images.*: (.*)", text) == ["other"]
    (lines,) = (lines for title, lines in curves.items() if title.lower().startswith("compactness"))
    assert list(lines) == ["ours", "other", "grid"]
    assert lines["ours"][2][0] == pytest.approx(np.std(values, ddof=1))


def test_a_model_has_one_name_in_the_summary(argv):
    eval_base_model.main([*argv, "--base_model_weights=a.pth", "--compare=grid", "--out_dir=o"])
    names = re.findall(r"^\| (\w[^|]*?) +\|", Path("o/summary.md").read_text("utf-8"), re.MULTILINE)
    assert set(names) == {"method", "a.pth", "grid", "a.pth - grid"}
    assert [row["method"] for row in read_rows("o/summary.csv")] == ["base", "grid"]


def test_the_main_table_of_a_sweep_has_eight_columns(argv):
    eval_base_model.main([*argv, "--compare=ours=b.pth", "--pos_scale", "1", "9", "--limit=1", "--out_dir=o"])
    table = read_table("o/summary.md", "Means")
    assert [(row["pos_scale"], row["seeds"], len(row)) for row in table] == [("1", "2", 8), ("9", "2", 8)]


@pytest.mark.slow
def test_a_resumed_evaluation_adds_a_seed(argv, monkeypatch):
    Path("theirs").mkdir()
    np.save("theirs/100.npy", np.indices((60, 92))[1] // 10)
    argv += ["--bsds_split=train", "--limit=2", "--metrics=asa", "--compare", "theirs"]
    eval_base_model.main([*argv, "ours=b.pth", "ours=c.pth", "--out_dir=whole"])
    eval_base_model.main([*argv, "ours=b.pth", "--out_dir=parts"])
    computed, segment_image = Counter(), scoring.segment_image

    def count_runs(image, runs, cache):
        computed.update(method.name for method, _ in runs)
        return segment_image(image, runs, cache)

    monkeypatch.setattr(scoring, "segment_image", count_runs)
    eval_base_model.main([*argv, "ours=c.pth", "ours=b.pth", "--out_dir=parts", "--resume"])
    assert computed == {"ours#3": 2, "ours#3@theirs": 1}
    whole, parts = (read_rows(f"{folder}/comparisons.csv") for folder in ("whole", "parts"))
    assert [row["method"] for row in parts] == ["theirs", "ours@theirs", "ours - theirs"]
    assert [float(row["asa"]) for row in parts] == pytest.approx([float(row["asa"]) for row in whole])


def test_video_metrics_have_seeds_too(argv, davis_root):
    data = [f"--davis_root={davis_root}", f"--davis_split={davis_root / 'both.txt'}", "--max_frames=2"]
    options = ["--video_metrics", "--nworkers=0", "--compare=ours=b.pth", "--out_dir=o"]
    eval_base_model.main([*argv[1:], *data, *options])
    table = read_table("o/video_summary.md", "Means")
    assert [(row["method"], row["seeds"]) for row in table] == [("ours", "2"), ("ours_tracked", "2")]
    assert {row["seed"] for row in read_rows("o/video_summary.csv")} == {"", "1", "2"}


@pytest.mark.parametrize(
    ("compared", "message"),
    [
        (["ours=a.pth"], "the same checkpoint twice"),
        (["b.pth", "other/b.pth"], "two methods are named b"),
        (["base=b.pth", "--base_model_weights=a.pth"], "two methods are named base"),
        (["grid", "--compare", "grid"], "two methods are named grid"),
        (["extra-slic"], "needs scalar channels"),
    ],
)
def test_unusable_methods_are_rejected(argv, compared, message, capsys):
    Path("other").mkdir()
    Path("c.pth").rename("other/b.pth")
    assert message in fails_with(eval_base_model.main, [*argv, "--compare", *compared], capsys)
