"""Make the diagrams of `fast_flow`, with its results on the demo clip, and of its fusion network.

python -m docs.make_flow_diagram
"""

from itertools import pairwise
from pathlib import Path
from typing import NamedTuple

import numpy as np
from matplotlib import colormaps
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.patches import Patch, Rectangle
from matplotlib.transforms import Bbox

from lib.cli.options import REPO_ROOT
from lib.files.images import read_image
from lib.networks.fusion import N_FLOW_DESCRIPTORS, N_WARPING_DESCRIPTORS, FusionNetwork
from lib.outputs.drawing import draw_boundaries, draw_flow
from lib.pipeline.encoding.motion import describe_flow
from lib.pipeline.encoding.warping import warping_errors
from lib.pipeline.preprocessing.stacking import stack_pictures
from model import FusionSSNModel
from ssn_superpixels import Segmenter

N_SPIXELS = 10
CAMERA_ERROR = 1  # channel of `warping_errors`
FROZEN, TRAINED, FIXED = "#cfe5f5", "#fbd5b0", "#eeeeee"
LEGEND = {"frozen, from fast": FROZEN, "trained": TRAINED, "no weights": FIXED}

# Positions and sizes are in inches.
FIGURE_SIZE, PANEL_SIZE = (13.4, 11.8), (1.65, 1.1)
BOTTOM = 0.6  # position of the lower edge of the figure
DIVISION = 5.65  # height at which the figure is cut into two files
Point = tuple[float, float]


class Node(NamedTuple):
    """The centers of the sides of a box or a panel, where arrows start and end."""

    left: Point
    right: Point
    bottom: Point
    top: Point


def compute_panels(segmenter: Segmenter) -> dict[str, np.ndarray]:
    """Run a flow model on the demo clip, and return a visualization (H, W, 3) uint8 of each result."""
    previous, frame, following = (read_image(REPO_ROOT / f"demo/clip/0000{idx}.jpg") for idx in range(3))
    maps = segmenter.encode(segmenter.prepare(frame, neighbors=(previous, following)), N_SPIXELS)
    regions = segmenter.merge(maps, segmenter.oversegment(maps, N_SPIXELS), N_SPIXELS)
    batch = stack_pictures([maps.small], segmenter.device)
    motion = describe_flow(batch.flow)
    height, width = maps.small.shape
    return {
        "previous": previous,
        "frame": frame,
        "following": following,
        "flow": draw_flow(maps.small.flow)[:height, :width],
        "motion": draw_heat_map(motion.speeds[0, ..., 0].numpy()),
        "errors": draw_heat_map(warping_errors(batch, motion)[0, ..., CAMERA_ERROR].numpy()),
        "embedding": draw_embedding(maps.embedding[0].movedim(0, -1).numpy()),
        "boundaries": draw_heat_map(maps.predicted_boundaries),
        "superpixels": draw_boundaries(frame, regions.labels, width=3),
    }


def draw_heat_map(values: np.ndarray) -> np.ndarray:
    """Draw a map (H, W) in colors that span its range."""
    return colormaps["magma"]((values - values.min()) / np.ptp(values), bytes=True)[..., :3]


def draw_embedding(embedding: np.ndarray) -> np.ndarray:
    """Draw the first three principal components of an embedding (H, W, C) as colors, on a common scale."""
    centered = embedding - embedding.mean(axis=(0, 1))
    _, _, axes = np.linalg.svd(centered.reshape(-1, centered.shape[2]), full_matrices=False)
    return (128 + 128 * centered @ axes[:3].T).clip(0, 255).astype(np.uint8)


def add_text(axes: Axes, x: float, y: float, text: str) -> None:
    """Write a centered text."""
    axes.text(x, y, text, ha="center", va="center", size=12)


def add_box(axes: Axes, x: float, y: float, text: str, color: str, size: Point = (1.4, 0.55)) -> Node:
    """Draw a box around the center (x, y)."""
    dx, dy = size[0] / 2, size[1] / 2
    axes.add_patch(Rectangle((x - dx, y - dy), *size, facecolor=color, edgecolor="gray"))
    add_text(axes, x, y, text)
    return Node((x - dx, y), (x + dx, y), (x, y - dy), (x, y + dy))


def add_panel(axes: Axes, x: float, y: float, title: str, image: np.ndarray) -> Node:
    """Draw an image around the center (x, y), below its title."""
    node = add_box(axes, x, y, "", "none", PANEL_SIZE)
    axes.imshow(image, extent=(node.left[0], node.right[0], node.bottom[1], node.top[1]))
    add_text(axes, x, node.top[1] + 0.14, title)
    return node._replace(top=(x, node.top[1] + 0.27))


def add_arrow(axes: Axes, *points: Point, label: str = "") -> None:
    """Draw an arrow along some points, with a label above its first segment."""
    axes.plot(*zip(*points[:-1], strict=True), color="black", linewidth=1.3)
    style = {"arrowstyle": "-|>", "color": "black", "linewidth": 1.3, "shrinkA": 0, "shrinkB": 0}
    axes.annotate("", points[-1], points[-2], arrowprops=style)
    x, y = np.mean(points[:2], axis=0)
    axes.text(x, y + 0.05, label, ha="center", va="bottom", size=12)


def draw_model(axes: Axes, model: FusionSSNModel, panels: dict[str, np.ndarray]) -> None:
    """Draw the path from three frames to the superpixels."""
    top, upper, lower, bottom = 11.2, 9.85, 8.05, 6.85  # rows
    start = add_box(axes, 1.05, 9.05, "", "none", (1.9, 5.2)).right[0]
    for y, name, title in ((10.7, "previous", "$I^-$"), (9.2, "frame", "$I$"), (7.7, "following", "$I^+$")):
        add_panel(axes, 1.05, y, f"Frame {title}", panels[name])
    add_text(axes, 1.05, 6.8, "H x W, halved to\nh x w after DIS")

    unet = add_box(axes, 3.6, top, "Feature\nU-Net", FROZEN)
    flow = add_panel(axes, 3.6, upper, r"Flow $f^\pm$ (4)", panels["flow"])
    motion = add_panel(axes, 5.8, upper, f"Motion $M$ ({N_FLOW_DESCRIPTORS}), on cells", panels["motion"])
    errors = add_panel(axes, 5.8, lower, f"Warping errors $E$ ({N_WARPING_DESCRIPTORS})", panels["errors"])
    detector = add_box(axes, 3.6, bottom, "Boundary\ndetector", FROZEN)
    for node, label in ((unet, "$I, y, x$"), (flow, "DIS"), (errors, "$I^-, I, I^+$"), (detector, "$I$")):
        add_arrow(axes, (start, node.left[1]), node.left, label=label)
    add_arrow(axes, flow.right, motion.left)
    add_arrow(axes, motion.bottom, errors.top)
    add_text(axes, 5.05, 9.1, "four hypotheses")

    fusion = add_box(axes, 7.7, 8.95, "Fusion\nnetwork", TRAINED, (1.1, 2.9))
    embedding = add_panel(axes, 9.6, upper, f"Embedding $e$ ({model.n_extra_features})", panels["embedding"])
    boundaries = add_panel(axes, 9.6, lower, "Boundary map $b$ (1)", panels["boundaries"])
    for y, source, target in ((upper, motion, embedding), (lower, errors, boundaries)):
        add_arrow(axes, source.right, (fusion.left[0], y))
        add_arrow(axes, (fusion.right[0], y), target.left)
    label = f"$F$: learned features ({model.n_learned_features}), Lab (3)"
    add_arrow(axes, unet.right, (7.7, top), fusion.top, label=label)
    add_arrow(axes, detector.right, (7.7, bottom), fusion.bottom, label="$b_0$ (1), ResNet features")

    text = f"Differentiable SLIC\non $[F, y, x, {model.embedding_weight:g}e]$"
    slic = add_box(axes, 12.25, upper, text, FIXED, (2.1, 0.7))
    added = rf"\min({model.boundary_weight:g}b, {model.pipeline.max_extra_boundary:g})"
    merging = add_box(axes, 12.25, 8.5, f"Region merging\nunder $b_0 + {added}$", FIXED, (2.1, 0.7))
    result = add_panel(axes, 12.25, 7, "Superpixels, H x W", panels["superpixels"])
    add_arrow(axes, (7.7, top), (12.25, top), slic.top, label="$F$, position (2)")
    add_arrow(axes, embedding.right, slic.left)
    add_arrow(axes, boundaries.right, (10.6, lower), (10.6, 8.65), (merging.left[0], 8.65))
    path = (7.7, bottom), (10.85, bottom), (10.85, 8.35), (merging.left[0], 8.35)
    add_arrow(axes, *path, label="RGB boundary map $b_0$")
    add_arrow(axes, slic.bottom, merging.top)
    add_arrow(axes, merging.bottom, result.top)


def draw_fusion_network(axes: Axes, network: FusionNetwork) -> None:
    """Draw the layers of the fusion network, with one column for each resolution."""
    scale = f"{network.FEATURE_SCALE:g}"
    text = f"$D$: 1x1 ({network.N_DETAILS}) of $F$/{scale},\nminus its upsampled\n"
    text += f"{network.DETAIL_SIZE}x{network.DETAIL_SIZE} patch means"
    details = add_box(axes, 1.25, 4.85, text, TRAINED, (2.3, 0.8))
    text = f"Concatenate ({network.from_pixels.in_channels})\n$E$, $M$, $D$, Lab/{scale}, $3b_0$"
    encoder = [add_box(axes, 1.25, 3.55, text, FIXED, (2.3, 0.8))]
    text = f"sum, ReLU, 3x3 ({network.output_conv.out_channels})"
    decoder = [add_box(axes, 1.25, 2, text, TRAINED, (2.3, 0.55))]
    add_arrow(axes, details.bottom, encoder[0].top)
    add_arrow(axes, decoder[0].bottom, (1.25, 1.35))
    add_text(axes, 1.25, 1.2, "$e$, logit of $b$")
    add_text(axes, 1.7, 2.7, f"1x1 ({network.from_pixels.out_channels})")
    add_text(axes, 1.25, 5.5, "h x w")

    for level, width in enumerate(network.WIDTHS):
        x, stride, block = 3.95 + 2.13 * level, 2 ** (level + 1), f"block ({width})"
        add_text(axes, x, 5.5, f"h/{stride} x w/{stride}")
        has_resnet = 1 <= level <= len(network.side)
        first = f"block/2 ({width})" if level else "2x2 mean"
        layers = [first, "sum", block] if has_resnet else [first, block]
        encoder.append(add_box(axes, x, 3.55, "\n".join(layers), TRAINED, (1.4, 0.8)))
        if has_resnet:
            resnet = add_box(axes, x, 4.95, f"ResNet ({network.N_RESNET_CHANNELS[level - 1]})", FROZEN)
            add_arrow(axes, resnet.bottom, encoder[-1].top)
            add_text(axes, x + 0.55, 4.32, f"1x1 ({width}),\nbatch norm")
        if level < len(network.up):
            decoder.append(add_box(axes, x, 2, f"sum\n{block}", TRAINED))

    for fine, coarse in pairwise(encoder):
        add_arrow(axes, fine.right, coarse.left)
    for source, target in zip(encoder[:-1], decoder, strict=True):
        add_arrow(axes, source.bottom, target.top)
    for fine, coarse in pairwise(decoder):
        add_arrow(axes, coarse.left, fine.right, label="up")
    x, _ = encoder[-1].bottom
    add_arrow(axes, encoder[-1].bottom, (x, 2), decoder[-1].right)
    add_text(axes, x - 0.7, 2.15, "up")
    notation = (
        "1x1, 3x3: trained convolutions\n"
        "block: 3x3 convolution, batch norm and ReLU; block/2 has a stride of 2\n"
        "up: 1x1 convolution to the channels of the finer level, and bilinear upsampling"
    )
    axes.text(3.25, 1.1, notation, va="center", size=12, linespacing=1.4)


def draw_diagram(model: FusionSSNModel, panels: dict[str, np.ndarray]) -> Figure:
    """Draw the model above its fusion network."""
    figure = Figure(figsize=FIGURE_SIZE)
    axes = figure.add_axes((0, 0, 1, 1))
    axes.set_axis_off()
    for y, title in ((12, "The flow model"), (5.85, "Its fusion network")):
        axes.text(0.1, y, title, size=14, weight="bold")
    draw_model(axes, model, panels)
    draw_fusion_network(axes, model.fusion)
    handles = [Patch(facecolor=color, edgecolor="gray", label=name) for name, color in LEGEND.items()]
    axes.legend(handles=handles, loc="upper right", ncols=3, fontsize=12, frameon=False)
    axes.set(xlim=(0, FIGURE_SIZE[0]), ylim=(BOTTOM, BOTTOM + FIGURE_SIZE[1]))
    return figure


if __name__ == "__main__":
    fast_flow = Segmenter.from_checkpoint("fast_flow", reduce=2)
    diagram = draw_diagram(fast_flow.model, compute_panels(fast_flow))
    width, height = FIGURE_SIZE
    for name, bottom, top in (("flow_model.jpg", DIVISION, height), ("fusion_network.jpg", 0, DIVISION)):
        part, options = Bbox.from_extents(0, bottom, width, top), {"quality": 88, "optimize": True}
        diagram.savefig(Path(__file__).with_name(name), bbox_inches=part, pil_kwargs=options)
