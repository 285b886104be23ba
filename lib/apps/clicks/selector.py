"""Apply clicks to a mask in order. The network scores the regions, and the rules change the pixels."""

from collections.abc import Sequence
from functools import cache
from pathlib import Path
from typing import Any
from weakref import WeakKeyDictionary

import numpy as np
from numpy.typing import ArrayLike

from lib.apps.clicks.cues import Click, ClickCues
from lib.apps.clicks.network import ClickEncoding, ClickNetwork, load_click_network
from lib.apps.clicks.regions import ClickRegions, describe_regions
from lib.apps.clicks.rules import apply_click
from lib.pipeline.arrays import Array, as_array
from lib.pipeline.merging.hierarchy import Hierarchy
from lib.pipeline.preprocessing.points import check_points
from lib.pipeline.regions.connectivity import OUTSIDE
from lib.pipeline.regions.region_graph import RegionGraph
from lib.runtime.defaults import CLICK_WEIGHTS
from lib.runtime.device import network_inference
from lib.runtime.errors import InputError


class ClickedImage:
    """An image with its regions. It is prepared at the first click, and once for all of its objects."""

    def __init__(self, graph: RegionGraph, image_rgb: np.ndarray) -> None:
        self.graph, self.image_rgb = graph, image_rgb
        self._latest: tuple[ClickNetwork, ClickEncoding] | None = None
        self._distances: dict[tuple[int, int], np.ndarray] = {}  # from each clicked point to the regions

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), (self.graph, self.image_rgb)  # The preparation is large, and can be repeated.

    @property
    def regions(self) -> ClickRegions:
        """The description of the regions, which all networks share."""
        return (self._latest[1] if self._latest else self.encode(_load_pretrained())).cues.regions

    @network_inference()
    def encode(self, network: ClickNetwork) -> ClickEncoding:
        """Return the result of `network.encode`. The cues are also shared between networks."""
        latest = self._latest  # Another thread may replace it.
        if latest is None or latest[0] is not network:
            cues = latest[1].cues if latest else ClickCues(describe_regions(self.graph, self.image_rgb))
            latest = self._latest = network, network.encode(cues)
        return latest[1]

    @network_inference()
    def score_regions(
        self,
        clicks: Sequence[Click],
        mask: np.ndarray,
        initial: np.ndarray,
        network: ClickNetwork | None = None,
    ) -> np.ndarray:
        """Return the logits (R,) for the last click, given the masks before it and before the first."""
        network = network or _load_pretrained()
        encoding = self.encode(network)
        cues = encoding.cues
        for point in {click.point for click in clicks} - self._distances.keys():
            self._distances[point] = cues.measure_click(point)
        distances = [self._distances[click.point] for click in clicks]
        inputs = cues.describe_clicks(clicks, distances, mask, cues.regions.coverage(initial))
        return network(encoding, inputs[None])[-1, 0].numpy()


_CLICKED_IMAGES: WeakKeyDictionary[Hierarchy, ClickedImage] = WeakKeyDictionary()


def prepare_clicks(hierarchy: Hierarchy | None) -> ClickedImage:
    """Return the image of a hierarchy for interactive segmentation. All levels and objects share it."""
    if hierarchy is None:
        advice = "use `fine_factor` above 1 and connected superpixels"
        raise InputError(f"interactive segmentation needs region merging: {advice}")
    return _CLICKED_IMAGES.setdefault(hierarchy, ClickedImage(hierarchy.graph, hierarchy.image_rgb))


class ObjectSelector:
    """Interactive segmentation of one object, one click at a time.

    A small network answers each click, on the CPU. The first click also prepares the image, and takes longer
    than the others. `Superpixels.selector` creates selectors that share this preparation.

    Parameters
    ----------
    graph : RegionGraph
        The fine regions of the image.
    image_rgb : ndarray, shape (H, W, 3), uint8
        The image.
    mask : ndarray or Tensor, shape (H, W), bool, optional
        The mask before the first click. By default, it is empty.
    weights : str or Path, optional
        A checkpoint from train_clicks.py. Default: the pretrained network.
    """

    def __init__(
        self,
        graph: RegionGraph,
        image_rgb: np.ndarray,
        mask: Array | None = None,
        *,
        weights: str | Path | None = None,
    ) -> None:
        initial = np.zeros(graph.leaves.shape, bool) if mask is None else _check_mask(mask, graph.leaves)
        self._image = ClickedImage(graph, image_rgb)
        self._network = None if weights is None else load_click_network(weights)
        self._clicks: list[Click] = []
        self._packed_masks = [np.packbits(initial)]  # One bit per pixel and click.

    @property
    def clicks(self) -> tuple[Click, ...]:
        """The clicks so far, in order."""
        return tuple(self._clicks)

    @property
    def mask(self) -> np.ndarray:
        """A copy of the current mask, (H, W) bool."""
        return self._unpack_mask(-1)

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
        points = _check_clicks(point, self._image.graph.leaves, parameter="point")
        if len(points) != 1:
            raise InputError(f"must be one pair (row, column), got {len(points)} points", parameter="point")
        click = Click(points[0], bool(is_positive))
        image, clicks, mask, initial = self._image, [*self._clicks, click], self.mask, self._unpack_mask(0)
        if mask[click.point] != click.is_positive:  # Otherwise, the click only informs the later ones.
            logits, regions = image.score_regions(clicks, mask, initial, self._network), image.regions
            mask = apply_click(regions, image.image_rgb, mask, regions.coverage(initial), clicks, logits)
        self._clicks.append(click)
        self._packed_masks.append(np.packbits(mask))
        return mask

    def undo(self) -> np.ndarray:
        """Take back the last click, if there is one, and return the mask from before it, (H, W) bool."""
        if self.clicks:
            del self._clicks[-1], self._packed_masks[-1]
        return self.mask

    def _unpack_mask(self, idx: int) -> np.ndarray:
        leaves = self._image.graph.leaves
        return np.unpackbits(self._packed_masks[idx], count=leaves.size).view(bool).reshape(leaves.shape)


def create_selector(
    image: ClickedImage, mask: Array | None = None, weights: str | Path | None = None
) -> ObjectSelector:
    """Return a selector that shares the preparation of an image with its other selectors."""
    selector = ObjectSelector(image.graph, image.image_rgb, mask, weights=weights)
    selector._image = image
    return selector


def select_object(image: ClickedImage, inside: ArrayLike, outside: ArrayLike = ()) -> np.ndarray:
    """Return the mask (H, W) for a list of positive and a list of negative clicks; see `Superpixels.select`.

    The two lists do not say how their clicks were interleaved, so the order is guessed. `ObjectSelector`
    takes the clicks in their true order.
    """
    positive = _check_clicks(inside, image.graph.leaves, parameter="inside")
    if _are_point_labels(outside, len(positive)):
        raise InputError(
            "must be the negative clicks as pairs (row, column), but looks like one label per point; call "
            "select(points[labels == 1], points[labels == 0]), or write a single point as [(row, column)]",
            parameter="outside",
        )
    negative = _check_clicks(outside, image.graph.leaves, parameter="outside")
    queues = [Click(point, True) for point in positive], [Click(point, False) for point in negative]
    selector = create_selector(image)

    def priority(queue: list[Click]) -> tuple[bool, int]:
        """Prefer a click that corrects the mask, and otherwise alternate between the two kinds."""
        point, is_positive = queue[0]
        n_same_kind = sum(click.is_positive == is_positive for click in selector.clicks)
        return selector.mask[point] == is_positive, n_same_kind

    while any(queues):
        click = min(filter(None, queues), key=priority).pop(0)
        selector.add(click.point, is_positive=click.is_positive)
    return selector.mask


@cache
def _load_pretrained() -> ClickNetwork:
    return load_click_network(CLICK_WEIGHTS)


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
