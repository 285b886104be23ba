"""Objects, places in focus and masks, in the files that people have for photos and videos."""

import h5py
import numpy as np
import pytest
from PIL import Image

import inference_base_model
from lib.cli.inference import parse_inference_args

HEIGHT, WIDTH = 40, 60
COLUMN = np.arange(WIDTH) + np.zeros((HEIGHT, 1), int)
LEFT, RIGHT = COLUMN < 20, COLUMN >= 45


@pytest.fixture
def segment(tmp_path, monkeypatch):
    """Return a function that runs the script on options and returns the labels."""
    monkeypatch.chdir(tmp_path)
    for folder in ("photos", "masks", "clip", "maps"):
        (tmp_path / folder).mkdir()
    pixels = np.random.default_rng(0).integers(80, 110, (HEIGHT, WIDTH, 3), np.uint8)
    Image.fromarray(pixels).save("photos/a.jpg")
    for number, mask in enumerate((LEFT, RIGHT)):
        Image.fromarray(255 * mask.astype(np.uint8)).save(f"masks/a.{number}.png")
        Image.fromarray(pixels).save(f"clip/{number}.png")
        for frame in range(2):
            Image.fromarray(255 * mask.astype(np.uint8)).save(f"maps/{frame}.{number}.png")

    def run(*options):
        labels = "l.h5" if "--video=clip" in options else "l.npy"
        argv = [*options, "--base_model_weights=none", "--nspix=12", f"--save_labels={labels}"]
        inference_base_model.main([*argv, f"--out=o.{'mp4' if labels == 'l.h5' else 'png'}"])
        if labels == "l.npy":
            return [np.load(labels)]
        with h5py.File(labels) as file:
            return [*file["labels"]]

    return run


@pytest.mark.parametrize("source", [("photos/a.jpg", "--within=masks"), ("--video=clip", "--within=maps")])
def test_all_masks_of_a_photo_or_frame_count(segment, source):
    for labels in segment(*source):
        for mask in (LEFT, RIGHT):
            assert not set(labels[mask]) & set(labels[~mask])


def test_masks_of_a_photo_add_up(segment):
    (labels,) = segment("photos/a.jpg", "--mask=masks")
    np.testing.assert_array_equal(labels >= 0, LEFT | RIGHT)


def test_known_objects_are_drawn_into_the_overlay(segment, tmp_path):
    segment("photos/a.jpg", "--within=masks")
    overlay = np.asarray(Image.open("o.png")).astype(int)
    is_magenta = (np.abs(overlay - (255, 0, 255)).max(axis=2) < 5).mean(axis=0) > 0.9
    assert set(np.flatnonzero(is_magenta)) == {19, 20, 44, 45}


@pytest.mark.parametrize(
    "values", [["30,40"], ["30,", "40"], ["30", ",", "40"], ["30", ",40"], ["30, 40"], ["30 ,40"]]
)
def test_points_with_spaces(values):
    argv = ["a.jpg", "--focus", *values, "5,6"]
    args = parse_inference_args(inference_base_model.build_parser(), argv)
    assert (args.focus, args.points) == ([], [(30, 40), (5, 6)])
