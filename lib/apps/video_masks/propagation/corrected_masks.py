"""Reject annotations that may be corrected outputs, for commands without `--corrections`."""

from collections.abc import Sequence
from itertools import permutations

import numpy as np

from lib.apps.video_masks.propagation.frame_annotations import Annotation
from lib.files.pairing.mask_folders import CORRECTION_WORD
from lib.runtime.errors import InputError

# Separately drawn masks of touching objects share a rim, which is less than this fraction of the smaller one.
_MAX_SHARED = 0.05


def reject_possible_correction(annotations: Sequence[Annotation]) -> None:
    """Raise `InputError` if a file of a frame is named like a corrected output, and overlaps another one.

    Geometry cannot tell a trimmed mask from a part of an object, such as the nucleus of a cell.
    """
    masks = {each: np.ma.filled(each.stored.labels != each.background, False) for each in annotations}
    for first, second in permutations(annotations, 2):
        file = first.label.file
        if not (first.is_like_output or CORRECTION_WORD.search(f"{file.parent.name} {file.stem}")):
            continue
        smaller_area = min(masks[first].sum(), masks[second].sum())
        if np.sum(masks[first] & masks[second]) > _MAX_SHARED * smaller_area:
            raise InputError(
                f"{file} overlaps {second.label.file}; if one corrects the other, move it to a folder for "
                "`corrections`; if they show different objects, give `corrections` without a folder"
            )
