"""Evaluate clicks on backgrounds, and count the clicks on an object that select its background too.

The objects come from the tenth of DUTS-TR that train_clicks.py holds out. The largest one of each image is
shown in that image, and on one of five backdrops. These are drawn differently than in training. The simulated
clicks are those of benchmark_clicks.py.

    python -m benchmarks.benchmark_backgrounds --duts_root DUTS-TR
"""

import argparse
from collections import defaultdict
from collections.abc import Iterator, Sequence
from itertools import cycle, islice
from pathlib import Path

import numpy as np
from scipy import ndimage

from benchmarks.benchmark_clicks import find_click, measure_iou
from lib import cli
from lib.apps.clicks.training.examples import split_by_content
from lib.cli.types import existing_dir, positive_int
from lib.datasets.folder import FolderDataset
from ssn_superpixels import Segmenter, Superpixels

BACKDROPS = "white", "pale on white", "green", "graded", "shadowed"
N_SPIXELS, N_CLICKS = 200, 3
MAX_AREA = 0.6  # of an object, as a fraction of its image
TAKEN = 0.25  # A mask takes the background if it covers this fraction of it.


def place_on_backdrop(image_rgb: np.ndarray, is_object: np.ndarray, backdrop: str) -> np.ndarray:
    """Replace the background of an image by one of the `BACKDROPS`."""
    ground = np.full(image_rgb.shape, (0, 177, 64) if backdrop == "green" else 255.0)
    if backdrop == "pale on white":
        image_rgb = 255 - (255 - image_rgb) // 4
    elif backdrop == "graded":
        ground = np.linspace((235, 235, 240), (130, 135, 150), len(ground))[:, None]
    elif backdrop == "shadowed":
        shadow = ndimage.gaussian_filter(ndimage.shift(is_object.astype(float), (12, 8), order=0), 10)
        ground = 0.95 * ground * (1 - 0.4 * shadow[..., None])
    return np.where(is_object[..., None], image_rgb, ground).astype(np.uint8)


def draw_scenes(duts_root: Path, n_objects: int) -> Iterator[tuple[str, np.ndarray, np.ndarray, np.ndarray]]:
    """Yield the name of a background, an image with it, and the masks of the object and of the background."""
    dataset = FolderDataset(duts_root, label_sources=["DUTS-TR-Mask"], parameter="duts_root")
    _, held_out = split_by_content(dataset)
    images = (held_out[idx] for idx in np.random.default_rng(0).permutation(len(held_out)).tolist())
    usable = (image for image in images if 0 < np.mean(image.annotations[0] > 0) < MAX_AREA)
    for image, backdrop in zip(islice(usable, n_objects), cycle(BACKDROPS)):
        components, _ = ndimage.label(image.annotations[0] > 0)
        is_object = components == 1 + np.bincount(components.ravel())[1:].argmax()
        yield "real", image.image_rgb, is_object, components == 0
        yield backdrop, place_on_backdrop(image.image_rgb, is_object, backdrop), is_object, ~is_object


def simulate_clicks(regions: Superpixels, truth: np.ndarray) -> list[np.ndarray]:
    """Return the mask after each click."""
    selector, masks = regions.selector(), []
    for _ in range(N_CLICKS):
        if click := find_click(truth, selector.mask):
            row, col, is_positive = click
            selector.add((row, col), is_positive=is_positive)
        masks.append(selector.mask)
    return masks


def score_scene(regions: Superpixels, is_object: np.ndarray, is_background: np.ndarray) -> list[float]:
    """Return the IoUs of both areas after the first and the last click, and 1 if the background is taken."""
    of_background, of_object = (simulate_clicks(regions, truth) for truth in (is_background, is_object))
    return [
        *(measure_iou(of_background[idx], is_background) for idx in (0, -1)),
        *(measure_iou(of_object[idx], is_object) for idx in (0, -1)),
        float(of_object[0][is_background].mean() > TAKEN),
    ]


def print_table(scores: dict[str, list[list[float]]]) -> None:
    """Print the means of the results of `score_scene` for each kind of background."""
    print(f"| background | images | its IoU after 1 click | {N_CLICKS} | object, 1 | {N_CLICKS} | taken |")
    print("| --- |" + 6 * " ---: |")
    for name, rows in scores.items():
        *ious, n_taken = np.sum(rows, axis=0)
        print(f"| {name} | {len(rows)} |", *(f"{iou / len(rows):.3f} |" for iou in ious), f"{n_taken:.0f} |")


def main(argv: Sequence[str] | None = None) -> dict[str, list[list[float]]]:
    """Print a table, and return the scores of each image by its background."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    text = "read DUTS-TR from the folder that contains DUTS-TR-Image/ and DUTS-TR-Mask/"
    parser.add_argument("--duts_root", type=existing_dir, required=True, help=text)
    parser.add_argument("--n_objects", type=positive_int, default=200, help="evaluate this many objects")
    args = parser.parse_args(argv)

    segmenter, scores = Segmenter.from_checkpoint(), defaultdict(list)
    for name, image_rgb, *masks in draw_scenes(args.duts_root, args.n_objects):
        scores[name].append(score_scene(segmenter(image_rgb, N_SPIXELS), *masks))
    print_table(scores)
    return scores


if __name__ == "__main__":
    cli.run(main)
