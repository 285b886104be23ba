"""The picture of labels as they were read, which shows at a glance what is wrong."""

from pathlib import Path

import numpy as np
import pytest
from PIL import Image

import eval_base_model
import train_base_model
from lib.datasets.base import FileDataset, SegmentedImage
from lib.outputs.label_sheet import draw_labels
from lib.runtime.defaults import LABEL_SHEET

HEIGHT, WIDTH = 40, 60
COLORS = {"one object": (200, 0, 0), "many": (0, 200, 0), "unlabelled": (0, 0, 200), "usual": (200, 200, 0)}


def make_image(name):
    """Return an image in a colour of its own, with labels that are right for its name."""
    labels = np.arange(HEIGHT)[:, None] // 10 + np.arange(WIDTH) // 15 * 4 + 1
    if name == "one object":
        labels = np.ones((HEIGHT, WIDTH), int)
    elif name == "many":
        labels = np.arange(HEIGHT)[:, None] // 5 + np.arange(WIDTH) // 5 * 8 + 1
    elif name == "unlabelled":
        labels[10:], labels[:5] = 0, -1
    image_rgb = np.broadcast_to(np.array(COLORS[name], np.uint8), (HEIGHT, WIDTH, 3)).copy()
    return SegmentedImage(name, image_rgb, [labels])


class Photos(FileDataset):
    def __init__(self, names):
        self.image_files, self.label_files = [Path(name) for name in names], [[]] * len(names)

    def read(self, image_file, label_files):
        return make_image(image_file.name)


def test_what_looks_most_like_a_mistake_comes_first(tmp_path):
    names = ["usual", "many", "usual", "unlabelled", "one object", "usual"]
    draw_labels({"photos": Photos(names)}, tmp_path)
    picture = np.asarray(Image.open(tmp_path / LABEL_SHEET)).astype(int)
    tiles = np.array_split(picture[:200], 4, axis=1)
    shown = [np.median(tile[tile.max(axis=2) < 250], axis=0) for tile in tiles]
    found = [min(COLORS, key=lambda name: np.abs(COLORS[name] - color).sum()) for color in shown[:2]]
    assert found == ["one object", "many"]
    assert shown[2].argmax() == 2
    assert shown[2].max() < 150  # darker, as it has no label


@pytest.fixture
def photos(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "photos").mkdir()
    rng = np.random.default_rng(0)
    for idx in range(4):
        pixels = rng.integers(80, 110, (HEIGHT, WIDTH, 3), np.uint8)
        labels = np.zeros((HEIGHT, WIDTH), np.uint8)
        labels[10:30, 10 * idx : 10 * idx + 20] = 1
        Image.fromarray(pixels + 90 * labels[..., None]).save(f"photos/{idx}.jpg")
        Image.fromarray(labels).save(f"photos/{idx}.png")


def test_evaluation_names_the_preview(photos, caplog):
    caplog.set_level("INFO")
    argv = ["--data_root=photos", "--base_model_weights=none", "--nspix=6", "--nworkers=0", "--out_dir=out"]
    eval_base_model.main(argv)
    assert f"ground-truth preview: {Path('out', LABEL_SHEET)}" in caplog.messages
    with Image.open(Path("out", LABEL_SHEET)) as shown:
        assert shown.width > 4 * WIDTH


def test_a_preview_is_suggested_only_for_own_data(photos, bsds_root, caplog):
    caplog.set_level("INFO")
    argv = ["--base_model_weights=none", "--nspix=6", "--nworkers=0", "--limit=1"]
    eval_base_model.main([f"--bsds_root={bsds_root}", *argv])
    assert LABEL_SHEET not in caplog.text
    eval_base_model.main(["--data_root=photos", *argv])
    assert LABEL_SHEET in caplog.text


@pytest.mark.slow
def test_training_names_the_preview(photos, caplog, base_weights):
    caplog.set_level("INFO")
    sizes = "--crop_size=30 --deepfdim=4 --nspix=6 --val_nspix=6 --train_iter=1"
    argv = ["--data_root=photos", f"--init_weights={base_weights}", *sizes.split()]
    argv += ["--nworkers=0", "--device=cpu", "--out_dir=out", "--recipe=original"]
    train_base_model.main(argv)
    assert f"ground-truth preview: {Path('out', LABEL_SHEET)}" in caplog.messages
    with Image.open("out/pictures/labels.jpg") as shown:
        assert shown.width > 4 * WIDTH
