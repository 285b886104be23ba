"""The eight commands in the README of ssn-pytorch-optflow run in order, without a recipe."""

import shutil
from importlib import import_module
from pathlib import Path

import pytest

from lib.checkpoints.weights import load_model
from lib.datasets.davis import read_split

SHORT = "--train_iter 1 --batchsize 1 --crop_size 64 --nworkers 0"
DAVIS = "--davis2017_root DAVIS2017"
FLOW = "--davis_optflow_folder optflow"
FRAME = "--image DAVIS2017/DAVIS/JPEGImages/480p/dogs/00001.jpg"
COMMANDS = (
    f"train_base_model --bsds_root BSR {DAVIS} --eval_on_davis True --out_dir with_davis {SHORT}",
    f"train_base_model --bsds_root BSR {SHORT}",
    f"train_optflow_composite_model --bsds_root BSR {DAVIS} {FLOW} {SHORT}",
    "eval_base_model --bsds_root BSR --nworkers 0",
    f"eval_base_model --bsds_root BSR {DAVIS} --eval_on_davis True --nworkers 0",
    f"eval_optflow_composite_model {DAVIS} {FLOW} --eval_on_davis True --nworkers 0",
    f"inference_base_model {FRAME}",
    f"inference_optflow_composite_model {FRAME} --comp_model_weights log/composite/best_model.pth "
    "--optflow_data optflow/optflow_gma_dogs.h5 --optflow_data_fr_idx 1",
)


@pytest.mark.integration
@pytest.mark.usefixtures("bsds_root")
def test_the_commands_run_and_train_models_like_the_pretrained_ones(davis_root, optflow_folder, monkeypatch):
    monkeypatch.chdir(davis_root.parent)
    videos = [read_split(split)[0] for split in ("train", "val", "test")]
    lists = davis_root / "DAVIS/ImageSets/480p"
    lists.mkdir(parents=True)
    (lists / "trainval.txt").write_text("\n".join(videos))
    for idx, video in enumerate(videos):
        for folder in davis_root.glob("DAVIS/*/480p/dogs"):
            shutil.copytree(folder, folder.with_name(video))
        for frame in davis_root.glob(f"DAVIS/JPEGImages/480p/{video}/*.jpg"):  # Copies would be one scene.
            frame.write_bytes(frame.read_bytes() + bytes(idx + 1))
        shutil.copy(optflow_folder / "optflow_gma_dogs.h5", optflow_folder / f"optflow_gma_{video}.h5")

    for command in COMMANDS:
        script, *options = command.split()
        import_module(script).main(options)
    assert load_model("log/best_model.pth").model.contours is not None
    assert load_model("log/composite/best_model.pth").model.inputs.is_flow
    assert Path("results.png").is_file()
