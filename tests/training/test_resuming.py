"""All training scripts resume by the same rules, and only earlier runs need the legacy folders."""

import cProfile
import pstats
import shutil
from pathlib import Path

import numpy as np
import pytest
import torch

import train_base_model
import train_contours
import train_optflow_composite_model
from demo.make_videos import draw_video
from helpers import fails_with, write_frames
from scenes import make_scenes, write_scenes

SHORT = "--train_iter 1 --batchsize 1 --crop_size 48 --val_nspix 6 --nworkers 0 --device cpu"
ON_IMAGES = f"--data_root data/images {SHORT}"
RUNS = {
    "cpu": (train_base_model.main, f"{ON_IMAGES} --recipe cpu --nspix 6 --train_iter 2"),
    "adapt": (train_base_model.main, f"{ON_IMAGES} --recipe adapt"),
    "depth": (train_optflow_composite_model.main, f"{ON_IMAGES} --extra data/depth"),
    "videos": (train_optflow_composite_model.main, f"--data_root videos --flow {SHORT}"),
    "davis": (
        train_optflow_composite_model.main,
        f"--davis_root . --davis_train_split both.txt --davis_val_split both.txt --recipe cpu {SHORT}",
    ),
    "detector": (
        train_contours.main,
        "--data_root data/images --init_weights fast --train_iter 1 --nworkers 0",
    ),
}


@pytest.fixture(autouse=True)
def _in_folder_with_images(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write_scenes("data", make_scenes("depth", 2))


def list_legacy_calls(main, argv):
    """Return the functions in the legacy folders that a script calls. Imports do not count."""
    with cProfile.Profile(subcalls=False, builtins=False) as profile:
        main(argv)
    called = pstats.Stats(profile).stats
    names = {name for file, _, name in called if "legacy" in Path(file).parent.name}
    names.discard("select_earlier_stages")  # The segmenter asks this function about every model.
    return {name for name in names if name[0].islower() or name[0] == "_"}


def start_run(name, more_options=""):
    """Train a new run, and check that it calls nothing in the legacy folders."""
    main, options = RUNS[name]
    called = list_legacy_calls(main, f"{options} {more_options}".split())
    # Two of the runs load an older checkpoint: `contour` for its detector, or the model `small`.
    assert called == ({"upgrade_arguments"} if name in ("cpu", "detector") else set())


@pytest.mark.slow
@pytest.mark.parametrize("name", ["cpu", "videos", "davis"])  # The tests below start the other runs.
@pytest.mark.usefixtures("real_loading")
def test_a_new_run_calls_nothing_in_legacy(name, request, monkeypatch):
    if name == "videos":
        for seed, video in enumerate(("bay", "reef")):
            images, masks = zip(*draw_video(np.random.default_rng(seed), (0, 1), (80, 120)), strict=True)
            for folder, frames in (("images", images), ("masks", masks[:1])):
                Path("videos", folder).mkdir(parents=True, exist_ok=True)
                write_frames(Path("videos", folder, video), frames)
    if name == "davis":
        monkeypatch.chdir(request.getfixturevalue("davis_root"))
    start_run(name)


@pytest.mark.slow
@pytest.mark.usefixtures("real_loading")
def test_only_an_earlier_run_is_resumed_through_legacy():
    main, _ = RUNS["adapt"]
    start_run("adapt")
    assert list_legacy_calls(main, ["--resume=auto"]) == set()
    checkpoint = torch.load("log/last_model.pth")
    del checkpoint["run_format"]
    torch.save(checkpoint, "log/last_model.pth")
    assert list_legacy_calls(main, ["--resume=auto"]) == {"upgrade_run"}


@pytest.mark.slow
@pytest.mark.parametrize("name", ["adapt", "depth", "detector"])
@pytest.mark.usefixtures("real_loading")
def test_the_data_of_a_run_may_move_but_not_be_replaced(name, capsys):
    main, options = RUNS[name]
    resuming = "--out_dir log" if name == "detector" else "--resume auto"
    start_run(name, resuming)
    options += f" {resuming}"
    shutil.move("data", "moved")
    main([*options.replace("data/", "moved/").split(), "--train_iter=2"])
    assert torch.load("log/last_model.pth")["step"] == 2
    write_scenes("other", make_scenes("depth", 3))
    error = fails_with(main, [*options.replace("data/", "other/").split(), "--train_iter=3"], capsys)
    assert "log contains a run on other images" in error
