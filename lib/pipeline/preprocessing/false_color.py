"""Recognize a single channel, such as depth, that was saved as a color image."""

import logging

import numpy as np

from lib.runtime.notices import log_once, logged

logger = logging.getLogger(__name__)

COLOR_MAP_ADVICE = "use the raw values or a grayscale export instead"

# Lossy codecs tint gray by up to 3 levels. The fraction of the value range applies to other units.
_GRAY_LEVELS, _GRAY_FRACTION = 3, 0.02

# The remaining distances are in 8-bit levels.
_MIN_CHROMA = 55  # mean over the distinct colors; the colors of a dull photograph also lie near a line
_MAX_STEP = 12  # between adjacent pixels; at larger steps, resizing and JPEG blend distant colors
_RADIUS = 32  # of a neighborhood in the RGB cube, within which a color map is nearly straight
_MAX_THICKNESS = 0.4  # width of a neighborhood on a curve, relative to its length
_N_PIXELS, _N_NEIGHBORHOODS = 20_000, 50  # sampled


def collapse_gray(values: np.ndarray) -> np.ndarray:
    """Return gray that is stored as RGB or RGBA, (H, W, 3 or 4), as (H, W, 1), and other values unchanged."""
    if values.shape[2] not in (3, 4):
        return values
    red, green, blue, *alpha = np.moveaxis(values, 2, 0).astype(np.float32)
    is_known = np.isfinite(green)
    if (np.isfinite(red) != is_known).any() or (np.isfinite(blue) != is_known).any():
        return values
    if is_known.any():
        gray = green[is_known]
        tolerance = min(_GRAY_LEVELS, _GRAY_FRACTION * np.ptp(gray))
        if any(np.abs(channel[is_known] - gray).max() > tolerance for channel in (red, blue)):
            return values
        if alpha and np.median(alpha[0][is_known]) != alpha[0][is_known].max():  # a fourth channel, not alpha
            return values
    return values[..., 1:2]


def is_color_mapped(values: np.ndarray) -> bool:
    """Return True if values (H, W, C), from 0 to 1 or to 255, look like one channel drawn with a color map.

    The colors of such an image lie on a curve in the RGB cube, whichever color map was used. The colors of
    true multi-channel data fill a surface or a volume.
    """
    if values.shape[2] not in (3, 4):
        return False
    colors = _sample_colors(values[..., :3])
    if len(colors) < _N_NEIGHBORHOODS or np.ptp(colors, axis=1).mean() < _MIN_CHROMA:
        return False
    lengths = np.linalg.norm(colors / 127.5 - 1, axis=1)
    if np.mean(np.abs(lengths - 1) < 0.05) > 0.9:  # unit normals, which form a curve on a cylinder
        return False
    thicknesses = []
    for center in colors[np.linspace(0, len(colors) - 1, _N_NEIGHBORHOODS).astype(int)]:
        near = colors[np.linalg.norm(colors - center, axis=1) < _RADIUS]
        _, width, length = np.linalg.eigvalsh(np.cov(near.T, bias=True)).clip(0) ** 0.5
        thicknesses.append(width / length if length > 0 else 1)
    return bool(np.median(thicknesses) < _MAX_THICKNESS)


def warn_if_color_mapped(values: np.ndarray, name: str) -> None:
    """Warn once per run if values (H, W, C) are color-mapped.

    This is not an error, because many thermal cameras only save false colors.
    """
    if "color map" not in logged and is_color_mapped(values):
        text = "%s looks like a color-mapped visualization (false colors), and its colors are used as three "
        log_once(logger, "color map", text + "channels; if possible, %s", name, COLOR_MAP_ADVICE)


def _sample_colors(image: np.ndarray) -> np.ndarray:
    """Return distinct 8-bit colors (N, 3) from the smooth areas of an image; none if it has another range."""
    step = max(1, round((image[..., 0].size / _N_PIXELS) ** 0.5))
    shifted = image[:-2, :-2], image[2:, :-2], image[:-2, 2:], image[2:, 2:], image[1:-1, 1:-1]
    patches = np.stack([each[::step, ::step].reshape(-1, 3) for each in shifted]).astype(np.float32)
    patches = patches[:, np.isfinite(patches).all(axis=(0, 2))]
    if patches.size == 0 or patches.min() < 0 or patches.max() > 255:
        return np.empty((0, 3))
    if patches.max() <= 1:
        patches *= 255
    is_smooth = np.abs(patches - patches[-1]).max(axis=(0, 2)) <= _MAX_STEP
    return np.unique(patches[-1, is_smooth].round(), axis=0)
