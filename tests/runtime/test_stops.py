"""Runs that are stopped: by Ctrl-C, and by SIGTERM to two ranks."""

import logging
import multiprocessing
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest
import torch

import eval_base_model
import train_base_model
from lib import cli

TRAINING = [
    *("--bsds_root=BSR", "--out_dir=run", "--train_iter=100000", "--log_interval=1", "--device=cpu"),
    *(
        "--recipe=original",
        "--n_mid_channels=8",
        "--deepfdim=3",
        "--crop_size=48",
        "--nspix=12",
        "--val_nspix=12",
    ),
    "--batchsize=1",
]

pytestmark = [pytest.mark.slow, pytest.mark.posix_signals]


def resume(printed):
    """Check that the last step was saved, and continue for two steps."""
    step = torch.load("run/last_model.pth", weights_only=True)["step"]
    assert step >= 3, printed
    assert printed.count(f"stopped at step {step};") == 1, printed
    assert "or evaluate run/last_model.pth" in printed
    assert os.path.exists("run/curves.png")
    return step, train_base_model.main(
        ["--resume=run/last_model.pth", f"--train_iter={step + 2}", "--nworkers=0"]
    )


class StopAll(logging.Handler):
    """Send a signal in the third step of a training to all its processes, as terminals and clusters do."""

    def __init__(self, number):
        super().__init__()
        self.number = number

    def emit(self, record):
        if record.getMessage().startswith("step 3/"):
            pids = [os.getpid(), *(worker.pid for worker in multiprocessing.active_children())]
            subprocess.run(["kill", f"-{self.number}", *map(str, pids)], check=True)


@pytest.mark.integration
@pytest.mark.parametrize(("number", "status"), [(signal.SIGINT, 130), (signal.SIGTERM, 0)])
def test_a_signal_to_all_processes_saves_a_training_that_resumes(
    number, status, bsds_root, tmp_path, monkeypatch, caplog, capfd
):
    monkeypatch.chdir(tmp_path)
    caplog.set_level(logging.INFO)
    logger, handler = logging.getLogger("ssn_superpixels.lib.training"), StopAll(int(number))
    logger.addHandler(handler)
    try:
        with pytest.raises(SystemExit) as caught:
            cli.run(lambda: train_base_model.main([*TRAINING, "--nworkers=1"]))
    finally:
        logger.removeHandler(handler)
    assert caught.value.code == status
    assert "Traceback" not in capfd.readouterr().err  # of the worker
    step, state = resume(caplog.text)
    assert state.step == step + 2


@pytest.mark.integration
@pytest.mark.release
def test_two_ranks_share_their_work_and_stop_together(bsds_root, base_weights, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    launcher = ("-m", "torch.distributed.run", "--standalone", "--nproc_per_node=2")
    run = subprocess.Popen(
        [sys.executable, *launcher, Path(__file__).with_name("rank_program.py"), *TRAINING, "--nworkers=0"],
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        env={**os.environ, "PYTHONPATH": str(cli.REPO_ROOT)},
        start_new_session=True,
    )
    printed = ""
    for line in run.stdout:
        printed += line
        if line.startswith("step 3/"):
            os.killpg(run.pid, signal.SIGTERM)
    run.wait(timeout=60)
    step, state = resume(printed)
    assert state.n_samples == 2 * step + 2  # two ranks, then one

    assert printed.count("9 images segmented") == 1, printed
    assert len(list(Path("overlays").rglob("*.png"))) == 9
    argv = ["--bsds_root=BSR", "--base_model_weights=base.pth", "--nspix=24", "--nworkers=0", "--device=cpu"]
    eval_base_model.main([*argv, "--out_dir=by_one"])
    (scores,) = (path.name for path in Path("by_one").glob("scores.csv"))
    assert Path("by_two", scores).read_text() == Path("by_one", scores).read_text()
