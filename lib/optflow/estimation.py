"""Estimate optical flow with OpenCV's Dense Inverse Search (DIS)."""

import math
from collections.abc import Iterable, Iterator
from dataclasses import replace
from typing import Any

import numpy as np
from PIL import Image

from lib.hyperparameters import PipelineSettings
from lib.optflow.consistency import stack_directions
from lib.optflow.plain_floor import clear_plain_floor
from lib.optflow.repeats import is_repeat
from lib.pipeline.arrays import Array
from lib.pipeline.preprocessing.contrast import join_contrasts, measure_contrast
from lib.pipeline.preprocessing.in_memory import accept_image
from lib.pipeline.preprocessing.raw_image import RawImage
from lib.pipeline.preprocessing.scaling import ValueRange, show_image, to_uint8
from lib.runtime.errors import InputError, need, size_text

NEEDS_OPENCV = "optical flow needs OpenCV: pip install opencv-python-headless"

ADAPTIVE, QUICK = "adaptive", "quick"  # presets for flow models and tracking; see `estimate_direction`

_ADAPTIVE_PIXELS = 150_000  # at most, in the finest level of DIS; a 480p frame has 102,000 at half its size

# These settings take less than half the time of "medium" (3, 25 and 5). On DAVIS train and val, they cost the
# flow model 0.001 object IoU, whereas a coarser finest level would cost 0.006.
_QUICK_STRIDE, _QUICK_DESCENT_STEPS, _QUICK_REFINEMENT_STEPS = 4, 12, 2

_MIN_FRAME_SIDE = 16  # pixels; OpenCV's DIS may crash on smaller frames


def estimate_flow(
    frame: Array | Image.Image | RawImage,
    next_frame: Array | Image.Image | RawImage,
    *,
    value_range: ValueRange | None = None,
) -> np.ndarray:
    """Estimate the optical flow between two frames with OpenCV's Dense Inverse Search (DIS) [1]_.

    Parameters
    ----------
    frame, next_frame : ndarray, Tensor or PIL image
        RGB or grayscale images of the same size, in any format that `Segmenter` accepts, or two batches
        (B, C, H, W). Tensors may be on any device. Swap the arguments to get the backward flow.
    value_range : pair of float, optional
        Values of black and white. By default, frames of more than 8 bits share an automatic range.

    Returns
    -------
    ndarray, shape (H, W, 2) or (B, H, W, 2), float32
        Displacement (dx, dy) of each pixel of `frame`, in pixels. This is the layout of OpenCV, and of the
        `flow` argument of `Segmenter` and `Tracker`.

    Raises
    ------
    InputError
        If the frames differ in size or have a side below 16 pixels, or if OpenCV is not installed.

    References
    ----------
    .. [1] Kroeger et al., "Fast Optical Flow using Dense Inverse Search", ECCV 2016.
    """
    if isinstance(frame, Array) and isinstance(next_frame, Array) and frame.ndim == next_frame.ndim == 4:
        if not len(frame) == len(next_frame) > 0:
            found = f"{len(frame)} and {len(next_frame)}"
            raise InputError(f"both batches must have the same, positive number of frames, got {found}")
        pairs = zip(frame, next_frame, strict=True)
        return np.stack([estimate_flow(*pair, value_range=value_range) for pair in pairs])

    images = [accept_image(each, value_range) for each in (frame, next_frame)]
    if not any(image.is_displayable for image in images):
        contrast = join_contrasts(map(measure_contrast, images))
        images = [replace(image, contrast=contrast) for image in images]
    first, second = (_to_gray(show_image(image, value_range)) for image in images)
    _check_size("the second frame", second.shape, first.shape)
    return _create_dis("medium", first.shape).calc(first, second, None)


def choose_preset(settings: PipelineSettings) -> str:
    """Return the preset for a model. At half resolution, slower flow would take a third of its time."""
    return QUICK if settings.downsampling > 1 else ADAPTIVE


def estimate_direction(
    source_rgb: np.ndarray, target_rgb: np.ndarray, preset: str, name: str = "the frame"
) -> np.ndarray:
    """Return the flow (H, W, 2) from one frame (H, W, 3) to another, as (dy, dx).

    `name` identifies the target in error messages. `preset` is "ultrafast", "fast" or "medium", as in OpenCV,
    or `ADAPTIVE`. That is "medium" with a coarser finest level for frames above 480p, so that the time hardly
    grows with their size. `QUICK` is `ADAPTIVE` with fewer patches and iterations. With these two
    presets, the flow to a repeated frame is zero despite compression noise, and so is that of a plain floor.
    """
    source, target = _to_gray(source_rgb), _to_gray(target_rgb)
    _check_size(name, target.shape, source.shape)
    if preset in (ADAPTIVE, QUICK) and is_repeat(source, target):
        return np.zeros((*source.shape, 2), np.float32)
    flow = _create_dis(preset, source.shape).calc(source, target, None)[..., ::-1]
    if preset in (ADAPTIVE, QUICK):
        clear_plain_floor(flow, source, target)
    return flow


def estimate_flow_between(previous: np.ndarray, image_rgb: np.ndarray, preset: str) -> np.ndarray:
    """Return the flow from one frame (H, W, 3) to the next and back, (H, W, 4)."""
    forward = estimate_direction(previous, image_rgb, preset)
    return stack_directions(forward, estimate_direction(image_rgb, previous, preset))


def estimate_video_flow(name: str, frames: Iterable[np.ndarray], preset: str) -> Iterator[np.ndarray]:
    """Yield the flow of each frame of the video `name`, in the layout of `FlowArchive.read_frame`."""
    previous = None
    for idx, image_rgb in enumerate(frames):
        if previous is None:
            _check_size(f"{name}: frame 0", image_rgb.shape[:2], image_rgb.shape[:2])
            backward: np.ndarray = np.zeros((*image_rgb.shape[:2], 2), np.float32)
        else:
            forward = estimate_direction(previous, image_rgb, preset, f"{name}: frame {idx}")
            yield stack_directions(forward, backward)
            backward = estimate_direction(image_rgb, previous, preset)
        previous = image_rgb
    if previous is not None:
        yield stack_directions(np.zeros_like(backward), backward)


def _create_dis(preset: str, shape: tuple[int, ...]) -> Any:
    cv2 = need("cv2", NEEDS_OPENCV)
    name = "medium" if preset in (ADAPTIVE, QUICK) else preset
    dis = cv2.DISOpticalFlow_create(getattr(cv2, f"DISOPTICAL_FLOW_PRESET_{name.upper()}"))
    level = dis.getFinestScale()  # Each level halves the sides of the frame.
    if preset in (ADAPTIVE, QUICK):
        level = max(level, math.ceil(math.log(math.prod(shape) / _ADAPTIVE_PIXELS, 4)))
    if preset == QUICK:
        dis.setPatchStride(_QUICK_STRIDE)
        dis.setGradientDescentIterations(_QUICK_DESCENT_STEPS)
        dis.setVariationalRefinementIterations(_QUICK_REFINEMENT_STEPS)
    # OpenCV crashes if a patch does not fit into that level.
    dis.setFinestScale(min(level, int(math.log2(min(shape) / dis.getPatchSize()))))
    return dis


def _to_gray(image_rgb: np.ndarray) -> np.ndarray:
    """Convert an image (H, W, 3), uint8 or float in [0, 1], to the uint8 grayscale that DIS takes."""
    cv2 = need("cv2", NEEDS_OPENCV)
    return cv2.cvtColor(to_uint8(image_rgb), cv2.COLOR_RGB2GRAY)


def _check_size(name: str, shape: tuple[int, ...], expected: tuple[int, ...]) -> None:
    if shape != expected or min(shape) < _MIN_FRAME_SIDE:
        needed = f"one size, here {size_text(expected)}, and at least {_MIN_FRAME_SIDE} pixels a side"
        raise InputError(f"{name} is {size_text(shape)}, but optical flow needs frames of {needed}")
