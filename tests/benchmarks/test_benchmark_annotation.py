"""The benchmarks of fixed cameras and of corrections run on small generated datasets."""

import numpy as np
import pytest
from PIL import Image

from benchmarks import benchmark_corrections, benchmark_fixed_cameras, fit_foreground
from scenes import make_two_disks, move_disks

pytestmark = pytest.mark.benchmark


def write_images(folder, arrays):
    folder.mkdir(parents=True)
    for idx, pixels in enumerate(arrays):
        Image.fromarray(np.uint8(pixels)).save(folder / f"{idx:05}.png")


@pytest.fixture
def sbi(tmp_path):
    frames, truth = move_disks([[(48, 20 + 6 * t) for t in range(20)]])
    write_images(tmp_path / "Board/input", frames)
    write_images(tmp_path / "Board/groundtruth", 255 * truth)
    return str(tmp_path)


@pytest.fixture
def davis(tmp_path):
    for kind, arrays in zip(("JPEGImages", "Annotations"), make_two_disks(7), strict=True):
        write_images(tmp_path / kind / "480p/soapbox", arrays)
    (tmp_path / "ImageSets/2017").mkdir(parents=True)
    (tmp_path / "ImageSets/2017/val.txt").write_text("soapbox")
    return str(tmp_path)


def test_both_methods_find_a_disk_before_a_fixed_camera(sbi):
    assert benchmark_fixed_cameras.main([sbi]).min() > 0.8


def test_the_fit_finds_that_a_difference_from_the_background_is_foreground(sbi):
    assert fit_foreground.main([sbi]).coef_[0, 0] > 0


def test_clicks_and_true_masks_annotate_two_disks(davis, tmp_path):
    curves = benchmark_corrections.main(["rounds", davis, f"--plot={tmp_path}/curves.png"])
    assert curves.shape == (2, 6)
    assert curves.min() > 0.95
    assert (tmp_path / "curves.png").exists()


def test_clicks_do_not_harm_good_masks(davis):
    *scores, harmful = benchmark_corrections.main(["frames", davis])
    assert len(scores) == 7
    assert min(scores) > 0.85
    assert harmful < 0.1


def test_a_correction_keeps_the_found_objects(sbi):
    assert benchmark_corrections.main(["automatic", sbi]).min() > 0.85
