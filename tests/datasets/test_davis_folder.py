"""DAVIS is found in the given folder, under any name, or in its subfolder DAVIS."""

import shutil
from pathlib import Path

import pytest

import estimate_optflow
import eval_base_model
import train_optflow_composite_model
from benchmarks.convert_videos import read_videos
from lib.datasets.davis import DAVISDataset, read_split
from lib.runtime.errors import InputError


@pytest.fixture(autouse=True)
def _with_a_renamed_copy(davis_root, monkeypatch):
    monkeypatch.chdir(davis_root)
    Path("DAVIS/ImageSets/480p").mkdir(parents=True)
    Path("DAVIS/ImageSets/480p/val.txt").write_text("car\n")
    Path("DAVIS/ImageSets/480p/train.txt").write_text("boat\n")
    shutil.copytree("DAVIS", "renamed")


@pytest.mark.parametrize("root", [".", "DAVIS", "renamed"])
def test_every_spelling_has_the_frames_the_masks_and_the_lists(root):
    dataset = DAVISDataset(Path(root), "both.txt")
    assert (len(dataset), dataset[3].annotations[0].max()) == (4, 2)
    assert read_split("train", root=Path(root)) == ["boat"]
    assert [video.name for video in read_videos("davis", Path(root))] == ["car"]
    assert len(estimate_optflow.main([f"--davis_root={root}", "--out_dir=flow"])) == 2


def test_the_subfolder_wins():
    shutil.copytree("DAVIS", "renamed/DAVIS")
    assert DAVISDataset(Path("renamed"), "both.txt").image_files[0].is_relative_to("renamed/DAVIS")


def test_the_errors_name_the_folders():
    with pytest.raises(InputError, match="the folder that contains JPEGImages"):
        DAVISDataset(Path("DAVIS/JPEGImages"), "both.txt")
    Path("renamed/Annotations").rename("renamed/Annotations_unsupervised")
    with pytest.raises(InputError, match="Annotations_unsupervised"):
        DAVISDataset(Path("renamed"), "both.txt")


@pytest.mark.slow
@pytest.mark.usefixtures("no_verdict")
def test_a_run_and_an_evaluation_resume_with_another_spelling(base_weights):
    training = "--davis_train_split both.txt --davis_val_split both.txt --resume auto --crop_size 48"
    evaluation, scores = "--davis_split both.txt --out_dir scores --resume", []
    for n_steps, root in enumerate((".", "renamed"), start=1):
        shared = [f"--davis_root={root}", f"--base_model_weights={base_weights}", "--nspix=6", "--nworkers=0"]
        run = train_optflow_composite_model.main([*shared, *training.split(), f"--train_iter={n_steps}"])
        assert (run.first_step, run.changed) == (n_steps - 1, [])
        eval_base_model.main([*shared, *evaluation.split()])
        scores.append(Path("scores/scores.jsonl").read_text())
    assert scores[0] == scores[1]
