"""The benchmarks of curves, ablations, batches and narrow superpixels run on a miniature BSDS500."""

import numpy as np
import pytest

import eval_base_model
from benchmarks import benchmark_ablation, benchmark_batches, benchmark_narrow, plot_curves

pytestmark = pytest.mark.benchmark


def test_curves_show_every_method_at_its_measured_numbers(bsds_root, tmp_path):
    options = [f"--bsds_root={bsds_root}", f"--out_dir={tmp_path}/results", "--compare", "grid"]
    (rows,) = eval_base_model.main([*options, "--nspix", "20", "8"]).values()
    panels = plot_curves.main([f"{tmp_path}/results/summary.csv", f"--out={tmp_path}/curves.png"]).axes
    assert (tmp_path / "curves.png").is_file()
    curves = {line.get_label(): line.get_xydata().tolist() for line in panels[0].lines}
    assert list(curves) == ["fast", "grid"]
    assert curves["fast"] == sorted([row["n_spixels"], row["asa"]] for row in rows if row["method"] == "base")


def test_numbered_models_and_seeds_have_one_curve_each(bsds_root, tmp_path):
    models = ["--base_model_weights=run_1=fast", "--compare", "run_1=base", "run_2=fast", "run_2=base"]
    options = [f"--bsds_root={bsds_root}", f"--out_dir={tmp_path}/results", "--nspix", "20", "8"]
    eval_base_model.main([*options, *models])
    panels = plot_curves.main([f"{tmp_path}/results/summary.csv", f"--out={tmp_path}/curves.png"]).axes
    counts = {line.get_label(): line.get_xdata().tolist() for line in panels[0].lines}
    assert counts == {"run_1": [8, 20], "run_2": [8, 20]}


def test_every_ablation_changes_the_superpixels(bsds_root, capsys):
    rows = benchmark_ablation.main([f"--bsds_root={bsds_root}", "--nspix=12"])
    assert len(np.unique([row["compactness"] for row in rows])) == 5  # Small images skip the placement.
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
