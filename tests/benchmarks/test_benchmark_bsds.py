"""The benchmarks of curves, ablations, batches and narrow superpixels run on a miniature BSDS500."""

import numpy as np
import pytest

from benchmarks import benchmark_ablation, benchmark_batches, benchmark_curves, benchmark_narrow
from lib.evaluation.methods import GRID, FunctionMethod

pytestmark = pytest.mark.benchmark


@pytest.fixture
def _grid_as_seeds(monkeypatch):
    """Replace SEEDS, which needs a special build of OpenCV."""
    monkeypatch.setattr(benchmark_curves, "check_ximgproc", lambda: None)
    monkeypatch.setattr(benchmark_curves, "TUNED_SEEDS", FunctionMethod("seeds", GRID.label, {}))


@pytest.mark.usefixtures("_grid_as_seeds")
def test_curves_show_every_method_at_its_measured_numbers(bsds_root, base_weights, tmp_path):
    options = [f"--bsds_root={bsds_root}", f"--reference={base_weights}", f"--out={tmp_path}/curves.png"]
    rows = benchmark_curves.main([*options, "--limit=1", "--nspix", "20", "8"])
    assert (tmp_path / "curves.png").is_file()
    assert {row["images"] for row in rows} == {1}
    panels = benchmark_curves.plot_scores(rows).axes
    assert len(panels) == 3
    counts = {line.get_label(): list(line.get_xdata()) for line in panels[0].lines}
    assert list(counts) == ["fast (ours)", "base (ours)", "SSN (vvarga90)", "tuned SLIC", "tuned SEEDS"]
    assert counts["fast (ours)"] == [8, 20]
    assert counts["tuned SEEDS"][1] < 20


@pytest.mark.usefixtures("_grid_as_seeds")
def test_missing_reference_is_reported(bsds_root, capsys):
    with pytest.raises(SystemExit):
        benchmark_curves.main([f"--bsds_root={bsds_root}", "--reference=missing.pth"])
    assert "missing.pth" in capsys.readouterr().err


def test_every_ablation_changes_the_superpixels(bsds_root, capsys):
    rows = benchmark_ablation.main([f"--bsds_root={bsds_root}", "--nspix=12"])
    assert len(np.unique([row["compactness"] for row in rows])) == 5
    assert "without the boundary detector" in capsys.readouterr().out


def test_batches_are_compared_with_a_tuned_slic_at_the_same_number(bsds_root, capsys, monkeypatch):
    monkeypatch.setattr(benchmark_batches, "ROWS", {"32": {"side": 32, "n_spixels": 16}})
    (row,) = benchmark_batches.main([f"--bsds_root={bsds_root}", "--n_rounds=1"]).values()
    assert "best for 16 superpixels" in capsys.readouterr().out
    assert row["its superpixels"] == pytest.approx(16, rel=0.1)
    assert min(row["ASA"], row["ASA of tuned SLIC"]) > 0.9


def test_the_faster_settings_are_compared_at_the_same_number(bsds_root, capsys, monkeypatch):
    monkeypatch.setattr(benchmark_narrow, "N_SPIXELS", 30)
    benchmark_narrow.main([f"--bsds_root={bsds_root}"])
    table = capsys.readouterr().out
    assert all(f"| `{name}` | 30 |" in table for name in ("fast", "fine_factor=2, n_iter=1"))
