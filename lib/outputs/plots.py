"""Plots of curves and sheets of images, for training and evaluation."""

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import matplotlib as mpl
import numpy as np
from matplotlib.figure import Figure

from lib.files.atomic import atomic_path
from lib.files.marks import SOFTWARE

# Lines differ in marker and dashes, so that they can be read in black and white. Colours differ in lightness
# too. Eight markers and seven dashes give 56 different lines.
_COLORS = ("#000000", "#d55e00", "#0072b2", "#009e73", "#999999", "#cc79a7", "#56b4e9", "#e69f00")
_MARKERS = ("o", "s", "^", "D", "v", "P", "X", "*")
_DASHES = ("-", "--", "-.", ":", (0, (6, 2, 1, 2, 1, 2)), (0, (8, 3)), (0, (3, 1, 1, 1)))
_LINE = {"markersize": 5, "linewidth": 1.4, "markerfacecolor": "white"}
_LITERAL = {"parse_math": False}  # Titles hold file names, in which dollar signs do not mark a formula.
_N_COLUMNS = 4  # of panels
_DPI = 110

Curve = tuple[Sequence[float], Sequence[float]]  # x and y of its points


def plot_curves(panels: Mapping[str, Mapping[str, Curve]], *, x_label: str, title: str = "") -> Figure:
    """Draw a panel for each title, with a line for each name; equal names look alike in all panels."""
    n_columns = min(_N_COLUMNS, len(panels))
    n_rows = -(-len(panels) // n_columns)
    names = list(dict.fromkeys(name for curves in panels.values() for name in curves))
    figure = Figure(figsize=(3.8 * n_columns, 3.2 * n_rows + 0.5), layout="constrained")
    lines = {}
    for place, (panel, curves) in enumerate(panels.items(), start=1):
        axes: Any = figure.add_subplot(n_rows, n_columns, place)
        for name, (x, y) in curves.items():
            idx = names.index(name)
            color, marker = _COLORS[idx % len(_COLORS)], _MARKERS[idx % len(_MARKERS)]
            style = {"color": color, "marker": marker, "linestyle": _DASHES[idx % len(_DASHES)]}
            (lines[name],) = axes.plot(x, y, label=name, **style, **_LINE)
        axes.set_title(panel, fontsize=10, **_LITERAL)
        axes.set_xlabel(x_label)
        axes.grid(color="0.9")
    legend = {"handlelength": 4, "frameon": False, "ncols": min(len(names), n_columns)}
    figure.legend(lines.values(), lines.keys(), loc="outside lower center", **legend)
    figure.suptitle(title, **_LITERAL)
    return figure


def draw_sheet(rows: Mapping[str, Mapping[str, np.ndarray]], title: str) -> Figure:
    """Draw rows of images (H, W, 3), uint8, each under its title; the name of a row stands at its left."""
    n_columns = max(len(row) for row in rows.values())
    # The highest image of a row sets the height of the row.
    heights = [max(image.shape[0] / image.shape[1] for image in row.values()) for row in rows.values()]
    figure = Figure(figsize=(4 * n_columns, 4 * sum(heights) + 1), layout="constrained")
    places = figure.subplots(len(rows), n_columns, squeeze=False, height_ratios=heights)
    for axes in places.flat:
        axes.set(xticks=[], yticks=[])
        axes.spines[:].set_visible(False)
    for (name, row), row_places in zip(rows.items(), places, strict=True):
        row_places[0].set_ylabel(name, fontsize=14, **_LITERAL)
        for (image_title, image), axes in zip(row.items(), row_places, strict=False):
            axes.imshow(image, interpolation="nearest")
            axes.set_title(image_title, fontsize=9, **_LITERAL)
    figure.suptitle(title, **_LITERAL)
    return figure


def save_figure(figure: Figure, path: Path) -> None:
    """Write a figure in the format of the file's suffix. Equal figures give equal files."""
    metadata = {"Date": None} if path.suffix == ".svg" else {"Software": SOFTWARE}
    with mpl.rc_context({"svg.hashsalt": "superpixels"}), atomic_path(path) as temporary:
        figure.savefig(temporary, dpi=_DPI, metadata=metadata)
