"""Measure what a `SuperpixelLayer` costs, and how much superpixels sharpen the coarse output of a backbone.

The coarse output is the logits of a linear probe on the patches of a frozen DINOv2-small, for the 11 classes
of CamVid. They are upsampled bilinearly, and then averaged within superpixels. The probe and the layer are
trained on train, the number of superpixels of each method is chosen on val, and all of test is evaluated.

On DAVIS 2016, layers with RGB, raw flow and `fast_flow` segment validation frames at half size. The last one
is evaluated again after training on the training videos, also in a `Segmenter`, which takes the full size.

Times are processor times on one thread.
"""

import copy
import tempfile
import time
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import NamedTuple

import numpy as np
import torch
import torch.nn.functional as F
from PIL import Image
from scipy.ndimage import binary_dilation
from skimage.io import imread
from skimage.segmentation import find_boundaries
from torch import Tensor, nn

from lib import cli
from lib.cli.types import existing_dir
from lib.datasets.davis import DAVISDataset, find_davis
from lib.layer import SuperpixelLayer
from lib.pipeline.preprocessing.image import as_batch
from lib.pipeline.regions.pooling import pool, unpool
from lib.runtime.errors import InputError, need
from lib.runtime.threads import one_thread
from lib.segmentation.segmenter import Segmenter

EXAMPLES = ("%(prog)s --camvid_root CamVid", "%(prog)s --davis_root DAVIS2016")

N_CLASSES = VOID = 11
FRAME_STEPS = {"train": 6, "val": 5, "test": 1}  # Consecutive frames are similar, so a subset is enough.
COUNTS = (100, 200, 400, 800, 1600, 3200)
COST_SIZES = ((180, 240, 300), (360, 480, 1200))  # height, width and number of superpixels
PIXELS_PER_PATCH = 16  # The frames are resized so that this many pixels become one patch of the backbone.
BAND_WIDTH = 4  # pixels on each side of an annotated boundary
BATCH_SIZE = 4
CROP_DIVISOR = 3  # The sides of a frame are this many times as long as those of a training crop.

DAVIS_FRAMES = (12, 30)  # of each validation video
DAVIS_COUNT = 100
RAW_FLOW_SCALES = (2, 6, 20)

Backbone = Callable[[Tensor], Tensor]  # maps images (B, 3, H, W), uint8, to features (B, C, h, w)
# Maps images, their upsampled logits and a number of superpixels to the new logits and the superpixel labels.
Method = Callable[[Tensor, Tensor, int], tuple[Tensor, Tensor]]


class Split(NamedTuple):
    """The frames of one split."""

    images: Tensor  # (N, 3, H, W), uint8
    targets: Tensor  # (N, H, W), uint8
    features: Tensor  # (N, C, h, w)


class Clip(NamedTuple):
    """An annotated frame of a video, as a batch of one."""

    images: Tensor  # (1, 3, H, W), uint8
    neighbors: tuple[Tensor, Tensor]
    mask: Tensor  # (1, 1, H, W): 1 on the object, and 0 elsewhere


def load_backbone() -> Backbone:
    """Return a function that computes the patch features of DINOv2-small."""
    transformers = need("transformers", "the backbone needs transformers; run: pip install transformers")
    model = transformers.AutoModel.from_pretrained("facebook/dinov2-small").eval()
    mean, std = torch.tensor([[0.485, 0.456, 0.406], [0.229, 0.224, 0.225]])[..., None, None]  # of ImageNet

    @torch.no_grad()
    def extract(images: Tensor) -> Tensor:
        grid_shape = [-(-length // PIXELS_PER_PATCH) for length in images.shape[2:]]
        size = [model.config.patch_size * length for length in grid_shape]
        resized = F.interpolate(images / 255, size, mode="bilinear", antialias=True)
        tokens = model((resized - mean) / std).last_hidden_state[:, 1:]  # without the class token
        return tokens.mT.unflatten(2, grid_shape)

    return extract


def read_split(root: Path, name: str, backbone: Backbone) -> Split:
    """Read the folders NAME and NAMEannot, as SegNet distributes CamVid, and run the backbone."""
    files = sorted((root / name).glob("*.png"))[:: FRAME_STEPS[name]]
    if not files:
        raise InputError(f"{root / name} has no PNG files; expected CamVid in the layout of SegNet")
    images = torch.from_numpy(np.stack([imread(file) for file in files])).movedim(-1, 1)
    targets = torch.from_numpy(np.stack([imread(root / f"{name}annot" / file.name) for file in files]))
    return Split(images, targets, torch.cat([backbone(image) for image in images.split(1)]))


def train_probe(train: Split) -> nn.Module:
    """Fit a linear classifier to the fraction of each class in each patch."""
    n_channels, *grid_shape = train.features.shape[1:]
    fractions = [
        F.adaptive_avg_pool2d((train.targets == idx).float(), grid_shape) for idx in range(N_CLASSES)
    ]
    targets = torch.stack(fractions, dim=1)
    probe = nn.Sequential(nn.BatchNorm2d(n_channels, affine=False), nn.Conv2d(n_channels, N_CLASSES, 1))
    optimizer = torch.optim.AdamW(probe.parameters(), lr=0.01, weight_decay=0.1)
    for _ in range(150):
        optimizer.zero_grad()
        F.cross_entropy(probe(train.features), targets).backward()
        optimizer.step()
    return probe.eval().requires_grad_(False)


def predict(probe: nn.Module, split: Split, idx: int) -> Tensor:
    """Return the logits of one frame, upsampled bilinearly to (1, N_CLASSES, H, W)."""
    return F.interpolate(probe(split.features[idx, None]), split.images.shape[2:], mode="bilinear")


def train_layer(layer: SuperpixelLayer, probe: nn.Module, train: Split, n_spixels: int, n_steps: int) -> None:
    """Train a layer on random crops. The batches are small, so its batch norms stay in evaluation mode."""
    height, width = train.images.shape[2:]
    crop_height, crop_width = height // CROP_DIVISOR, width // CROP_DIVISOR
    optimizer = torch.optim.Adam(layer.parameters())
    schedule = torch.optim.lr_scheduler.OneCycleLR(optimizer, 2e-3, total_steps=n_steps, pct_start=0.1)
    limits = len(train.images), height - crop_height + 1, width - crop_width + 1
    for batch in np.random.default_rng(0).integers(limits, size=(n_steps, BATCH_SIZE, 3)):
        crops = []
        for idx, top, left in batch.tolist():
            frame = train.images[idx], predict(probe, train, idx)[0], train.targets[idx].long()
            crops.append([each[..., top : top + crop_height, left : left + crop_width] for each in frame])
        images, logits, targets = torch.utils.data.default_collate(crops)
        sharpened, _ = average_softly(layer, images, logits, n_spixels // CROP_DIVISOR**2)
        optimizer.zero_grad()
        F.cross_entropy(sharpened, targets, ignore_index=VOID).backward()
        optimizer.step()
        schedule.step()


def keep_logits(images: Tensor, logits: Tensor, n_spixels: int) -> tuple[Tensor, Tensor]:
    """Return the logits unchanged, without any superpixels."""
    return logits, torch.empty(0)


def average_in_regions(
    segmenter: Segmenter, images: Tensor, logits: Tensor, n_spixels: int
) -> tuple[Tensor, Tensor]:
    """Average the logits within the superpixels of a segmenter."""
    labels = segmenter.labels(images, n_spixels)
    return unpool(pool(logits, labels), labels), labels


def average_softly(
    layer: SuperpixelLayer, images: Tensor, logits: Tensor, n_spixels: int
) -> tuple[Tensor, Tensor]:
    """Average the logits within the soft superpixels of a layer."""
    assignment, labels, _ = layer(images, n_spixels)
    return assignment.reconstruct(logits), labels


@torch.no_grad()
def evaluate(method: Method, n_spixels: int, probe: nn.Module, split: Split) -> dict[str, float]:
    """Return the scores over all annotated pixels of a split, and the mean count and time per frame."""
    confusion = np.zeros((N_CLASSES, N_CLASSES), np.int64)
    n_near = n_right_near = n_measured = 0
    seconds = 0.0
    for idx, target in enumerate(split.targets.numpy()):
        logits = predict(probe, split, idx)
        start = time.process_time()
        logits, labels = method(split.images[idx, None], logits, n_spixels)
        seconds += time.process_time() - start
        n_measured += len(labels.unique())

        predicted, is_annotated = logits[0].numpy().argmax(axis=0), target != VOID
        np.add.at(confusion, (target[is_annotated], predicted[is_annotated]), 1)
        is_near = binary_dilation(find_boundaries(target), iterations=BAND_WIDTH - 1) & is_annotated
        n_near += is_near.sum()
        n_right_near += (predicted == target)[is_near].sum()
    intersections = confusion.diagonal()
    unions = confusion.sum(axis=0) + confusion.sum(axis=1) - intersections
    return {
        "superpixels": n_measured / len(split.images),
        "mIoU": float(np.mean(intersections[unions > 0] / unions[unions > 0])),
        "accuracy": float(intersections.sum() / confusion.sum()),
        "near boundaries": float(n_right_near / n_near),
        "seconds": seconds / len(split.images),
    }


def compare_methods(root: Path, counts: Sequence[int], n_steps: int) -> dict[str, dict[str, float]]:
    """Return the test scores of each method, at the count with the best accuracy near boundaries on val."""
    backbone = load_backbone()
    train, val, test = (read_split(root, name, backbone) for name in FRAME_STEPS)
    torch.manual_seed(0)
    probe = train_probe(train)

    def choose_count(name: str, method: Method) -> int:
        scores = {count: evaluate(method, count, probe, val) for count in counts}
        for count, row in scores.items():
            print_row(f"val, {name} at {count}", row)
        return max(counts, key=lambda count: scores[count]["near boundaries"])

    layer = SuperpixelLayer.from_checkpoint()
    methods: dict[str, Method] = {
        "fast": partial(average_in_regions, Segmenter.from_checkpoint()),
        "layer": partial(average_softly, layer),
    }
    chosen = {name: choose_count(name, method) for name, method in methods.items()}
    trained = copy.deepcopy(layer)
    train_layer(trained, probe, train, chosen["layer"], n_steps)
    methods["trained layer"] = partial(average_softly, trained)
    chosen["trained layer"] = choose_count("trained layer", methods["trained layer"])

    results = {"bilinear": evaluate(keep_logits, 0, probe, test)}
    print_row("test, bilinear", results["bilinear"])
    for name, method in methods.items():
        results[name] = evaluate(method, chosen[name], probe, test)
        print_row(f"test, {name} at {chosen[name]}", results[name])
    return results


def read_clip(dataset: DAVISDataset, idx: int, factor: int = 2) -> Clip:
    """Read a frame with its neighbors, downsampled by `factor`."""

    def downsample(pixels: np.ndarray) -> Tensor:
        return as_batch(np.atleast_3d(np.asarray(Image.fromarray(pixels).reduce(factor))))

    frames = [dataset[each] for each in (idx - 1, idx, idx + 1)]
    previous, images, following = (downsample(each.image_rgb) for each in frames)
    fraction = downsample((frames[1].annotations[0] > 0).astype(np.float32))
    return Clip(images, (previous, following), (fraction >= 0.5).float())


@torch.no_grad()
def score_objects(segment: Callable[[Clip], Tensor], clips: Sequence[Clip]) -> dict[str, float]:
    """Return the mean IoU of the object with the superpixels that lie mostly on it."""
    ious, counts = [], []
    for clip in clips:
        labels, truth = segment(clip), clip.mask.bool()
        selected = unpool(pool(clip.mask, labels), labels) > 0.5
        ious.append((selected & truth).sum() / (selected | truth).sum())
        counts.append(len(labels.unique()))
    return {"superpixels": float(np.mean(counts)), "object IoU": float(np.mean(ious))}


def train_flow_layer(layer: SuperpixelLayer, train: DAVISDataset, n_steps: int) -> dict[str, float]:
    """Train on one random frame per step, with fixed batch norms, and return the median times in seconds."""
    optimizer, videos, times = torch.optim.Adam(layer.parameters(), lr=1e-4), train.sequence_keys, []
    inner = [idx for idx in range(1, len(train) - 1) if videos[idx - 1] == videos[idx + 1]]
    for idx in np.random.default_rng(0).choice(inner, n_steps).tolist():
        images, neighbors, mask = read_clip(train, idx)
        optimizer.zero_grad()
        clock = [time.process_time()]
        assignment = layer(images, DAVIS_COUNT, neighbors=neighbors).assignment
        loss = F.l1_loss(assignment.reconstruct(mask), mask)  # the expected fraction of wrong labels
        clock.append(time.process_time())
        loss.backward()
        clock.append(time.process_time())
        layer._describe(images, neighbors=neighbors)  # repeats this part of the forward pass to time it
        times.append(np.diff([*clock, time.process_time()]))
        optimizer.step()
    return dict(zip(("forward", "backward", "flow and descriptors"), np.median(times, axis=0), strict=True))


def compare_flow(root: Path, n_steps: int) -> dict[str, dict[str, float]]:
    """Return the scores of the layers on DAVIS 2016, and those of the flow model after training."""
    lists = find_davis(root) / "ImageSets" / "480p"
    train, val = (DAVISDataset(root, str(lists / name)) for name in ("train.txt", "val.txt"))
    chosen = [idx for idx, file in enumerate(val.image_files) if int(file.stem) in DAVIS_FRAMES]
    halved, whole = ([read_clip(val, idx, factor) for idx in chosen] for factor in (2, 1))
    rgb_layer, flow_layer = (SuperpixelLayer.from_checkpoint(name) for name in ("fast", "fast_flow"))
    pretrained = Segmenter.from_checkpoint("fast_flow")

    def with_raw_flow(scale: float, clip: Clip) -> Tensor:
        flow = pretrained.prepare(clip.images, neighbors=clip.neighbors).flow
        assert flow is not None
        return rgb_layer(clip.images, DAVIS_COUNT, extra=scale * as_batch(flow)).labels

    def with_flow_layer(clip: Clip) -> Tensor:
        return flow_layer(clip.images, DAVIS_COUNT, neighbors=clip.neighbors).labels

    def with_merging(segmenter: Segmenter, clip: Clip) -> Tensor:
        return segmenter.labels(clip.images, DAVIS_COUNT, neighbors=clip.neighbors)

    results = {"RGB layer": score_objects(lambda clip: rgb_layer(clip.images, DAVIS_COUNT).labels, halved)}
    for scale in RAW_FLOW_SCALES:
        results[f"RGB layer with {scale} * flow"] = score_objects(partial(with_raw_flow, scale), halved)
    results["flow layer"] = score_objects(with_flow_layer, halved)
    results["flow segmenter"] = score_objects(partial(with_merging, pretrained), whole)
    results["seconds per frame"] = train_flow_layer(flow_layer, train, n_steps)
    with tempfile.TemporaryDirectory() as folder:
        flow_layer.save_checkpoint(Path(folder, "trained.pth"))
        trained = Segmenter.from_checkpoint(Path(folder, "trained.pth"))
    results["trained flow layer"] = score_objects(with_flow_layer, halved)
    results["trained flow segmenter"] = score_objects(partial(with_merging, trained), whole)
    for name, row in results.items():
        print_row(f"DAVIS, {name}", row)
    return results


def measure_cost(height: int, width: int, n_spixels: int) -> dict[str, float]:
    """Return the median time and the peak memory of the tensors of a forward and backward pass."""
    layer = SuperpixelLayer.from_checkpoint().train()
    images = torch.rand(BATCH_SIZE, 3, height, width)
    logits = torch.randn(BATCH_SIZE, N_CLASSES, height, width, requires_grad=True)

    def time_step() -> float:
        start = time.process_time()
        layer(images, n_spixels).assignment.reconstruct(logits).square().mean().backward()
        return time.process_time() - start

    with torch.profiler.profile(profile_memory=True) as profile:  # This pass also warms up.
        time_step()
    events = sorted(profile.events(), key=lambda event: event.time_range.start)
    n_bytes = np.cumsum([event.self_cpu_memory_usage for event in events]).max()
    return {"seconds": float(np.median([time_step() for _ in range(3)])), "GB": float(n_bytes / 1e9)}


def print_row(name: str, row: dict[str, float]) -> None:
    """Print the measurements of one method or size."""
    print(f"{name}:", ", ".join(f"{key} {value:.4g}" for key, value in row.items()), flush=True)


def build_parser() -> cli.Parser:
    parser = cli.Parser(
        __doc__,
        usage="[--camvid_root DIR] [--davis_root DIR]",
        examples=EXAMPLES,
        prog="python -m benchmarks.benchmark_layer",
    )
    parser.add_argument(
        "--camvid_root",
        type=existing_dir,
        help="read CamVid from this folder; without a dataset, measure only the cost",
    )
    parser.add_argument(
        "--nspix", type=int, nargs="+", default=COUNTS, help="choose among these counts on val"
    )
    parser.add_argument("--train_iter", type=int, default=300, help="train the layer for this many steps")
    parser.add_argument("--davis_root", type=existing_dir, help="read DAVIS 2016 from this folder")
    parser.add_argument("--flow_iter", type=int, default=200, help="train the flow layer for this many steps")
    return parser


def main(argv: Sequence[str] | None = None) -> dict[str, dict[str, float]]:
    """Print and return the cost at each size, and the test scores of each method."""
    args = build_parser().parse_args(argv)
    results = {}
    with one_thread():
        for height, width, n_spixels in COST_SIZES:
            name = f"forward and backward, {BATCH_SIZE} images of {width}x{height}, {n_spixels} superpixels"
            results[name] = measure_cost(height, width, n_spixels)
            print_row(name, results[name])
        if args.camvid_root is not None:
            results |= compare_methods(args.camvid_root, args.nspix, args.train_iter)
        if args.davis_root is not None:
            results |= compare_flow(args.davis_root, args.flow_iter)
    return results


if __name__ == "__main__":
    cli.run(main)
