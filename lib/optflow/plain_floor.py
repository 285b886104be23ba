"""Remove the flow that sensor noise causes on a plain floor, where it can exceed that of the objects."""

import numpy as np
from scipy.ndimage import label, maximum_filter, minimum_filter

from lib.pipeline.preprocessing.resampling import average_blocks

_BLOCK = 4  # pixels; the mean of a block has little noise
# In gray levels, plus the noise of a pixel: how much a block of the floor differs from its neighbors, and
# from itself in the other frame.
_MAX_RANGE, _MAX_CHANGE = 3, 1
_MIN_FLOOR = 0.5  # fraction of the frame
_MIN_SCATTER = 0.2  # pixels; the flow of a moving camera is the same all over the floor, and is kept


def clear_plain_floor(flow: np.ndarray, source: np.ndarray, target: np.ndarray) -> None:
    """Zero the flow (H, W, 2) of a plain, unchanged area that covers most of two gray frames (H, W)."""
    sampled = np.s_[::_BLOCK, ::_BLOCK]
    noise = np.median(np.abs(source[sampled] - target[sampled].astype(np.float32)))
    blocks = _average(source)
    is_plain = maximum_filter(blocks, 3) - minimum_filter(blocks, 3) < _MAX_RANGE + noise
    if is_plain.mean() < _MIN_FLOOR:
        return
    is_plain &= np.abs(_average(target) - blocks) < _MAX_CHANGE + noise
    components = label(is_plain)[0]  # The outline of a plain object separates it from the floor.
    is_floor = is_plain & (components == np.bincount(components[is_plain], minlength=1).argmax())
    if is_floor.mean() < _MIN_FLOOR:
        return
    vectors = flow[sampled][is_floor]
    scatter = np.median(np.linalg.norm(vectors - np.median(vectors, axis=0), axis=1))
    if scatter > _MIN_SCATTER:
        flow[is_floor.repeat(_BLOCK, axis=0).repeat(_BLOCK, axis=1)[: len(flow), : flow.shape[1]]] = 0


def _average(gray: np.ndarray) -> np.ndarray:
    return average_blocks(gray[..., None].astype(np.float32), _BLOCK)[..., 0]
