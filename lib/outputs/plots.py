"""Plots of curves and sheets of images, for training and evaluation."""

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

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
_PANEL_INCHES = 3.2  # the width of an image in a sheet
_TITLE_LENGTH = 32  # Longer titles of a column get a smaller font.

Curve = tuple[Sequence[float], ...]  # x and y of its points, and optionally the standard deviations of y


class Panel(NamedTuple):
    """An image of a sheet."""

    image_rgb: np.ndarray  # (H, W, 3), uint8
    caption: str


def plot_curves(panels: Mapping[str, Mapping[str, Curve]], *, x_label: str, title: str = "") -> Figure:
    """Draw a panel for each title, with a line for each name; equal names look alike in all panels."""
    n_columns = min(_N_COLUMNS, len(panels))
    n_rows = -(-len(panels) // n_columns)
    names = list(dict.fromkeys(name for curves in panels.values() for name in curves))
    figure = Figure(figsize=(3.8 * n_columns, 3.2 * n_rows + 0.5), layout="constrained")
    lines = {}
    for place, (panel, curves) in enumerate(panels.items(), start=1):
        axes: Any = figure.add_subplot(n_rows, n_columns, place)
        for name, (x, y, *deviations) in curves.items():
            idx = names.index(name)
            color, marker = _COLORS[idx % len(_COLORS)], _MARKERS[idx % len(_MARKERS)]
            style = {"color": color, "marker": marker, "linestyle": _DASHES[idx % len(_DASHES)]}
            (lines[name],) = axes.plot(x, y, label=name, **style, **_LINE)
            if deviations:
                low, high = np.subtract(y, deviations[0]), np.add(y, deviations[0])
                axes.fill_between(x, low, high, color=color, alpha=0.2, linewidth=0)
        axes.set_title(panel, fontsize=10, **_LITERAL)
        axes.set_xlabel(x_label)
        axes.grid(color="0.9")
    legend = {"handlelength": 4, "frameon": False, "ncols": min(len(names), n_columns)}
    for text in figure.legend(lines.values(), lines.keys(), loc="outside lower center", **legend).texts:
        text.set(**_LITERAL)
    figure.suptitle(title, **_LITERAL)
    return figure


def draw_sheet(rows: Sequence[tuple[str, Mapping[str, Panel]]], caption: str) -> Figure:
    """Draw rows of images, given as their name and their panels by the title of the column.

    The images of a row have one size. A row may lack a column.
    """
    titles = list(dict.fromkeys(title for _, panels in rows for title in panels))
    shapes = [next(iter(panels.values())).image_rgb.shape for _, panels in rows]
    heights = [np.clip(height / width, 0.3, 1.5) for height, width, _ in shapes]  # in widths of a panel
    size = _PANEL_INCHES * len(titles) + 0.4, _PANEL_INCHES * sum(heights) + 0.25 * len(rows) + 0.7
    figure = Figure(figsize=size, layout="constrained")
    grid = figure.subplots(len(rows), len(titles), squeeze=False, height_ratios=heights)
    for (name, panels), row in zip(rows, grid, strict=True):
        row[0].set_ylabel(name, fontsize=11, **_LITERAL)
        for title, axes in zip(titles, row, strict=True):
            axes.set(xticks=[], yticks=[], frame_on=False)
            if title in panels:
                axes.imshow(panels[title].image_rgb)
                axes.set_xlabel(panels[title].caption, fontsize=9, labelpad=2, **_LITERAL)
    for title, axes in zip(titles, grid[0], strict=True):
        axes.set_title(title, fontsize=12 * min(1, _TITLE_LENGTH / len(title)), **_LITERAL)
    figure.supxlabel(caption, fontsize=9, **_LITERAL)
    return figure


def save_figure(figure: Figure, path: Path, *, dpi: int = _DPI) -> None:
    """Write a figure in the format of the file's suffix. Equal figures give equal files."""
    metadata = {"Date": None} if path.suffix == ".svg" else {"Software": SOFTWARE}
    with mpl.rc_context({"svg.hashsalt": "superpixels"}), atomic_path(path) as temporary:
        figure.savefig(temporary, dpi=dpi, metadata=metadata)
