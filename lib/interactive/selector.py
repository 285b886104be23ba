"""Interactive segmentation on the region adjacency graph of an image.

Clicks correct the mask in order: a positive click only adds regions, and a negative click only removes
regions. The logit that a click refers to a region is the sum of four terms: the probability that a random
walk from the region is absorbed by a click of the same kind (Grady, PAMI 2006), the distance to the click,
the color likelihood ratio of object and background, and the votes of the adjacent regions. A composite model
adds a fifth term, which compares the embedding of the region with that of the click. If the click stands out
in that embedding, the term takes over from the random walk, which stops at every boundary within an object.

A positive click only adds regions that are connected to it, or that move with it across a narrow occlusion.

The clicks may correct an initial mask. Its regions then absorb a part of the walk as well, so that a click
does not count as the only evidence of where the object is. Negative clicks then stay connected too.
"""

import math
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
from numpy.typing import ArrayLike
from scipy.linalg import cho_solve_banded, cholesky_banded
from scipy.ndimage import binary_dilation, label
from scipy.sparse import csr_array, diags_array, tril
from scipy.sparse.csgraph import dijkstra, reverse_cuthill_mckee
from scipy.spatial.distance import cdist
from scipy.special import expit
from skimage.color import rgb2lab
from skimage.draw import disk

from lib.postprocessing.connectivity import OUTSIDE
from lib.postprocessing.region_graph import BOUNDARY_OFFSET, RegionGraph
from lib.preprocessing.image import Array, as_array
from lib.preprocessing.points import check_points
from lib.runtime.errors import InputError

# All constants were tuned with simulated clicks on frames of 25 DAVIS videos. Lengths are measured in units
# of 1/25 of the side of a square with the area of the image, so they apply at any resolution.
_UNITS_PER_SIDE = 25

# Weights of the terms of the logits. That of the color is one of the `PipelineSettings`.
_WALK_WEIGHT, _DISTANCE_WEIGHT, _VOTE_WEIGHT = 1.55, 1.15, 2.7
_PROBABILITY_EPS = 8e-4  # Lower values allow more confident probabilities.

# Weights of the embedding as evidence against and for a region. Different objects are about 1 apart in it.
# This group was chosen on held-out training videos of DAVIS 2016, and checked on training images of NYUv2.
_DISSIMILAR_WEIGHT, _SIMILAR_WEIGHT = 6.0, 2.0
# Full trust in the embedding removes this fraction of the random walk, and adds that fraction to the color.
_WALK_REPLACED, _COLOR_ADDED = 0.75, 0.3
# The trust is 1/2 for a click that differs from the background by 6 times the spread of the background + 0.1.
_SPREAD_FACTOR, _MIN_SPREAD = 6.0, 0.1
# The trust falls to 1/e across a gap of this many units. Higher values join the parts of an occluded object
# across wider occlusions, but also join separate objects that move alike.
_GAP_WIDTH = 7.0
_MIN_MOTION_TRUST = 0.5  # Above this trust, a region that moves with the click need not be connected to it.

# The random walk. With a higher weight or exponent, it crosses fewer boundaries.
_BOUNDARY_WEIGHT, _BOUNDARY_EXPONENT = 4.5, 4.8
_FULL_CONTRAST = 100.0  # CIELAB distance that counts as a certain boundary.
# Conductances that absorb the walk: per unit of area, per unit of image border, and at a click.
_AREA_ABSORPTION, _BORDER_ABSORPTION, _CLICK_ABSORPTION = 1.8e-4, 0.075, 2.5
# The same per unit of area of an initial mask. With a higher value, a negative click removes less of
# that mask. It was chosen on propagated masks of five other videos.
_MASK_ABSORPTION = 0.003

# The color models are CIELAB histograms. Their lightness bins are wider, so that shadows matter less.
_COLOR_BIN = (4.7, 2.7, 2.7)
# The clicked color gets this extra weight in the color model of the click, so that adjacent objects of
# similar colors can be separated. The weight is lower if the margin of the click is below 4 units.
_CLICK_COLOR_WEIGHT, _CLICK_COLOR_MARGIN = 0.4, 4.0

# The margin of a click is its distance to the boundary of the mask. Users click the center of a wrong area,
# so a click reaches twice as far as its margin. The margin is capped, and more tightly for a click that
# extends a mask, because the missing part may be distant and thin.
_REACH, _MAX_MARGIN, _MAX_EXTENDING_MARGIN = 2.0, 8.0, 2.0
# A click adds or removes at most this multiple of its squared distance to the boundary of the changed area.
_MAX_ADDED, _MAX_REMOVED = 25.0, 10.0
# Late clicks correct details: click n changes at most (4.5 / n) ** 4 of the mask, but may always change 8 %.
_N_COARSE_CLICKS, _DECAY_EXPONENT, _ALLOWED_FRACTION = 4.5, 4, 0.08

# A detail is a component that is smaller than a region: within 0.33 units of the click, less than 15 % of the
# pixels have its color, up to an RGB distance of 70.
_DETAIL_RADIUS, _DETAIL_FRACTION, _DETAIL_TOLERANCE = 0.33, 0.15, 70.0
_MIN_OBJECT_PIXELS = 64  # A first click on a smaller detail, such as a nostril, selects the object around it.


class Click(NamedTuple):
    """A click on the object (positive) or on the background (negative)."""

    point: tuple[int, int]  # (row, column)
    is_positive: bool


class ObjectSelector:
    """Interactive segmentation of one object, one click at a time.

    The linear system of the random walk is factorized once, so late clicks take no longer than early ones.
    `Superpixels.selector` creates a selector for a segmented image.

    Parameters
    ----------
    graph : RegionGraph
        The fine regions of the image.
    image_rgb : ndarray, shape (H, W, 3), uint8
        The image.
    mask : ndarray or Tensor, shape (H, W), bool, optional
        The mask before the first click. By default, it is empty.
    """

    def __init__(self, graph: RegionGraph, image_rgb: np.ndarray, mask: Array | None = None) -> None:
        initial = np.zeros(graph.leaves.shape, bool) if mask is None else _check_mask(mask, graph.leaves)
        self._selection = _RegionSelection(graph, image_rgb, initial)
        self._packed_masks = [np.packbits(initial)]  # One bit per pixel and click.

    @property
    def clicks(self) -> tuple[Click, ...]:
        """The clicks so far, in order."""
        return tuple(self._selection.clicks)

    @property
    def mask(self) -> np.ndarray:
        """A copy of the current mask, (H, W) bool."""
        leaves = self._selection.leaves
        return np.unpackbits(self._packed_masks[-1], count=leaves.size).view(bool).reshape(leaves.shape)

    def add(self, point: ArrayLike, *, is_positive: bool = True) -> np.ndarray:
        """Apply a click, and return the new mask, (H, W) bool.

        A positive click never removes pixels, and a negative click never adds any.

        Parameters
        ----------
        point : (int, int)
            Row and column of the click, ideally at the center of the area to add or remove.
        is_positive : bool
            True for a click on the object, False for a click on the background.

        Raises
        ------
        InputError
            If `point` is not one point inside the image and its mask. The selector is then unchanged.
        """
        points = _check_clicks(point, self._selection.leaves, parameter="point")
        if len(points) != 1:
            raise InputError(f"must be one pair (row, column), got {len(points)} points", parameter="point")
        self._selection.add(Click(points[0], bool(is_positive)))
        # Regions only change in the direction of the click, but the details of earlier clicks might not.
        before = self.mask
        rendered = self._selection.render(before & self._selection.initial)
        mask = before | rendered if is_positive else before & rendered
        if not is_positive and self._selection.initial.any():
            mask = _drop_fragments(mask, before & ~mask, self.clicks)
        self._packed_masks.append(np.packbits(mask))
        return mask

    def undo(self) -> np.ndarray:
        """Take back the last click, if there is one, and return the mask from before it, (H, W) bool."""
        if self.clicks:
            self._selection.undo()
            self._packed_masks.pop()
        return self.mask


def select_object(
    graph: RegionGraph,
    image_rgb: np.ndarray,
    inside: ArrayLike,
    outside: ArrayLike = (),
    *,
    connected: bool = True,
) -> np.ndarray:
    """Return the mask (H, W) for a list of positive and a list of negative clicks; see `Superpixels.select`.

    The two lists do not say how their clicks were interleaved, so the order is guessed. `ObjectSelector`
    takes the clicks in their true order. If `connected` is False, a click may also add detached regions.
    """
    positive = _check_clicks(inside, graph.leaves, parameter="inside")
    if _are_point_labels(outside, len(positive)):
        raise InputError(
            "must be the negative clicks as pairs (row, column), but looks like one label per point; call "
            "select(points[labels == 1], points[labels == 0]), or write a single point as [(row, column)]",
            parameter="outside",
        )
    negative = _check_clicks(outside, graph.leaves, parameter="outside")
    queues = [Click(point, True) for point in positive], [Click(point, False) for point in negative]
    selection = _RegionSelection(graph, image_rgb, np.zeros(graph.leaves.shape, bool), connected=connected)

    def priority(queue: list[Click]) -> tuple[bool, int]:
        """Prefer a click that corrects the mask, and otherwise alternate between the two kinds."""
        point, is_positive = queue[0]
        n_same_kind = sum(click.is_positive == is_positive for click in selection.clicks)
        return selection.is_object[graph.leaves[point]] == is_positive, n_same_kind

    while any(queues):
        selection.add(min(filter(None, queues), key=priority).pop(0))
    return selection.render(selection.initial)


def _drop_fragments(mask: np.ndarray, removed: np.ndarray, clicks: Sequence[Click]) -> np.ndarray:
    """Remove the tiny components without a click that a removed area leaves behind.

    They remain where an initial mask does not follow the boundaries of the regions.
    """
    components, _ = label(mask)
    adjacent = np.unique(components[binary_dilation(removed, np.ones((3, 3)))])
    tiny = adjacent[np.bincount(components.ravel())[adjacent] < _MIN_OBJECT_PIXELS]
    return mask & ~np.isin(components, np.setdiff1d(tiny, [components[click.point] for click in clicks]))


def _check_mask(mask: Array, leaves: np.ndarray) -> np.ndarray:
    """Validate an initial mask, and return a copy without the pixels outside the mask of the image."""
    values = as_array(mask)
    if values.shape != leaves.shape:
        raise InputError(f"must have the shape {leaves.shape}, got {values.shape}", parameter="mask")
    if values.dtype.kind not in "biu" or len(np.unique(values[values != 0])) > 1:
        raise InputError("must be a binary mask of one object, such as labels == 1", parameter="mask")
    return (values != 0) & (leaves != OUTSIDE)


def _check_clicks(points: ArrayLike, leaves: np.ndarray, *, parameter: str) -> list[tuple[int, int]]:
    """Validate points, which must also lie inside the mask of the image."""
    checked = [(row, col) for row, col in check_points(points, leaves.shape, parameter=parameter).tolist()]
    for point in checked:
        if leaves[point] == OUTSIDE:
            text = f"has the point (row, column) = {point} outside the mask of the image"
            raise InputError(text, parameter=parameter)
    return checked


def _are_point_labels(values: ArrayLike, n_points: int) -> bool:
    """Return True for a flat list with a 0 or 1 for each point, like the `point_labels` of SAM.

    Two labels have the shape of a single point. Labels include a 1, so (0, 0) remains the corner pixel.
    """
    flat = values.tolist() if hasattr(values, "tolist") else values
    if not isinstance(flat, list | tuple) or len(flat) != n_points:
        return False
    return all(np.isscalar(value) and value in (-1, 0, 1) for value in flat) and 1 in flat


class _RegionSelection:
    """The regions of an object after each click, and the models that score them."""

    def __init__(
        self, graph: RegionGraph, image_rgb: np.ndarray, initial: np.ndarray, *, connected: bool = True
    ) -> None:
        leaves, sizes, n_regions = graph.leaves, graph.sizes, len(graph.sizes)
        self.leaves, self.sizes, self.image_rgb = leaves, sizes, image_rgb
        self.settings, self.edges, self.embedding = graph.settings, graph.edges, graph.embedding
        self.connected = connected
        self.embeds_motion = graph.embeds_motion
        self.unit = math.sqrt(sizes.sum()) / _UNITS_PER_SIDE  # pixels
        self.initial, initial_sizes = initial, np.bincount(leaves[initial], minlength=n_regions)
        self.is_object, self.n_corrections = initial_sizes > sizes / 2, 0
        self.is_changed = np.zeros(n_regions, bool)
        self.clicks: list[Click] = []
        self.green_functions: list[np.ndarray] = []  # The column of the inverse Laplacian for each click.
        self.history: list[tuple[np.ndarray, np.ndarray, int]] = []  # The state before each click.
        self.details: dict[tuple[tuple[int, int], float], tuple[np.ndarray, float]] = {}  # A cache.

        # The label map is run-length encoded, because a large image has 100 times fewer runs than pixels.
        starts = np.flatnonzero(np.pad(leaves[:, 1:] != leaves[:, :-1], ((0, 0), (1, 0)), constant_values=1))
        self.run_regions, self.run_lengths = leaves.ravel()[starts], np.diff(starts, append=leaves.size)
        self.run_centers = np.divmod(starts + self.run_lengths // 2, leaves.shape[1])
        values = *self.run_centers, *image_rgb[self.run_centers].T / 255
        sums = [np.bincount(self.run_regions - OUTSIDE, self.run_lengths * each)[1:] for each in values]
        means = np.transpose(sums / sizes)
        self.positions, colors = means[:, :2], rgb2lab(means[:, 2:])

        # Bins widen with the number of regions, because the kernel is quadratic in the number of bins.
        bin_scale = max(1, math.cbrt(n_regions / 1000))
        bins, bin_idx = np.unique(np.rint(colors / _COLOR_BIN / bin_scale), axis=0, return_inverse=True)
        self.bin_idx = bin_idx.ravel()
        self.color_kernel = (1 + (bin_scale * cdist(bins, bins) / 2) ** 2) ** -3  # Rational quadratic.

        self.conductances, absorption = _build_random_walk(graph, colors, self.unit)
        self.degrees = self.conductances.sum(axis=1)
        mask_absorption = _MASK_ABSORPTION * initial_sizes / self.unit**2
        diagonal = diags_array(self.degrees + absorption + mask_absorption)
        self.laplacian = _BandedCholesky((diagonal - self.conductances).tocsr())
        self.to_initial = self.laplacian.solve(mask_absorption)  # The probability that a walk ends there.

    def add(self, click: Click) -> None:
        """Move the regions that a click refers to into or out of the object, the most confident first."""
        region = self.leaves[click.point]
        is_clicked = np.arange(len(self.sizes)) == region
        self.clicks.append(click)
        self.green_functions.append(self.laplacian.solve(is_clicked.astype(float)))
        self.history.append((self.is_object.copy(), self.is_changed.copy(), self.n_corrections))
        if not self.is_changed[region]:  # The initial mask may cover a part of the region.
            self.is_object[region] = self.initial[click.point]
        is_candidate = self.is_object != click.is_positive
        area = self.sizes[self.is_object].sum()
        detail, detail_fraction = self._find_detail(click.point)
        is_detail = detail_fraction < _DETAIL_FRACTION and (area > 0 or len(detail) >= _MIN_OBJECT_PIXELS)
        if is_detail or not is_candidate[region]:
            return
        self.n_corrections += 1
        rows, cols = self.run_centers
        col_distances = (np.abs(cols - click.point[1]) - self.run_lengths / 2).clip(0)
        squared_distances = (rows - click.point[0]) ** 2 + col_distances**2  # From the click to each run.

        def margin_in(is_member: np.ndarray) -> float:
            """Return the distance in pixels from the click to the boundary of a set of regions."""
            is_other = np.append(~is_member, False).take(self.run_regions)
            return 1 + math.sqrt(squared_distances[is_other].min(initial=math.inf))

        max_margin = _MAX_EXTENDING_MARGIN if click.is_positive and area else _MAX_MARGIN
        margin = min(margin_in(is_candidate) / self.unit, max_margin)
        logits = self._compute_logits(click, margin, is_candidate)
        changed = np.argsort(-logits)[: np.count_nonzero(logits > 0)]
        if area:
            max_area = (_MAX_ADDED if click.is_positive else _MAX_REMOVED) * margin_in(logits > 0) ** 2
            fraction = min(max_area / area, (_N_COARSE_CLICKS / self.n_corrections) ** _DECAY_EXPONENT)
            changed = changed[np.cumsum(self.sizes[changed]) <= max(fraction, _ALLOWED_FRACTION) * area]
        if self.connected and (click.is_positive or self.initial.any()):
            changed = self._drop_detached(changed, region, is_candidate)
        self.is_object[changed] = click.is_positive
        # The initial mask may end within an adjacent region, where a seam would remain.
        touched = np.union1d(changed, self.conductances[changed].indices)
        self.is_changed[touched] |= self.is_object[touched] == click.is_positive

    def undo(self) -> None:
        """Restore the state before the last click."""
        self.clicks.pop()
        self.green_functions.pop()
        self.is_object, self.is_changed, self.n_corrections = self.history.pop()

    def render(self, initial: np.ndarray) -> np.ndarray:
        """Return the mask (H, W), which equals `initial` in the regions that no click has changed.

        A click that disagrees with its region sets the detail around it.
        """
        mask = self._to_pixels(self.is_object & self.is_changed)
        mask |= initial & self._to_pixels(~self.is_changed)
        for click in self.clicks:
            if mask[click.point] != click.is_positive:
                opposite = [other.point for other in self.clicks if other.is_positive != click.is_positive]
                gap = min((math.dist(click.point, point) for point in opposite), default=math.inf)
                detail, _ = self._find_detail(click.point, gap)
                mask.put(detail, click.is_positive)
        return mask

    def _to_pixels(self, is_member: np.ndarray) -> np.ndarray:
        """Return the mask (H, W) of a set of regions."""
        mask = np.append(is_member, False)[self.run_regions].repeat(self.run_lengths)
        return mask.reshape(self.leaves.shape)

    def _drop_detached(self, changed: np.ndarray, clicked: int, is_candidate: np.ndarray) -> np.ndarray:
        """Return the `changed` regions that are connected to the clicked one, or that move with it."""
        is_gap = np.ones(len(self.sizes), bool)
        is_gap[changed] = is_gap[clicked] = False
        is_kept = self._measure_gaps(clicked, is_gap) == 0
        if self.embedding is not None and self.embeds_motion:
            similarity, trust = self._compare_embeddings(self.embedding, clicked, is_candidate)
            is_kept |= (similarity > 0) & (trust > _MIN_MOTION_TRUST)
        return changed[is_kept[changed]]

    def _compute_logits(self, click: Click, margin: float, is_candidate: np.ndarray) -> np.ndarray:
        """Return the logit that the last click refers to each candidate region, and -inf for the others."""
        points, targets = zip(*self.clicks, strict=True)
        regions = self.leaves[tuple(np.transpose(points))]
        # Clicks are a low-rank update of the Laplacian, so its factorization is reused (Woodbury identity).
        green = np.transpose(self.green_functions)  # (n_regions, n_clicks)
        capacitance = green[regions] + np.eye(len(regions)) / _CLICK_ABSORPTION
        to_object = self.to_initial + green @ np.linalg.solve(capacitance, targets - self.to_initial[regions])
        absorbed = to_object if click.is_positive else 1 - to_object
        proximity = _REACH * margin / (1 + np.hypot(*(self.positions - click.point).T) / self.unit)
        unary = _WALK_WEIGHT * np.log((absorbed + _PROBABILITY_EPS) / (1 - absorbed + _PROBABILITY_EPS))
        color_weight = np.full(len(unary), self.settings.click_color_weight)
        if self.embedding is not None:
            similarity, trust = self._compare_embeddings(self.embedding, regions[-1], is_candidate)
            unary *= 1 - _WALK_REPLACED * trust
            unary += np.where(similarity > 0, _SIMILAR_WEIGHT * trust, _DISSIMILAR_WEIGHT) * similarity
            color_weight *= 1 + _COLOR_ADDED * trust
        unary += _DISTANCE_WEIGHT * np.log(proximity)

        weight = _CLICK_COLOR_WEIGHT * min(1, margin / _CLICK_COLOR_MARGIN) ** 2
        click_density = weight * self.color_kernel[self.bin_idx[regions[-1]]] if self.is_object.any() else 0
        # This is the probability that a region ends up with the label of the click.
        probabilities, votes = 1.0 * ~is_candidate, 0.0
        probabilities[regions[-1]] = 1
        for _ in range(self.settings.n_click_iterations):
            same, opposite = self._color_density(probabilities), self._color_density(1 - probabilities)
            color_ratios = np.log((same + click_density) / opposite)[self.bin_idx]
            logits = unary + color_weight * color_ratios + _VOTE_WEIGHT * votes
            probabilities = np.where(is_candidate, expit(logits), 1)
            votes = (
                self.conductances @ (2 * probabilities - 1) / (self.degrees + self.settings.click_vote_offset)
            )
        return np.where(is_candidate, logits, -np.inf)

    def _compare_embeddings(
        self, embedding: np.ndarray, clicked: int, is_candidate: np.ndarray
    ) -> tuple[np.ndarray, np.ndarray]:
        """Return the similarity of each region to the clicked one, and the trust in it, from 0 to 1.

        The similarity is positive if a region is closer to the click than to a typical candidate. For a first
        click, that is the background. The trust is high if the candidates are uniform and the click differs
        from them, as a moving object does. It falls with the width of the gap between a region and the click.
        """
        typical = np.median(embedding[is_candidate], axis=0)
        to_typical, to_click = cdist([typical, embedding[clicked]], embedding)
        similarity = to_typical - to_click
        spread = _SPREAD_FACTOR * np.median(to_typical[is_candidate]) + _MIN_SPREAD
        contrast = (to_typical[clicked] / spread) ** 2
        gaps = self._measure_gaps(clicked, is_gap=(similarity <= 0) | ~is_candidate)
        return similarity, contrast / (1 + contrast) * np.exp(-gaps / _GAP_WIDTH)

    def _measure_gaps(self, clicked: int, is_gap: np.ndarray) -> np.ndarray:
        """Return how many units of gap lie on the best path from the clicked region to each region."""
        lengths = np.linalg.norm(np.subtract(*self.positions[self.edges]), axis=1) / self.unit
        costs = lengths * is_gap[self.edges].mean(axis=0)  # An explicit 0 is still an edge of a sparse graph.
        ends = tuple(self.edges.astype(np.int32))  # The `dijkstra` of SciPy 1.12 rejects other indices.
        graph = csr_array((costs, ends), shape=2 * (len(is_gap),))
        return dijkstra(graph, directed=False, indices=clicked)

    def _color_density(self, weights: np.ndarray) -> np.ndarray:
        """Return the kernel density estimate of the colors of weighted regions, at each histogram bin."""
        histogram = np.bincount(self.bin_idx, weights * self.sizes)
        return self.color_kernel @ histogram / max(histogram.sum(), 1) + _PROBABILITY_EPS

    def _find_detail(self, point: tuple[int, int], gap: float = math.inf) -> tuple[np.ndarray, float]:
        """Return the flat indices of similar colors in a disk around a point, and their fraction of it.

        The disk stays clear of an opposite click that is `gap` pixels away.
        """
        radius = max(1, min(_DETAIL_RADIUS * self.unit, gap - 1))
        if (point, radius) not in self.details:
            pixels = disk(point, radius, shape=self.leaves.shape)
            differences = self.image_rgb[pixels] - self.image_rgb[point].astype(float)
            is_similar = np.linalg.norm(differences, axis=1) < _DETAIL_TOLERANCE
            is_similar &= self.leaves[pixels] != OUTSIDE
            indices = np.ravel_multi_index(pixels, self.leaves.shape)
            self.details[point, radius] = indices[is_similar], is_similar.mean()
        return self.details[point, radius]


class _BandedCholesky:
    """The Cholesky factorization of a sparse, positive definite matrix, reordered into a narrow band.

    For region graphs it is as fast as SciPy's `splu`, whose memory belongs to the thread that created it. A
    server or a GUI may handle each click in another thread.
    """

    def __init__(self, matrix: csr_array) -> None:
        self.order = reverse_cuthill_mckee(matrix, symmetric_mode=True)
        lower = tril(matrix[self.order][:, self.order], format="coo")
        offsets = lower.row - lower.col
        bands = np.zeros((offsets.max() + 1, len(self.order)), order="F")
        bands[offsets, lower.col] = lower.data
        self.factor = cholesky_banded(bands, overwrite_ab=True, lower=True)

    def solve(self, values: np.ndarray) -> np.ndarray:
        """Return the vector that the matrix maps to `values`."""
        solution = np.empty(len(values))
        solution[self.order] = cho_solve_banded((self.factor, True), values[self.order], check_finite=False)
        return solution


def _build_random_walk(graph: RegionGraph, colors: np.ndarray, unit: float) -> tuple[csr_array, np.ndarray]:
    """Return the conductances between regions with CIELAB `colors`, and from each one to the background."""
    n_regions = len(graph.sizes)
    contrasts = np.linalg.norm(np.subtract(*colors[graph.edges]), axis=1) / _FULL_CONTRAST
    lengths, log_strengths, log_click_strengths = graph.boundaries
    if log_strengths is None:  # The model has no boundary detector.
        lengths, strengths = np.sqrt(graph.sizes[graph.edges].min(axis=0)), contrasts
    else:  # The color contrast still counts, because the detector misses the boundaries of small objects.
        if log_click_strengths is not None:
            log_strengths = log_click_strengths
        strengths = np.maximum(np.exp(log_strengths / lengths) - BOUNDARY_OFFSET, contrasts**2)
    if graph.objects is not None:
        strengths[np.not_equal(*graph.objects[graph.edges])] = 1
    conductances = lengths / unit / (1 + _BOUNDARY_WEIGHT * strengths) ** _BOUNDARY_EXPONENT
    one_way = csr_array((conductances, tuple(graph.edges)), shape=(n_regions, n_regions))
    # Most walks that miss the clicks are absorbed at the border of the image or of its mask. The length of
    # that border in each region is estimated from a subsampled label map.
    step = math.ceil(math.sqrt(graph.leaves.size) / 200)
    sampled = np.pad(graph.leaves[::step, ::step] - OUTSIDE, 1)
    border = step * np.bincount(sampled[binary_dilation(sampled == 0)], minlength=n_regions + 1)[1:]
    absorption = _AREA_ABSORPTION * graph.sizes / unit**2 + _BORDER_ABSORPTION * border / unit
    return one_way + one_way.T, absorption
