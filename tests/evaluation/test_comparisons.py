"""An evaluation tells whether a change helped: paired differences, extensions, and shared networks."""

import csv
import json
import re
import threading
from collections import Counter, defaultdict
from pathlib import Path
from unittest.mock import patch

import numpy as np
import pytest
import torch
from scipy import stats

import eval_base_model
import eval_optflow_composite_model
from helpers import fails_with
from lib.checkpoints.weights import load_model
from lib.datasets.base import FileDataset
from lib.datasets.bsds import BSDSDataset
from lib.evaluation import evaluate, figures, scoring
from lib.evaluation.comparisons import Comparison, collect_runs
from lib.evaluation.methods import BASELINES, FunctionMethod, NetworkMethod, list_runs
from lib.evaluation.tables import standard_error
from lib.metrics import score_label_maps
from lib.networks.detector import ContourNetwork
from lib.networks.unet import UNetExtractor
from lib.runtime import reuse
from lib.segmentation import stages
from lib.segmentation.segmenter import Segmenter


@pytest.fixture
def argv(bsds_root, base_weights, tmp_path, monkeypatch, caplog):
    monkeypatch.chdir(tmp_path)
    caplog.set_level("INFO")
    data = [f"--bsds_root={bsds_root}", "--bsds_split=train", "--base_model_weights=base.pth"]
    return [*data, "--device=cpu", "--metrics", "asa", "ue_np", "size_spread"]


@pytest.fixture
def flow_argv(davis_root, optflow_folder, tmp_path):
    data = [f"--davis_root={davis_root}", f"--davis_split={davis_root / 'both.txt'}"]
    return [*data, f"--davis_optflow_folder={optflow_folder}", "--device=cpu", f"--out_dir={tmp_path / 'o'}"]


def read_rows(path):
    with open(path) as file:
        return list(csv.DictReader(file))


def check_with_scipy(difference, scores, metric, sign, sample_of):
    """Compare a row of comparisons.csv with a paired t-test on the rows of scores.csv."""
    samples = []
    for method in difference["method"].split(" - "):
        by_sample = defaultdict(list)
        for row in scores:
            if (row["method"], row["requested"]) == (method, difference["requested"]):
                by_sample[sample_of(row)].append(float(row[metric]))
        samples.append(np.array([np.mean(each) for each in by_sample.values()]))
    ours, theirs = samples
    assert float(difference[metric]) == pytest.approx(np.mean(ours - theirs))
    assert float(difference[f"{metric}_error"]) == pytest.approx(stats.sem(ours - theirs))
    assert int(difference[f"{metric}_improved"]) == np.sum(sign * ours > sign * theirs)
    assert int(difference["samples"]) == len(ours)


def test_paired_errors_over_images_are_those_of_scipy(argv, caplog):
    eval_base_model.main([*argv, "--nspix", "6", "24", "--compare", "grid", "ssn_pix", "--out_dir=o"])
    differences, scores = read_rows("o/comparisons.csv"), read_rows("o/scores.csv")
    expected = [(f"base - {name}", count) for count in ("6", "24") for name in ("grid", "ssn_pix")]
    assert [(row["method"], row["requested"]) for row in differences] == expected
    for row in differences:
        check_with_scipy(row, scores, "asa", 1, lambda row: row["image"])
        check_with_scipy(row, scores, "ue_np", -1, lambda row: row["image"])
        assert "size_spread_improved" not in row
    asa, error = (float(differences[0][name]) for name in ("asa", "asa_error"))
    assert re.search(rf"base.pth - grid .* {re.escape(f'{asa:+.4f} | {error:.4f} |')} +4/4", caplog.text)
    assert "base.pth - grid" in Path("o/summary.md").read_text()


@pytest.mark.parametrize("lengths", [20 * [10], range(2, 100, 5), [60] + 19 * [3], [100, 100] + 18 * [3]])
@pytest.mark.parametrize("frame_noise", [0, 1])
def test_two_standard_errors_rarely_find_a_difference_that_does_not_exist(lengths, frame_noise):
    rng, videos = np.random.default_rng(0), np.repeat(np.arange(20), lengths)
    trials = rng.normal(size=(1000, 20))[:, videos] + rng.normal(0, frame_noise, (1000, len(videos)))
    rate = np.mean([abs(each.mean()) > 2 * standard_error(each, videos) for each in trials])
    assert 0.01 < rate < 0.075  # The t-test has 0.06 for 20 equal videos.


def test_a_long_video_weighs_as_much_in_the_error_as_in_the_mean():
    videos = list("aaaabc")

    def run(method, values):
        row = {"dataset": "x", "method": method, "requested": 2, "pos_scale": None}
        return [{**row, "image": str(idx), "asa": asa} for idx, asa in enumerate(values)]

    dataset = FileDataset()
    with patch.object(FileDataset, "sequence_keys", videos):
        runs = collect_runs(run("a", [0.9] * 4 + [0.3, 0.3]) + run("b", [0.3] * 6), dataset, seconds=[1, 1])
    difference = Comparison(*runs).to_row()
    error = np.std([0.6, 0, 0], ddof=1) * np.linalg.norm([4 / 6, 1 / 6, 1 / 6])
    assert [difference[name] for name in ("asa", "asa_error", "asa_improved")] == pytest.approx(
        [0.4, error, 1]
    )
    assert [runs[0].means[name] for name in ("asa", "asa_error")] == pytest.approx([0.7, error])


def test_a_composite_is_paired_over_videos(flow_argv, tmp_path, caplog):
    caplog.set_level("INFO")
    eval_optflow_composite_model.main([*flow_argv, "--nspix=6", "--compare=grid", "--metrics=asa"])
    differences, scores = (read_rows(tmp_path / "o" / name) for name in ("comparisons.csv", "scores.csv"))
    others = "training_free", "base", "grid"
    assert [row["method"] for row in differences] == [f"composite - {name}" for name in others]
    for row in differences:
        check_with_scipy(row, scores, "asa", 1, lambda row: row["image"].partition("/")[0])
    assert "Paired differences over videos" in caplog.text


@pytest.mark.slow
def test_video_metrics_are_paired_too(flow_argv, tmp_path):
    argv = [each for each in flow_argv if "optflow" not in each]
    eval_base_model.main([*argv, "--video_metrics", "--nspix=6", "--compare=grid"])
    differences = read_rows(tmp_path / "o/video_comparisons.csv")
    assert [row["method"] for row in differences] == ["base_tracked - base", "base_tracked - grid"]
    scores = [row for row in read_rows(tmp_path / "o/video_summary.csv") if row["video"]]
    for row in differences:
        check_with_scipy(row, scores, "ue3d", -1, lambda row: row["video"])


@pytest.mark.slow
def test_a_sweep_is_paired_at_the_same_position_scale(argv):
    sweep = ["--nspix=6", "--pos_scale", "1", "40", "--compare", "same=base.pth", "grid", "--out_dir=o"]
    eval_base_model.main([*argv, *sweep])
    differences = read_rows("o/comparisons.csv")
    assert [row["pos_scale"] for row in differences] == ["1.0", "1.0", "40.0", "40.0"]
    assert {(row["asa"], row["asa_improved"]) for row in differences[::2]} == {("0.0", "0")}


@pytest.mark.slow
def test_a_checkpoint_has_one_name_in_tables_and_figures(argv, base_weights, monkeypatch, caplog):
    Path("old").mkdir()
    Path("old/best.pth").write_bytes(base_weights.read_bytes())
    Path("theirs").mkdir()
    np.save("theirs/100.npy", np.indices((60, 92))[1] // 10)
    drawn = {}
    monkeypatch.setattr(figures, "draw_sheet", lambda rows, caption: drawn.update(rows=rows))
    monkeypatch.setattr(figures, "plot_curves", lambda panels, **labels: drawn.update(curves=panels))
    monkeypatch.setattr(figures, "save_figure", lambda *arguments, **options: None)
    eval_base_model.main([*argv, "--nspix", "6", "12", "--compare", "old/best.pth", "theirs", "--out_dir=o"])
    names = {"base.pth", "old/best.pth"}
    assert {title for _, panels in drawn["rows"] for title in panels} - {"theirs"} == {"ground truth", *names}
    assert set(*map(tuple, drawn["curves"].values())) == names
    cells = re.findall(r"^\| (\w.*?) +\|", caplog.text, re.MULTILINE)
    assert {name for cell in cells for name in re.split("@| - ", cell)} == {"method", "theirs", *names}


def test_the_evaluated_models_can_be_named(flow_argv, base_weights, composite_weights, tmp_path, monkeypatch):
    drawn = {}
    monkeypatch.setattr(figures, "draw_sheet", lambda rows, caption: drawn.update(rows[0][1]))
    monkeypatch.setattr(figures, "save_figure", lambda *arguments, **options: None)
    ours = composite_weights.rename(tmp_path / "ours.pth")
    models = [f"--base_model_weights=rgb={base_weights}", f"--comp_model_weights=ours={ours}"]
    eval_optflow_composite_model.main([*flow_argv, *models, "--nspix=6", "--metrics=asa", "--limit=1"])
    assert list(drawn) == ["ground truth", "optical flow", "rgb", "rgb, training_free", "ours"]
    differences = read_rows(tmp_path / "o/comparisons.csv")
    assert [row["method"] for row in differences] == ["ours - rgb", "ours - training_free"]


def test_a_path_may_contain_an_equals_sign(argv, base_weights, capsys):
    base_weights.rename("lr=0.1.pth")
    (rows,) = eval_base_model.main([*argv, "--nspix=6", "--base_model_weights=lr=0.1.pth"]).values()
    assert [(row["method"], row["model"]) for row in rows] == [("base", "lr=0.1.pth")]
    named = [*argv, "--base_model_weights=grid=lr=0.1.pth", "--compare=grid"]
    assert "two methods are named grid" in fails_with(eval_base_model.main, named, capsys)


@pytest.mark.slow
def test_an_extended_evaluation_equals_a_single_run(argv, monkeypatch):
    Path("theirs").mkdir()
    np.save("theirs/101.npy", np.indices((60, 92))[1] // 10)
    whole = ["--nspix", "6", "24", "--compare", "ssn_pix", "theirs", "grid"]
    eval_base_model.main([*argv, *whole, "--out_dir=whole"])
    eval_base_model.main([*argv, "--nspix=24", "--compare=grid", "--out_dir=parts"])

    computed, segment_image = Counter(), scoring.segment_image

    def count_runs(image, runs, cache):
        computed.update((method.name, setting.n_spixels) for method, setting in runs)
        return segment_image(image, runs, cache)

    monkeypatch.setattr(scoring, "segment_image", count_runs)
    for _ in range(2):  # The second call finds everything.
        eval_base_model.main([*argv, *whole, "--out_dir=parts", "--resume"])
    expected = dict.fromkeys([("base", 6), ("grid", 6), ("ssn_pix", 6), ("ssn_pix", 24)], 4)
    assert computed == expected | {(name, None): 1 for name in ("theirs", "base@theirs", "ssn_pix@theirs")}
    for name in ("scores.csv", "comparisons.csv", "summary.csv"):
        single, extended = (
            [{**row, "seconds": bool(row.get("seconds"))} for row in read_rows(f"{folder}/{name}")]
            for folder in ("whole", "parts")
        )
        assert extended == single
    assert json.loads(Path("parts/run.json").read_text())["requested"] == [6, 24]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        (["--nspix=24"], "also has mine"),
        (["--nspix=6", "--compare=mine=base.pth"], "also has 24 superpixels"),
        (["--nspix=24", "--compare=mine=base.pth", "--niter=9"], "methods.base.n_iter is 3, not 9"),
        (["--nspix=24", "--compare=mine=base.pth", "--no_boundary_map"], "no_boundary_map is False"),
        (["--nspix=24", "--compare=mine=base.pth", "--limit=2"], "images is 4, not 2"),
    ],
)
def test_an_extension_neither_drops_nor_mixes_scores(argv, changes, expected, capsys):
    eval_base_model.main([*argv, "--nspix=24", "--compare=mine=base.pth", "--out_dir=o"])
    before = {path: path.read_bytes() for path in Path("o").rglob("*.*")}
    assert expected in fails_with(eval_base_model.main, [*argv, *changes, "--out_dir=o", "--resume"], capsys)
    assert {path: path.read_bytes() for path in Path("o").rglob("*.*")} == before


@pytest.mark.slow
def test_without_the_boundary_map_a_model_has_the_scores_of_its_features(bsds_root):
    argv = [f"--bsds_root={bsds_root}", "--nspix=12", "--metrics=compactness", "--compare=fast"]
    (rows,) = eval_base_model.main([*argv, "--no_boundary_map"]).values()
    (with_map,) = eval_base_model.main(argv).values()
    fast, values = load_model("fast"), []
    segmenter = Segmenter(fast.model.without_contours(), fast.scales, merging=fast.merging)
    for image in BSDSDataset(bsds_root, "test"):
        labels = segmenter(image.image_rgb, 12).labels
        values.append(
            score_label_maps([labels], image.image_rgb, [], ["compactness"])[0].spixels["compactness"]
        )
    assert [row["compactness"] for row in rows] == pytest.approx(2 * [np.mean(values)])
    assert with_map[0]["compactness"] != rows[0]["compactness"]


@pytest.mark.slow
def test_a_composite_merges_without_any_boundary_map(flow_argv, monkeypatch):
    graphs, merge = [], stages.merge

    def note_maps(maps, *arguments):
        graphs.append((maps.contours, maps.extra_contours, maps.embedding is not None))
        return merge(maps, *arguments)

    monkeypatch.setattr(stages, "merge", note_maps)
    argv = [each for each in flow_argv if "optflow" not in each]
    eval_optflow_composite_model.main([*argv, "--nspix=6", "--metrics=asa", "--no_boundary_map"])
    assert set(graphs) == {(None, None, False), (None, None, True)}


@pytest.mark.slow
def test_the_detector_runs_once_per_image(flow_argv, monkeypatch):
    calls = Counter()

    def count(network, method):
        original = getattr(network, method)
        monkeypatch.setattr(network, method, lambda *inputs: calls.update([network]) or original(*inputs))

    count(ContourNetwork, "_encode")
    count(UNetExtractor, "forward")
    argv = [*flow_argv[:2], "--device=cpu", "--nspix", "6", "12", "--limit=2"]
    (shared,) = eval_optflow_composite_model.main(argv).values()
    assert calls == {ContourNetwork: 2, UNetExtractor: 2 * 2 * 3}  # for each image, count and method

    monkeypatch.setattr(reuse, "_MAX_BYTES", 0)
    (separate,) = eval_optflow_composite_model.main(argv).values()
    assert calls[ContourNetwork] == 2 + 2 * 2 * 3
    np.testing.assert_equal(*([{**row, "seconds": 0} for row in rows] for rows in (shared, separate)))


def test_only_equal_networks_share_their_outputs():
    first, equal, other, strided = (torch.nn.Conv2d(1, 1, 1, stride) for stride in (1, 1, 1, 2))
    for network in (equal, strided):
        network.load_state_dict(first.state_dict())
    image = torch.rand(1, 1, 4, 4)
    with reuse.NetworkCache().for_image():
        output = reuse.run_once(first, image)
        assert reuse.run_once(equal, image.clone()) is output
        for network, values in ((other, image), (strided, image), (first, image + 1)):
            assert reuse.run_once(network, values).equal(network(values))
    assert reuse.run_once(first, image) is not output


def test_the_time_of_a_method_includes_the_networks_that_it_shares(bsds_root, monkeypatch):
    clock, detect = [0.0], ContourNetwork.detect

    def take_a_second(*inputs):
        clock[0] += 1
        return detect(*inputs)

    monkeypatch.setattr(ContourNetwork, "detect", take_a_second)
    monkeypatch.setattr("time.perf_counter", lambda: clock[0])
    runs = list_runs([NetworkMethod(name, Segmenter.from_checkpoint()) for name in "ab"], [6])
    entries = list(scoring.score_images(runs, BSDSDataset(bsds_root, "test"), [], title="", n_timed=2))
    assert (scoring.median_seconds(entries), clock) == ([1, 1], [2])


@pytest.mark.parametrize("is_thread_safe", [True, False])
def test_images_run_in_threads_if_all_methods_allow_it(argv, is_thread_safe, monkeypatch):
    threads = set()

    def label(image_rgb, n_spixels):
        threads.add(threading.current_thread())
        return np.indices(image_rgb.shape[:2])[1] // 10

    monkeypatch.setitem(BASELINES, "grid", FunctionMethod("grid", label, {}, is_thread_safe=is_thread_safe))
    monkeypatch.setattr(evaluate, "N_TIMED_IMAGES", 1)
    monkeypatch.setattr(scoring, "count_threads", lambda device, n_pixels: 3)
    argv += ["--nspix=6", "--compare=grid"]
    (serial,) = eval_base_model.main([*argv, "--nworkers=1"]).values()
    assert threads == {threading.main_thread()}
    (parallel,) = eval_base_model.main(argv).values()
    assert (len(threads) > 1) == is_thread_safe
    assert [row["asa"] for row in parallel] == [row["asa"] for row in serial]
