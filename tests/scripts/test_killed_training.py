"""Trainings that are killed go on where they were; N_KILLS=20 in the environment kills more often."""

import os
import random
import time

import pytest
import torch

from lib.checkpoints.weights import add_contours, load_model, read_checkpoint, save_checkpoint
from lib.training.run_folder import read_log
from model import ContourNetwork
from programs import REPO_ROOT, start_python

N_KILLS = int(os.environ.get("N_KILLS", "2"))
N_STEPS = 4 * N_KILLS
PROGRAM = """
import torch
import train_base_model
from lib.training import run_folder

# Both lines save time, as in shortcuts.py.
run_folder.draw_training = lambda log, path, *_: path.touch()
torch.serialization.set_crc32_options(False)
train_base_model.main()
"""


@pytest.mark.integration
@pytest.mark.release
def test_killed_training_loses_the_step_in_work_alone(written_bsds, base_weights, tmp_path):
    start, path = add_contours(load_model(base_weights), ContourNetwork()), tmp_path / "start.pth"
    save_checkpoint({"weights": start.model.state_dict(), **start.settings()}, path)
    options = [f"--bsds_root={written_bsds}", f"--init_weights={path}", "--resume=auto", "--contour_crops=1"]
    options += ["--recipe=original", "--n_mid_channels=8"]
    options += ["--deepfdim=4", "--batchsize=2", "--crop_size=48", "--nspix=6-12"]
    options += [f"--train_iter={N_STEPS}", "--test_interval=4", "--val_nspix=12", "--log_interval=1"]
    options += ["--nworkers=0", "--device=cpu", "--precision=fp32", "--out_dir"]
    whole, killed = tmp_path / "whole", tmp_path / "killed"

    def last_step(folder):
        return max([line["step"] for line in read_log(folder / "log.jsonl")], default=0)

    def train(folder, *, until=N_STEPS + 1):
        process = start_python(["-c", PROGRAM, *options, folder], REPO_ROOT)
        while process.is_alive() and last_step(folder) < until:
            time.sleep(rng.uniform(0, 0.2))
        process.kill()
        process.join()

    rng = random.Random(0)
    train(whole)
    for _ in range(N_KILLS):
        train(killed, until=last_step(killed) + rng.randint(1, 3))
        step, stored = last_step(killed), read_checkpoint(killed / "last_model.pth")["step"]
        print(f"killed after step {step}, goes on from step {stored}", flush=True)
        assert stored >= step - 1  # its line in the log may come before
    train(killed)
    expected, result = (read_checkpoint(folder / "last_model.pth") for folder in (whole, killed))
    assert result["step"] == N_STEPS
    torch.testing.assert_close(result["last_weights"], expected["last_weights"], rtol=0, atol=0)
    assert result["scores"] == expected["scores"]
