"""Draw the backdrops of studio images, which are plain or graded, and the soft shadows on them."""

import math

import cv2
import numpy as np

from lib.training.augmentation import compress
from lib.training.scenes.clips import add_noise, draw_log_uniform, draw_motion, warp

_COLORS = (255, 255, 255), (255, 255, 255), (240, 240, 240), (150, 150, 150), (0, 0, 0), (0, 220, 30)
_GRADES, _MAX_KNOTS = (0, 0, 0, 10, 25), 6  # deviations of the brightness, and the knots between them
_SHADOW_DEPTHS = 0, 0, 0.15, 0.3, 0.5
_SHADOW_BLURS = 0.01, 0.06  # as fractions of the square root of the area
_NOISES, _QUALITIES = (0, 0, 0, 2, 5), (60, 95)
_RANDOM_COLOR, _COMPRESSED = 0.35, 0.4  # probabilities


def draw_backdrop(shape: tuple[int, ...], rng: np.random.Generator) -> np.ndarray:
    """Return an image (H, W, 3), uint8, of one color, whose brightness may vary smoothly."""
    color = rng.uniform(0, 255, 3) if rng.random() < _RANDOM_COLOR else rng.choice(_COLORS)
    relief = draw_motion(shape, np.zeros(2), rng.choice([0, 0.5]), rng, _MAX_KNOTS)[..., :1]
    brightness = rng.choice(_GRADES) * (relief - relief.mean()) / relief.std()
    return (color + brightness).clip(0, 255).astype(np.uint8)


def add_shadow_and_noise(
    image_rgb: np.ndarray, is_object: np.ndarray, rng: np.random.Generator
) -> np.ndarray:
    """Return an image whose objects may cast a soft shadow, and which may be noisy or compressed."""
    blur = math.sqrt(is_object.size) * draw_log_uniform(*_SHADOW_BLURS, rng)
    shadow = cv2.GaussianBlur(warp(is_object.astype(np.float32), rng.normal(0, blur, 2)), (0, 0), blur)
    light = 1 - rng.choice(_SHADOW_DEPTHS) * shadow * ~is_object
    image_rgb = add_noise(image_rgb * light[..., None], rng.choice(_NOISES), rng)
    return compress(image_rgb, int(rng.integers(*_QUALITIES))) if rng.random() < _COMPRESSED else image_rgb
