"""The classical baselines that `--compare` lacks, and the tuned settings of SLIC for videos."""

import importlib
import math
from typing import Any

import numpy as np
import torch
from skimage.segmentation import felzenszwalb

from lib.evaluation.methods import MOST_TRIES, N_TRIES, TUNED_SLIC, FunctionMethod
from lib.runtime.errors import need

# The build of fast-slic fails in an isolated environment: https://github.com/Algy/fast-slic/issues/34
INSTALL_FAST_SLIC = "pip install cython wheel && pip install --no-build-isolation fast-slic"

COUNT_TOLERANCE = 0.02  # Numbers of superpixels that differ by at most this fraction count as equal.
_N_BISECTIONS, _MIN_SCALE, _MAX_SCALE = 12, 0.01, 10_000.0  # of the search for the scale of Felzenszwalb


def import_fast_slic() -> Any:
    """Return the class of fast-slic, with AVX2 if available. Raise `InputError` if it is not installed."""
    fast_slic = need("fast_slic", f"fast-slic is not installed: {INSTALL_FAST_SLIC}")
    try:
        return importlib.import_module("fast_slic.avx2").SlicAvx2
    except ImportError:
        return fast_slic.Slic


def _label_with_fast_slic(
    image_rgb: np.ndarray, n_spixels: int, *, sigma: float, n_iter: int, **options: float
) -> np.ndarray:
    """Smooth an image, and segment it with as many threads as PyTorch uses."""
    import cv2

    smoothed = cv2.GaussianBlur(image_rgb, (0, 0), sigma) if sigma else image_rgb.copy()
    # An instance starts from the centroids of its last image, so every call needs a new one.
    slic = import_fast_slic()(n_spixels, num_threads=torch.get_num_threads(), **options)
    return slic.iterate(smoothed, n_iter)


def _label_with_felzenszwalb(
    image_rgb: np.ndarray, n_spixels: int, *, sigma: float, min_size_factor: float
) -> np.ndarray:
    """Return the segmentation whose number of segments is closest to `n_spixels`, by bisecting its scale."""
    min_size = max(1, round(min_size_factor * image_rgb[..., 0].size / n_spixels))
    low, high, tries = _MIN_SCALE, _MAX_SCALE, []
    for _ in range(_N_BISECTIONS):
        scale = math.sqrt(low * high)
        tries.append(felzenszwalb(image_rgb, scale, sigma, min_size))
        ratio = (tries[-1].max() + 1) / n_spixels
        if abs(ratio - 1) <= COUNT_TOLERANCE:
            break
        low, high = (scale, high) if ratio > 1 else (low, scale)
    return min(tries, key=lambda labels: abs(labels.max() + 1 - n_spixels))


# These settings were tuned for the ASA of 200 superpixels on BSDS500 val.
FAST_SLIC = FunctionMethod("fast-slic", _label_with_fast_slic, {N_TRIES: MOST_TRIES}).with_options(
    compactness=10, sigma=1, min_size_factor=0.1, n_iter=20
)
# benchmark_adaptation.py starts its search from these settings.
FELZENSZWALB = FunctionMethod("felzenszwalb", _label_with_felzenszwalb, {}).with_options(
    sigma=1, min_size_factor=0.1
)

# These settings were tuned for the object IoU, on J-HMDB for 10 and 50 superpixels, and on DAVIS for 200.
VIDEO_SLIC = {
    10: TUNED_SLIC.with_options(compactness=10, sigma=0.5, min_size_factor=0.1, chroma=2.5),
    50: TUNED_SLIC.with_options(compactness=20, sigma=1, min_size_factor=0.05, chroma=2.5),
    200: TUNED_SLIC.with_options(compactness=20, sigma=0.5, min_size_factor=0.1, chroma=2.5),
}
# These settings were tuned for the SA3D of 200 supervoxels on Xiph.
SLIC_3D = {"compactness": 10, "sigma": 0.5, "min_size_factor": 0.025, "chroma": 2.5, "frame_distance": 0.25}


def slic_3d(
    images: np.ndarray, n_requested: int, *, sigma: float, frame_distance: float, **options: float
) -> np.ndarray:
    """Return the supervoxels of SLIC for a video (T, H, W, 3). Their number can be far from the request.

    `sigma` smooths only within frames. Adjacent frames are `frame_distance` pixels apart.
    """
    method = TUNED_SLIC.with_options(sigma=(0, sigma, sigma), spacing=(frame_distance, 1, 1), **options)
    return method.label(images, n_requested)
