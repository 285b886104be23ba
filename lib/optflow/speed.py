"""Suggest a frame gap for a video whose objects move slowly."""

import logging
import math

import numpy as np

from lib.encoding.motion import remove_camera_motion
from lib.runtime.notices import log_once

logger = logging.getLogger(__name__)

SUGGESTED_GAP = 4
_N_SAMPLES = 7  # frames of a video
_N_PIXELS = 60_000  # Larger frames are measured at about this size, to which the lengths below refer.
_MIN_SPEED, _MAX_SPEED = 0.025, 2.0  # of slow objects, in pixels per frame
# Noise has flow too. A pixel moves only if, within a window, its flow lowers the warping error of the camera
# motion to this fraction, less a margin in gray levels. It must also lower that of a fixed camera, because
# the noise in a large plain area misleads the fit of the camera motion.
_WINDOW, _MAX_ERROR, _MARGIN = (13, 13), 0.6, 0.3
_MIN_MOVING = 0.003  # fraction of the frame


class SpeedSurvey:
    """Collect the speeds of evenly spaced frames, and log one line as soon as most of them are slow."""

    def __init__(self, n_frames: int) -> None:
        self._sampled = set(np.linspace(0, n_frames - 1, _N_SAMPLES).round().tolist())
        self._slow: set[int] = set()

    def needs(self, idx: int) -> bool:
        """Return True if the speed of a frame is to be added."""
        return idx in self._sampled

    def add(self, idx: int, speed: float) -> None:
        """Count the result of `measure_speed` for a frame."""
        if _MIN_SPEED < speed < _MAX_SPEED:
            self._slow.add(idx)
        if 2 * len(self._slow) > len(self._sampled):
            text = (
                "objects mostly move less than %g pixels per frame; --frame_gap %d may separate them better"
            )
            log_once(logger, "slow motion", text, _MAX_SPEED, SUGGESTED_GAP, level=logging.INFO)


def measure_speed(image_rgb: np.ndarray, neighbor_rgb: np.ndarray, flow: np.ndarray) -> float:
    """Return the speed of objects relative to the camera, given the flow (H, W, 2); 0 if none moves."""
    import cv2  # It has estimated the flow.

    step = max(1, round(math.sqrt(flow[..., 0].size / _N_PIXELS)))
    flow = flow[::step, ::step] / step
    relative = remove_camera_motion(flow)

    def find_details(frame: np.ndarray) -> np.ndarray:  # This removes most noise, and changes of exposure.
        gray: np.ndarray = cv2.cvtColor(frame, cv2.COLOR_RGB2GRAY).astype(np.float32)
        gray = cv2.GaussianBlur(gray, (0, 0), step)[::step, ::step]
        return gray - cv2.blur(gray, _WINDOW)

    image, neighbor, errors = find_details(image_rgb), find_details(neighbor_rgb), []
    for motion in (flow, flow - relative, 0 * flow):
        y, x = np.indices(image.shape, np.float32) + np.moveaxis(motion, 2, 0)
        warped = cv2.remap(neighbor, x, y, cv2.INTER_CUBIC, borderMode=cv2.BORDER_REPLICATE)
        errors.append(cv2.blur(np.abs(warped - image), _WINDOW))
    is_moving = errors[0] < _MAX_ERROR * np.minimum(*errors[1:]) - _MARGIN
    if is_moving.mean() < _MIN_MOVING:
        return 0.0
    return step * float(np.percentile(np.linalg.norm(relative[is_moving], axis=1), 90))
