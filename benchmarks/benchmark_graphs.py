"""Measure what a graph network gains from its superpixels, on the CamVid frames of benchmark_layer.py.

The features of a frozen DINOv2-small are pooled over a square grid, tuned SLIC, `fast` and `accurate`. The
same network is trained on each graph with several seeds, and is evaluated on all pixels of the test frames.
SLIC is tuned for the ASA on val, at each number of nodes. The network has fixed hyperparameters.
"""

from collections import defaultdict
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor, nn
from tqdm import tqdm

from benchmarks import benchmark_layer
from benchmarks.benchmark_layer import N_CLASSES, VOID, Split, print_row, read_split
from benchmarks.tune_baselines import tune
from lib import cli
from lib.cell_grid import compute_grid_shape
from lib.cli.types import existing_dir, positive_int
from lib.datasets.base import VOID as VOID_LABEL, SegmentedImage
from lib.evaluation.methods import TUNED_SLIC, FunctionMethod, Setting
from lib.pipeline.regions.batch_graph import BatchGraph, batch_graph
from lib.pipeline.regions.pooling import pool
from lib.runtime.notices import hides_progress
from lib.runtime.reuse import NetworkCache
from lib.segmentation.segmenter import Segmenter

EXAMPLES = ("%(prog)s --camvid_root CamVid",)

MODELS = ("fast", "accurate")
TUNING_STEP = 3  # The validation frames are consecutive, so SLIC is tuned on a part of them.
N_HIDDEN, N_LAYERS, DROPOUT = 128, 2, 0.2

Method = Callable[[np.ndarray], np.ndarray]  # maps an image (H, W, 3) to its labels (H, W)


class Sample(NamedTuple):
    """The graph of one frame."""

    nodes: Tensor  # (N, C + 2): the pooled features, and the position as a fraction of the image
    graph: BatchGraph
    counts: Tensor  # (N, N_CLASSES): pixels of each class in each node


class GraphNetwork(nn.Module):
    """Residual layers, each of which joins a node with the mean of its neighbors, by boundary length."""

    def __init__(self, n_channels: int) -> None:
        super().__init__()
        self.first = nn.Sequential(nn.Dropout(DROPOUT), nn.Linear(n_channels, N_HIDDEN))
        self.layers = nn.ModuleList(
            nn.Sequential(nn.LayerNorm(2 * N_HIDDEN), nn.Linear(2 * N_HIDDEN, N_HIDDEN), nn.ReLU())
            for _ in range(N_LAYERS)
        )
        self.last = nn.Linear(N_HIDDEN, N_CLASSES)

    def forward(self, nodes: Tensor, graph: BatchGraph) -> Tensor:
        (source, target), x = graph.edge_index, self.first(nodes)
        perimeters = x.new_zeros(len(x), 1).index_add(0, target, graph.edge_attr).clamp(min=1)
        for layer in self.layers:
            neighbors = torch.zeros_like(x).index_add(0, target, graph.edge_attr * x[source]) / perimeters
            x = x + layer(torch.cat([x, neighbors], dim=1))
        return self.last(x)


def label_grid(image: np.ndarray, n_spixels: int) -> np.ndarray:
    """Return a grid of square cells."""
    height, width = image.shape[:2]
    n_rows, n_cols = compute_grid_shape(height, width, n_spixels)
    return np.arange(height)[:, None] * n_rows // height * n_cols + np.arange(width) * n_cols // width


def label_with_slic(slic: FunctionMethod, image: np.ndarray, n_spixels: int) -> np.ndarray:
    return slic.segment(SegmentedImage("frame", image, []), [Setting(n_spixels, None)])[0]


def label_with_model(segmenter: Segmenter, image: np.ndarray, n_spixels: int) -> np.ndarray:
    return segmenter(image, n_spixels).labels


def list_methods(val: Split, counts: Sequence[int]) -> dict[str, Method]:
    """Return each method at each number of nodes, after tuning SLIC."""
    annotations = np.where(val.targets == VOID, VOID_LABEL, val.targets.int())
    frames = zip(val.images.movedim(1, -1).numpy(), annotations, strict=True)
    images = [SegmentedImage("frame", image, [annotation]) for image, annotation in frames][::TUNING_STEP]
    segmenters = {name: Segmenter.from_checkpoint(name) for name in MODELS}
    methods: dict[str, Method] = {}
    for count in counts:
        methods[f"grid at {count}"] = partial(label_grid, n_spixels=count)
        methods[f"SLIC at {count}"] = partial(
            label_with_slic, tune(TUNED_SLIC, images, count), n_spixels=count
        )
        for name, segmenter in segmenters.items():
            methods[f"{name} at {count}"] = partial(label_with_model, segmenter, n_spixels=count)
    return methods


def build_samples(split: Split, methods: dict[str, Method]) -> dict[str, list[Sample]]:
    """Return the graphs of all frames for each method."""
    samples, cache = defaultdict(list), NetworkCache()
    for image, targets, features in tqdm(
        zip(*split, strict=True), total=len(split.images), disable=hides_progress()
    ):
        with cache.for_image():  # The encoder runs once for all counts.
            label_maps = {name: method(image.movedim(0, -1).numpy()) for name, method in methods.items()}
        for name, label_map in label_maps.items():
            labels = torch.from_numpy(label_map).long()
            graph = batch_graph(labels)
            nodes = torch.cat([pool(features, labels), graph.pos / torch.tensor(labels.shape)], dim=1)
            counts = torch.bincount(
                (labels * (VOID + 1) + targets).flatten(), minlength=len(nodes) * (VOID + 1)
            )
            samples[name].append(Sample(nodes, graph, counts.view(len(nodes), -1)[:, :VOID]))
    return samples


def train_network(samples: Sequence[Sample], n_steps: int, seed: int) -> GraphNetwork:
    """Minimize the cross-entropy of the pixels, on one random frame per step."""
    torch.manual_seed(seed)
    network = GraphNetwork(samples[0].nodes.shape[1])
    optimizer = torch.optim.AdamW(network.parameters(), weight_decay=0.05)
    schedule = torch.optim.lr_scheduler.OneCycleLR(optimizer, 2e-3, total_steps=n_steps, pct_start=0.1)
    for idx in torch.randint(len(samples), (n_steps,)).tolist():
        nodes, graph, counts = samples[idx]
        loss = -(counts * network(nodes, graph).log_softmax(dim=1)).sum() / counts.sum()
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        schedule.step()
    return network.eval()


def measure_miou(predictions: Sequence[Tensor], samples: Sequence[Sample]) -> float:
    """Return the mean IoU over all annotated pixels, given a class for each node."""
    confusion = torch.zeros(N_CLASSES, N_CLASSES, dtype=torch.int64)
    for classes, sample in zip(predictions, samples, strict=True):
        confusion.index_add_(0, classes, sample.counts)
    unions = confusion.sum(dim=0) + confusion.sum(dim=1) - confusion.diagonal()
    return float((confusion.diagonal() / unions).nanmean())


def compare_graphs(
    root: Path, counts: Sequence[int], n_steps: int, n_seeds: int
) -> dict[str, dict[str, float]]:
    """Return the test scores of each method. The oracle gives each node its majority class."""
    backbone = benchmark_layer.load_backbone()
    methods = list_methods(read_split(root, "val", backbone), counts)
    train, test = (build_samples(read_split(root, name, backbone), methods) for name in ("train", "test"))
    results = {}
    for name, samples in test.items():
        networks = [train_network(train[name], n_steps, seed) for seed in range(n_seeds)]
        with torch.no_grad():
            mious = [
                measure_miou([network(nodes, graph).argmax(dim=1) for nodes, graph, _ in samples], samples)
                for network in networks
            ]
        results[name] = {
            "nodes": float(np.mean([len(each.nodes) for each in samples])),
            "mIoU": float(np.mean(mious)),
            "standard deviation": float(np.std(mious, ddof=1)),
            "oracle": measure_miou([each.counts.argmax(dim=1) for each in samples], samples),
        }
        print_row(f"test, {name}", results[name])
    return results


def main(argv: Sequence[str] | None = None) -> dict[str, dict[str, float]]:
    parser = cli.Parser(
        __doc__, usage="--camvid_root DIR", examples=EXAMPLES, prog="python -m benchmarks.benchmark_graphs"
    )
    parser.add_argument(
        "--camvid_root", type=existing_dir, required=True, help="read CamVid from this folder"
    )
    parser.add_argument(
        "--nspix", type=positive_int, nargs="+", default=(50, 200), help="use these numbers of nodes"
    )
    parser.add_argument("--train_iter", type=positive_int, default=2000, help="train for this many steps")
    args = parser.parse_args(argv)
    return compare_graphs(args.camvid_root, args.nspix, args.train_iter, n_seeds=3)


if __name__ == "__main__":
    cli.run(main)
