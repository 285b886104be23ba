"""The benchmark of extra channels reports gains over the same model on RGB alone."""

import numpy as np
import pytest
from PIL import Image

from benchmarks import (
    benchmark_extra_channels as benchmark,
    benchmark_predecessor,
    benchmark_stored_flow,
    train_control,
)
from helpers import make_quadrants, translated_frames, write_frames
from lib.checkpoints.weights import load_model, read_checkpoint, shipped_weights
from lib.optflow.settings import choose_flow_settings
from lib.optflow.sources import flows_of_images
from lib.pipeline.preprocessing.flow import check_flow
from lib.segmentation.segmenter import Segmenter

pytestmark = pytest.mark.benchmark


def test_depth_finds_an_object_that_color_does_not_show(tmp_path, capsys):
    for radius in (11, 14):
        is_object = np.hypot(*(np.indices((48, 64)) - 21)) < radius
        maps = {
            "images": np.full((48, 64, 3), 128),
            "extra": 200 - 100 * is_object,
            "labels": 255 * is_object,
        }
        for folder, values in maps.items():
            (tmp_path / folder).mkdir(exist_ok=True)
            Image.fromarray(values.astype(np.uint8)).save(tmp_path / folder / f"{radius}.png")

    results = benchmark.main([f"--folder={tmp_path}", "--binary_masks", "--ablations", "--nspix=4"])

    rgb, depth = results["RGB alone", 4], results["training-free", 4]
    assert depth.accuracy > 0.98
    assert max(rgb.accuracy, results["RGB alone with the guided settings", 4].accuracy) < 0.95
    assert depth.gain == pytest.approx(depth.accuracy - rgb.accuracy)
    assert (rgb.gain, rgb.relative_time, depth.n_scenes) == (0, 1, 2)
    assert f"| {depth.gain:+.4f} ± {depth.gain_error:.4f} |" in capsys.readouterr().out


def test_frames_of_a_video_are_one_sample():
    others = dict.fromkeys(["accuracy", "seconds", "relative_time", *benchmark.REGULARITY_METRICS], 1.0)
    gains = [("bear", 0.0), ("bear", 0.2), ("bear", 0.1), ("car", 0.3)]
    result = benchmark.summarize([{"scene": scene, "gain": gain, **others} for scene, gain in gains])
    assert (result.gain, result.gain_error, result.n_scenes) == pytest.approx((0.2, 0.1, 2))


def test_baseline_of_a_composite_is_its_own_base_model():
    image_rgb, labels = make_quadrants()
    methods = benchmark.list_methods(shipped_weights("composite"), with_flow=True, with_ablations=False)
    sample = benchmark.Sample("a", image_rgb, labels, (np.ones((60, 92, 2)), None))
    expected = Segmenter.from_checkpoint(shipped_weights("base"))(image_rgb, 20).labels
    np.testing.assert_array_equal(methods["RGB alone"].segment(sample, 20), expected)


@pytest.mark.parametrize(("options", "split"), [([], "val.txt"), (["--ablations"], "davis_val.txt")])
def test_ablations_do_not_default_to_the_test_split(tmp_path, monkeypatch, options, split):
    opened = []
    monkeypatch.setattr(benchmark, "read_davis", lambda root, file, weights: opened.append(file.name) or [])
    benchmark.main([f"--davis_root={tmp_path}", *options])
    assert opened == [split]


def test_the_objects_of_davis_2017_stay_apart(davis_root):
    samples = benchmark.read_davis(davis_root, davis_root / "both.txt")
    labels = {sample.scene: np.unique(sample.gt_labels).tolist() for sample in samples}
    assert labels == {"car": [0, 1], "dogs": [0, 1, 2]}


@pytest.mark.parametrize("model", ["fast_flow", "composite"])
def test_the_flow_is_that_of_inference(tmp_path, model):
    files, weights = write_frames(tmp_path / "clip", translated_frames(3, 1, 2)), shipped_weights(model)
    settings = choose_flow_settings(load_model(weights).model)
    for idx, inferred in enumerate(flows_of_images(files, settings)):
        sample = benchmark.read_frame("clip", files, idx, None, weights)
        shape = sample.image_rgb.shape[:2]
        np.testing.assert_array_equal(check_flow(sample.flow, shape), inferred.read(shape).channels)


def test_the_control_trains_on_pasted_objects_without_flow(davis_root, bsds_root, tmp_path):
    data = [
        f"--davis_root={davis_root}",
        f"--davis_train_split={davis_root}/both.txt",
        f"--bsds_root={bsds_root}",
    ]
    run = train_control.main([*data, f"--out_dir={tmp_path}/log", "--train_iter=1"])
    assert load_model(tmp_path / "log/best_model.pth").model.n_extra_channels == 0
    crops = run.tasks[0].crops(run.data.train_set)
    assert max(crops[idx]["gt_labels"].max() for idx in range(48)) > 2  # The videos have at most two objects.
    train_control.main([*data, f"--out_dir={tmp_path}/log", "--train_iter=2", "--resume=auto"])
    assert read_checkpoint(tmp_path / "log/last_model.pth")["step"] == 2


def test_fast_flow_gets_as_many_superpixels_as_the_predecessor_has_produced(davis_root):
    theirs = Segmenter.from_checkpoint("composite", fine_factor=1)
    sample = next(benchmark.read_davis(davis_root, davis_root / "both.txt"))
    (row,) = benchmark_predecessor.compare(theirs, [sample], 23)
    assert row["superpixels"] == theirs(sample.image_rgb, 23, flow=sample.flow).n_measured != 23


def test_the_predecessor_gets_its_best_scales_at_the_wanted_number(monkeypatch):
    def compare(theirs, samples, n_spixels):
        gap = abs(theirs.scales.pos_scale - 10) + abs(theirs.scales.extra_scale - 1.5)
        yield {"gain": gap, "superpixels": 2 * n_spixels}

    monkeypatch.setattr(benchmark_predecessor, "compare", compare)
    tuned, n_requested = benchmark_predecessor.tune(shipped_weights("composite"), [], 50)
    assert (tuned.scales.pos_scale, tuned.scales.extra_scale, n_requested) == (10, 1.5, 25)


def test_stored_flow_reaches_the_predecessor_and_the_comparison_with_dis(tmp_path):
    is_object = np.hypot(*(np.indices((64, 96)) - 30)) < 17
    frames, masks = (tmp_path / name / "480p/disk" for name in ("JPEGImages", "Annotations"))
    for folder in (frames, masks, tmp_path / "flow/disk"):
        folder.mkdir(parents=True)
    for idx in range(3):  # The object is invisible, so only the stored flow reveals it.
        Image.new("RGB", (96, 64), "gray").save(frames / f"{idx}.jpg")
        Image.fromarray(is_object).save(masks / f"{idx}.png")
        np.save(tmp_path / f"flow/disk/{idx}.npy", np.float32([4, 0]) * is_object[..., None])
    (tmp_path / "split.txt").write_text("disk")
    samples = list(
        benchmark.read_davis(tmp_path, tmp_path / "split.txt", n_frames=1, flow_folder=tmp_path / "flow")
    )

    (row,) = benchmark_stored_flow.compare(Segmenter.from_checkpoint("fast"), samples, [6])
    assert row["stored"] > 0.9 > 0.6 > row["DIS"]
    (row,) = benchmark_predecessor.compare(Segmenter.from_checkpoint("fast"), samples, 6)
    assert row["their IoU"] > 0.9 > 0.6 > row["our IoU"]
