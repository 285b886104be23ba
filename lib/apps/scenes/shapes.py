"""Draw scenes of plain shapes, which stand for cells, diagrams and rendered images.

Positions in this module are (x, y). The side of an object is the square root of its area, in pixels.
"""

import math

import cv2
import numpy as np

from lib.datasets.base import SegmentedImage
from lib.runtime.defaults import N_FLOW_CHANNELS
from lib.training.scenes.clips import add_noise, draw_log_uniform, positions

_HEIGHTS, _ASPECTS = (80, 360), (1, 1.7)  # ranges for the image
_SIDES, _CROWD_SIDES = (0.15, 0.5), (0.04, 0.14)  # as fractions of the height
_MAX_OBJECTS, _MAX_CROWD, _CROWD_DENSITIES = 4, 120, (0.03, 0.4)
_ELONGATIONS = 1, 1, 1.2, 1.5, 2, 4, 6, 9  # The shapes of a crowd have one of the first five.
_TEXTURES, _BLURS, _NOISES = (0, 0, 0, 0.15, 0.4), (0.1, 0.1, 0.7, 1.5), (0, 0, 3, 8)
_CONTRASTS, _TONE = (30, 60, 120), 14  # deviations of the colors of objects, and of their parts
_OCCLUDER_WIDTHS = 0.02, 0.1  # as fractions of the height
_SPEED = 4  # pixels per frame

# These are probabilities. The first two apply to a scene, and the others to an object.
_ALIKE, _OCCLUDED = 0.3, 0.5
_TOUCHING, _BOX, _UPRIGHT, _STRIPED, _SHADED, _TWO_COLORS, _MOVING = 0.3, 0.4, 0.5, 0.1, 0.3, 0.25, 0.75
_TWO_MOVING_COLORS = 0.55


def draw_shapes(
    texture: np.ndarray, rng: np.random.Generator, *, is_crowd: bool = False, with_flow: bool = False
) -> SegmentedImage:
    """Draw a few shapes or a crowd, with faint traces of an image, and optionally with their exact flow.

    Adjacent shapes of different colors are separate objects, unless they move together.
    """
    height = int(draw_log_uniform(*_HEIGHTS, rng))
    shape = height, int(height * rng.uniform(*_ASPECTS))
    side = height * (draw_log_uniform(*_CROWD_SIDES, rng) if is_crowd else rng.uniform(*_SIDES))
    n_crowd = min(_MAX_CROWD, math.ceil(rng.uniform(*_CROWD_DENSITIES) * math.prod(shape) / side**2))
    are_alike, contrast = is_crowd or rng.random() < _ALIKE, rng.choice(_CONTRASTS)
    ground = rng.normal(rng.uniform(0, 255), rng.choice([0, min(_CONTRASTS)]), 3).clip(0, 255)
    image, labels = np.tile(ground, (*shape, 1)), np.zeros(shape, np.int32)
    flow, velocity = np.zeros((*shape, 2), np.float32), rng.normal(0, _SPEED, 2)

    center = rng.random(2) * shape[::-1]
    for idx in range(n_crowd if is_crowd else 1 + rng.integers(_MAX_OBJECTS)):
        if idx == 0 or not are_alike:
            color = rng.normal(ground, contrast).clip(0, 255)
        if idx > 0 and rng.random() < _TOUCHING:
            center = center + side * _draw_axes(rng)[0]
        else:
            center = rng.uniform(side / 3, np.subtract(shape[::-1], side / 3))
        inside, along = _draw_outline(shape, center, side * rng.lognormal(0, 0.2), rng, is_cell=is_crowd)
        is_moving, part = with_flow and rng.random() < _MOVING, inside & (along > rng.normal(0, side / 6))
        image[inside], labels[inside], flow[inside] = color, 2 * idx + 1, is_moving * velocity
        if not is_crowd and rng.random() < (_TWO_MOVING_COLORS if is_moving else _TWO_COLORS):
            image[part], labels[part] = rng.normal(ground, contrast), 2 * idx + 2
        elif rng.random() < _SHADED:
            image[part] = rng.normal(color, _TONE)
        elif not is_crowd and rng.random() < _STRIPED:
            image[inside & (np.sin(along * rng.uniform(0.5, 2)) > 0)] = rng.normal(color, contrast)
    _, together = cv2.connectedComponents(np.asarray(flow.any(axis=2), np.uint8))
    labels = np.where(together > 0, labels.max() + together, labels)
    if with_flow and rng.random() < _OCCLUDED and is_moving:
        pole = np.abs(along - rng.normal(0, side / 6)) < height * rng.uniform(*_OCCLUDER_WIDTHS) / 2
        image[pole], labels[pole], flow[pole] = rng.normal(ground, contrast), 0, 0

    traces = cv2.resize(texture, shape[::-1]) - texture.mean()
    image += rng.choice(_TEXTURES) * np.where(labels[..., None] > 0, traces[::-1], traces)
    image_rgb = add_noise(cv2.GaussianBlur(image, (0, 0), rng.choice(_BLURS)), rng.choice(_NOISES), rng)
    if not with_flow:
        return SegmentedImage("shapes", image_rgb, [labels])
    channels = np.dstack([flow, -flow if rng.integers(2) else 0 * flow])  # The backward flow may be missing.
    return SegmentedImage("exact flow", image_rgb, [labels], channels, N_FLOW_CHANNELS)


def _draw_axes(rng: np.random.Generator) -> np.ndarray:
    """Return two perpendicular unit vectors, (2, 2)."""
    angle = np.pi / 2 * (rng.integers(4) if rng.random() < _UPRIGHT else rng.uniform(0, 4))
    return np.array([[np.cos(angle), np.sin(angle)], [-np.sin(angle), np.cos(angle)]])


def _draw_outline(
    shape: tuple[int, int], center: np.ndarray, side: float, rng: np.random.Generator, *, is_cell: bool
) -> tuple[np.ndarray, np.ndarray]:
    """Return the mask (H, W) of an ellipse or a box, and the position of each pixel along its long axis."""
    axes, stretch = _draw_axes(rng), math.sqrt(rng.choice(_ELONGATIONS[:5] if is_cell else _ELONGATIONS))
    along, across = cv2.split(cv2.transform(positions(shape), np.column_stack([axes, -axes @ center])))
    x, y = along / stretch, across * stretch
    if not is_cell and rng.random() < _BOX:
        return np.maximum(np.abs(x), np.abs(y)) < side / 2, along
    return x**2 + y**2 < side**2 / np.pi, along
