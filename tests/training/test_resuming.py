"""All training scripts resume by the same rules."""

import shutil

import pytest
import torch

import train_base_model
import train_contours
import train_optflow_composite_model
from helpers import fails_with
from scenes import make_scenes, write_scenes

SHORT = "--train_iter 1 --batchsize 1 --crop_size 48 --val_nspix 6 --nworkers 0 --device cpu"
ON_IMAGES = f"--data_root data/images {SHORT}"
RUNS = {
    "adapt": (train_base_model.main, f"{ON_IMAGES} --recipe adapt"),
    "depth": (train_optflow_composite_model.main, f"{ON_IMAGES} --extra data/depth"),
    "detector": (
        train_contours.main,
        "--data_root data/images --init_weights fast --train_iter 1 --nworkers 0",
    ),
}


@pytest.fixture(autouse=True)
def _in_folder_with_images(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write_scenes("data", make_scenes("depth", 2))


@pytest.mark.slow
@pytest.mark.parametrize("name", RUNS)
@pytest.mark.usefixtures("real_loading")
def test_the_data_of_a_run_may_move_but_not_be_replaced(name, capsys):
    main, options = RUNS[name]
    resuming = "--out_dir log" if name == "detector" else "--resume auto"
    options += f" {resuming}"
    main(options.split())
    shutil.move("data", "moved")
    main([*options.replace("data/", "moved/").split(), "--train_iter=2"])
    assert torch.load("log/last_model.pth")["step"] == 2
    write_scenes("other", make_scenes("depth", 3))
    error = fails_with(main, [*options.replace("data/", "other/").split(), "--train_iter=3"], capsys)
    assert "log contains a run on other images" in error


@pytest.mark.slow
def test_a_contradiction_names_the_option_of_the_training_script(capsys):
    main, options = RUNS["adapt"]
    main(options.split())
    error = fails_with(main, ["--resume=auto", "--labels=data/labels"], capsys)
    assert "--labels ['data/labels'] contradicts" in error


def test_copying_a_detector_replaces_no_model(base_weights, tmp_path, capsys):
    (tmp_path / "log").mkdir()
    model = shutil.copy(base_weights, tmp_path / "log/best_model.pth")
    options = ["--init_weights=fast", "--train_iter=0", "--out_dir=log"]
    assert "log already contains a model" in fails_with(train_contours.main, options, capsys)
    assert model.read_bytes() == base_weights.read_bytes()
