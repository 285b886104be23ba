"""The benchmarks that docs/results.md names run on a CPU too."""

import re
import shutil

import numpy as np
import pytest
from PIL import Image

from benchmarks import benchmark_backgrounds, benchmark_clicks, benchmark_gpu
from lib.cli import REPO_ROOT
from scenes import make_two_disks

pytestmark = pytest.mark.benchmark


def test_benchmark_of_one_device(bsds_root, capsys, monkeypatch):
    monkeypatch.setattr(benchmark_gpu, "BATCH_SIZES", {(60, 92): (2,)})
    monkeypatch.setattr(benchmark_gpu, "MIN_SECONDS", 0.001)
    benchmark_gpu.main([f"--bsds_root={bsds_root}", "--device=cpu", "--n_images=2", "--n_crops=1"])
    printed = capsys.readouterr().out
    assert re.search(r"fast_flow, 2 of 92x60: \d+ ms, \d+ frames/s, agreement 100.00%", printed)
    assert re.search(r"2 JPEGs of 321x481: [\d.]+ images/s", printed)
    assert re.search(r"training, .* [\d.]+ ms a step, loader_share \d\.\d+", printed)


def test_benchmark_of_clicks(davis_root, capsys, monkeypatch):
    monkeypatch.setattr(benchmark_clicks, "N_FRAMES", 1)
    results = benchmark_clicks.main([f"--davis2017_root={davis_root}", "--nspix=20", "--compare"])
    assert list(results) == ["select", "grab_cut", "walk_pixels"]
    assert all(ious[-1] > max(0.85, ious[0]) for ious in results["select"])
    assert re.search(r"select: IoU [\d. ]+ after 1, 2, 3, 5, 8 clicks; NoC@85 \d", capsys.readouterr().out)


def test_a_click_off_the_center_lies_halfway_to_the_boundary():
    radius = np.hypot(*(np.indices((60, 90)) - 30))
    for depth, expected in ((1, 0), (0.5, 10)):
        row, col, is_positive = benchmark_clicks.find_click(radius < 20, radius < 0, depth)
        assert is_positive
        assert radius[row, col] == pytest.approx(expected, abs=1.5)


def test_benchmark_of_backgrounds(tmp_path, capsys):
    (image_rgb,), (labels,) = make_two_disks(1)
    for folder, pixels in (("DUTS-TR-Image", image_rgb), ("DUTS-TR-Mask", 255 * (labels > 0))):
        (tmp_path / folder).mkdir()
        Image.fromarray(np.uint8(pixels)).save(tmp_path / folder / "disks.png")
    scores = benchmark_backgrounds.main([f"--duts_root={tmp_path}"])
    assert list(scores) == ["real", "white"]
    ((*ious, is_taken),) = scores["white"]
    assert min(ious) > 0.9
    assert not is_taken
    assert "| white | 1 |" in capsys.readouterr().out


def test_benchmark_of_clicks_ignores_void_pixels(tmp_path, capsys):
    radius = np.hypot(*(np.indices((60, 90)) - 30))
    mask = np.select([radius < 12, radius < 24], [255, 128]).astype(np.uint8)
    for folder, name, pixels in (("images", "a.JPG", 200 * np.uint8(radius < 18)), ("masks", "a.png", mask)):
        (tmp_path / folder).mkdir()
        Image.fromarray(pixels).save(tmp_path / folder / name)
    options = [f"--images={tmp_path}/images", f"--masks={tmp_path}/masks", "--nspix=20"]
    assert benchmark_clicks.main(options) == {"select": [20 * [1.0]]}
    assert "NoC@85 1.00, NoC@90 1.00" in capsys.readouterr().out
    ious = np.array([np.linspace(0.81, 1, 20), np.full(20, 0.5)])
    assert benchmark_clicks.count_clicks(ious, 0.895).tolist() == [10, 20]
    (tmp_path / "masks/a.png").unlink()
    with pytest.raises(SystemExit):
        benchmark_clicks.main(options)
    assert "no mask for 1 images" in capsys.readouterr().err


def test_a_flow_model_selects_a_camouflaged_object_in_the_benchmark(tmp_path, capsys):
    frame_dir, mask_dir = (tmp_path / "DAVIS" / kind / "480p/horse" for kind in ("JPEGImages", "Annotations"))
    frame_dir.mkdir(parents=True)
    mask_dir.mkdir(parents=True)
    for idx in range(3):
        shutil.copy(REPO_ROOT / f"demo/clip/{idx:05}.jpg", frame_dir / f"{idx + 11:05}.jpg")
    shutil.copy(REPO_ROOT / "demo/clip_mask.png", mask_dir / "00012.png")
    options = [f"--davis_root={tmp_path}", "--weights=fast_flow"]
    (ious,) = benchmark_clicks.main(options)["select"]
    assert ious[0] > 0.7
    with pytest.raises(SystemExit):
        benchmark_clicks.main([f"--images={mask_dir}", f"--masks={mask_dir}", "--weights=fast_flow"])
    assert "needs the neighboring frames" in capsys.readouterr().err
