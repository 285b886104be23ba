"""Train the network that places boundaries, on the CPU.

It learns from the coarse superpixels of `fast` in BSDS500 images and in generated collages. Without the exact
masks of the collages, it would imitate the imprecision of the annotators, and double the errors on drawings.
To use the result, copy it to trained_models/placement_model.pth.
"""

import logging
import math
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain
from pathlib import Path

import numpy as np
import torch
from PIL import Image, ImageDraw
from scipy.ndimage import gaussian_filter
from torch import Tensor
from tqdm import tqdm

from lib import cli
from lib.checkpoints.weights import save_checkpoint
from lib.cli.types import existing_dir, non_negative_int, positive_int
from lib.datasets.base import SegmentedImage
from lib.datasets.bsds import BSDSDataset
from lib.files.atomic import own_folder
from lib.networks.placement import PlacementNetwork
from lib.pipeline.merging.merge_tree import merge_regions
from lib.pipeline.merging.placement import Placement
from lib.pipeline.merging.refinement import settle_borders
from lib.runtime.defaults import PLACEMENT_WEIGHTS
from lib.runtime.errors import InputError
from lib.runtime.notices import RESULT
from ssn_superpixels import Segmenter

EXAMPLES = ("%(prog)s --bsds_root BSR",)

COLLAGES_PER_IMAGE, N_SHAPES = 0.3, 30
COUNTS = 60, 1500  # The number of superpixels in an image is drawn from this range.
KEPT_INSIDE = 0.15  # Cracks within an object teach little, so only this fraction of them is kept.
BATCH_SIZE, LEARNING_RATE, WEIGHT_DECAY = 1024, 5e-3, 0.05


def main(argv: Sequence[str] | None = None) -> Path:
    """Train, and return the path of the checkpoint."""
    args = build_parser().parse_args(argv)
    out, rng = args.out_dir / PLACEMENT_WEIGHTS.name, np.random.default_rng(args.seed)
    dataset = BSDSDataset(args.bsds_root, *args.bsds_splits)
    with own_folder(args.out_dir):
        if out.exists():
            raise InputError(f"{out} exists and would be overwritten; choose another --out_dir")
        images = [dataset[idx] for idx in range(len(dataset))]
        n_collages = math.ceil(COLLAGES_PER_IMAGE * len(images))
        scenes = chain(images, (draw_collage(images, rng) for _ in range(n_collages)))
        samples = collect_samples(tqdm(scenes, "segmenting", len(images) + n_collages, disable=None), rng)
        inputs, targets, weights = (torch.from_numpy(np.vstack(each)) for each in zip(*samples, strict=True))
        torch.manual_seed(args.seed)
        save_checkpoint({"weights": fit(inputs, targets, weights, args.train_iter).state_dict()}, out)
    logging.log(RESULT, "saved the network to %s", out)
    return out


def draw_collage(images: Sequence[SegmentedImage], rng: np.random.Generator) -> SegmentedImage:
    """Draw ellipses, boxes, polygons and strokes, which are plain or filled with one of the `images`."""
    height, width = images[0].image_rgb.shape[:2]
    canvas = Image.new("L", (width, height))
    pen = ImageDraw.Draw(canvas)
    for label in range(1, N_SHAPES):
        center, radius = rng.uniform(0, (width, height)), 10 ** rng.uniform(1, 2)
        box = (center + radius * rng.uniform(0.3, 1, (2, 2)) * [[-1], [1]]).ravel().tolist()
        points = (center + radius * rng.uniform(-1, 1, (rng.integers(3, 7), 2))).ravel().tolist()
        match rng.choice(["ellipse", "box", "polygon", "stroke"], p=np.array([2, 1, 3, 1]) / 7):
            case "ellipse":
                pen.ellipse(box, fill=label)
            case "box":
                pen.rectangle(box, fill=label)
            case "polygon":
                pen.polygon(points, fill=label)
            case "stroke":
                pen.line(points, fill=label, width=int(rng.integers(3, 9)))

    labels, textured_fraction = np.array(canvas, np.int32), rng.choice([0, 0, 0.3, 0.8])
    image = rng.uniform(0, 255, (N_SHAPES, 3))[labels]
    for label in np.flatnonzero(rng.random(N_SHAPES) < textured_fraction):
        texture = images[rng.integers(len(images))].image_rgb
        texture = np.array(Image.fromarray(texture).resize((width, height)))
        image[labels == label] = texture[labels == label]
    image = gaussian_filter(image, rng.choice([0, 0, 0.5, 0.9]), axes=(0, 1))
    image += rng.normal(0, rng.choice([0, 0, 3]), image.shape)
    return SegmentedImage("collage", image.clip(0, 255).astype(np.uint8), [labels])


def collect_samples(
    scenes: Iterable[SegmentedImage], rng: np.random.Generator
) -> Iterator[tuple[np.ndarray, ...]]:
    """Yield the inputs, the targets (n, 12) and the weights (n, 1) of the cracks of each scene."""
    segmenter = Segmenter.from_checkpoint(reduce=2)
    for scene in scenes:
        picture, n_spixels = segmenter.prepare(scene.image_rgb), int(np.exp(rng.uniform(*np.log(COUNTS))))
        n_spixels = min(n_spixels, math.prod(picture.shape) // 64)  # Narrower ones get no boundary map.
        graph = segmenter.oversegment(segmenter.encode(picture, n_spixels), n_spixels)
        regions = merge_regions(graph, n_spixels, None)
        labels = regions[settle_borders(graph, regions)]
        found = Placement.find(graph, regions, labels, None, picture.shape)
        for axes in ((), (0,), (1,), (0, 1)):  # Each crack is also mirrored across and along itself.
            mirrored = found._replace(cells=np.flip(found.cells, axes), pixels=np.flip(found.pixels, axes))
            targets, separates = rate_pixels(mirrored, scene.annotations)
            kept = separates | (rng.random(len(separates)) < KEPT_INSIDE)
            weights = np.where(separates, 1, 1 / KEPT_INSIDE)[:, None]
            columns = mirrored.describe(picture.rgb), targets, weights
            yield tuple(each[kept].astype(np.float32) for each in columns)


def rate_pixels(placement: Placement, annotations: Sequence[np.ndarray]) -> tuple[np.ndarray, np.ndarray]:
    """Return the true ratings of each crack, (n, 12), and whether it separates two annotated objects."""
    height, width = annotations[0].shape
    labels = placement.labels.repeat(2, axis=0).repeat(2, axis=1)[:height, :width]
    ratings, separates = [], []
    for truth in annotations:
        overlaps = np.zeros((labels.max() + 1, truth.max() + 1))
        np.add.at(overlaps, (labels, truth), 1)
        a, b = overlaps.argmax(axis=1)[placement.sides]  # the objects of both superpixels
        here = truth.take(placement.pixels.reshape(12, len(a)))
        ratings.append((here == b).astype(float) - (here == a))
        separates.append(a != b)
    return np.mean(ratings, axis=0).T, np.any(separates, axis=0)


def fit(inputs: Tensor, targets: Tensor, weights: Tensor, n_steps: int) -> PlacementNetwork:
    """Train a new network on the weighted squared error."""
    network = PlacementNetwork(n_inputs=inputs.shape[1])
    optimizer = torch.optim.AdamW(network.parameters(), weight_decay=WEIGHT_DECAY, fused=True)
    schedule = torch.optim.lr_scheduler.OneCycleLR(optimizer, LEARNING_RATE, n_steps, pct_start=0.1)
    losses = []
    for _ in tqdm(range(n_steps), "training", disable=None):
        idx = torch.randint(len(inputs), (BATCH_SIZE,))
        errors = (network(inputs[idx]) - targets[idx]).square().mean(dim=1, keepdim=True)
        loss = (weights[idx] * errors).sum() / weights[idx].sum()
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        schedule.step()
        losses.append(loss.item())
    logging.info("%d samples, final loss %.4f", len(inputs), np.mean(losses[-1 - n_steps // 50 :]))
    return network


def build_parser() -> cli.Parser:
    prog, usage = "python -m benchmarks.train_placement", "--bsds_root DIR [options]"
    parser = cli.Parser(__doc__, usage=usage, examples=EXAMPLES, prog=prog)
    text = "read BSDS500 from the folder that contains BSDS500/"
    parser.add_argument("--bsds_root", type=existing_dir, required=True, metavar="DIR", help=text)
    text = "train on these splits; give only train to tune on val"
    splits = ["train", "val"]
    parser.add_argument("--bsds_splits", nargs="+", choices=splits, default=splits, help=text)
    parser.add_argument("--train_iter", type=positive_int, default=30_000, help="train for this many steps")
    parser.add_argument("--seed", type=non_negative_int, default=0, help="seed all random number generators")
    text = f"write {PLACEMENT_WEIGHTS.name} to this folder"
    parser.add_argument("--out_dir", type=Path, default=Path("log_placement"), metavar="DIR", help=text)
    return parser


if __name__ == "__main__":
    cli.run(main)
