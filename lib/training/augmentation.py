"""Augmentations for the fusion network, which change a frame together with its flow and its neighbors."""

import io
import math
from collections.abc import Callable
from functools import partial

import numpy as np
import torch
from PIL import Image
from torch import Tensor

from lib.datasets.base import SegmentedImage
from lib.networks.fusion import N_FLOW_DESCRIPTORS
from lib.pipeline.preprocessing.image import Neighbors
from lib.pipeline.preprocessing.resampling import resize_flow

# These are probabilities per crop.
_FLOW_ALONE = 0.25  # The warping errors are unknown, because a caller gives flow without frames.
_ONE_DIRECTION = 0.2  # Only one direction of the flow is known; halved if missing neighbors show that too.

# These are probabilities per frame.
_MISSING_NEIGHBOR = 0.12  # as at the ends of a shot, and in `Tracker`
_WRONG_NEIGHBOR = 0.03  # as after a shot change that was not detected
_FLICKERING, _COMPRESSED = 0.15, 0.1

_FLICKER = 0.08  # standard deviation of the logarithms of the gain and the gamma of a neighbor
_POOR_QUALITIES = 10, 50  # range of the JPEG quality


def augment_motion(descriptors: Tensor, rng: np.random.Generator) -> Tensor:
    """Randomly change the time direction, the angle and the speed in the descriptors of flow, (D, h, w).

    Warping errors depend on none of these, but are sometimes hidden.
    """
    errors, motion = descriptors[:-N_FLOW_DESCRIPTORS], descriptors[-N_FLOW_DESCRIPTORS:]
    has_errors = len(errors) > 0
    if has_errors and rng.random() < _FLOW_ALONE:
        errors = torch.zeros_like(errors)
    vectors, lengths = motion[:4].unflatten(0, (2, 2)), motion[4:]  # by direction
    if rng.random() < 0.5:
        vectors, lengths = vectors.flip(0), lengths.flip(0)
    if rng.random() < (_ONE_DIRECTION / 2 if has_errors else _ONE_DIRECTION):
        vectors, lengths = torch.stack([vectors[0], -vectors[0]]), lengths[[0, 0]]
    angle, (dy, dx) = rng.uniform(0, 2 * math.pi), vectors.unbind(1)
    cos, sin = math.cos(angle), math.sin(angle)
    vectors = torch.stack([cos * dy - sin * dx, sin * dy + cos * dx], dim=1)
    # A length is the arcsinh of a speed. Objects that are much faster than the unit of speed are small.
    scaled = torch.asinh(torch.sinh(lengths) * 2 ** rng.uniform(-0.8, 1.3))
    vectors = vectors * (scaled / lengths.clamp(min=1e-6))[:, None]
    return torch.cat([errors, vectors.flatten(0, 1), scaled])


def disturb_frames(
    image: SegmentedImage, rng: np.random.Generator, *, with_compression: bool = True
) -> SegmentedImage:
    """Randomly add flicker and compression artifacts to a frame with flow, and remove or spoil a neighbor."""

    def flicker(frame: np.ndarray) -> np.ndarray:
        gain, gamma = np.exp(rng.normal(scale=_FLICKER, size=2))
        return np.rint(255 * gain * np.linspace(0, 1, 256) ** gamma).clip(0, 255).astype(np.uint8)[frame]

    if rng.random() < _FLICKERING:
        image = image._replace(neighbors=image.neighbors.map(flicker))
    if with_compression and rng.random() < _COMPRESSED:
        image = _map_frames(image, partial(compress, quality=int(rng.integers(*_POOR_QUALITIES))))
    neighbors = [each for each in image.neighbors if each is not None]
    if len(neighbors) < 2 or image.extra is None:
        return image
    side, kind = rng.integers(2), rng.random()
    if kind < _MISSING_NEIGHBOR:  # Without flow to a neighbor, that neighbor does not count.
        flow = image.extra.copy()
        flow[..., 2 * side : 2 * side + 2] = 0
        return image._replace(extra=flow)
    if kind < _MISSING_NEIGHBOR + _WRONG_NEIGHBOR:
        neighbors[side] = neighbors[side][::-1, ::-1]
    return image._replace(neighbors=Neighbors(*neighbors))


def compress(image_rgb: np.ndarray, quality: int) -> np.ndarray:
    """Return an image (H, W, 3), uint8, with the artifacts of a JPEG file."""
    file = io.BytesIO()
    Image.fromarray(image_rgb).save(file, "JPEG", quality=quality)
    return np.asarray(Image.open(file))


def recolor(image: SegmentedImage, rng: np.random.Generator) -> SegmentedImage:
    """Shuffle the color channels of an image and its neighbors, and change their gamma."""
    gammas = np.exp(rng.normal(scale=0.25) + rng.normal(scale=0.08, size=3))
    tables = np.rint(255 * np.linspace(0, 1, 256) ** gammas[:, None]).astype(np.uint8)
    pairs = list(zip(tables, rng.permutation(3), strict=True))
    return _map_frames(image, lambda frame: np.dstack([table.take(frame[..., idx]) for table, idx in pairs]))


def zoom_image(image: SegmentedImage, zoom: float, *, is_flow: bool) -> SegmentedImage:
    """Resize an image with its annotations, its extra channels and its neighbors."""
    height, width = (max(1, round(zoom * length)) for length in image.image_rgb.shape[:2])

    def resize(pixels: np.ndarray, resampling: Image.Resampling = Image.Resampling.NEAREST) -> np.ndarray:
        return np.asarray(Image.fromarray(pixels).resize((width, height), resampling))

    extra = image.extra
    if extra is not None and is_flow:
        extra = resize_flow(extra, (height, width))
    elif extra is not None:  # Interpolation would invent values between a near and a far object.
        extra = np.dstack([resize(channel) for channel in np.moveaxis(extra, 2, 0)])
    image = _map_frames(image, partial(resize, resampling=Image.Resampling.BICUBIC))
    return image._replace(annotations=list(map(resize, image.annotations)), extra=extra)


def _map_frames(image: SegmentedImage, function: Callable[[np.ndarray], np.ndarray]) -> SegmentedImage:
    """Apply the same function to an image and to its neighbors."""
    return image._replace(image_rgb=function(image.image_rgb), neighbors=image.neighbors.map(function))
