"""Measure whether propagated labels stay with their objects, in generated clips.

A label must not jump to another object, but it must return to one that was hidden. These aims conflict, so
they are measured together. The clips show textured ellipses on images of scikit-image, and share no code or
data with the training clips. Each score is the fraction of the clips, or of the cells, that end correctly.

    python -m benchmarks.benchmark_identities
"""

import argparse
from collections.abc import Sequence
from functools import cache
from pathlib import Path

import numpy as np
from skimage import data
from skimage.color import gray2rgb
from skimage.draw import ellipse

from benchmarks.benchmark_propagation import region_similarity
from lib.cli.types import non_negative_int, positive_int
from lib.runtime.memory import keep_freed_memory
from ssn_superpixels import Segmenter, VideoGraph

N_FRAMES, HEIGHT, WIDTH = 16, 96, 160
SITUATIONS = "hidden", "returns", "leaves", "twin enters", "twin enters later", "crowd", "binary crowd"
IMAGES = "astronaut", "coffee", "chelsea", "immunohistochemistry", "brick", "grass", "camera"
PAN_SPEED, POST_WIDTH, CELL_SPACING = 9, 50, 20  # pixels
MIN_IOU, MAX_STRAY = 0.5, 0.1  # of an object that is followed; false area relative to the first mask


@cache
def load_image(name: str) -> np.ndarray:
    image = getattr(data, name)()
    return gray2rgb(image) if image.ndim == 2 else image


def crop_texture(name: str, width: int, rng: np.random.Generator) -> np.ndarray:
    """Return a random part (HEIGHT, width, 3) of an image."""
    image = load_image(name)
    top, left = rng.integers(np.subtract(image.shape[:2], (HEIGHT, width)))
    return image[top : top + HEIGHT, left : left + width]


def draw_objects(situation: str, rng: np.random.Generator) -> tuple[np.ndarray, np.ndarray]:
    """Return frames (T, H, W, 3), and the masks (T, H, W) of the annotated object."""
    times, radii = np.arange(N_FRAMES), rng.uniform(11, 17, 2)
    leaving = 30 - PAN_SPEED * times
    columns = {
        "hidden": [20 + 8 * times],
        "returns": [np.maximum(leaving, leaving[::-1])],
        "leaves": [leaving],
        "twin enters": [25 + times, WIDTH + 30 - 4 * times],
        "twin enters later": [leaving, WIDTH - leaving[::-1]],
    }[situation]
    rows = rng.uniform(25, HEIGHT - 25, len(columns)).astype(int)
    scene, texture, post = (crop_texture(name, 2 * WIDTH, rng) for name in rng.permutation(IMAGES)[:3])
    lefts = times * PAN_SPEED if situation == "leaves" else times
    frames = np.stack([scene[:, left : left + WIDTH] for left in lefts])
    masks = np.zeros(frames.shape[:3], bool)
    for idx, (row, path) in enumerate(zip(rows, columns, strict=True)):
        for time, col in enumerate(path):
            y, x = ellipse(row, col, *radii, shape=(HEIGHT, WIDTH))
            frames[time, y, x] = texture[2 * (y - row) + HEIGHT // 2, 2 * (x - col) + WIDTH]
            masks[time, y, x] = idx == 0
    if situation == "hidden":
        middle = slice((WIDTH - POST_WIDTH) // 2, (WIDTH + POST_WIDTH) // 2)
        frames[:, :, middle], masks[:, :, middle] = post[:, middle], False
    return frames, masks


def draw_crowd(rng: np.random.Generator) -> tuple[np.ndarray, np.ndarray]:
    """Return eight frames of 150 separate cells that drift, and their labels."""
    grid = CELL_SPACING * (np.indices((10, 15)).reshape(2, -1).T + 1.5)
    centers, radius = grid + rng.uniform(-2, 2, grid.shape), rng.uniform(4, 6.5)
    velocities = rng.uniform(-1, 1, 2) + rng.uniform(-0.2, 0.2, grid.shape)
    labels = np.zeros((8, 13 * CELL_SPACING, 17 * CELL_SPACING), np.uint8)
    for time, of_frame in enumerate(labels):
        for label, center in enumerate(centers + time * velocities, 1):
            of_frame[ellipse(*center, radius, radius)] = label
    colors = rng.permutation([rng.uniform(20, 90, 3), rng.uniform(140, 230, 3)])
    return colors[np.sign(labels)], labels


def draw_clip(situation: str, seed: int) -> tuple[np.ndarray, np.ndarray]:
    """Return noisy frames (T, H, W, 3) and their ground truth (T, H, W)."""
    rng = np.random.default_rng(seed)
    frames, truth = draw_crowd(rng) if "crowd" in situation else draw_objects(situation, rng)
    return rng.normal(frames, 3).clip(0, 255).astype(np.uint8), truth


def score_clip(situation: str, graph: VideoGraph, truth: np.ndarray) -> float:
    """Propagate the first mask, and return the fraction of its objects that are correct in the last frame."""
    labels = truth > 0 if situation == "binary crowd" else truth
    found, expected = graph.propagate({0: labels[0]})[-1], labels[-1]
    if "crowd" in situation:
        cells = truth[-1].ravel()
        kept = np.bincount(cells, (found == expected).ravel()) / np.bincount(cells)
        return float(np.mean(kept[1:] > 1 / 2))
    is_followed = not expected.any() or region_similarity(found, expected) > MIN_IOU
    if situation in ("hidden", "returns"):
        return float(is_followed)
    strays = found[:, WIDTH // 2 :] if expected.any() else found
    return float(is_followed and strays.sum() < MAX_STRAY * truth[0].sum())


def main(argv: Sequence[str] | None = None) -> dict[str, float]:
    """Print and return the score of each situation."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    text = "use this result of train_propagation.py instead of the pretrained network"
    parser.add_argument("--propagation_weights", type=Path, help=text)
    text = "generate this many clips of each situation"
    parser.add_argument("--n_clips", type=positive_int, default=10, help=text)
    parser.add_argument(
        "--first_seed", type=non_negative_int, default=0, help="start with the clip of this seed"
    )
    args = parser.parse_args(argv)
    segmenter, means = Segmenter.from_checkpoint("fast_flow"), {}
    for situation in SITUATIONS:
        scores = []
        for seed in range(args.first_seed, args.first_seed + args.n_clips):
            frames, truth = draw_clip(situation, seed)
            graph = VideoGraph(
                segmenter, frames, propagation_weights=args.propagation_weights, single_shot=True
            )
            scores.append(score_clip(situation, graph, truth))
        means[situation] = float(np.mean(scores))
        print(f"{situation}: {means[situation]:.2f}", flush=True)
    return means


if __name__ == "__main__":
    keep_freed_memory()  # as the command does
    main()
