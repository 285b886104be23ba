"""`--compare` reads the scores of an earlier evaluation, and those of the published networks."""

import csv
import json
import re
import shlex
import shutil
from contextlib import nullcontext
from itertools import product
from pathlib import Path

import numpy as np
import pytest
from PIL import Image, ImageOps

import eval_base_model
import eval_optflow_composite_model
from benchmarks import score_published
from helpers import fails_with
from lib.checkpoints.weights import load_model, save_checkpoint
from lib.evaluation import examples, figures, published, record, scoring
from lib.metrics.definitions import ALL_METRICS
from programs import REPO_ROOT, copy_code, run_python
from scenes import make_scenes, write_scenes


@pytest.fixture
def evaluate(bsds_root, base_weights, tmp_path, monkeypatch):
    """A function that evaluates with further options, in a folder with the checkpoints a, b and c."""
    monkeypatch.chdir(tmp_path)
    for idx, name in enumerate("abc"):
        loaded = load_model(base_weights)
        loaded = loaded._replace(scales=loaded.scales._replace(pos_scale=4.0**idx))
        save_checkpoint({"weights": loaded.model.state_dict(), **loaded.settings()}, Path(f"{name}.pth"))

    def run(*options):
        argv = [
            "--bsds_root=BSR",
            "--base_model_weights=a.pth",
            "--device=cpu",
            *shlex.split(" ".join(options)),
        ]
        (rows,) = eval_base_model.main(argv + ["--nspix=6"] * ("--nspix" not in argv)).values()
        return {row["method"]: row for row in rows}

    return run


def read_rows(path, *skipped):
    with open(path, encoding="utf-8") as file:
        return [{key: row[key] for key in row if key not in skipped} for row in csv.DictReader(file)]


def read_files(folder):
    return {path: path.read_bytes() for path in Path(folder).rglob("*") if path.is_file()}


def write_stripes(folder, count):
    Path(folder).mkdir(parents=True)
    for idx in range(2):
        np.save(f"{folder}/{100 + idx}.npy", np.broadcast_to(np.arange(92) * (count + idx) // 92, (60, 92)))


@pytest.mark.slow
@pytest.mark.parametrize("folders", [["old=both"], ["old=first", "old=second"], ["old=first", "old=c.pth"]])
def test_stored_scores_equal_those_of_the_checkpoints(folders, evaluate, monkeypatch):
    write_stripes("labels", 5)
    counts = "--nspix 6 12"
    evaluate(counts, "--compare old=b.pth old=c.pth labels --out_dir together")
    evaluate(counts, "9 --base_model_weights x=b.pth --compare grid x=c.pth y=labels --out_dir both")
    for name, folder in (("b", "first"), ("c", "second")):
        evaluate(counts, f"--base_model_weights {name}.pth --compare labels --out_dir {folder}")
    before, drawn = read_files("both"), []
    monkeypatch.setattr(examples, "write_sheet", lambda path, rows, caption: drawn.extend(rows[0][1]))
    evaluate(counts, "--compare", *folders, "labels --out_dir stored")
    for name in ("scores.csv", "summary.csv", "comparisons.csv"):
        found, expected = (read_rows(f"{each}/{name}", "seconds", "model") for each in ("stored", "together"))
        assert found == expected
    assert any(float(row["compactness"]) for row in found if row["method"] == "base - old")
    assert drawn == ["ground truth", "a.pth", "labels"]
    assert read_files("both") == before


@pytest.mark.slow
def test_a_folder_without_the_counts_of_a_label_folder_is_in_the_other_tables(evaluate, caplog):
    write_stripes("labels", 5)
    evaluate("--out_dir before")
    rows = evaluate("--compare before labels --metrics compactness asa")
    assert list(rows) == ["base", "before", "labels", "base@labels", "base - labels"]
    assert rows["before"]["asa"] == rows["base"]["asa"]
    assert "boundary_recall" not in rows["before"]
    assert "before has no scores at the counts of labels" in caplog.text


@pytest.mark.slow
def test_a_composite_is_compared_with_one_of_other_channels(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    write_scenes(Path("data"), make_scenes("depth", 2))
    common = ["--data_root=data/images", "--nspix=6", "--metrics=asa"]
    (rows,) = eval_base_model.main([*common, "--base_model_weights=none", "--out_dir=rgb"]).values()
    argv = [*common, "--extra=data/depth", "--compare=rgb"]
    (compared,) = eval_optflow_composite_model.main(argv).values()
    assert (compared[-1]["method"], compared[-1]["asa"]) == ("rgb", rows[0]["asa"])
    error = fails_with(eval_optflow_composite_model.main, [*argv, "--ignore_label=7"], capsys)
    assert "rgb was evaluated with --ignore_label unset, not 7" in error


@pytest.mark.slow
def test_the_composite_of_a_folder_is_its_evaluated_model(davis_root, composite_weights, tmp_path):
    data = [f"--davis_root={davis_root}", f"--davis_split={davis_root / 'both.txt'}", "--nspix=6"]
    models = [f"--comp_model_weights={composite_weights}", "--base_model_weights=fast"]
    (rows,) = eval_optflow_composite_model.main([*data, *models, f"--out_dir={tmp_path}/flow"]).values()
    ((_, stored),) = eval_base_model.main([*data, f"--compare={tmp_path}/flow"]).values()
    assert [row["method"] for row in rows if row["compactness"] == stored["compactness"]] == ["composite"]


def edit_json(path, **entries):
    Path(path).write_text(json.dumps(json.loads(Path(path).read_text()) | entries))


def edit_journal(change):
    Path("old/scores.jsonl").write_text(change(Path("old/scores.jsonl").read_text()))


def replace_file(folder, suffix):
    shutil.copy(*(f"BSR/BSDS500/data/{folder}/{name}.{suffix}" for name in ("train/100", "test/101")))


def edit_annotation():
    with open("BSR/BSDS500/data/groundTruth/test/101.mat", "r+b") as file:
        file.write(b"Edited")  # in the text of its header


@pytest.mark.slow
@pytest.mark.parametrize(
    ("change", "options", "message"),
    [
        (None, "--nspix 6 7", "lacks these numbers of superpixels: 7; it has 6"),
        (None, "--metrics asa gr", "lacks these metrics: gr"),
        (None, "--limit 1", "has 2 images of BSDS500 test, but not the same images as the 1 of"),
        (lambda: replace_file("images", "jpg"), "", "not the same images"),
        (edit_annotation, "", "not the same ground truth"),
        (None, "--out_dir old --overwrite", "must stay unchanged"),
        (None, "--out_dir BSR/../old --resume", "must stay unchanged"),
        (None, "old", "the same checkpoint twice"),
        (Path("old/results.json").unlink, "", "unfinished or damaged"),
        (lambda: edit_json("old/run.json", requested=[6, 9]), "", "unfinished or damaged"),
        (lambda: edit_journal(lambda text: f"x{text}"), "", "unfinished or damaged"),
        (lambda: edit_journal(lambda text: text[:-9]), "", "is damaged"),
        (lambda: edit_journal(lambda text: text.replace('"asa"', '"as"')), "", "is damaged"),
        (lambda: edit_json("old/results.json", versions={"ssn_superpixels": "2.3.0"}), "", "older than"),
    ],
)
def test_a_folder_that_does_not_fit_is_rejected(change, options, message, evaluate, capsys):
    evaluate("--out_dir old")
    if change:
        change()
    before = read_files("old")
    assert message in fails_with(evaluate, f"--compare old {options}", capsys)
    assert read_files("old") == before


def write_disks(root, factor=1, white=None, gray=0):
    """Write masks that were `factor` times as large. The first one has a pixel with the value `gray`."""
    rows, cols = np.indices((48 * factor, 64 * factor)) / factor
    for idx in range(3):
        mask = Image.fromarray(np.uint8(255) * (np.hypot(rows - 24, cols - 25 - 5 * idx) < 15)).reduce(factor)
        photo = mask.point(lambda value: 60 + value // 2)
        mask.putpixel((0, 0), 0 if idx else gray)
        painted = ImageOps.colorize(mask, "black", white) if white else mask
        for folder, image in (("images", photo), ("masks", painted)):
            (root / folder).mkdir(parents=True, exist_ok=True)
            image.save(root / folder / f"{idx}.png")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("masks", "options", "is_changed"),
    [
        ({}, [], False),
        ({"gray": 3}, [], True),
        ({"gray": 3}, ["--ignore_label=3"], True),
        ({"gray": 3}, ["--ignore_label=-1"], False),
        ({"factor": 2}, [], True),
        ({"factor": 2, "white": "red"}, [], True),
        ({"factor": 4}, [], False),
        ({"factor": 4, "white": "red"}, [], False),
        ({"factor": 4, "white": (250, 251, 251)}, [], True),
        ({"factor": 4, "white": (250, 250, 250)}, [], True),
    ],
)
def test_a_folder_of_version_2_4_needs_masks_that_it_read_alike(masks, options, is_changed, tmp_path, capsys):
    write_disks(tmp_path / "data", **masks)
    argv = [f"--data_root={tmp_path / 'data'}", "--nspix=6", *options]
    eval_base_model.main([*argv, f"--out_dir={tmp_path / 'old'}"])
    argv.append(f"--compare={tmp_path / 'old'}")
    ((ours, theirs),) = eval_base_model.main(argv).values()  # A folder of this version always fits.
    assert ours["asa"] == theirs["asa"]
    edit_json(tmp_path / "old/results.json", versions={"ssn_superpixels": "2.4.0"})
    if is_changed:
        assert "0.png differently; evaluate it again" in fails_with(eval_base_model.main, argv, capsys)
    else:
        ((_, relabeled),) = eval_base_model.main(argv).values()
        assert relabeled["asa"] == theirs["asa"]


@pytest.mark.slow
def test_a_resumed_evaluation_computes_the_scores_of_other_code_again(evaluate, monkeypatch):
    evaluate("--out_dir o")
    segmented, segment_image = [], scoring.segment_image

    def stop_at_the_second(image, *arguments):
        segmented.append(image.name)
        if len(segmented) == 2:
            raise KeyboardInterrupt
        return segment_image(image, *arguments)

    monkeypatch.setattr(scoring, "segment_image", stop_at_the_second)
    evaluate("--out_dir o --resume")
    assert segmented == []
    for weights in ("a.pth", "b.pth"):  # These stand for two edits of the placement network.
        monkeypatch.setattr(record, "PLACEMENT_WEIGHTS", Path(weights))
        with pytest.raises(KeyboardInterrupt) if weights == "a.pth" else nullcontext():
            evaluate("--out_dir o --resume")
    assert segmented == ["100", "101", "100", "101"]
    assert [path.name for path in Path("o").iterdir() if path.is_dir()] == ["pictures"]


@pytest.mark.integration
def test_the_steps_of_the_manual_compare_an_edit_of_the_merge_cost(davis_root, tmp_path):
    page = (REPO_ROOT / "docs/evaluation.md").read_text("utf-8")
    commands = re.findall(r"^python (.*(?:--out_dir before|--compare before).*)", page, re.MULTILINE)
    videos = davis_root.rename(tmp_path / "DAVIS2016") / "both.txt"
    first, second = ([*shlex.split(each), f"--davis_split={videos}", "--device=cpu"] for each in commands)
    copy_code(tmp_path)
    run_python([*first, "--nspix=12"], tmp_path)
    run_python([*second, "--nspix=12"], tmp_path)
    assert {float(row["compactness"]) for row in read_rows(tmp_path / "after/comparisons.csv")} == {0}
    file = tmp_path / "lib/pipeline/merging/merge_cost.py"
    file.write_text(file.read_text().replace("+ POSITION_WEIGHT *", "+ 1000 * POSITION_WEIGHT *"))
    run_python([*second, "--nspix=12", "--resume"], tmp_path)
    (row,) = (row for row in read_rows(tmp_path / "after/comparisons.csv") if row["requested"] == "12")
    assert row["method"] == "base - before"
    assert float(row["compactness"]) > 0


@pytest.fixture
def networks(evaluate, tmp_path, monkeypatch):
    """Store the scores of generated label maps, which stand for those of the published networks."""
    monkeypatch.setattr(published, "SOURCES", Path(shutil.copy(published.SOURCES, tmp_path)))
    monkeypatch.setattr(published, "SCORES", tmp_path / "scores.npz")
    for count, (n_cells, network) in enumerate(product(published.GRIDS, published.NETWORKS), start=3):
        write_stripes(f"labels/{network}_{n_cells}", count)
    score_published.main(["labels", "--bsds_root=BSR"])


@pytest.mark.slow
@pytest.mark.usefixtures("networks")
@pytest.mark.parametrize("options", ["", "--limit 1 --metrics asa gr"])
def test_a_published_network_equals_its_label_folders(options, evaluate, caplog):
    caplog.set_level("INFO")
    folders = [f"own_{n_cells}=labels/sin_{n_cells}" for n_cells in published.GRIDS]
    rows = evaluate(options, "--compare sin", *folders)
    for pattern, n_cells in product(("{}", "base@{}", "base - {}"), published.GRIDS):
        stored, computed = (rows[pattern.format(f"{name}_{n_cells}")] for name in ("sin", "own"))
        scores = {name: computed[name] for name in (*ALL_METRICS, "fewer_errors") if name in computed}
        assert {name: stored[name] for name in scores} == pytest.approx(scores, abs=1e-5, nan_ok=True)
    assert rows["base@sin_600"]["n_spixels"] == rows["sin_600"]["n_spixels"] == (10 if options else 10.5)
    ours, theirs = (1 - rows[name]["asa"] for name in ("base@sin_600", "sin_600"))
    assert re.search(rf"\| a.pth - sin_600 .* {1 - ours / theirs:.1%} \|", caplog.text)


@pytest.mark.slow
@pytest.mark.usefixtures("networks")
def test_the_published_networks_share_a_figure_with_an_earlier_evaluation(evaluate, monkeypatch):
    evaluate("--base_model_weights b.pth --compare cds sin --out_dir before")
    panels = {}
    monkeypatch.setattr(figures, "plot_curves", lambda found, **labels: panels.update(found))
    rows = evaluate("--compare cds before --compare sin --out_dir after")
    asa, _, fewer_errors = panels.values()
    assert list(asa) == ["cds", "a.pth", "before", "sin"]
    assert asa["cds"][0] == asa["before"][0] == [3.5, 7.5, 11.5]
    assert fewer_errors["sin"][1][0] == 100 * rows["base - sin_216"]["fewer_errors"]
    described = json.loads(Path("after/results.json").read_text())["data"]["BSDS500 test"]["label_folders"]
    assert {"source", "upsampling", "scored_by"} < described["cds_600"].keys()
    assert Path("after/pictures/bsds500_test_published.png").exists()
    evaluate("--out_dir after --overwrite")
    assert not Path("after/pictures/bsds500_test_published.png").exists()


@pytest.mark.slow
@pytest.mark.usefixtures("networks")
def test_the_published_networks_reject_other_data(evaluate, capsys):
    message = "cds has scores only for the unchanged images and annotations of BSDS500 test"
    assert message in fails_with(evaluate, "--compare cds --bsds_split val", capsys)
    edit_annotation()
    assert "not for 101.jpg" in fails_with(evaluate, "--compare cds", capsys)
    Path("labels/cds_216").rename("cds")  # A folder of that name takes precedence.
    assert "base - cds" in evaluate("--compare cds")


def test_the_stored_scores_are_complete_and_small():
    assert published.SCORES.stat().st_size + published.SOURCES.stat().st_size <= 10**6
    with np.load(published.SCORES) as arrays:
        assert [*arrays["spixel_metrics"], *arrays["pair_metrics"]] == list(ALL_METRICS), "score them again"
        assert (len(set(arrays["samples"])), arrays["n_annotations"].sum()) == (200, 1063)
        for network, n_cells in product(published.NETWORKS, published.GRIDS):
            assert arrays[f"{network}_{n_cells}_spixels"][:, 0].mean() == pytest.approx(n_cells, rel=0.07)
            assert 0.94 < arrays[f"{network}_{n_cells}_pairs"][:, 0].mean() < 0.98
