"""Film, deform and paste annotated clips. The flow model and the propagation train on the results.

Positions in this module are (x, y), and displacements are (dx, dy).
"""

import math
from collections.abc import Sequence
from functools import lru_cache
from typing import NamedTuple

import cv2
import numpy as np

_BLUR_MARGIN = 10  # pixels around a pasted object, beyond which its soft edge has no effect


class Clip(NamedTuple):
    """Frames with their ground truth."""

    frames: list[np.ndarray]  # each (H, W, 3), uint8
    labels: list[np.ndarray]  # each (H, W), uint8
    n_static: int = 0  # The labels up to this one are segments of a still image, and not objects.


def film(source: Clip, size: np.ndarray, rng: np.random.Generator, *, pace: float = 1.0) -> Clip:
    """Crop a clip to a `size` (width, height), with a camera that may pan, or zoom at a `pace`."""
    source_size, n_frames = np.array(source.labels[0].shape[::-1]), len(source.frames)
    zoom = pace * rng.choice([0, rng.uniform(0.02, 0.09)], p=[0.7, 0.3])
    scales = max(size / source_size) * rng.uniform(1, 1.3) * np.exp(zoom * np.arange(n_frames))
    # The pretrained flow model knows its training videos too well, unless they are upside down.
    angle = np.pi * (not source.n_static and rng.random() < 0.3)
    flip, focus = rng.choice([-1, 1]), find_centers(source.labels).mean(axis=0)
    pans = walk(rng, int(rng.choice([0, 2, 5])) if source.n_static else 0, n_frames, 2)
    clip = Clip([], [], source.n_static)
    for frame, labels, scale, pan in zip(source.frames, source.labels, scales, pans, strict=True):
        margin = size / scale / 2
        matrix = _affine(
            focus.clip(margin, source_size - margin), size / 2 + pan, (flip * scale, scale), angle
        )
        clip.frames.append(_transform(frame, matrix, size))
        clip.labels.append(_transform(labels, matrix, size, cv2.INTER_NEAREST))
    return clip


def paste(
    clip: Clip,
    sprite: Clip,
    path: np.ndarray,
    side: float,
    label: int,
    rng: np.random.Generator,
    *,
    pace: float = 1.0,
) -> None:
    """Draw a sprite with about `side` squared pixels along a path. Its pose and colors change at a `pace`."""
    size, n_frames = np.array(clip.labels[0].shape[::-1]), len(clip.frames)
    scale = min(1.5, side / measure_side(sprite))
    shrink, flip, softness = min(scale, 1), rng.choice([-1, 1]), rng.uniform(0.5, 1.5)
    growth = walk(rng, pace * rng.choice([0.02, 0.07]), n_frames, 1)
    zooms = np.exp(growth + walk(rng, pace * 0.025, n_frames, 2)) * [flip, 1]
    angle = rng.normal(0, rng.choice([0.2, 2]))
    angles = angle + walk(rng, pace * rng.choice([0.02, 0.06]), n_frames, 1)[:, 0]
    gains = np.exp(rng.normal(0, 0.06, 3) + walk(rng, pace * rng.choice([0, 0.03]), n_frames, 3))
    centers, order = find_centers(sprite.labels), np.arange(n_frames)[:: rng.choice([-1, 1])]
    for idx, source_idx in enumerate(order):
        # An affine warp does not average, so a sprite is downsampled first.
        image_rgb, mask = (
            cv2.resize(each, None, fx=shrink, fy=shrink, interpolation=cv2.INTER_AREA)
            for each in (sprite.frames[source_idx], (sprite.labels[source_idx] > 0).astype(np.float32))
        )
        matrix = _affine(shrink * centers[source_idx], path[idx], scale / shrink * zooms[idx], angles[idx])
        start, stop = _find_box(mask, matrix, size)
        if (start == stop).any():
            continue
        matrix[:, 2] -= start
        alpha = _transform(mask, matrix, stop - start, border=cv2.BORDER_CONSTANT)
        alpha = cv2.GaussianBlur(alpha, (0, 0), softness)
        image_rgb = _transform(cv2.transform(image_rgb, np.diag(gains[idx])), matrix, stop - start)
        box = np.s_[start[1] : stop[1], start[0] : stop[0]]
        clip.frames[idx][box] = cv2.blendLinear(image_rgb, clip.frames[idx][box], alpha, 1 - alpha)
        clip.labels[idx][box][alpha > 0.5] = label


def degrade(clip: Clip, rng: np.random.Generator) -> Clip:
    """Lower the saturation, vary the exposure, and add blur and noise."""
    saturation, blur = rng.choice([0, 0.5, 1, 1, 1, 1]), rng.choice([0.1, 0.1, 0.7, 1.3])
    colors, noise = saturation * np.eye(3) + (1 - saturation) / 3, rng.uniform(0.5, 4)
    frames = [
        add_noise(cv2.GaussianBlur(cv2.transform(frame, exposure * colors), (0, 0), blur), noise, rng)
        for frame, exposure in zip(clip.frames, np.exp(walk(rng, 0.012, len(clip.frames), 1)), strict=True)
    ]
    return clip._replace(frames=frames)


def walk(rng: np.random.Generator, speed: float, n_frames: int, n_axes: int) -> np.ndarray:
    """Return a smooth random path (n_frames, n_axes) that is 0 in the middle of the clip."""
    velocities = rng.normal(0, speed, n_axes) + rng.normal(0, speed / 5, (n_frames, n_axes)).cumsum(axis=0)
    path = velocities.cumsum(axis=0)
    return path - path[n_frames // 2]


def draw_log_uniform(low: float, high: float, rng: np.random.Generator) -> float:
    """Draw a number whose logarithm is uniformly distributed."""
    return math.exp(rng.uniform(math.log(low), math.log(high)))


def find_centers(labels: Sequence[np.ndarray]) -> np.ndarray:
    """Return the centroid of the nonzero labels in each frame, (T, 2); 0 if there are none."""
    moments = [cv2.moments(each, binaryImage=True) for each in labels]
    return np.array([np.divide([each["m10"], each["m01"]], max(each["m00"], 1)) for each in moments])


def measure_side(sprite: Clip) -> float:
    """Return the square root of the mean area of a sprite, in pixels."""
    return float(np.sqrt(1 + np.count_nonzero(sprite.labels) / len(sprite.labels)))


def draw_motion(
    shape: tuple[int, ...],
    center: np.ndarray,
    deformation: float,
    rng: np.random.Generator,
    max_knots: int = 14,
) -> np.ndarray:
    """Return an affine displacement (H, W, 2) of about one pixel, plus a `deformation` between knots."""
    n_knots = int(rng.integers(4, max_knots))
    knots = rng.normal(scale=deformation, size=(n_knots, n_knots, 2)).astype(np.float32)
    linear, shift = rng.normal(size=(2, 2)) / 200, rng.normal(size=2)
    affine = cv2.transform(positions(shape), np.column_stack([linear, shift - linear @ center]))
    return affine + cv2.resize(knots, shape[::-1], interpolation=cv2.INTER_CUBIC)


@lru_cache(maxsize=1)
def positions(shape: tuple[int, ...]) -> np.ndarray:
    """Return the (x, y) coordinates of all pixels, (H, W, 2) float32. Callers share the array."""
    y, x = np.indices(shape, np.float32)
    return np.dstack([x, y])


def warp(values: np.ndarray, motion: np.ndarray, order: int = cv2.INTER_LINEAR) -> np.ndarray:
    """Move the pixels of an image by a displacement (H, W, 2), with the interpolation `order` of OpenCV."""
    sources = (positions(values.shape[:2]) - motion).astype(np.float32, copy=False)
    return cv2.remap(values, sources, None, order, borderMode=cv2.BORDER_REFLECT)  # type: ignore[call-overload]


def add_noise(image_rgb: np.ndarray, deviation: float, rng: np.random.Generator) -> np.ndarray:
    """Add gray Gaussian noise to an 8-bit image."""
    noise = deviation * rng.standard_normal((*image_rgb.shape[:2], 1), np.float32)
    return (image_rgb + noise).clip(0, 255).astype(np.uint8)


def _find_box(mask: np.ndarray, matrix: np.ndarray, size: np.ndarray) -> np.ndarray:
    """Return two opposite corners (2, 2) of the part of a frame that a transformed mask can cover."""
    left, top, width, height = cv2.boundingRect((mask > 0).astype(np.uint8))
    corners = [matrix @ (x, y, 1) for x in (left - 1, left + width) for y in (top - 1, top + height)]
    box = np.array([np.min(corners, axis=0) - _BLUR_MARGIN, np.max(corners, axis=0) + _BLUR_MARGIN], int)
    return box.clip(0, size)


def _affine(source: np.ndarray, target: np.ndarray, scales: Sequence[float], angle: float) -> np.ndarray:
    """Return the matrix (2, 3) that scales and rotates about the point `source`, and moves it to `target`."""
    linear = np.array([[np.cos(angle), -np.sin(angle)], [np.sin(angle), np.cos(angle)]]) * scales
    return np.column_stack([linear, target - linear @ source])


def _transform(
    pixels: np.ndarray,
    matrix: np.ndarray,
    size: np.ndarray,
    order: int = cv2.INTER_LINEAR,
    border: int = cv2.BORDER_REFLECT,
) -> np.ndarray:
    return cv2.warpAffine(pixels, matrix, size.tolist(), flags=order, borderMode=border)
