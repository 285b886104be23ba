"""Train a U-Net for as long as adapting takes, as a baseline for benchmark_classification.

The encoder has the first three stages of an ImageNet ResNet-18. With --instances, the network predicts the
background, the interior and the boundary of objects, and a watershed grows the interiors. It is not tuned.
"""

import time
from collections.abc import Sequence

import numpy as np
import torch
import torch.nn.functional as F
from scipy import ndimage
from skimage.segmentation import find_boundaries, watershed
from torch import Tensor, nn

from lib import cli
from lib.apps.classification.objects import f1_score, match_objects
from lib.cli.types import existing_dir
from lib.datasets.base import SegmentedImage
from lib.datasets.folder import FolderDataset
from lib.networks.layers import ConvBlock, resize_like
from lib.pipeline.preprocessing.image import as_batch
from lib.runtime.threads import one_thread
from lib.training.contour_network import start_contour_network

EXAMPLES = ("%(prog)s --data_root nuclei --instances",)

CROP_SIZE, BATCH_SIZE, LEARNING_RATE, WARMUP = 128, 4, 3e-3, 0.05
BACKGROUND, INTERIOR, BOUNDARY = range(3)
MIN_SEED_AREA = 6  # pixels


class UNet(nn.Module):
    """Map RGB images (B, 3, H, W), uint8, to the logits of each class."""

    def __init__(self, n_classes: int) -> None:
        super().__init__()
        self.stages = start_contour_network().stages
        self.decoder = nn.ModuleList(ConvBlock(*sizes) for sizes in ((384, 64), (128, 32), (96, 16), (19, 8)))
        self.output_conv = nn.Conv2d(8, n_classes, 3, padding=1)

    def forward(self, image_rgb: Tensor) -> Tensor:
        x, skips = (image_rgb / 255 - 0.45) / 0.225, []
        for idx, stage in enumerate(self.stages):
            skips.append(x)
            x = stage(F.max_pool2d(x, 3, 2, 1) if idx == 1 else x)
        for block, skip in zip(self.decoder, reversed(skips), strict=True):
            x = block(torch.cat([resize_like(x, skip, None), skip], dim=1))
        return self.output_conv(x)


def train(samples: Sequence[SegmentedImage], seconds: float, *, with_boundaries: bool) -> UNet:
    """Train on flipped and rotated crops, with cross-entropy and a Dice loss."""
    stacks, rng = [], np.random.default_rng(0)
    for sample in samples:
        target = (sample.annotations[0] > 0).astype(np.uint8)
        if with_boundaries:
            target[find_boundaries(sample.annotations[0], mode="inner")] = BOUNDARY
        stacks.append(np.dstack([sample.image_rgb, target]))
    torch.manual_seed(0)
    network = UNet(2 + with_boundaries).to(memory_format=torch.channels_last)
    optimizer, start = torch.optim.AdamW(network.parameters()), time.process_time()
    while (progress := (time.process_time() - start) / seconds) < 1:
        optimizer.param_groups[0]["lr"] = LEARNING_RATE * min(progress / WARMUP, 1) * (1 - progress)
        crops = []
        for idx in rng.integers(len(stacks), size=BATCH_SIZE):
            top, left = rng.integers(np.subtract(stacks[idx].shape[:2], CROP_SIZE), endpoint=True)
            crop = stacks[idx][top : top + CROP_SIZE, left : left + CROP_SIZE]
            crops.append(np.rot90(crop, int(rng.integers(4)))[:: rng.choice([1, -1])])
        batch = as_batch(*crops)
        logits, targets = network(batch[:, :3]), batch[:, 3].long()
        predicted, onehot = logits.softmax(dim=1), F.one_hot(targets, logits.shape[1]).movedim(-1, 1)
        dice = (2 * (predicted * onehot).sum((0, 2, 3)) + 1) / ((predicted + onehot).sum((0, 2, 3)) + 1)
        optimizer.zero_grad()
        (F.cross_entropy(logits, targets) - dice.mean()).backward()
        optimizer.step()
    return network.eval()


@torch.no_grad()
def evaluate(network: UNet, samples: Sequence[SegmentedImage]) -> tuple[float, np.ndarray]:
    """Return the foreground IoU, and the sum of `match_objects`."""
    n_shared, n_either, matches = 0, 0, np.zeros(3, int)
    for sample in samples:
        predicted = network(as_batch(sample.image_rgb))[0].softmax(dim=0).numpy()
        mask, truth = predicted[BACKGROUND] < 0.5, sample.annotations[0]
        seeds, _ = ndimage.label(predicted[INTERIOR] > 0.5)
        seeds[np.bincount(seeds.ravel())[seeds] < MIN_SEED_AREA] = 0
        matches += match_objects(watershed(-predicted[INTERIOR], seeds, mask=mask), truth)
        n_shared, n_either = n_shared + np.sum(mask & (truth > 0)), n_either + np.sum(mask | (truth > 0))
    return n_shared / n_either, matches


def build_parser() -> cli.Parser:
    parser = cli.Parser(
        __doc__, usage="--data_root DIR", examples=EXAMPLES, prog="python -m benchmarks.benchmark_unet"
    )
    parser.add_argument(
        "--data_root", type=existing_dir, required=True, help="use its train and test folders"
    )
    parser.add_argument("--seconds", type=float, default=180, help="train for this CPU time on one thread")
    parser.add_argument("--instances", action="store_true", help="separate and count objects")
    return parser


def main(argv: Sequence[str] | None = None) -> float:
    """Print the scores, and return the IoU."""
    args = build_parser().parse_args(argv)
    datasets = (FolderDataset(args.data_root / split) for split in ("train", "test"))
    train_set, test_set = ([dataset[idx] for idx in range(len(dataset))] for dataset in datasets)
    with one_thread():
        iou, matches = evaluate(train(train_set, args.seconds, with_boundaries=args.instances), test_set)
    counts = f", F1 {f1_score(matches):.3f}, {matches[1]} of {matches[2]} objects" if args.instances else ""
    print(f"U-Net: IoU {iou:.3f}{counts}")
    return iou


if __name__ == "__main__":
    cli.run(main)
