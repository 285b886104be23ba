"""An error in the code of a user shows its traceback early, and ends the script with its workers."""

import os
import subprocess
import sys
from pathlib import Path

import pytest
import torch
from torch import nn

import lib.networks
import train_base_model
from helpers import fails_with
from lib import cli
from lib.networks import registry
from lib.runtime.errors import InputError
from ssn_superpixels import load_model, shipped_weights

SHORT = ["--train_iter=3", "--batchsize=1", "--crop_size=48", "--nspix=12", "--deepfdim=3", "--device=cpu"]
SHORT += ["--recipe=original"]
FAILING_RUN = """
import multiprocessing, sys
import train_base_model
from lib import cli
from lib.training.tasks import SlicTask

def losses(task, batch, step):
    print("workers", *(each.pid for each in multiprocessing.active_children()), flush=True)
    breakpoint()

SlicTask.losses = losses
cli.run(train_base_model.main)
"""


@pytest.fixture(autouse=True)
def _in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.mark.integration
@pytest.mark.release
@pytest.mark.posix_signals
def test_quitting_the_debugger_ends_the_script_and_its_workers(bsds_root):
    done = subprocess.run(
        [sys.executable, "-c", FAILING_RUN, f"--bsds_root={bsds_root}", *SHORT, "--nworkers=1"],
        input="q\ny\n",
        capture_output=True,
        text=True,
        env={**os.environ, "PYTHONPATH": str(cli.REPO_ROOT)},
        timeout=60,
    )
    assert done.returncode == 1
    assert "DataLoader worker" not in done.stderr
    with pytest.raises(ProcessLookupError):
        os.kill(int(done.stdout.partition("workers ")[2].split()[0]), 0)


def test_a_network_for_even_sizes_fails_before_the_first_step(bsds_root, monkeypatch):
    def build(n_features, n_hidden):
        return nn.Sequential(nn.Conv2d(5, n_features, 3, stride=2, padding=1), nn.Upsample(scale_factor=2))

    monkeypatch.setattr(registry, "ARCHITECTURES", {})
    registry.register_architecture("even")(build)
    with pytest.raises(InputError, match=r"(?s)must return features of shape.*any size"):
        train_base_model.main([f"--bsds_root={bsds_root}", *SHORT, "--architecture=even"])
    assert not Path("log").exists()


@pytest.mark.parametrize("source", ["import my_lab_losses", "def (", "open('missing.npy')"])
def test_a_faulty_network_file_shows_its_traceback(source, bsds_root, tmp_path, monkeypatch, capsys):
    file = tmp_path / "mine.py"
    file.write_text(source)
    monkeypatch.setattr(registry, "__file__", str(tmp_path / "registry.py"))
    monkeypatch.setattr(lib.networks, "__path__", [str(tmp_path)])
    monkeypatch.setattr(lib.networks, "_FOLDER", tmp_path)
    with pytest.raises(SystemExit):
        cli.run(lambda: train_base_model.main([f"--bsds_root={bsds_root}", "--architecture=mine"]))
    assert f'File "{file}", line 1' in capsys.readouterr().err


@pytest.mark.parametrize(
    "statement", ["import my_lab_losses", "from torch.nn import Typo", "import torch.typo"]
)
def test_other_imports_get_no_advice_on_installing(statement):
    with pytest.raises(ImportError):
        cli.run(lambda: exec(statement))


@pytest.mark.parametrize(
    ("kind", "convert"), [("sparse", torch.Tensor.to_sparse), ("meta", lambda x: x.to("meta"))]
)
def test_checkpoints_without_dense_values_are_rejected_by_name(kind, convert, capsys):
    checkpoint = torch.load(shipped_weights("base"))
    name = next(iter(checkpoint["weights"]))
    checkpoint["weights"][name] = convert(checkpoint["weights"][name])
    torch.save(checkpoint, "odd.pth")
    assert f"odd.pth: {name} is a {kind} tensor" in fails_with(load_model, "odd.pth", capsys)
