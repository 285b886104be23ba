"""Cut out an object by clicks, on the fine regions of a segmented image.

Clicks correct the mask one after the other: one inside only adds regions, one outside only removes some. The
log odds that a click means a region are a sum of four terms: where a random walk from the region ends (Grady,
PAMI 2006), how near the click is, on which side its colour is more usual, and the vote of its neighbours.
"""

import math
from typing import NamedTuple

import numpy as np
from numpy.typing import ArrayLike
from scipy.ndimage import binary_dilation
from scipy.sparse import csr_array, diags_array
from scipy.sparse.linalg import splu
from scipy.spatial.distance import cdist
from scipy.special import expit
from skimage.color import rgb2lab
from skimage.draw import disk

from lib.connectivity import OUTSIDE
from lib.merging import LEAST_CONTOUR, RegionGraph
from lib.runtime.errors import InputError, size_text

# All numbers were chosen by simulated clicks on the frames of 25 DAVIS videos.
_UNITS_PER_SIDE = 25  # of a square with the area of the image; lengths are in this unit, for any size
_WALK_WEIGHT, _NEAR_WEIGHT, _COLOR_WEIGHT, _VOTE_WEIGHT = 1.55, 1.15, 1.2, 2.7  # of the four terms
_LEAST_SHARE, _LEAST_VOTES = 8e-4, 0.07  # lower values let walks and colours, or votes, be more certain
_N_ROUNDS = 5  # in which colours and votes follow the mask
_CONTOUR_WEIGHT, _CONTOUR_POWER = 4.5, 4.8  # with higher values, a walk crosses fewer contours
_AREA_ENDS, _FRAME_ENDS, _CLICK_ENDS = 1.8e-4, 0.075, 2.5  # how readily a walk ends there, as conductances
_FULL_CONTRAST, _COLOR_BIN = 100.0, (4.7, 2.7, 2.7)  # in CIELAB; lightness counts less, because of shadows
# People click into the middle of a wrong area. So a click reaches twice its depth, the distance to the border
# of the mask, which counts up to 8 units; beside a mask up to 2, as what is missing may be far and thin.
_REACH, _MOST_DEPTH, _MOST_DEPTH_BESIDE = 2.0, 8.0, 2.0
# The colour of a click of this depth counts for its side, so that neighbours of one colour can be parted.
_OWN_COLOR, _OWN_COLOR_DEPTH = 0.4, 4.0
# A click adds at most 25, or removes 10, times the square of its depth in the area it means.
_MOST_ADDED, _MOST_REMOVED = 25.0, 10.0
# Late clicks are for details: click n changes at most (4.5 / n) ** 4 of the mask. 8 % may always change.
_N_COARSE, _SHARE_POWER, _SAFE_SHARE = 4.5, 4, 0.08
# A speck is smaller than a region: few pixels in a disc around it have its colour, within 70 of 255.
_SPECK_RADIUS, _SPECK_SHARE, _SPECK_COLOR = 0.33, 0.15, 70.0
_LEAST_OBJECT = 64  # pixels; a first click on a smaller speck, such as a nostril, means what is around it


class _Click(NamedTuple):
    point: tuple[int, int]  # row, column
    region: int
    is_inside: bool


def select_object(
    graph: RegionGraph, image_rgb: np.ndarray, inside: ArrayLike, outside: ArrayLike = ()
) -> np.ndarray:
    """Return the mask (H, W) of the object at some points; see `Superpixels.select`."""
    queues: list[list[_Click]] = [[], []]
    height, width = graph.leaves.shape
    for queue, points, is_inside in zip(queues, (inside, outside), (True, False), strict=True):
        if np.size(points) and np.shape(points)[-1:] != (2,):
            raise InputError(f"points must be pairs (row, column), got the shape {np.shape(points)}")
        for row, col in np.array(points, int).reshape(-1, 2).tolist():
            if not (0 <= row < height and 0 <= col < width) or graph.leaves[row, col] == OUTSIDE:
                size = size_text(graph.leaves.shape)
                raise InputError(f"the point ({row}, {col}) lies outside the image, {size}, or its mask")
            queue.append(_Click((row, col), graph.leaves[row, col], is_inside))
    selection = _Selection(graph, image_rgb)
    while any(queues):
        queue = min(filter(None, queues), key=lambda queue: selection.guess_turn(queue[0]))
        selection.add(queue.pop(0))
    return selection.draw()


class _Selection:
    """Regions of an object, and the clicks that chose them."""

    def __init__(self, graph: RegionGraph, image_rgb: np.ndarray) -> None:
        leaves, sizes, n_regions = graph.leaves, graph.sizes, len(graph.sizes)
        self.leaves, self.sizes, self.image_rgb = leaves, sizes, image_rgb
        self.unit = math.sqrt(sizes.sum()) / _UNITS_PER_SIDE  # pixels
        self.is_object, self.n_changes = np.zeros(n_regions, bool), 0
        self.clicks: list[_Click] = []
        self.visits: list[np.ndarray] = []  # of the regions, by walks from each click

        # Runs of one region in a row stand in for the pixels: a large photo has a hundredth as many.
        starts = np.flatnonzero(np.pad(leaves[:, 1:] != leaves[:, :-1], ((0, 0), (1, 0)), constant_values=1))
        self.run_regions, self.run_lengths = leaves.ravel()[starts], np.diff(starts, append=leaves.size)
        self.run_middles = np.divmod(starts + self.run_lengths // 2, leaves.shape[1])
        values = *self.run_middles, *image_rgb[self.run_middles].T / 255
        sums = [np.bincount(self.run_regions - OUTSIDE, self.run_lengths * each)[1:] for each in values]
        means = np.transpose(sums / sizes)
        self.positions, colors = means[:, :2], rgb2lab(means[:, 2:])
        coarser = max(1, math.cbrt(n_regions / 1000))  # bounds the number of bins, whose square is stored
        bins, bin_idx = np.unique(np.rint(colors / _COLOR_BIN / coarser), axis=0, return_inverse=True)
        self.bin_idx, self.bin_likeness = bin_idx.ravel(), (1 + (coarser * cdist(bins, bins) / 2) ** 2) ** -3
        self.links, ends = _build_walk(graph, colors, self.unit)
        self.degrees = self.links.sum(axis=1)
        self.laplacian = splu((diags_array(self.degrees + ends) - self.links).tocsc())

    def guess_turn(self, click: _Click) -> tuple[bool, int]:
        """Return a key that sorts clicks of both kinds: first where the mask is wrong, else alternately."""
        n_alike = sum(each.is_inside == click.is_inside for each in self.clicks)
        return self.is_object[click.region] == click.is_inside, n_alike

    def add(self, click: _Click) -> None:
        """Bring the regions that a click means to its side, the most certain ones first."""
        self.clicks.append(click)
        is_clicked = np.arange(len(self.sizes)) == click.region
        self.visits.append(self.laplacian.solve(is_clicked.astype(float)))
        is_open = self.is_object != click.is_inside  # regions that the click may change
        area = self.sizes[self.is_object].sum()
        _, is_alike = self._look_around(click)
        is_speck = is_alike.mean() < _SPECK_SHARE and (area > 0 or is_alike.sum() >= _LEAST_OBJECT)
        if is_speck or not is_open[click.region]:
            return
        self.n_changes += 1
        rows, cols = self.run_middles
        across = (np.abs(cols - click.point[1]) - self.run_lengths / 2).clip(0)
        squares = (rows - click.point[0]) ** 2 + across**2  # of the distances from the click to the runs

        def depth_in(is_within: np.ndarray) -> float:
            is_beside = np.append(~is_within, False).take(self.run_regions)
            return 1 + math.sqrt(squares[is_beside].min(initial=math.inf))

        most_depth = _MOST_DEPTH_BESIDE if click.is_inside and area else _MOST_DEPTH
        odds = self._estimate_odds(click, min(depth_in(is_open) / self.unit, most_depth), is_open)
        meant = np.argsort(-odds)[: np.count_nonzero(odds > 0)]
        if area:
            most = (_MOST_ADDED if click.is_inside else _MOST_REMOVED) * depth_in(odds > 0) ** 2
            share = min(most / area, (_N_COARSE / self.n_changes) ** _SHARE_POWER)
            meant = meant[np.cumsum(self.sizes[meant]) <= max(share, _SAFE_SHARE) * area]
        self.is_object[meant] = click.is_inside

    def _estimate_odds(self, click: _Click, depth: float, is_open: np.ndarray) -> np.ndarray:
        """Return the log odds that the last click means each open region, else -inf; `depth` is in units."""
        _, regions, sides = zip(*self.clicks, strict=True)
        # Clicks change few rows of the Laplacian, so that its factors serve for all (Woodbury's identity).
        visits = np.transpose(self.visits)  # (n_regions, n_clicks)
        inward = visits @ np.linalg.solve(visits[list(regions)] + np.eye(len(sides)) / _CLICK_ENDS, sides)
        walks = inward if click.is_inside else 1 - inward  # share that ends on the side of the click
        nearness = _REACH * depth / (1 + np.hypot(*(self.positions - click.point).T) / self.unit)
        fixed = _WALK_WEIGHT * np.log((walks + _LEAST_SHARE) / (1 - walks + _LEAST_SHARE))
        fixed += _NEAR_WEIGHT * np.log(nearness)
        weight = _OWN_COLOR * min(1, depth / _OWN_COLOR_DEPTH) ** 2 if self.is_object.any() else 0
        of_click = weight * self.bin_likeness[self.bin_idx[click.region]]
        on_side, votes = 1.0 * ~is_open, 0.0
        on_side[click.region] = 1
        for _ in range(_N_ROUNDS):
            areas = [np.bincount(self.bin_idx, shares * self.sizes) for shares in (on_side, 1 - on_side)]
            own, other = (self.bin_likeness @ each / max(each.sum(), 1) + _LEAST_SHARE for each in areas)
            colors = np.log((own + of_click) / other)[self.bin_idx]
            odds = fixed + _COLOR_WEIGHT * colors + _VOTE_WEIGHT * votes
            on_side = np.where(is_open, expit(odds), 1)
            votes = self.links @ (2 * on_side - 1) / (self.degrees + _LEAST_VOTES)
        return np.where(is_open, odds, -np.inf)

    def _look_around(self, click: _Click, gap: float = math.inf) -> tuple[np.ndarray, np.ndarray]:
        """Return the pixels (2, n) of a disc around a click, and True for those of its colour."""
        radius = max(1, min(_SPECK_RADIUS * self.unit, gap - 1))
        pixels = disk(click.point, radius, shape=self.leaves.shape)
        differences = self.image_rgb[pixels] - self.image_rgb[click.point].astype(float)
        is_alike = np.linalg.norm(differences, axis=1) < _SPECK_COLOR
        return np.stack(pixels), is_alike & (self.leaves[pixels] != OUTSIDE)

    def draw(self) -> np.ndarray:
        """Return the mask (H, W); a click that its region did not follow takes the speck around it."""
        mask = np.append(self.is_object, False)[self.run_regions].repeat(self.run_lengths)
        mask = mask.reshape(self.leaves.shape)
        for click in self.clicks:
            if mask[click.point] != click.is_inside:
                others = [each.point for each in self.clicks if each.is_inside != click.is_inside]
                gap = min((math.dist(click.point, other) for other in others), default=math.inf)
                pixels, is_alike = self._look_around(click, gap)
                mask[tuple(pixels[:, is_alike])] = click.is_inside
        return mask


def _build_walk(graph: RegionGraph, colors: np.ndarray, unit: float) -> tuple[csr_array, np.ndarray]:
    """Return the conductances between regions of some CIELAB colours, and from each to the background."""
    n_regions = len(graph.sizes)
    contrasts = np.linalg.norm(np.subtract(*colors[graph.edges]), axis=1) / _FULL_CONTRAST
    if graph.borders is None:  # weights without contours
        lengths, contours = np.sqrt(graph.sizes[graph.edges].min(axis=0)), contrasts
    else:  # the network misses the contours of small objects
        lengths, log_contours = graph.borders
        contours = np.maximum(np.exp(log_contours / lengths) - LEAST_CONTOUR, contrasts**2)
    if graph.objects is not None:
        contours[np.not_equal(*graph.objects[graph.edges])] = 1
    conductances = lengths / unit / (1 + _CONTOUR_WEIGHT * contours) ** _CONTOUR_POWER
    one_way = csr_array((conductances, tuple(graph.edges)), shape=(n_regions, n_regions))
    # Most walks that miss the clicks end at the frame of the image or its mask; a sample of it is enough.
    step = math.ceil(math.sqrt(graph.leaves.size) / 200)
    sampled = np.pad(graph.leaves[::step, ::step] - OUTSIDE, 1)
    frame = step * np.bincount(sampled[binary_dilation(sampled == 0)], minlength=n_regions + 1)[1:]
    return one_way + one_way.T, _AREA_ENDS * graph.sizes / unit**2 + _FRAME_ENDS * frame / unit
