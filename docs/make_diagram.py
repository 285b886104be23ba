"""Make `pipeline.jpg`, the diagram of docs/method.md, from the intermediate results of the default model.

python -m docs.make_diagram
"""

from pathlib import Path
from typing import Any

import numpy as np
from matplotlib import colormaps
from matplotlib.figure import Figure
from skimage.data import stereo_motorcycle

from lib.files.images import resize_image
from lib.outputs.drawing import draw_boundaries
from ssn_superpixels import Segmenter

N_SPIXELS = 100
DETAIL = slice(40, 440), slice(100, 700)  # rows and columns of the motorcycle image
EXTRA_COLOR = "#d55e00"

# Positions are in inches. Each panel has its lower left corner.
FIGURE_SIZE, PANEL_WIDTH, PANEL_HEIGHT = (13.4, 6), 3.3, 2.2
CORNERS = {
    "Image": (0.1, 3.35),
    "Extra channel (optional)": (0.1, 0.45),
    "Pixel features": (5.05, 3.35),
    "Boundary map": (5.05, 0.45),
    "Fine regions": (10, 3.35),
    "Superpixels": (10, 0.45),
}
# Each arrow has its start, its end, its label, the position of that label, and its color.
ARROWS = [
    ((3.45, 4.7), (5, 4.7), "U-Net", (4.2, 4.9), "black"),
    ((3.45, 3.8), (5, 2.2), "boundary\ndetector", (4.15, 3.85), "black"),
    ((3.45, 2.2), (5, 3.8), "", (0, 0), EXTRA_COLOR),
    ((3.45, 1.3), (5, 1.3), "descriptors, or a\nfusion network", (4.22, 1.65), EXTRA_COLOR),
    ((8.4, 4.45), (9.95, 4.45), "differentiable\nSLIC", (9.17, 4.8), "black"),
    ((11.65, 3.3), (11.65, 2.7), "region merging", (12.45, 3), "black"),
    ((8.4, 1.3), (9.95, 1.3), "raises the cost\nof a merge", (9.17, 1.65), "black"),
]


def compute_panels() -> dict[str, np.ndarray]:
    """Run the three stages on an RGB-D image, and return a visualization (H, W, 3) uint8 of each result."""
    image_rgb, _, disparity = stereo_motorcycle()
    image_rgb, disparity = image_rgb[DETAIL], disparity[DETAIL]
    segmenter = Segmenter.from_checkpoint()
    maps = segmenter.encode(segmenter.prepare(image_rgb, extra=disparity), N_SPIXELS)
    graph = segmenter.oversegment(maps, N_SPIXELS)
    regions = segmenter.merge(maps, graph, N_SPIXELS)

    boundaries = np.mean([maps.contours, maps.extra_contours], axis=0)
    features = maps.features[0, : segmenter.model.position_channels.start].movedim(0, -1).numpy()
    depth = np.ma.masked_invalid(disparity)
    fine = graph.leaves.repeat(maps.factor, axis=0).repeat(maps.factor, axis=1)
    panels = [
        image_rgb,
        colormaps["viridis"](depth / depth.max(), bytes=True)[..., :3],
        resize_image(draw_components(features), image_rgb.shape[:2]),
        colormaps["magma"](boundaries, bytes=True)[..., :3],
        draw_boundaries(image_rgb, fine, width=1),
        draw_boundaries(image_rgb, regions.labels, width=2),
    ]
    return dict(zip(CORNERS, panels, strict=True))


def draw_components(features: np.ndarray) -> np.ndarray:
    """Draw the first three principal components of features (H, W, C) as colors."""
    centered = features - features.mean(axis=(0, 1))
    _, _, axes = np.linalg.svd(centered.reshape(-1, centered.shape[2]), full_matrices=False)
    components = centered @ axes[:3].T
    return (128 + 55 * components / components.std(axis=(0, 1))).clip(0, 255).astype(np.uint8)


def draw_diagram(panels: dict[str, np.ndarray]) -> Figure:
    """Arrange the panels, and connect them with arrows."""
    figure = Figure(figsize=FIGURE_SIZE)
    axes: Any = figure.add_axes((0, 0, 1, 1))
    axes.set_axis_off()
    for title, (left, bottom) in CORNERS.items():
        axes.imshow(panels[title], extent=(left, left + PANEL_WIDTH, bottom, bottom + PANEL_HEIGHT))
        height = bottom + PANEL_HEIGHT + 0.2 if bottom > FIGURE_SIZE[1] / 2 else bottom - 0.22
        axes.text(left + PANEL_WIDTH / 2, height, title, ha="center", va="center", size=14, weight="bold")
    for start, end, label, position, color in ARROWS:
        axes.annotate("", end, start, arrowprops={"arrowstyle": "-|>", "color": color, "linewidth": 1.8})
        axes.text(*position, label, ha="center", va="center", size=12, color=color)
    axes.set(xlim=(0, FIGURE_SIZE[0]), ylim=(0, FIGURE_SIZE[1]))
    return figure


if __name__ == "__main__":
    draw_diagram(compute_panels()).savefig(
        Path(__file__).with_name("pipeline.jpg"), pil_kwargs={"quality": 90}
    )
