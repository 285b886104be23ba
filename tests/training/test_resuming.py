"""All training scripts resume by the same rules."""

import shutil
from pathlib import Path

import pytest
import torch

import train_base_model
import train_contours
import train_optflow_composite_model
from helpers import fails_with
from lib.training.run_folder import LOG, read_log
from scenes import make_scenes, write_scenes
from ssn_superpixels import shipped_weights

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


@pytest.mark.release
@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "option"),
    [("adapt", "init_weights"), ("depth", "base_model_weights"), ("detector", "init_weights")],
)
@pytest.mark.usefixtures("real_loading")
def test_a_pretrained_model_is_the_same_after_its_installation_has_moved(name, option):
    main, options = RUNS[name]
    argv = [*options.split(), "--out_dir=log" if name == "detector" else "--resume=auto"]
    Path("old/trained_models").mkdir(parents=True)
    main([*argv, f"--{option}={Path(shutil.copy(shipped_weights('fast'), 'old/trained_models')).absolute()}"])
    shutil.rmtree("old")
    shutil.copytree("log", "kept")
    for given in ([f"--{option}=fast"], []):
        shutil.copytree("kept", "log", dirs_exist_ok=True)
        main([*argv, *given, "--train_iter=2"])
        assert torch.load("log/last_model.pth")["step"] == 2


def test_copying_a_detector_replaces_no_model(base_weights, tmp_path, capsys):
    (tmp_path / "log").mkdir()
    model = shutil.copy(base_weights, tmp_path / "log/best_model.pth")
    options = ["--init_weights=fast", "--train_iter=0", "--out_dir=log"]
    assert "log already contains a model" in fails_with(train_contours.main, options, capsys)
    assert model.read_bytes() == base_weights.read_bytes()


@pytest.mark.slow
@pytest.mark.parametrize("has_ids", [True, False])
@pytest.mark.usefixtures("real_loading", "no_verdict")
def test_a_run_is_not_resumed_into_the_folder_of_another_run(has_ids, capsys):
    main, options = RUNS["adapt"]
    for folder, rate in (("a", 0.01), ("b", 0.02)):
        main([*options.split(), f"--out_dir={folder}", f"--lr={rate}"])
        if not has_ids:  # as up to version 2.0.0
            state = torch.load(f"{folder}/last_model.pth")
            del state["run_id"]
            torch.save(state, f"{folder}/last_model.pth")
    shutil.copy("a/last_model.pth", "b/copied.pth")
    Path("shared").mkdir()
    shutil.copy("b/best_model.pth", "shared")
    before = {path: path.read_bytes() for path in Path().rglob("*.*")}
    attempts = [["--resume=a/last_model.pth", f"--out_dir={folder}"] for folder in ("b", "shared")]
    for argv in attempts + has_ids * [["--resume=b/copied.pth"]]:
        assert "contains another run" in fails_with(main, [*argv, "--train_iter=2"], capsys)
    assert {path: path.read_bytes() for path in Path().rglob("*.*")} == before
    assert main(["--resume=b/copied.pth", "--out_dir=a", "--train_iter=2"]).step == 2  # a backup of that run


@pytest.mark.slow
@pytest.mark.usefixtures("real_loading", "no_verdict")
def test_a_run_that_is_resumed_into_another_folder_keeps_its_best_model():
    main, options = RUNS["adapt"]
    main([*options.split(), "--out_dir=first"])
    state = torch.load("first/last_model.pth")
    torch.save(state | {"best_score": 2.0}, "first/last_model.pth")  # No later model can beat this.
    best = Path("first/best_model.pth").read_bytes()
    for folder in ("other", "first"):
        main(["--resume=first/last_model.pth", f"--out_dir={folder}", "--train_iter=2"])
        assert Path(folder, "best_model.pth").read_bytes() == best
    steps = [[line["step"] for line in read_log(Path(folder, LOG))] for folder in ("other", "first")]
    assert steps[0] == steps[1]


@pytest.mark.slow
def test_a_composite_is_validated_on_another_folder():
    write_scenes("other", make_scenes("depth", 5)[2:])
    argv = f"--data_root data --val_data_root other --extra */depth {SHORT}".split()
    data = train_optflow_composite_model.main(argv).data
    assert (len(data.train_set), len(data.scored_set)) == (2, 3)
    assert {file.resolve().parts[-3] for each in data.scored_set.extras for file in each.files} == {"other"}
