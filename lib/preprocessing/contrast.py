"""Stretch the contrast of dark and hazy images, because the networks take color on an absolute scale."""

import math
from collections import deque
from typing import NamedTuple

import numpy as np

_TAIL = 0.005  # fraction of the values that is ignored at each end, such as hot pixels and lamps
_N_SAMPLES = 10_000  # pixels from which the contrast is measured
# These are gray levels of 8 bits. All images of BSDS500 train and val span the first number, and stay as they
# are. Below it, the gain rises smoothly, until the stretched image spans the second number.
_ORDINARY_SPAN, _FULL_SPAN = 112, 240
_MAX_NOISE = 8  # The gain never raises the noise above this standard deviation, so a blank image stays blank.
_MAX_GAIN = 16
_N_FRAMES = 50  # A video keeps the widest range of this many frames.


class Contrast(NamedTuple):
    """The range of an image's values and their noise, in gray levels of 8 bits."""

    low: float
    high: float
    noise: float

    @property
    def gain(self) -> float:
        """The factor by which the values are stretched, which is 1 for an ordinary or a constant image."""
        span = self.high - self.low
        if span < 1:
            return 1
        noise_limit = _MAX_NOISE / self.noise if self.noise else math.inf
        return max(1, min((_ORDINARY_SPAN / span) ** 2, _FULL_SPAN / span, noise_limit, _MAX_GAIN))

    def stretch(self, image_rgb: np.ndarray) -> np.ndarray:
        """Stretch an image, uint8 or floats in [0, 1]. With a gain of 1, return the same array."""
        gain, span = self.gain, self.high - self.low
        if gain == 1:
            return image_rgb
        # The unused levels below and above the range shrink in proportion, so a dark background stays dark.
        offset = self.low * (255 - gain * span) / (255 - span) - gain * self.low
        if image_rgb.dtype != np.uint8:
            return (gain * image_rgb + offset / 255).clip(0, 1)
        return np.rint(gain * np.arange(256) + offset).clip(0, 255).astype(np.uint8)[image_rgb]


FULL_CONTRAST = Contrast(0, 255, 0)  # leaves an image as it is


def measure_contrast(image_rgb: np.ndarray, mask: np.ndarray | None = None) -> Contrast:
    """Measure an image (H, W, 3), uint8 or floats in [0, 1]. With a mask, only the pixels inside it count."""
    if mask is not None:
        image_rgb = np.ma.array(image_rgb, mask=np.broadcast_to(~mask[..., None], image_rgb.shape))
    step = math.ceil(math.sqrt(image_rgb[..., 0].size / _N_SAMPLES)) | 1  # An even step may hit a pattern.
    scale = np.float32(1 if image_rgb.dtype == np.uint8 else 255)
    pixels, right = (scale * image_rgb[::step, first::step] for first in (0, 1))
    values, differences = np.ma.compressed(pixels), np.ma.compressed(pixels[:, : right.shape[1]] - right)
    if differences.size == 0:
        return FULL_CONTRAST
    low, high = np.quantile(values, [_TAIL, 1 - _TAIL]).tolist()
    # The larger differences between neighbors are edges. For Gaussian noise, this mean is 0.93 deviations.
    differences = np.abs(differences)
    return Contrast(low, high, float(np.minimum(differences, np.quantile(differences, 0.75)).mean()) / 0.93)


class VideoContrast:
    """Measure the frames of a video together, so that a passing light does not make the labels flicker."""

    def __init__(self) -> None:
        self._recent: deque[Contrast] = deque(maxlen=_N_FRAMES)

    def update(self, image_rgb: np.ndarray) -> Contrast:
        """Return the contrast for the next frame. It widens at once, and narrows only after many frames."""
        self._recent.append(measure_contrast(image_rgb))
        lows, highs, noises = zip(*self._recent, strict=True)
        return Contrast(min(lows), max(highs), max(noises))
