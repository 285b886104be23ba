"""Guess which annotations are corrected outputs, for commands without `--corrections`.

Geometry cannot tell a trimmed mask from a part of an object, so the guess always causes a warning. It is
frozen by the table in `tests/propagation/test_keyframe_layouts.py`.
"""

import logging
from collections.abc import Iterable, Sequence

import numpy as np
from skimage.segmentation import find_boundaries

from lib.files.pairing.mask_folders import CORRECTION_WORD, warn_of_replacement
from lib.video.propagation.frame_annotations import Annotation

logger = logging.getLogger(__name__)

_MIN_AREA_RATIO = 0.8  # An object that is drawn again keeps about its area, unlike a nucleus in its cell.


def replace_corrected(frames: Iterable[Sequence[Annotation]]) -> None:
    """Let a corrected output replace the other files of its frame, unless its series is a further object."""

    def rank(each: Annotation) -> tuple[float, ...]:
        time = each.label.file.stat().st_mtime
        return each.is_like_output, _is_called_corrected(each), not each.is_binary, time

    ranked = [sorted(own, key=rank) for own in frames if len(own) > 1]
    separate = {each.series for own in ranked if not _is_correction(own[-1], own[:-1]) for each in own}
    doubtful: list[Annotation] = []
    for *others, last in ranked:
        if last.series in separate:
            doubtful = doubtful or _find_doubtful(last, others)
            continue
        for other in others:
            other.is_replaced = True
        warn_of_replacement(last.label.file, [other.label.file for other in others])
    if doubtful:
        text = (
            "%s and the other files of its frame are taken for separate objects; if one corrects the others, "
            "give it in `corrections` FOLDER, and otherwise give `corrections` without a folder"
        )
        logger.warning(text, doubtful[0].label.file)


def _is_correction(mask: Annotation, others: Sequence[Annotation]) -> bool:
    """Return True if a mask repeats the objects of other files."""
    if not mask.is_like_output:
        return False
    own, annotated = _foreground(mask), np.any([_foreground(each) for each in others], axis=0)
    new, old = (find_boundaries(each, mode="inner") for each in (own, annotated))
    keeps_boundaries = 2 * np.sum(new & old) >= min(new.sum(), old.sum())
    n_shared, (smaller, larger) = np.sum(own & annotated), sorted([own.sum(), annotated.sum()])
    if _is_in_source_of(mask, others):
        return bool(keeps_boundaries or 2 * n_shared > smaller)
    is_output = _is_called_corrected(mask) or all(_may_be_output_of(mask, other) for other in others)
    overlaps = 2 * n_shared > np.sum(own | annotated)
    return bool(overlaps and (is_output or keeps_boundaries or smaller > _MIN_AREA_RATIO * larger))


def _may_be_output_of(mask: Annotation, other: Annotation) -> bool:
    """Return False if the formats suggest two objects, as for white masks in cell/ and nucleus/."""
    is_older = mask.label.file.stat().st_mtime < other.label.file.stat().st_mtime
    if other.is_like_output and (is_older or mask.mode == other.mode):
        return any(color and color in other.colors.values() for color in mask.colors.values())
    return other.is_map or not mask.is_binary


def _find_doubtful(last: Annotation, others: Sequence[Annotation]) -> list[Annotation]:
    """Return the files that lie where corrections used to be put, or whose objects are mostly covered."""
    if last.is_like_output and (_is_in_source_of(last, others) or _is_called_corrected(last)):
        return [last]
    masks = {each: _foreground(each) for each in (last, *others)}
    is_shared = sum(masks.values()) > 1
    return [each for each, mask in masks.items() if 2 * np.sum(mask & is_shared) > mask.sum()]


def _is_in_source_of(mask: Annotation, others: Sequence[Annotation]) -> bool:
    return all(mask.label.file.parent in other.label.file.parents for other in others)


def _is_called_corrected(mask: Annotation) -> bool:
    return bool(CORRECTION_WORD.search(mask.label.file.parent.name))


def _foreground(mask: Annotation) -> np.ndarray:
    return np.ma.filled(mask.stored.labels != mask.background, False)
