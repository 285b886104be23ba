"""Edge-aware upsampling of label maps.

The networks were trained on superpixels that are 9 to 45 pixels wide. If the requested superpixels are much
wider, segmenting a downsampled image is both faster and more accurate.
"""

import numpy as np

from lib.pipeline.regions.connectivity import OUTSIDE

# A color difference of this size (out of 255) costs as much as a distance of sqrt(2) low-resolution pixels.
_COLOR_SIGMA = 12.0


def upsample_labels(
    labels: np.ndarray, small_rgb: np.ndarray, image_rgb: np.ndarray, factor: int
) -> np.ndarray:
    """Upsample a label map, guided by the full-resolution image.

    Each pixel takes the label of the nearest of its four low-resolution neighbors. The distance combines
    position and color with the weights of joint bilateral upsampling [1]_. Within half a low-resolution pixel
    of the image border, nearest-neighbor upsampling is used.

    Parameters
    ----------
    labels : ndarray, shape (h, w), int32
        Label map of the downsampled image.
    small_rgb, image_rgb : ndarray, shape (h, w, 3) and (H, W, 3), uint8
        The downsampled image and the full-resolution image.
    factor : int
        Downsampling factor.

    Returns
    -------
    ndarray, shape (H, W), int32
        Label map at full resolution.

    References
    ----------

    .. [1] Kopf et al., "Joint Bilateral Upsampling", SIGGRAPH 2007.
    """
    height, width = image_rgb.shape[:2]
    upsampled = labels.repeat(factor, axis=0).repeat(factor, axis=1)[:height, :width]
    # Each corner where four low-resolution pixels meet is the center of a `factor` x `factor` block.
    offsets = np.array(list(np.ndindex(2, 2)))
    n_rows, n_cols = (height - factor // 2) // factor, (width - factor // 2) // factor
    candidates = np.stack([labels[y : y + n_rows, x : x + n_cols] for y, x in offsets])
    rows, cols = np.nonzero((candidates != candidates[0]).any(axis=0))
    candidates = candidates[:, rows, cols]
    colors = small_rgb[rows + offsets[:, :1], cols + offsets[:, 1:]].astype(np.float32)  # (4, n, 3)
    # In |p - c|^2 = |p|^2 - 2 p c + |c|^2, the first term is equal for all candidates c and is omitted.
    squares = np.einsum("knc,knc->kn", colors, colors) / (2 * _COLOR_SIGMA**2)
    squares[candidates == OUTSIDE] = np.inf
    colors /= _COLOR_SIGMA**2
    top, left = rows * factor + factor // 2, cols * factor + factor // 2
    to_center = (1 - factor % 2) / 2  # with an odd factor, the pixel centers of both grids coincide
    for y, x in np.ndindex(factor, factor):  # process the same pixel of every block at once
        position = np.array([y + to_center, x + to_center]) / factor  # relative to the top left candidate
        costs = squares - np.einsum("nc,knc->kn", image_rgb[top + y, left + x].astype(np.float32), colors)
        costs += np.square(offsets - position).sum(axis=1, dtype=np.float32)[:, None]
        upsampled[top + y, left + x] = candidates[costs.argmin(axis=0), np.arange(len(rows))]
    return upsampled
