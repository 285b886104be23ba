"""Flipped, rotated and compressed copies of an image do not validate a run that trains on it."""

from pathlib import Path

import numpy as np
import pytest
from PIL import Image

from lib.datasets import copies
from lib.datasets.base import hold_out
from lib.datasets.folder import FolderDataset
from lib.training.data import prepare_data
from scenes import ASTRONAUT

ROWS, COLS = np.indices((48, 64))
CHANGES = [np.asarray, np.fliplr, np.flipud, np.rot90, lambda pixels: pixels.swapaxes(0, 1)]


def write(root, name, image, mask, suffix="png"):
    for folder, pixels, own in (("images", image, suffix), ("masks", np.uint8(255 * mask), "png")):
        (root / folder).mkdir(exist_ok=True)
        Image.fromarray(pixels.copy()).save(root / f"{folder}/{name}.{own}")


def open_stills(root):
    """Return the images as a table without videos, so that no sequence is guessed."""
    rows = [f"images/{file.name},masks/{file.stem}.png" for file in sorted(root.glob("images/*"))]
    (root / "table.csv").write_text("\n".join(["image,ground_truth", *rows]))
    return FolderDataset(root / "table.csv", ignore_label=-1)


def draw(idx, mask):
    top, left = 37 * idx % 400, 91 * idx % 400
    return ASTRONAUT[top : top + 48, left : left + 64] // 2 + np.uint8(127 * mask[..., None])


@pytest.mark.parametrize("suffix", ["png", "jpg"])
@pytest.mark.parametrize("is_fixed", [False, True], ids=["own masks", "one symmetric mask"])
def test_copies_are_found_and_other_images_stay(suffix, is_fixed, tmp_path):
    for idx in range(8):
        mask = np.hypot(ROWS - 23.5, COLS - (31.5 if is_fixed else 12 + 2 * idx)) < 11
        for number, change in enumerate(CHANGES):
            write(tmp_path, f"{idx}_{number}", change(draw(idx, mask)), change(mask), suffix)
    dataset = open_stills(tmp_path)
    numbers = copies.number_copies([dataset]).reshape(8, len(CHANGES))
    assert (numbers == numbers[:, :1]).all()
    assert len(set(numbers[:, 0])) == 8

    train_set, val_set = hold_out(dataset, "auto")
    data = prepare_data(train_set, {"val": val_set})
    trained, scored = (
        {file.name[0] for file in each.image_files} for each in (data.train_set, data.scored_set)
    )
    assert data.is_disjoint
    assert not trained & scored
    assert len(trained | scored) == 8


def test_images_of_one_scene_with_small_differences_are_not_copies(tmp_path):
    for idx in range(6):
        image = draw(3, ROWS < 9)
        image[20:26, 8 * idx : 8 * idx + 6] += 60
        write(tmp_path, idx, image, ROWS < 9)
    assert len(set(copies.number_copies([open_stills(tmp_path)]))) == 6


def test_each_mask_is_read_once_and_only_candidates_are_decoded(tmp_path, monkeypatch):
    for idx in range(5):
        write(tmp_path, idx, draw(idx, ROWS < 9), 9 + max(idx, 1) > ROWS)
    dataset, read, decoded = open_stills(tmp_path), [], []
    read_labels, read_thumbnail = copies.read_labels, copies._read_thumbnail
    monkeypatch.setattr(copies, "read_labels", lambda *given: read.append(given) or read_labels(*given))
    monkeypatch.setattr(
        copies, "_read_thumbnail", lambda *given: decoded.append(given[1]) or read_thumbnail(*given)
    )
    copies.number_copies([dataset])
    copies.number_copies([dataset.subset([2]), dataset.subset([3, 4])])
    assert (len(read), [Path(file).stem for file in decoded]) == (5, ["0", "1"])
