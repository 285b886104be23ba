"""The table in which users check which files belong together."""

import csv
from pathlib import Path

import numpy as np
from PIL import Image

import eval_base_model
from lib.datasets.folder import FolderDataset
from lib.outputs.pair_table import write_pairs


def write(root, *names):
    for name in names:
        Path(root, name).parent.mkdir(parents=True, exist_ok=True)
        Image.fromarray(255 * np.tri(20, 31, dtype=np.uint8)).save(root / name)


def read_rows(folder):
    with (folder / "pictures/pairs.csv").open(encoding="utf-8-sig") as file:
        return list(csv.reader(line.replace(f"{folder.parent.as_posix()}/data/", "") for line in file))


def test_an_evaluation_lists_its_samples(tmp_path):
    write(tmp_path / "data", "train/a.jpg", "train/a.png", "test/猫.jpg", "test/猫.0.png", "test/猫.1.png")
    options = ["--base_model_weights=none", "--nspix=4", "--nworkers=0", "--metrics=asa"]
    eval_base_model.main([f"--data_root={tmp_path / 'data'}", f"--out_dir={tmp_path / 'out'}", *options])
    assert read_rows(tmp_path / "out") == [
        ["split", "video", "image", "ground_truth", "extra"],
        ["test", "", "test/猫.jpg", "test/猫.0.png; test/猫.1.png", ""],
    ]


def test_names_stay_text_in_a_spreadsheet(tmp_path):
    write(tmp_path / "data", "a/007/1.jpg", "masks/007/1.png", "a/NA/2.jpg", "masks/NA/2.png")
    write_pairs({"val": FolderDataset(tmp_path / "data", flow_paths=[])}, tmp_path / "out", are_splits=True)
    assert [row[1] for row in read_rows(tmp_path / "out")[1:]] == ["'007", "'NA"]
    assert FolderDataset(tmp_path / "out/pictures/pairs.csv").sequence_keys == ["007", "NA"]
