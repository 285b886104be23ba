"""Labels may lie on another Windows drive than their images."""

import ntpath
import os
from pathlib import Path

import numpy as np
import pytest
from PIL import Image

from lib.datasets.channels import find_channels
from lib.datasets.folder import FolderDataset
from lib.files.ground_truth.labels import find_labels
from lib.files.ground_truth.meaning import decide
from lib.runtime.errors import InputError


@pytest.fixture(autouse=True)
def _two_drives(tmp_path, monkeypatch):
    """Let `commonpath` and `relpath` fail as on Windows, with the folder drive_d as the second drive."""

    def check(paths):
        ntpath.commonpath(["D:/" if "drive_d" in os.path.abspath(path) else "C:/" for path in paths])
        return paths

    commonpath, relpath = os.path.commonpath, os.path.relpath
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(os.path, "commonpath", lambda paths: commonpath(check(list(paths))))
    monkeypatch.setattr(os.path, "relpath", lambda path, start=".": relpath(*check([path, start])))


def write(*names):
    pixels = np.zeros((16, 24), np.uint8)
    pixels[:, :8] = 255
    files = [Path(name).absolute() for name in names]
    for file in files:
        file.parent.mkdir(parents=True, exist_ok=True)
        Image.fromarray(pixels).save(file)
    return files


def test_labels_on_another_drive_are_paired_and_read():
    write("drive_d/hall/1.jpg", "drive_d/road/1.jpg")
    masks = write("masks/hall/1.png", "masks/road/1.png")
    dataset = FolderDataset(Path("drive_d").absolute(), label_sources=[str(Path("masks").absolute())])
    assert [list(files) for files in dataset.label_files] == [[mask] for mask in masks]
    labels = find_labels(dataset.image_files, [str(Path("masks").absolute())])
    decision = decide(labels, Path("drive_d"), read_image=lambda _: np.zeros((16, 24, 3), np.uint8))
    assert list(decision.values) == ["background", "class 255"]


def test_a_choice_between_files_on_another_drive_names_them():
    images = write("rgb/a.jpg")
    depth, _ = write("drive_d/a_depth.png", "drive_d/a_ir.png")
    with pytest.raises(InputError, match=r"choose: .*drive_d.\{name\}_depth.png"):
        find_channels(images, [str(depth.parent)])
