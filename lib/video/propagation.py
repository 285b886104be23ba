"""Propagate the masks of some frames, the keyframes, to all frames of a video.

From each keyframe, the labels of the regions are carried forward and backward, up to the next keyframe or the
end of the shot. Where the image has not changed since a keyframe, its mask is copied pixel by pixel instead.
"""

import logging
from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from itertools import pairwise
from numbers import Integral
from typing import NamedTuple

import numpy as np
from scipy.ndimage import uniform_filter
from scipy.sparse import csr_array

from lib.postprocessing.connectivity import OUTSIDE
from lib.preprocessing.image import Array, Picture, as_array, drop_leading_axes
from lib.runtime.errors import InputError
from lib.runtime.signals import stop_flag
from lib.video.regions import FrameRegions, average_maps, count_embedding, find_shots
from lib.video.tracks import average_features, count_overlaps
from lib.video.voting import Reference, describe, flow_votes, match_votes, sample_regions, smooth_votes

logger = logging.getLogger(__name__)

_BACKGROUND = 0
_SAMPLED_FRACTION = 0.25  # of the regions of a reference frame; the time of matching grows with it
# A few frames at this interval share one more such sample. They show an object as it was before an occlusion.
_N_REMEMBERED, _MEMORY_INTERVAL = 4, 6
_N_OTHER_KEYFRAMES = 2  # They show an object that is occluded in the keyframe from which the labels start.

# A region is still if its colors changed by at most twice the noise plus this tolerance, in 8-bit levels.
# The noise is the median change. If that exceeds the second value, the camera or the light has moved.
_STILL_TOLERANCE, _MAX_NOISE = 1.5, 4.0
_NOISE_WINDOW = 3  # pixels; averaging over it removes most noise, but keeps the change at a moving edge
_STEP_LEVELS = (
    32  # A full step of an extra channel counts as this many levels, so motion in depth counts too.
)


class _Estimate(NamedTuple):
    """The labels of a frame according to one keyframe."""

    key_idx: int
    probabilities: csr_array  # (R, C)
    is_still: np.ndarray  # (R,), bool: True for regions that have not changed since the keyframe


class Propagation:
    """The propagation of one set of masks; see `VideoGraph.propagate` for the arguments and the errors."""

    def __init__(
        self,
        frames: Sequence[FrameRegions],
        shape: tuple[int, int, int],
        masks: Mapping[int, Array],
        ignore_label: int | None,
    ) -> None:
        self._frames, self._n_embedding = frames, count_embedding(frames)
        self._masks, self._ignore_label = check_masks(masks, shape, ignore_label), ignore_label
        values = np.unique(np.concatenate([np.unique(mask) for mask in self._masks.values()]))
        self._fill = _BACKGROUND if ignore_label is None else int(ignore_label)
        if np.array(self._fill).astype(values.dtype).item() != self._fill:
            values = values.astype(np.promote_types(values.dtype, np.min_scalar_type(self._fill)))
        self._values = values[_is_annotated(values, ignore_label)]  # of the C labels

    def run(self, pictures: Iterator[Picture]) -> Iterator[tuple[np.ndarray, np.ndarray]]:
        """Yield each frame (H, W, 3) with its mask (H, W)."""
        for shot in find_shots(self._frames):
            keys = [idx for idx in shot if idx in self._masks]
            if keys:
                yield from self._paint_shot(shot, keys, pictures)
                continue
            text = "frames %d to %d form a shot without a mask, so no object is labeled in them"
            logger.warning(text, shot[0], shot[-1])
            for _, picture in zip(shot, pictures, strict=False):
                yield picture.original_rgb, np.full(picture.shape, self._fill, self._values.dtype)

    def _paint_shot(
        self, shot: range, keys: Sequence[int], pictures: Iterator[Picture]
    ) -> Iterator[tuple[np.ndarray, np.ndarray]]:
        """Upsample the labels of a shot, copy the annotated pixels, and warn of objects without a region."""
        given = {idx: self._measure(idx) for idx in keys}
        is_carried = np.zeros(len(self._values), bool)
        for idx, estimates, picture in zip(shot, self._estimate_shot(shot, given), pictures, strict=False):
            frame = self._frames[idx]
            labels = np.sum([each.probabilities.toarray() for each in estimates], axis=0).argmax(axis=1)
            mask = self._values[frame.upsample(labels.take(frame.graph.leaves), picture)]
            for key_idx, _, is_still in sorted(estimates, key=lambda each: -abs(each.key_idx - idx)):
                if is_still.any():  # The nearest keyframe comes last.
                    annotation = self._masks[key_idx]
                    is_copied = _to_pixels(frame, is_still, picture.shape) & _is_annotated(
                        annotation, self._ignore_label
                    )
                    np.copyto(mask, annotation, where=is_copied)
            if idx not in given:
                is_carried[labels] = True
            yield picture.original_rgb, mask

        is_given = sum(fractions.sum(axis=0) for fractions in given.values()) > 0
        lost = self._values[is_given & ~is_carried & (self._values != _BACKGROUND)]
        if lost.size and len(keys) < len(shot):
            text = "in frames %d to %d, these objects are too small or too thin to be carried: %s"
            logger.warning(text, shot[0], shot[-1], ", ".join(f"label {int(value)}" for value in lost))

    def _estimate_shot(self, shot: range, given: Mapping[int, csr_array]) -> Iterator[list[_Estimate]]:
        """Yield the estimates of each frame: two weighted ones between keyframes, and otherwise one."""
        first, *later = given
        fraction = _SAMPLED_FRACTION / len(given)
        references = [self._refer(idx, labels.toarray(), fraction) for idx, labels in given.items()]
        votes = self._match(first, self._frames[first].centers, references)
        key = _complete(first, given[first], smooth_votes(self._frames[first], votes))
        yield from ([each] for each in reversed(list(self._sweep(key, shot[0], given))))
        yield [key]
        for idx in later:
            *forward, arrived = self._sweep(key, idx, given)
            following = _complete(idx, given[idx], arrived.probabilities.toarray())
            backward = list(self._sweep(following, key.key_idx + 1, given))
            # A keyframe says little about an object that it lacks, so the other one keeps its full weight.
            is_shared = _is_present(key) & _is_present(following) | (self._values == _BACKGROUND)
            for n_elapsed, pair in enumerate(zip(forward, reversed(backward), strict=True), 1):
                progress = n_elapsed / (idx - key.key_idx)
                weights = np.where(is_shared, [[1 - progress], [progress]], 1)
                yield [
                    each._replace(probabilities=each.probabilities * weight)
                    for each, weight in zip(pair, weights, strict=True)
                ]
            key = following
            yield [key]
        yield from ([each] for each in self._sweep(key, shot[-1], given))

    def _sweep(self, key: _Estimate, last: int, given: Mapping[int, csr_array]) -> Iterator[_Estimate]:
        """Yield the estimates of the frames after or before a keyframe, up to the frame `last`."""
        keyframe, direction = self._frames[key.key_idx], 1 if last > key.key_idx else -1
        estimate, at_key = key, key.probabilities.toarray()
        others = sorted(given.keys() - {key.key_idx}, key=lambda idx: (abs(idx - last), idx))
        annotated = [self._refer(key.key_idx, at_key)]
        annotated += [self._refer(idx, given[idx].toarray()) for idx in others[:_N_OTHER_KEYFRAMES]]
        remembered: deque[Reference] = deque(maxlen=_N_REMEMBERED)
        n_steps = 0
        for before, idx in pairwise(range(key.key_idx, last + direction, direction)):
            stop_flag.raise_if_set()
            if self._frames[max(before, idx)].is_repeat:
                yield estimate
                continue
            previous, frame = self._frames[before], self._frames[idx]
            probabilities = self._step(
                before, idx, estimate.probabilities.toarray(), [*annotated, *remembered]
            )
            is_still = _find_still(keyframe, frame, estimate.is_still.take(previous.graph.leaves))
            if is_still.any():
                overlaps = count_overlaps(
                    frame.graph.leaves, keyframe.graph.leaves, (len(frame), len(keyframe))
                )
                probabilities[is_still] = average_features(overlaps, at_key)[is_still]
            n_steps += 1
            if n_steps % _MEMORY_INTERVAL == 0:
                remembered.append(self._refer(idx, probabilities, _SAMPLED_FRACTION / _N_REMEMBERED))
            estimate = _Estimate(key.key_idx, csr_array(probabilities), is_still)
            yield estimate

    def _step(
        self, before: int, idx: int, probabilities: np.ndarray, references: Sequence[Reference]
    ) -> np.ndarray:
        """Carry the labels of the frame `before` to an adjacent frame."""
        previous, frame = self._frames[before], self._frames[idx]
        if idx > before:
            overlaps, flow = frame.overlaps(frame.graph.leaves, previous.graph.leaves), frame.backward
        else:
            overlaps, flow = previous.overlaps(previous.graph.leaves, frame.graph.leaves).T, frame.forward
        votes = self._match(idx, frame.centers + flow, [*references, self._refer(before, probabilities)])
        return smooth_votes(frame, votes + flow_votes(frame, previous, overlaps, probabilities))

    def _match(self, idx: int, centers: np.ndarray, references: Sequence[Reference]) -> np.ndarray:
        frame = self._frames[idx]
        return match_votes(frame, idx, describe(frame, self._n_embedding), centers, references)

    def _refer(self, idx: int, probabilities: np.ndarray, fraction: float = _SAMPLED_FRACTION) -> Reference:
        frame = self._frames[idx]
        kept = sample_regions(frame, probabilities, fraction, seed=idx)
        return Reference(
            idx, describe(frame, self._n_embedding)[kept], frame.centers[kept], probabilities[kept]
        )

    def _measure(self, idx: int) -> csr_array:
        """Return the fraction of each region of a keyframe that has each label, (R, C)."""
        frame, mask = self._frames[idx], self._masks[idx]
        regions = _to_pixels(frame, np.arange(len(frame)), mask.shape)
        labels = np.where(
            _is_annotated(mask, self._ignore_label), np.searchsorted(self._values, mask), OUTSIDE
        )
        counts = count_overlaps(regions, labels, (len(frame), len(self._values)))
        return csr_array(counts * (1 / np.bincount(regions.ravel()))[:, None])


def check_masks(
    masks: Mapping[int, Array], shape: tuple[int, int, int], ignore_label: int | None
) -> dict[int, np.ndarray]:
    """Validate the masks of a video (T, H, W), and return those that have an annotated pixel."""
    if not isinstance(masks, Mapping):
        raise InputError(
            f"must map frame indices to masks, as in {{0: mask}}, got {type(masks)}", parameter="masks"
        )
    if ignore_label is not None and not isinstance(ignore_label, Integral):
        raise InputError(f"must be an integer, got {ignore_label!r}", parameter="ignore_label")
    checked: dict[int, np.ndarray] = {}
    for idx, given in masks.items():
        if not isinstance(idx, Integral) or not 0 <= idx < shape[0]:
            raise InputError(f"there is a mask for frame {idx!r}, but the frames are 0 to {shape[0] - 1}")
        mask = drop_leading_axes(as_array(given), 2)
        if mask.shape != shape[1:]:
            raise InputError(
                f"the mask of frame {idx} has the shape {mask.shape}, but the frames have {shape[1:]}"
            )
        if mask.dtype.kind not in "biu":
            raise InputError(f"the mask of frame {idx} must hold booleans or integers, got {mask.dtype}")
        if _is_annotated(mask, ignore_label).any():
            checked[int(idx)] = mask
    if not checked:
        raise InputError("no mask has an annotated pixel")
    return checked


def _is_annotated(mask: np.ndarray, ignore_label: int | None) -> np.ndarray:
    return np.ones(mask.shape, bool) if ignore_label is None else mask != ignore_label


def _complete(idx: int, given: csr_array, predicted: np.ndarray) -> _Estimate:
    """Return the labels of a keyframe, in which a prediction fills the pixels without an annotation."""
    missing = 1 - given.sum(axis=1).astype(np.float32)
    return _Estimate(idx, csr_array(given + missing[:, None] * predicted), np.ones(len(missing), bool))


def _is_present(key: _Estimate) -> np.ndarray:
    """Return True for each label that has a region of a keyframe, (C,)."""
    return np.isin(np.arange(key.probabilities.shape[1]), key.probabilities.toarray().argmax(axis=1))


def _find_still(keyframe: FrameRegions, frame: FrameRegions, was_still: np.ndarray) -> np.ndarray:
    """Return the regions that look as in a keyframe, and whose pixels (h, w) have always done so."""
    if not was_still.any():
        return np.zeros(len(frame), bool)
    difference = frame.small_rgb.astype(np.float32) - keyframe.small_rgb
    if frame.steps is not None and keyframe.steps is not None:
        difference = np.dstack([difference, _STEP_LEVELS * (frame.steps - keyframe.steps)])
    channels = [np.abs(uniform_filter(each, _NOISE_WINDOW)) for each in np.moveaxis(difference, -1, 0)]
    change, still_fraction = average_maps(frame.graph, [np.max(channels, axis=0), was_still]).T
    noise = np.median(change)
    return (change <= 2 * noise + _STILL_TOLERANCE) & (still_fraction > 1 / 2) & (noise <= _MAX_NOISE)


def _to_pixels(frame: FrameRegions, values: np.ndarray, shape: tuple[int, ...]) -> np.ndarray:
    """Return the value (R,) of the region of each pixel of the full-size frame."""
    small = values.take(frame.graph.leaves)
    return small.repeat(frame.factor, axis=1).repeat(frame.factor, axis=0)[: shape[0], : shape[1]]
