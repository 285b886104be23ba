"""The reference frames of a sweep: labeled samples of the keyframes and of some recent frames."""

from collections import deque
from collections.abc import Iterable, Sequence
from typing import NamedTuple

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor

from lib.video.region_tensors import Regions

# A sample has a fraction of the regions of its frame, but at least these numbers in all and for each label.
# The time of matching grows with the samples.
_SAMPLED_FRACTION, _MIN_SAMPLED, _MIN_PER_LABEL = 0.17, 300, 4
_KEYFRAME_FACTOR, _RECENT_FACTOR = 1.5, 0.3  # scale the samples of these frames
_NEAR_WEIGHT = 10  # Regions near an outline are sampled this much more often, because most errors are there.
_MIN_PROBABILITY = 1e-6  # Lower ones would become slow denormal numbers in matching.
_N_RECENT = 4  # frames, which show an object as it was before an occlusion


class Reference(NamedTuple):
    """A sample of N regions with their labels. For the other fields, see `Regions`."""

    context: Tensor
    color: Tensor
    embedding: Tensor
    outgoing: Tensor
    centers: Tensor
    probabilities: Tensor  # (N, C)


class References(NamedTuple):
    """What a step knows about the C labels, apart from the previous frame."""

    annotated: Reference
    recent: Reference
    areas: Tensor  # (C,): the most pixels that each label has in a keyframe
    is_background: Tensor  # (C,), bool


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

    def add(self, regions: Regions, probabilities: Tensor) -> None:
        """Take note of the result of a step."""
        self._n_steps += 1
        if self._n_steps % self._interval == 0:
            self.keep(regions, probabilities)

    def keep(self, regions: Regions, probabilities: Tensor) -> None:
        """Keep a sample of a frame among the recent ones, of which the oldest is dropped."""
        self._recent.append(sample_regions(regions, probabilities, _RECENT_FACTOR))

    def references(self) -> References:
        """Return the references for the next step."""
        return References(self._annotated, _join(self._recent), self._areas, self._is_background)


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


def _join(references: Iterable[Reference]) -> Reference:
    return Reference(*map(torch.cat, zip(*references, strict=True)))
