"""The search finds better settings for a baseline, without raising its number of superpixels."""

import numpy as np
import pytest

from benchmarks import tune_baselines
from benchmarks.baselines import FELZENSZWALB, SLIC_3D
from benchmarks.scoring import measure_metric, score_slic_3d
from lib.datasets.base import SegmentedImage
from lib.evaluation.methods import TUNED_SLIC
from lib.files.images import read_image
from scenes import make_clip

pytestmark = pytest.mark.benchmark

START = {"compactness": 20, "sigma": 1}


def test_the_search_reaches_distant_settings():
    def measure(settings):
        return 10, -abs(settings["compactness"] - 2.5) - abs(settings["sigma"] - 8)

    assert tune_baselines.search(measure, START, 10) == {"compactness": 2.5, "sigma": 8}


def test_a_baseline_cannot_win_with_more_superpixels():
    def measure(settings):
        return (12 if settings["sigma"] > 2 else 10), settings["sigma"]

    assert tune_baselines.search(measure, START, 10)["sigma"] == 2


def test_a_gain_within_the_noise_keeps_the_settings():
    assert tune_baselines.search(lambda settings: (10, 1e-4 * settings["sigma"]), START, 10) == START


@pytest.mark.parametrize("method", [TUNED_SLIC, FELZENSZWALB])
def test_tuning_smooths_a_noisy_image(method):
    is_disk = np.hypot(*(np.indices((60, 90)) - 31)) < 22
    noise = np.random.default_rng(0).normal(0, 30, (60, 90, 3))
    pixels = (110 + 35 * is_disk[..., None] + noise).clip(0, 255).astype(np.uint8)
    images, start = (
        [SegmentedImage("disk", pixels, [is_disk.astype(np.int32)])],
        method.with_options(sigma=0.5),
    )
    tuned = tune_baselines.tune(start, images, 20)
    assert tuned.description["sigma"] > 0.5
    assert measure_metric(tuned, images, 20)[1] > measure_metric(start, images, 20)[1]


def test_3d_slic_is_evaluated_at_exactly_the_requested_number():
    frames, masks = make_clip(4)
    few, many = (score_slic_3d(frames, masks.astype(int), count, **SLIC_3D) for count in (11, 83))
    assert (few["n_labels"], many["n_labels"]) == pytest.approx((11, 83))
    assert few["ev3d"] < many["ev3d"]
    assert many["sa3d"] > 0.9


def test_3d_slic_is_not_extrapolated():
    frames, masks = make_clip(2, (4, 6))
    assert score_slic_3d(frames, masks.astype(int), 500, **SLIC_3D)["n_labels"] <= masks.size


def test_the_command_prints_the_best_settings(bsds_root, capsys):
    tune_baselines.main(["bsds", str(bsds_root), "--nspix=12"])
    assert "best for 12 superpixels: {'compactness'" in capsys.readouterr().out


def test_the_search_on_davis_halves_the_training_frames(davis_root):
    for folder in davis_root.glob("DAVIS/*/480p"):
        (folder / "car").rename(folder / "boat")
        (folder / "dogs").rename(folder / "blackswan")  # a validation video
    (davis_root / "DAVIS/ImageSets/480p").mkdir(parents=True)
    (davis_root / "DAVIS/ImageSets/480p/trainval.txt").write_text("boat\nblackswan\n")
    frames = list(tune_baselines.read_davis(davis_root))
    assert [frame.name for frame in frames] == ["boat/00000", "boat/00001"]
    halved = read_image(davis_root / "DAVIS/JPEGImages/480p/boat/00000.jpg")[::2, ::2]
    assert frames[0].image_rgb.shape[:2] == frames[0].annotations[0].shape == halved.shape[:2]
