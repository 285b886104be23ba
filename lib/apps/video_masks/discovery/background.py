"""Estimate the background image of a fixed camera, and find the regions of a frame that differ from it.

Images have the working resolution (h, w), and colors are in 8-bit levels. R is the number of regions.
"""

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
from scipy.ndimage import gaussian_filter, median_filter
from scipy.sparse import csr_array

from lib.apps.video_masks.regions import FrameRegions, average_maps

# A logistic regression on the cues of `describe_regions`. `benchmarks.fit_foreground` prints these values.
CUE_WEIGHTS, INTERCEPT = (3.9, 3.8, 2.0), -5.2

_N_SAMPLES = 40  # Only this many frames of a shot are kept, so the memory does not grow with its length.
_BLUR = 0.6  # pixels; it removes noise, and the flicker of fine textures
_MIN_NOISE = 2
_CHANGE_RAMP = (1.5, 3.5)  # multiples of the noise, between which a pixel turns from unchanged to changed
_N_DIFFUSION_STEPS, _RETENTION = 3, 20  # A higher retention spreads the cues less among similar regions.

# A shadow darkens all channels of adjacent pixels by about the same factor. These are its usual deviations
# between channels and between pixels, and its lowest gain, all in logarithms.
_SHADOW_TINT, _SHADOW_TEXTURE, _MIN_SHADOW_GAIN = 1 / 30, 1 / 200, -1.2
_DARK_OFFSET = 8  # It is added before the logarithm, because the ratios of dark pixels are noise.
_PLAIN_SLOPE = 0.3  # levels per pixel; on a plainer floor, nothing tells a shadow from a dark object
_BRIGHTNESS_CONTRAST = 1.5  # of a pixel whose brightness alone speaks against a shadow

# A frame is aligned with the background if the difference between them has much weaker edges than the
# background. A shot needs the first ratio in most frames, and a single frame needs the second one.
_EDGE_PERCENTILE, _MAX_SHOT_MISMATCH, _MAX_FRAME_MISMATCH = 80, 0.25, 0.5


class Changes(NamedTuple):
    """How the regions of a frame differ from the background, each (R,)."""

    changed: np.ndarray  # fraction of the pixels that differ by more than their noise
    contrast: np.ndarray  # how little the change resembles a shadow; 0 without a change
    shaded: np.ndarray  # fraction of the pixels that are darker, but still show the texture of the background
    empty: np.ndarray  # fraction of the pixels that equal a well known background


class Background(NamedTuple):
    """What a fixed camera shows without the objects."""

    colors: np.ndarray  # (h, w, 3)
    noise: np.ndarray  # (h, w): the usual deviation from the colors, which is high in waving trees
    edges: np.ndarray  # (h, w): levels per pixel on the strongest edges, and 0 elsewhere
    texture: np.ndarray  # (h, w): the local mean of `_measure_texture`
    is_plain: np.ndarray  # (h, w)
    is_known: np.ndarray  # (h, w): True if most frames show no object there

    def compare(self, frame: FrameRegions, is_covered: np.ndarray) -> Changes | None:
        """Return the changes in a frame, or None if it is not aligned. `is_covered` (R,) marks objects."""
        image, is_free = _blur(frame.small_rgb, _BLUR), ~is_covered[frame.graph.leaves]
        expected = np.minimum(self.colors * _measure_gain(image, self.colors, is_free), 255)
        if self.measure_mismatch(image - expected, is_free) > _MAX_FRAME_MISMATCH:
            return None
        changed = np.interp(np.abs(image - expected).max(axis=2) / self.noise, _CHANGE_RAMP, (0, 1))
        gains = np.log((image + _DARK_OFFSET) / (expected + _DARK_OFFSET))
        gain = gains.mean(axis=2)
        tint, texture = np.abs(gains - gain[..., None]).max(axis=2), _measure_texture(gain)
        may_be_shadow = (gain < 0) & (gain > _MIN_SHADOW_GAIN) & ~self.is_plain
        contrast = np.log1p(tint / _SHADOW_TINT + texture / _SHADOW_TEXTURE)
        contrast += _BRIGHTNESS_CONTRAST * ~may_be_shadow
        is_shaded = may_be_shadow & (tint < 2 * _SHADOW_TINT) & (_blur(texture, 1) < self.texture / 2)
        maps = changed, changed * contrast, changed * is_shaded, (1 - changed) * self.is_known
        return Changes(*average_maps(frame.graph, maps).T)

    def measure_mismatch(self, difference: np.ndarray, is_free: np.ndarray) -> float:
        """Return the typical slope of a difference (h, w, 3) on the free edges, relative to their own."""
        is_edge = is_free & (self.edges > 0)
        if not is_edge.any():
            return 0
        return float(np.median(_measure_slopes(difference)[is_edge] / self.edges[is_edge]))


def estimate_background(
    frames: Sequence[FrameRegions], is_tracked: Sequence[np.ndarray], is_covered: Sequence[np.ndarray]
) -> Background | None:
    """Return the median of the frames in which a pixel is not covered; None unless the camera is fixed.

    The masks (R,) of each frame mark the regions of the known objects, and these with all that move.
    """
    if len(frames) < 3:  # A median needs a majority.
        return None
    chosen = np.unique(np.linspace(0, len(frames) - 1, _N_SAMPLES).astype(int))
    images = np.stack([_blur(frames[idx].small_rgb, _BLUR) for idx in chosen])
    is_untracked, is_free = (
        np.stack([~masks[idx][frames[idx].graph.leaves] for idx in chosen])
        for masks in (is_tracked, is_covered)
    )
    colors = _median(images, is_free[..., None])
    for image, own in zip(images, is_free, strict=True):
        image /= _measure_gain(image, colors, own)
    colors = _median(images, is_free[..., None])
    is_usable = np.where(is_free.mean(axis=0) > 1 / 4, is_free, is_untracked)  # Trees move in most frames.
    images -= colors
    spread = _median(np.stack([np.abs(each).max(axis=2) for each in images]), is_usable)
    spread[~is_untracked.any(axis=0)] = np.median(spread)  # The motion of a slow object is not noise.
    slopes = _measure_slopes(colors)
    background = Background(
        colors,
        noise=_MIN_NOISE + 2 * _blur(spread, 1),
        edges=(slopes + _MIN_NOISE) * (slopes >= np.percentile(slopes, _EDGE_PERCENTILE)),
        texture=_blur(_measure_texture(np.log(colors + _DARK_OFFSET).mean(axis=2)), 1),
        is_plain=_blur(slopes, 3) < _PLAIN_SLOPE,
        is_known=is_untracked.mean(axis=0) > 1 / 2,
    )
    mismatch = np.median(list(map(background.measure_mismatch, images, is_free, strict=True)))
    return background if mismatch <= _MAX_SHOT_MISMATCH else None


def describe_regions(
    frame: FrameRegions, contrast: np.ndarray, motion: np.ndarray, is_tracked: np.ndarray
) -> np.ndarray:
    """Return the cues (R, 3) for the foreground. The first two spread across weak boundaries."""
    graph, own = frame.graph, np.column_stack([contrast, motion])
    weights = graph.boundaries.lengths / graph.boundary_strengths() ** 2
    affinities = csr_array((weights, tuple(graph.edges)), shape=(len(frame), len(frame)))
    affinities, kept, spread = affinities + affinities.T, _RETENTION * np.sqrt(graph.sizes)[:, None], own
    for _ in range(_N_DIFFUSION_STEPS):
        spread = (affinities @ spread + kept * own) / (affinities.sum(axis=1)[:, None] + kept)
    return np.column_stack([spread, is_tracked])


def _blur(values: np.ndarray, sigma: float) -> np.ndarray:
    return gaussian_filter(values, sigma, output=np.float32, truncate=2.5, axes=(0, 1))


def _measure_slopes(image: np.ndarray) -> np.ndarray:
    return np.hypot(*np.gradient(image.mean(axis=2)))


def _measure_texture(values: np.ndarray) -> np.ndarray:
    """Return the finest details of a map (h, w). A straight edge, such as that of a shadow, has none."""
    return np.abs(values - median_filter(values, 3))


def _median(values: np.ndarray, is_free: np.ndarray) -> np.ndarray:
    """Return the median of the free values along the first axis, or of all where none is free."""
    is_free = is_free | ~is_free.any(axis=0)
    ordered = np.where(is_free, values, np.inf)
    ordered.sort(axis=0)
    return np.take_along_axis(ordered, is_free.sum(axis=0, keepdims=True) // 2, axis=0)[0]


def _measure_gain(image: np.ndarray, colors: np.ndarray, is_free: np.ndarray) -> np.ndarray:
    """Return the exposure of each channel of an image relative to the background, (3,)."""
    ratios, is_free = (image[::3, ::3] + _MIN_NOISE) / (colors[::3, ::3] + _MIN_NOISE), is_free[::3, ::3]
    return np.median(ratios[is_free | ~is_free.any()], axis=0)
