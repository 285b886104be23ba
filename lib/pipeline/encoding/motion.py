"""Describe optical flow by the motion that remains when the motion of the camera is removed."""

import math
from typing import NamedTuple

import numpy as np

from lib.pipeline.encoding.descriptors import Cues, find_slopes
from lib.pipeline.preprocessing.resampling import average_blocks, fill_holes
from lib.runtime.pipeline_settings import PipelineSettings

# Flow is described at a quarter of the size of a DAVIS frame, because estimated flow has no finer detail.
_N_CELLS = 120 * 214
_MIN_SPEED = 0.25  # cells per frame; slower motion is mostly noise, so it is not amplified
_STILL_SPEED = 0.02  # cells per frame; if nothing is faster than this, the scene is still
# Parallax and water look like moving objects, but they move most of the image. Flow has half its weight if
# the median speed is this fraction of the speed of the fastest objects.
_MAX_BACKGROUND_SPEED = 0.12
_MIN_RELIABILITY = 0.1  # A lower weight is set to 0, so that parallax alone gives exactly the RGB result.
# The unit of speed is the 98th percentile, so an object below 2 % of the image does not set it. Such an
# object is recognized by moving at more than 4 times that speed.
_OUTSTANDING = math.asinh(4)
_N_FITS, _FIT_STEP = 24, 6  # the camera's motion is refitted this often, to every sixth row and column
_MIN_ERROR = 1e-3  # cells per frame; bounds the weights of the fit


# These keep the fit from following a large object, and were chosen on the DAVIS training videos.
_BORDER_WEIGHT = 20.0  # additional weight at the border of the image, which is mostly background
_CURVATURE_PENALTY = 0.03  # on the norm of the quadratic terms, relative to the mean error
_N_L1_FITS = 5  # These fits approximate the L1 norm. In later ones, far outliers lose all influence.


class Motion(NamedTuple):
    """Motion relative to the background, on a grid of (h, w) cells; the result of `describe_flow`."""

    vectors: np.ndarray  # (h, w, 4): [fw_dy, fw_dx, bw_dy, bw_dx], about 1 long on the fastest objects
    speeds: np.ndarray  # (h, w, 2): lengths of the forward and the backward vectors
    factor: int  # side of a cell, in pixels
    reliability: float  # weight without training: 1 on a rigid background, down to 0 under parallax
    is_still: bool  # True if nothing moves relative to the camera
    camera: np.ndarray  # (h, w, 4): the flow of the background, in cells
    relative: np.ndarray  # (h, w, 4): the rest of the flow, in cells

    @property
    def has_objects(self) -> bool:
        """True if any motion stands out from the background, so that `cues` are not zero."""
        slower = np.minimum(self.speeds[..., 0], self.speeds[..., 1])
        return self.reliability > 0 or slower.max() > _OUTSTANDING

    def cues(self, settings: PipelineSettings) -> Cues:
        """Return the speed as a feature, and its gradient as a boundary map.

        Motion that is far faster than the rest of the image counts fully, whatever the `reliability`.
        """
        slower = np.minimum(self.speeds[..., 0], self.speeds[..., 1])
        speed = self.reliability * slower + (1 - self.reliability) * np.maximum(slower - _OUTSTANDING, 0)
        edges = settings.motion_edge_weight * np.hypot(*find_slopes(speed))
        return Cues(settings.motion_weight * speed[..., None], None, edges, self.factor)

    @property
    def descriptors(self) -> np.ndarray:
        """The vectors and their lengths, (h, w, 6), which are the input of a flow model."""
        return np.concatenate([self.vectors, self.speeds], axis=2)


def describe_flow(flow: np.ndarray) -> Motion:
    """Describe forward and backward flow, (H, W, 4) float32, by the motion relative to the background.

    A direction without any motion, as in the first and the last frame, is replaced by the negative of the
    other one.
    """
    factor = max(1, round(math.sqrt(flow[..., 0].size / _N_CELLS)))
    coarse = average_blocks(flow, factor) / factor
    forward, backward = coarse[..., :2], coarse[..., 2:]
    if not has_motion(forward):
        forward[:] = -backward
    elif not has_motion(backward):
        backward[:] = -forward
    coarse = fill_holes(coarse)
    relative = remove_camera_motion(coarse)
    speeds = np.hypot(relative[..., ::2], relative[..., 1::2])
    slower = np.minimum(speeds[..., 0], speeds[..., 1])  # Occlusions spoil one direction at a time.
    median, fastest = np.percentile(slower, (50, 98)).tolist()
    unit = max(fastest, _MIN_SPEED)
    # Long vectors are shortened along their direction, so that rotating the flow rotates the descriptors.
    lengths = np.arcsinh(speeds / unit)
    vectors = relative * (lengths / np.maximum(speeds, 1e-12)).repeat(2, axis=2)
    reliability = 1 / (1 + (math.asinh(median / unit) / _MAX_BACKGROUND_SPEED) ** 4)
    is_still = bool(slower.max() <= _STILL_SPEED)
    if is_still or reliability < _MIN_RELIABILITY:
        reliability = 0.0
    return Motion(vectors, lengths, factor, reliability, is_still, coarse - relative, relative)


def has_motion(flow: np.ndarray) -> bool:
    """Return False if one direction of the flow, (H, W, 2), is zero or unknown everywhere."""
    return any((np.abs(row) > 0).any() for row in flow)  # The first row usually decides.


def remove_camera_motion(flow: np.ndarray) -> np.ndarray:
    """Subtract the motion of the background from finite flow (h, w, C).

    The motion of a plane under a moving camera is quadratic in the position. It is fitted by iteratively
    reweighted least squares, so that moving objects count as outliers.
    """
    y, x = np.meshgrid(*(np.linspace(-0.5, 0.5, n, dtype=np.float32) for n in flow.shape[:2]), indexing="ij")
    basis = np.stack([np.ones_like(x), x, y, x * x, x * y, y * y], axis=-1)
    points, vectors = (
        each[::_FIT_STEP, ::_FIT_STEP].reshape(-1, each.shape[2]).astype(np.float64) for each in (basis, flow)
    )
    from_center = 2 * np.abs(points[:, 1:3]).max(axis=1, keepdims=True)  # 1 at the border
    prior = 1 + _BORDER_WEIGHT * from_center**4
    weights = prior = prior / prior.sum()
    penalties = np.zeros(6)
    for fit_idx in range(_N_FITS):
        normal_matrix = points.T @ (weights * points) + np.diag(penalties)
        coefficients = np.linalg.lstsq(normal_matrix, points.T @ (weights * vectors), rcond=None)[0]
        errors = np.linalg.norm(vectors - points @ coefficients, axis=1, keepdims=True)
        typical = np.median(errors)
        weights = prior / (errors + 0.1 * typical + _MIN_ERROR)
        if fit_idx >= _N_L1_FITS:
            weights *= (typical + _MIN_ERROR) / (errors + typical + _MIN_ERROR)
        penalties[3:] = _CURVATURE_PENALTY / (np.linalg.norm(coefficients[3:]) + _MIN_ERROR)
    return flow - basis @ coefficients.astype(np.float32)
