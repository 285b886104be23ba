"""The memory of a sweep: samples of the keyframes and of recent frames, and where each object was last."""

from collections import deque
from collections.abc import Iterable, Sequence
from typing import NamedTuple

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor

from lib.apps.video_masks.propagation.region_tensors import Regions

# A sample has a fraction of the regions of its frame, but at least these numbers in all and for each label.
# The time of matching grows with the samples.
_SAMPLED_FRACTION, _MIN_SAMPLED, _MIN_PER_LABEL = 0.17, 300, 4
_KEYFRAME_FACTOR, _RECENT_FACTOR = 1.5, 0.3  # scale the samples of these frames
_NEAR_WEIGHT = 10  # Regions near an outline are sampled this much more often, because most errors are there.
_MIN_PROBABILITY = 1e-6  # Lower ones would become slow denormal numbers in matching.
_N_RECENT = 4  # frames, which show an object as it was before an occlusion
_ABSENT_AREA = 1e-3  # pixels that every label has, spread over the frame, so that its means are defined
EXIT_MARGIN = 2  # radii; an object nearer to the border may have left


class Reference(NamedTuple):
    """A sample of N regions with their labels. For the other fields, see `Regions`."""

    context: Tensor
    color: Tensor
    embedding: Tensor
    outgoing: Tensor
    centers: Tensor
    probabilities: Tensor  # (N, C)


class Sightings(NamedTuple):
    """Where each of the C labels was last seen. A label that was never seen spreads over the whole frame."""

    areas: Tensor  # (C,), pixels
    centers: Tensor  # (C, 2)
    radii: Tensor  # (C,): root mean square distance from the center
    margins: Tensor  # (C,): mean distance from the border; it tells an object that left from a hidden one


class References(NamedTuple):
    """What a step knows about the C labels, apart from the previous frame."""

    annotated: Reference
    recent: Reference
    areas: Tensor  # (C,): the most pixels that each label has in a keyframe
    is_background: Tensor  # (C,), bool
    last_seen: Sightings


class Memory:
    """The reference frames of one sweep.

    Parameters
    ----------
    keyframes : sequence of (Regions, Tensor)
        Annotated frames with their labels (R, C). The sweep starts at the first one. Regions without an
        annotation have only zeros.
    is_background : Tensor, shape (C,), bool
        True for the label of the background, if there is one.
    interval : int
        Number of steps between the recent frames that are kept.
    """

    def __init__(
        self, keyframes: Sequence[tuple[Regions, Tensor]], is_background: Tensor, interval: int = 4
    ) -> None:
        self._annotated = _join(sample_regions(*each, _KEYFRAME_FACTOR) for each in keyframes)
        self._recent = deque([sample_regions(*keyframes[0], _RECENT_FACTOR)], maxlen=_N_RECENT)
        self._areas = torch.stack([regions.sizes @ labels for regions, labels in keyframes]).amax(dim=0)
        self._is_background, self._interval, self._n_steps = is_background, interval, 0
        self._moments = _sum_moments(*keyframes[0])

    def add(self, regions: Regions, probabilities: Tensor) -> None:
        """Take note of the result of a step."""
        moments = _sum_moments(regions, probabilities)
        # A label replaces its last sighting only as far as it is visible, so a remnant hardly moves it.
        self._moments = self._moments.lerp(moments, (moments[0] / self._moments[0]).clamp(max=1))
        self._n_steps += 1
        if self._n_steps % self._interval == 0:
            self.keep(regions, probabilities)

    def keep(self, regions: Regions, probabilities: Tensor) -> None:
        """Keep a sample of a frame among the recent ones, of which the oldest is dropped."""
        self._recent.append(sample_regions(regions, probabilities, _RECENT_FACTOR))

    def find_exits(self) -> Tensor:
        """Return the sightings near the border for `recall_exits`, (5, C). The other labels have zeros."""
        last_seen = self.references().last_seen
        return self._moments * (last_seen.margins < EXIT_MARGIN * last_seen.radii)

    def recall_exits(self, exits: Tensor) -> None:
        """Expect the objects that the keyframe lacks where they left the frame in another sweep."""
        has_left = (self._moments[0] < 1) & (exits[0] >= 1)  # The areas are in pixels.
        self._moments = torch.where(has_left, exits, self._moments)

    def references(self) -> References:
        """Return the references for the next step."""
        areas = self._moments[0]
        y, x, squares, margins = self._moments[1:] / areas
        radii = (squares - y**2 - x**2).clamp(min=1).sqrt()
        last_seen = Sightings(areas, torch.column_stack([y, x]), radii, margins)
        return References(self._annotated, _join(self._recent), self._areas, self._is_background, last_seen)


def sample_regions(regions: Regions, probabilities: Tensor, factor: float = 1.0) -> Reference:
    """Sample the labeled regions of a frame. A label gets more of them with the square root of its size."""
    (n_regions, n_labels), values = probabilities.shape, probabilities.numpy()
    labeled, labels = np.flatnonzero(values.any(axis=1)), values.argmax(axis=1)
    edges, is_near = regions.edges.numpy(), np.zeros(n_regions, bool)
    is_near[edges[:, np.not_equal(*labels[edges])]] = True
    is_near[edges[:, is_near[edges].any(axis=0)]] = True

    # Large regions are preferred too, because fragments often straddle a boundary.
    weights = regions.sizes.numpy() * np.where(is_near, _NEAR_WEIGHT, 1)
    priority = np.random.default_rng(n_regions).exponential(size=n_regions) / weights
    labeled = labeled[np.lexsort([priority[labeled], labels[labeled]])]
    labels = labels[labeled]
    rank = np.arange(len(labels)) - np.searchsorted(labels, labels)
    order = np.argsort(rank / np.sqrt(np.bincount(labels)[labels]), kind="stable")

    n_sampled = factor * max(_SAMPLED_FRACTION * n_regions, _MIN_SAMPLED, _MIN_PER_LABEL * n_labels)
    kept = torch.from_numpy(labeled[order[: round(n_sampled)]])
    fields = regions.context, regions.color, regions.embedding, regions.outgoing, regions.centers
    sampled = F.threshold(probabilities.index_select(0, kept), _MIN_PROBABILITY, 0)
    return Reference._make([*(each.index_select(0, kept) for each in fields), sampled])


def _sum_moments(regions: Regions, probabilities: Tensor) -> Tensor:
    """Sum 1, y, x, the squared position and the margin over the pixels that each label has won, (5, C)."""
    y, x = regions.centers.T
    squares = y**2 + x**2 + regions.sizes / (2 * torch.pi)  # Each region counts as a disk.
    values = regions.sizes * torch.stack([torch.ones_like(y), y, x, squares, regions.margins()])
    return values @ (F.threshold(probabilities, 1 / 2, 0) + _ABSENT_AREA / regions.sizes.sum())


def _join(references: Iterable[Reference]) -> Reference:
    return Reference(*map(torch.cat, zip(*references, strict=True)))
