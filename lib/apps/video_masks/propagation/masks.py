"""Propagate the masks of some frames, the keyframes, to all frames of a video.

From each keyframe, the labels of the regions are carried forward and backward, up to the next keyframe or the
end of the shot. Between two keyframes, both sweeps are blended. Where the image has not changed since a
keyframe, its mask is copied pixel by pixel instead.
"""

import logging
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from itertools import islice, pairwise
from numbers import Integral

import numpy as np
from scipy.sparse import csr_array

from lib.apps.video_masks.propagation.keyframes import Keyframes
from lib.apps.video_masks.propagation.propagator import Propagator
from lib.apps.video_masks.propagation.sweeps import Estimate, Sweeper
from lib.apps.video_masks.regions import FrameRegions, find_shots
from lib.datasets.backgrounds import find_border_label
from lib.pipeline.arrays import Array, as_array
from lib.pipeline.preprocessing.image import Picture, drop_leading_axes
from lib.pipeline.regions.connectivity import OUTSIDE
from lib.runtime.defaults import VOID
from lib.runtime.errors import InputError
from lib.video.tracks import count_overlaps

logger = logging.getLogger(__name__)

_BACKGROUND = 0
_MAX_LISTED = 10  # labels or frames in a warning
# A guessed pixel of a keyframe has this weight. The label that arrives from the other keyframes has the rest.
_GUESS_WEIGHT = 0.5
_MIN_ARRIVED = 0.2  # fraction of an erased object; less is usually the remainder of one that has left


def propagate_shots(
    network: Propagator,
    frames: Sequence[FrameRegions],
    read_pictures: Callable[[], Iterator[Picture]],
    masks: dict[int, np.ndarray],
    ignore_label: int | None,
    *,
    partial: bool,
    corrected: Collection[int],
    guessed: Mapping[int, np.ndarray],
    first_number: int = 0,
    names_labels: bool = True,
) -> Iterator[tuple[np.ndarray, np.ndarray]]:
    """Yield each frame (H, W, 3) with its mask (H, W) of `VideoGraph.propagate`, for `check_masks`'s result.

    The masks of the `corrected` frames are complete, even if the others are partial. In some frames,
    `guessed` (H, W) marks the pixels whose labels come from an earlier propagation, and not from the user.
    Raises `InputError` if another mask lacks some visible objects, unless the masks are `partial`.
    Messages count the frames from `first_number`, and warn of single objects only if it `names_labels`.
    """
    dtype = np.result_type(*{mask.dtype for mask in masks.values()})
    fill = _BACKGROUND if ignore_label is None else int(ignore_label)
    if np.array(fill).astype(dtype).item() != fill:
        dtype = np.promote_types(dtype, np.min_scalar_type(fill))
    of_keyframes = {}
    if partial:
        masks = _drop_blank_masks(masks, ignore_label, corrected, first_number)
        needed = enumerate(islice(read_pictures(), max(masks) + 1))
        of_keyframes = {idx: picture for idx, picture in needed if idx in masks}
    pictures = read_pictures()
    for shot in find_shots(frames):
        if own := {idx: masks[idx].astype(dtype, copy=False) for idx in shot if idx in masks}:
            propagation = _Propagation(
                network,
                frames,
                own,
                ignore_label,
                corrected,
                guessed,
                first_number,
                partial=partial,
                names_labels=names_labels,
            )
            if partial:
                propagation.carry_objects(list(own), of_keyframes)
                propagation.carry_objects(list(own)[::-1], of_keyframes)
            yield from propagation.run(shot, pictures)
            continue
        text = (
            "frames %d to %d form a shot without a mask, so the masks are not propagated to them; if the "
            "video has no shot change, use --single_shot, or single_shot=True in Python"
        )
        logger.warning(text, first_number + shot[0], first_number + shot[-1])
        for picture in islice(pictures, len(shot)):
            yield picture.original_rgb, np.full(picture.shape, fill, dtype)


class _Propagation:
    """The propagation of the masks of one shot, which knows only the labels of these masks."""

    def __init__(
        self,
        network: Propagator,
        frames: Sequence[FrameRegions],
        masks: dict[int, np.ndarray],
        ignore_label: int | None,
        corrected: Collection[int],
        guessed: Mapping[int, np.ndarray],
        first_number: int,
        *,
        partial: bool,
        names_labels: bool,
    ) -> None:
        self._first_number, self._names_labels = first_number, names_labels
        self._frames, self._masks, self._ignore_label = frames, masks, ignore_label
        self._corrected, self._guessed = corrected, guessed
        values = np.unique(np.concatenate([np.unique(mask) for mask in masks.values()]))
        self._values = values[_is_annotated(values, ignore_label)]  # of the C labels
        self._is_object = self._values != _BACKGROUND
        # As in a dataset, 0 is the background unless another label dominates the border of most masks.
        votes = [
            find_border_label(np.where(_is_annotated(mask, ignore_label), mask.astype(int), VOID))
            for mask in masks.values()
        ]
        has_classes = 2 * np.count_nonzero(votes) > len(votes)
        self._sweeper = Sweeper(
            network, frames, ~self._is_object, recalls_hidden=partial, has_classes=bool(has_classes)
        )
        self._complete = corrected if partial else masks.keys()  # Only these masks can end an object.

    def carry_objects(self, keys: Sequence[int], pictures: Mapping[int, Picture]) -> None:
        """Add the objects of each keyframe to the following ones, also if some of these hide them."""
        passed, is_known, views = {}, np.zeros_like(self._is_object), Keyframes({})
        is_shown = np.array([np.isin(self._values, self._masks[idx]) for idx in keys])
        for n_passed, (source, target) in enumerate(pairwise(keys), 1):
            fractions = self._measure(source)
            passed[source] = csr_array(fractions * self._is_object)  # Its background may hold later objects.
            is_known |= passed[source].sum(axis=0) > 0
            missing = np.setdiff1d(self._values[is_known], self._masks[target])
            if not missing.size:
                continue
            given = {idx: passed[idx] for idx in self._sweeper.find_views([source], passed)}
            is_ahead = is_shown[n_passed:].max(axis=0)
            views = Keyframes(given | {source: fractions}, views.exits, is_ahead=is_ahead)
            *_, arrived = self._sweeper.reach(self._sweeper.start(source, views), target, views)
            carried, _ = self._paint(target, [arrived], pictures[target])
            if target in self._corrected:  # The user has erased the missing objects that are visible.
                is_known &= ~np.isin(self._values, np.intersect1d(carried, missing))
                continue
            is_added = (self._masks[target] == _BACKGROUND) & np.isin(carried, missing)
            self._masks[target] = np.where(is_added, carried, self._masks[target])

    def run(self, shot: range, pictures: Iterator[Picture]) -> Iterator[tuple[np.ndarray, np.ndarray]]:
        """Yield the frames of the shot with their masks, and warn of objects that get no region."""
        given = {idx: self._measure(idx) for idx in self._masks}
        is_lost = (sum(fractions.sum(axis=0) for fractions in given.values()) > 0) & self._is_object
        is_missed = np.zeros_like(is_lost)  # In a still scene, an object is copied without having a region.
        for idx, estimates, picture in zip(shot, self._estimate_shot(shot, given), pictures, strict=False):
            if not self._frames[idx].lag:  # The caller fills the other masks.
                mask, labels = self._paint(idx, estimates, picture)
            if idx not in given:
                is_lost[labels] = False
                if (is_lost & ~is_missed).any():
                    is_missed |= ~np.isin(self._values, mask)
            yield picture.original_rgb, mask

        is_small = np.all([fractions.toarray().max(axis=0) <= 1 / 2 for fractions in given.values()], axis=0)
        reasons = {"too small or too thin to be carried": is_small, "lost outside their keyframes": ~is_small}
        for reason, applies in reasons.items():
            if self._names_labels and (lost := self._values[is_lost & is_missed & applies]).size:
                first, last = self._first_number + shot[0], self._first_number + shot[-1]
                text = "in frames %d to %d, these objects are %s: %s"
                logger.warning(text, first, last, reason, _list_numbers("label", lost))

    def _estimate_shot(self, shot: range, given: Mapping[int, csr_array]) -> Iterator[list[Estimate]]:
        """Yield the estimates of each frame: two weighted ones between keyframes, and otherwise one."""
        keyframes, keys, forward_sweeps = self._trace_objects(shot, given)
        yield from ([each] for each in reversed(list(self._sweeper.sweep(keys[0], shot[0], keyframes))))
        yield [keys[0]]
        for (key, following), forward in zip(pairwise(keys), forward_sweeps, strict=True):
            backward = list(self._sweeper.sweep(following, key.key_idx + 1, keyframes))
            # A keyframe says little about an object that it lacks, so the other one keeps its full weight.
            is_shared = key.is_present() & following.is_present() | ~self._is_object
            for n_elapsed, pair in enumerate(zip(forward, reversed(backward), strict=True), 1):
                progress = n_elapsed / (following.key_idx - key.key_idx)
                weights = np.where(is_shared, [[1 - progress], [progress]], 1)
                yield [
                    each._replace(probabilities=each.probabilities * weight)
                    for each, weight in zip(pair, weights, strict=True)
                ]
            yield [following]
        yield from ([each] for each in self._sweeper.sweep(keys[-1], shot[-1], keyframes))

    def _trace_objects(
        self, shot: range, given: Mapping[int, csr_array]
    ) -> tuple[Keyframes, list[Estimate], list[list[Estimate]]]:
        """Return where each object exists, the labels of the keyframes, and the sweeps between them."""
        sweeper, keyframes = self._sweeper, Keyframes(given)

        def reach(key: Estimate, idx: int) -> list[Estimate]:
            *between, arrived = sweeper.reach(key, idx, keyframes)
            target = sweeper.start(idx, keyframes, arrived)
            keyframes.erased[key.key_idx, idx] = self._find_erased(key, arrived, target)
            return [*between, target]

        # No sweep continues beyond the first frame, so no object needs to end there.
        for source, idx in pairwise(reversed(list(given))):
            is_lacking = (given[source].sum(axis=0) > 0) & (given[idx].sum(axis=0) == 0) & self._is_object
            if is_lacking.any() and idx in self._complete and idx != shot[0]:
                reach(sweeper.start(source, keyframes), idx)

        keys, forward_sweeps = [sweeper.start(min(given), keyframes)], []
        for source, idx in pairwise(given):
            *forward, key = reach(keys[-1], idx)
            keys.append(key)
            forward_sweeps.append(forward)
            if self._names_labels and (erased := self._values[keyframes.erased[source, idx]]).size:
                self._report_erased(idx, erased)
        return keyframes, keys, forward_sweeps

    def _report_erased(self, idx: int, erased: np.ndarray) -> None:
        """Warn of the visible objects that end at a keyframe; raise `InputError` if it may be partial."""
        labels, number = _list_numbers("label", erased), self._first_number + idx
        shows_objects = np.isin(self._values[self._is_object], self._masks[idx]).any()
        if shows_objects and idx not in self._corrected:
            raise InputError(
                f"the mask of frame {number} lacks objects that are still visible: {labels}; if it shows "
                "only some objects, give `partial_masks`; if they end there, give that mask in `corrections` "
                "(for a VideoGraph, set partial=True or partial=False)"
            )
        logger.warning("these objects end abruptly at frame %d, whose mask lacks them: %s", number, labels)

    def _find_erased(self, source: Estimate, arrived: Estimate, target: Estimate) -> np.ndarray:
        """Return True for the objects that `arrived` at an adjacent keyframe that lacks them, (C,)."""
        before = self._frames[source.key_idx].graph.sizes @ source.probabilities
        sizes = self._frames[target.key_idx].graph.sizes
        is_arriving = arrived.is_present() & (sizes @ arrived.probabilities > _MIN_ARRIVED * before)
        is_lacking = (before > 0) & (sizes @ target.probabilities == 0) & self._is_object
        return is_arriving & is_lacking & (target.key_idx in self._complete)

    def _paint(
        self, idx: int, estimates: Sequence[Estimate], picture: Picture
    ) -> tuple[np.ndarray, np.ndarray]:
        """Return the mask (H, W) of a frame, and the labels (R,) of its regions."""
        frame = self._frames[idx]
        labels = np.sum([each.probabilities.toarray() for each in estimates], axis=0).argmax(axis=1)
        mask = self._values[frame.upsample(labels.take(frame.graph.leaves), picture)]
        for key_idx, _, is_still in sorted(estimates, key=lambda each: -abs(each.key_idx - idx)):
            if is_still.any():  # The nearest keyframe comes last.
                annotation = self._masks[key_idx]
                is_annotated = _is_annotated(annotation, self._ignore_label)
                np.copyto(mask, annotation, where=_to_pixels(frame, is_still, picture.shape) & is_annotated)
        return mask, labels

    def _measure(self, idx: int) -> csr_array:
        mask = self._masks[idx]
        labels = np.where(
            _is_annotated(mask, self._ignore_label), np.searchsorted(self._values, mask), OUTSIDE
        )
        fractions = measure_labels(self._frames[idx], labels, len(self._values))
        if idx not in self._guessed:
            return fractions
        guesses = np.where(self._guessed[idx], labels, OUTSIDE)
        return fractions - (1 - _GUESS_WEIGHT) * measure_labels(self._frames[idx], guesses, len(self._values))


def measure_labels(frame: FrameRegions, labels: np.ndarray, n_labels: int) -> csr_array:
    """Return the fraction of each region that has each label, (R, C). The labels (H, W) may be `OUTSIDE`."""
    regions = _to_pixels(frame, np.arange(len(frame)), labels.shape)
    counts = count_overlaps(regions, labels, (len(frame), n_labels))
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


def _drop_blank_masks(
    masks: dict[int, np.ndarray], ignore_label: int | None, corrected: Collection[int], first_number: int
) -> dict[int, np.ndarray]:
    """Return the partial masks that show an object, or all of them if none does."""
    shown = {
        idx: mask
        for idx, mask in masks.items()
        if idx in corrected or np.any(_is_annotated(mask, ignore_label) & (mask != _BACKGROUND))
    }
    if blank := sorted(masks.keys() - shown.keys()):
        text = "blank partial masks are ignored: %s; only a complete mask can end an object"
        logger.warning(text, _list_numbers("frame", np.add(blank, first_number)))
    return shown or masks


def _is_annotated(mask: np.ndarray, ignore_label: int | None) -> np.ndarray:
    return np.ones(mask.shape, bool) if ignore_label is None else mask != ignore_label


def _list_numbers(noun: str, values: np.ndarray) -> str:
    text = ", ".join(f"{noun} {int(value)}" for value in values[:_MAX_LISTED])
    return f"{text} and {len(values) - _MAX_LISTED} more" if len(values) > _MAX_LISTED else text


def _to_pixels(frame: FrameRegions, values: np.ndarray, shape: tuple[int, ...]) -> np.ndarray:
    """Return the value (R,) of the region of each pixel of the full-size frame."""
    small = values.take(frame.graph.leaves)
    return small.repeat(frame.factor, axis=1).repeat(frame.factor, axis=0)[: shape[0], : shape[1]]
