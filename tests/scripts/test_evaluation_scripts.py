"""Evaluation scripts, end to end."""

import csv
import json
import re
import tempfile

import numpy as np
import pytest
from PIL import Image

import eval_base_model
import eval_optflow_composite_model
from helpers import fails_with, make_quadrants
from lib.checkpoints.weights import file_sha256, shipped_weights
from lib.evaluation.printing import MAIN_METRICS
from lib.metrics.definitions import REPORTED_METRICS, score_label_maps
from lib.optflow.archive import write_flow_archive
from lib.segmentation.segmenter import Segmenter


@pytest.fixture
def base_argv(bsds_root, base_weights):
    argv = [f"--bsds_root={bsds_root}", f"--base_model_weights={base_weights}"]
    return [*argv, "--nworkers=0", "--device=cpu"]


def test_the_weak_slic_names_the_tuned_one(base_argv, caplog):
    caplog.set_level("INFO")
    rows = eval_base_model.main([*base_argv, "--nspix=24", "--compare", "slic", "tuned-slic"])["BSDS500 test"]
    assert [row["method"] for row in rows] == ["base", "slic", "tuned-slic"]
    assert caplog.messages.count("slic is a weak baseline; --compare tuned-slic is more accurate") == 1
    assert caplog.messages[-1].startswith("BSDS500 test, tuned-slic: ASA 0.")


def test_several_methods_side_by_side(base_argv, base_weights, tmp_path, caplog):
    caplog.set_level("INFO")
    other = tmp_path / "other.pth"
    other.write_bytes(base_weights.read_bytes())
    argv = [*base_argv, "--nspix=24", "--niter=2", f"--out_dir={tmp_path / 'results'}"]
    argv += ["--compare", "slic", "ssn_pix", "grid", str(other), f"anchor={other}"]
    rows = {row["method"]: row for row in eval_base_model.main(argv)["BSDS500 test"]}
    assert list(rows) == ["base", "slic", "ssn_pix", "grid", "other", "anchor"]
    assert rows["base"]["asa"] == rows["other"]["asa"] == rows["anchor"]["asa"] != rows["grid"]["asa"]
    table = re.search(r"^\| method .*$", caplog.text, re.M)[0]
    expected = "method requested measured ASA ± BR CO mIoU tiny rims EV s/image"
    assert table.replace("|", " ").split() == expected.split()
    last = r"BSDS500 test, anchor: ASA 0\.\d{4} mIoU 0\.\d{4} superpixels 24.0 \(2 images, 4 pairs\)"
    assert re.fullmatch(last, caplog.messages[-1])
    record = json.loads((tmp_path / "results/run.json").read_text())["methods"]["anchor"]
    assert (record["sha256"], record["n_iter"]) == (file_sha256(other), 2)  # the file says 3


def test_result_files_name_the_checkpoint(base_argv, base_weights, tmp_path):
    argv = ["--base_model_weights=fast", "--compare", "grid", f"mine={base_weights}", "--nspix=24"]
    eval_base_model.main([*base_argv, *argv, "--metrics=asa", f"--out_dir={tmp_path}"])
    expected = {"base": "fast", "grid": "", "mine": str(base_weights)}
    with open(tmp_path / "summary.csv") as file:
        assert {row["method"]: row["model"] for row in csv.DictReader(file)} == expected
    summaries = json.loads((tmp_path / "results.json").read_text())["summaries"]
    assert {row["method"]: row["model"] or "" for row in summaries} == expected
    assert not re.search(r"^\| base ", (tmp_path / "summary.md").read_text(), re.MULTILINE)


def test_csv_files_keep_their_columns_without_a_pretrained_model(base_argv, base_weights, tmp_path):
    eval_base_model.main([*base_argv, "--nspix=24", "--metrics=asa", f"--out_dir={tmp_path}"])
    assert "model" not in (tmp_path / "summary.csv").read_text().splitlines()[0]
    assert json.loads((tmp_path / "results.json").read_text())["summaries"][0]["model"] == str(base_weights)


@pytest.mark.parametrize(("seconds", "n_lines"), [(60, 0), (0, 1)])
def test_progress_is_logged_without_a_terminal(seconds, n_lines, base_argv, monkeypatch, caplog):
    caplog.set_level("INFO")
    monkeypatch.setattr("lib.evaluation.progress.LOG_SECONDS", seconds)
    eval_base_model.main([*base_argv, "--nspix=24", "--metrics=asa"])
    assert len(re.findall(r"BSDS500 test: image \d of 2, ETA 0:00:", caplog.text)) == n_lines


def test_the_table_names_the_model_and_the_files_keep_its_key(base_argv, tmp_path, caplog):
    caplog.set_level("INFO")
    argv = ["--base_model_weights=base", "--compare=grid", "--nspix=24", "--metrics=asa"]
    eval_base_model.main([*base_argv, *argv, f"--out_dir={tmp_path / 'o'}"])
    assert re.findall(r"BSDS500 test, (\w+): ASA", caplog.text) == ["base", "grid"]
    for text, name in ((caplog.text, "base"), ((tmp_path / "o/summary.md").read_text(), "base")):
        assert set(re.findall(r"^\| (\w+) ", text, re.MULTILINE)) == {"method", name, "grid"}


@pytest.mark.slow
@pytest.mark.parametrize("newer", [{"tiny_fraction", "rim_fraction"}, {"rim_fraction"}], ids=len)
def test_resumed_run_keeps_its_metrics(bsds_root, tmp_path, newer):
    argv = [f"--bsds_root={bsds_root}", "--nspix=24", "--nworkers=0", f"--out_dir={tmp_path / 'o'}"]
    metrics = [name for name in REPORTED_METRICS if name not in newer]
    ((whole,),) = eval_base_model.main([*argv, "--metrics", *metrics]).values()
    journal = tmp_path / "o/scores.jsonl"
    journal.write_text("".join(journal.read_text().splitlines(keepends=True)[:-1]))
    ((resumed,),) = eval_base_model.main([*argv, "--resume"]).values()
    assert resumed | {"seconds": None} == whole | {"seconds": None}
    assert set(MAIN_METRICS) - set(resumed) == newer


def test_weights_are_named_and_those_of_a_training_are_not_forgotten(
    base_argv, base_weights, tmp_path, monkeypatch, caplog
):
    """Whoever trains into `log` may expect that the evaluation takes the result."""
    caplog.set_level("INFO")
    monkeypatch.chdir(tmp_path)
    (tmp_path / "log").mkdir()
    (tmp_path / "log/best_model.pth").write_bytes(base_weights.read_bytes())
    warning = "log/best_model.pth, from a training run, is not evaluated"
    eval_base_model.main([*base_argv, "--nspix=24", "--metrics=asa"])
    assert "evaluating base.pth" in caplog.text
    assert warning in caplog.text
    caplog.clear()
    eval_base_model.main([*base_argv, "--nspix=24", "--base_model_weights=log/best_model.pth"])
    assert "evaluating log/best_model.pth" in caplog.text
    assert warning not in caplog.text


@pytest.mark.slow
def test_limit_metrics_and_resume(base_argv, bsds_root, davis_root, tmp_path, capsys):
    argv = [*base_argv, f"--davis_root={davis_root}", f"--davis_split={davis_root / 'both.txt'}"]
    argv += [f"--out_dir={tmp_path / 'o'}", "--nspix=24", "--metrics", "src", "asa", "--limit=1"]
    eval_base_model.main(argv)
    with (tmp_path / "o/scores.csv").open() as file:
        rows = list(csv.DictReader(file))
    names = [("BSDS500 test", "100"), ("BSDS500 test", "100"), ("DAVIS both.txt", "car/00000")]
    assert [(row["dataset"], row["image"]) for row in rows] == names
    assert list(rows[0])[-3:] == ["n_spixels", "src", "asa"]
    eval_base_model.main([*argv, "--resume"])
    Image.fromarray(make_quadrants()[0][::-1]).save(
        bsds_root / "BSDS500/data/images/test/100.jpg", quality=50
    )
    error = fails_with(eval_base_model.main, [*argv, "--resume"], capsys)
    assert "the files of BSDS500 test have changed" in error


def test_composite_beside_its_base(
    davis_root, optflow_folder, base_weights, composite_weights, tmp_path, caplog, capsys
):
    caplog.set_level("INFO")
    argv = [f"--davis_root={davis_root}", f"--davis_split={davis_root / 'both.txt'}", "--nspix=24"]
    argv += [f"--davis_optflow_folder={optflow_folder}", f"--comp_model_weights={composite_weights}"]
    argv += [f"--base_model_weights={base_weights}", "--nworkers=0", "--device=cpu", "--max_frames=1"]
    written = ["--eval_on_davis", "True", f"--out_dir={tmp_path / 'o'}"]
    (rows,) = eval_optflow_composite_model.main([*argv, *written]).values()
    assert (tmp_path / "o/pictures/davis_both_comparison.png").exists()
    assert {row["method"]: row["images"] for row in rows} == {"training_free": 2, "base": 2, "composite": 2}
    assert re.findall(r"(\w+)(?:\.pth)? +\| +24 \| +24", caplog.text, re.MULTILINE) == [
        "base",
        "training_free",
        "composite",
    ]
    assert re.findall(r"both.txt, (\w+): ASA", caplog.text)[-2:] == ["base", "composite"]
    assert f"evaluating {composite_weights}, under the key composite" in caplog.text
    error = fails_with(eval_optflow_composite_model.main, [*argv, "--eval_on_davis=False"], capsys)
    assert "no dataset to evaluate" in error


@pytest.fixture
def flow_argv(davis_root, optflow_folder):
    """Options that score one frame of each video. The last one is only for the composite script."""
    argv = [f"--davis_root={davis_root}", f"--davis_split={davis_root / 'both.txt'}", "--max_frames=1"]
    argv += ["--nspix=24", "--metrics=compactness", "--nworkers=0", "--device=cpu"]
    return [*argv, f"--davis_optflow_folder={optflow_folder}"]


def scores_of(script, argv, metric="compactness"):
    (rows,) = script.main(argv).values()
    return {row["method"]: row[metric] for row in rows}


@pytest.mark.slow
def test_composite_is_compared_with_its_own_base(flow_argv, composite_weights, base_weights, caplog):
    """The pretrained base has a boundary detector and its own settings. The other one is not on file."""
    for composite, base in {"fast_flow": "fast", composite_weights: base_weights}.items():
        scores = scores_of(eval_optflow_composite_model, [*flow_argv, f"--comp_model_weights={composite}"])
        expected = scores_of(eval_base_model, [*flow_argv[:-1], f"--base_model_weights={base}"])
        assert scores["base"] == expected["base"]
    assert "differs from the RGB part" not in caplog.text


@pytest.mark.slow
def test_training_free_mode_takes_dataset_flow_as_flow(flow_argv, davis_root, optflow_folder):
    rows, cols = np.mgrid[:60, :92]
    flow = np.where(np.hypot(rows - 22, cols - 30)[..., None] < 13, np.float32([2, 5, -2, -5]), 0)
    write_flow_archive(optflow_folder / "optflow_gma_car.h5", np.stack([flow, flow]), {})
    argv = [*flow_argv, "--limit=1", "--comp_model_weights=fast_flow"]
    scores = scores_of(eval_optflow_composite_model, argv)
    image_rgb = np.array(Image.open(davis_root / "DAVIS/JPEGImages/480p/car/00000.jpg"))
    labels = Segmenter.from_checkpoint(shipped_weights("fast"))(image_rgb, 24, flow=flow[..., 1::-1]).labels
    (expected,) = score_label_maps([labels], image_rgb, [], ["compactness"])
    assert scores["training_free"] == expected.spixels["compactness"] != scores["base"]


@pytest.mark.slow
def test_named_base_is_used_and_resumed(flow_argv, tmp_path, caplog):
    caplog.set_level("INFO")
    argv = [*flow_argv, f"--out_dir={tmp_path / 'o'}"]
    models = ["--base_model_weights=base", "--comp_model_weights=fast_flow"]
    scores = scores_of(eval_optflow_composite_model, [*argv, *models])
    assert f"{shipped_weights('base')} differs from the RGB part" in caplog.text
    assert scores_of(eval_optflow_composite_model, [*argv, *models, "--resume"]) == scores


@pytest.fixture
def depth_argv(tmp_path, monkeypatch):
    """Options that score a gray image with a disk that only the depth shows, and a void margin."""
    monkeypatch.chdir(tmp_path)
    rows, cols = np.mgrid[:60, :92]
    labels = np.uint8(np.hypot(rows - 27, cols - 50) < 19)
    for name in ("images", "depth"):
        (tmp_path / name).mkdir()
    np.save("depth/a.npy", np.float32(3 - labels + rows / 100))
    labels[:, :9] = 255
    Image.new("RGB", (92, 60), "gray").save("images/a.bmp")
    Image.fromarray(labels).save("images/a.png")
    return ["--data_root=images", "--ignore_label=255", "--extra=depth", "--nspix=12", "--nworkers=0"]


@pytest.mark.slow
@pytest.mark.parametrize("script", [eval_base_model, eval_optflow_composite_model])
def test_training_free_mode_next_to_rgb_alone(script, depth_argv):
    scores = scores_of(script, [*depth_argv, "--compare", f"rgb={shipped_weights()}"], "asa")
    assert list(scores) == ["base", "training_free", "rgb"]
    assert scores["training_free"] > scores["base"] == scores["rgb"]

    image, truth = np.array(Image.open("images/a.bmp")), np.array(Image.open("images/a.png"))
    segmenter = Segmenter.from_checkpoint(shipped_weights())
    for method, extra in {"base": None, "training_free": np.load("depth/a.npy")}.items():
        labels = segmenter(image, 12, extra=extra).labels
        n_right = sum(
            np.bincount(truth[(labels == idx) & (truth != 255)], minlength=1).max() for idx in range(12)
        )
        assert scores[method] == pytest.approx(n_right / (truth != 255).sum())

    unweighted = scores_of(script, [*depth_argv, "--extra_weight=0"], "asa")
    assert unweighted["training_free"] == unweighted["base"] == scores["base"]


def test_evaluation_without_a_folder_leaves_no_files(base_argv, tmp_path, monkeypatch):
    temporary = tmp_path / "temporary"
    temporary.mkdir()
    monkeypatch.setattr(tempfile, "tempdir", str(temporary))
    eval_base_model.main([*base_argv, "--nspix=24", "--limit=1"])
    assert not [path for path in temporary.rglob("*") if path.is_file()]


@pytest.mark.parametrize(
    ("argv", "expected"),
    [
        (["--metrics", "accuracy"], "accuracy.*n_spixels"),
        (["--compare", "turbo"], "--compare turbo: .*slic, seeds, grid, ssn_pix"),
        (["--compare", "no.pth"], "no.pth"),
        (["--compare", "grid", "grid"], "two methods are named grid"),
        (["--compare", "a|b={weights}"], r"--compare a\|b={weights}: "),
        (["--compare", "composite={composite}"], "{composite} .*composite .*base"),
        (["--resume"], "--resume .*--out_dir"),
        (["--out_dir={tmp}/o", "--overwrite", "--resume"], "not allowed with argument"),
        (["--nspix", "24", "0"], "argument --nspix: .*'0'"),
        (["--nspix", "24", "9999"], "--nspix 9999 .*5520 pixels of 100"),
        (["--extra_weight=2"], "--extra_weight needs --extra"),
        (["--extra=depth"], "only --data_root can have extra channels"),
        (["--max_frames=2"], "--max_frames needs --davis_root"),
        (["--video_metrics"], "--bsds_root cannot be used with --video_metrics"),
    ],
)
def test_bad_options(base_argv, base_weights, composite_weights, tmp_path, capsys, argv, expected):
    names = {"weights": base_weights, "composite": composite_weights, "tmp": tmp_path}
    error = fails_with(eval_base_model.main, [*base_argv, *(text.format(**names) for text in argv)], capsys)
    assert re.search(expected.format(**names), error)


def test_scribbles_are_not_scored_as_complete_masks(tmp_path, capsys):
    image_rgb = make_quadrants(120, 160)[0]
    strokes = np.zeros((120, 160), np.uint8)
    strokes[20:22, 10:60], strokes[90:92, 100:150] = 1, 2
    noisy = image_rgb + np.random.default_rng(0).normal(0, 5, image_rgb.shape)
    for folder, pixels in ("images", np.uint8(noisy.clip(0, 255))), ("masks", strokes):
        (tmp_path / folder).mkdir()
        Image.fromarray(pixels).save(tmp_path / folder / "a.png")
    argv = [f"--data_root={tmp_path}", "--base_model_weights=none", "--nspix=12", "--metrics=asa"]
    assert "give --ignore_label 0" in fails_with(eval_base_model.main, argv, capsys)
    ((row,),) = eval_base_model.main([*argv, "--ignore_label=0"]).values()
    assert row["asa"] == 1
