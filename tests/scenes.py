"""Generated scenes with ground truth, which the tests of training and of extra channels share."""

from pathlib import Path

import numpy as np
from PIL import Image
from scipy import ndimage
from skimage.data import astronaut, gravel

from lib.datasets.base import SegmentedImage

ASTRONAUT, GRAVEL = astronaut(), gravel()


def make_scene(kind="rgb", shape=(96, 128), seed=0):
    """Return an image with a disk, whose label is 1. `kind` says what shows the disk, and `seed` moves it.

    "rgb" shows it by color. "flow", "depth" and "two" (depth and heat) show it only in the extra channels.
    "texture" shows it by faint stripes, on top of color patches that have nothing to do with it.
    """
    rng, (rows, cols) = np.random.default_rng(seed), np.indices(shape)
    center = np.multiply(shape, (1 / 2, 1 / 3) if seed == 0 else rng.uniform(0.3, 0.7, 2))
    disk = np.hypot(rows - center[0], cols - center[1]) < shape[0] / 4
    image_rgb, depth = ASTRONAUT[: shape[0], : shape[1]].copy(), np.where(disk, 1.0, 4 - rows / shape[0])
    if kind == "rgb":
        image_rgb[disk] = 250, 20, 20
    elif kind == "texture":
        patches = rng.integers(20, 236, (*shape, 3))[(rows + seed) // 21, (cols + 5 * seed) // 21]
        image_rgb = np.uint8(patches + 14 * (np.where(disk, rows, cols) % 4 // 2 * 2 - 1)[..., None])
    channels = {"flow": disk[..., None] * [1, 4, -1, -4], "depth": depth[..., None]}
    channels["two"] = np.dstack([depth, 20 + 9 * disk])
    extra = channels[kind].astype(np.float32) if kind in channels else None
    return SegmentedImage(f"{kind}_{seed}", image_rgb, [disk.astype(np.int32)], extra, 4 * (kind == "flow"))


def make_scenes(kind, n_scenes, shape=(48, 64)):
    return [make_scene(kind, shape, seed) for seed in range(n_scenes)]


def write_scenes(root, scenes):
    """Write scenes to the folders images, masks and, if they have extra channels, depth; return `root`."""
    for scene in scenes:
        arrays = {"images": scene.image_rgb, "masks": np.uint8(scene.annotations[0])}
        if scene.extra is not None:
            arrays["depth"] = np.uint16(1000 * scene.extra[..., 0])
        for folder, pixels in arrays.items():
            Path(root, folder).mkdir(parents=True, exist_ok=True)
            Image.fromarray(pixels).save(Path(root, folder, f"{scene.name}.png"))
    return root


def make_clip(n_frames, shape=(64, 96), *, start=24):
    """Return frames and masks of a red disk that moves right from the column `start`, by 3 pixels."""
    rows, cols = np.indices(shape)
    ground = np.uint8(GRAVEL[rows % 512, cols % 512, None] * (0.3, 0.4, 0.3) + 40)
    masks = np.stack(
        [np.hypot(rows - shape[0] / 2, cols - start - 3 * idx) < shape[0] / 5 for idx in range(n_frames)]
    )
    coats = [np.roll(ground[::-1], 3 * idx, axis=1) // 2 + np.uint8([170, 0, 0]) for idx in range(n_frames)]
    return np.where(masks[..., None], coats, ground), masks


def make_two_disks(n_frames):
    """Return frames (T, 96, 160, 3) and labels of two disks that move by 3 pixels, and of a still square.

    The disks 1 and 2 start at (x, y) = (30, 30) and (130, 68). The square 3 lies at (130, 20).
    """
    idx, rows, cols = np.indices((n_frames, 96, 160))
    disks = np.hypot(rows - 30, cols - 30 - 3 * idx) < 16, np.hypot(rows - 68, cols - 130 + 3 * idx) < 16
    labels = np.select([*disks, (abs(rows - 20) < 11) & (abs(cols - 130) < 11)], [1, 2, 3])
    colors = np.array([(50, 80, 50), (190, 30, 20), (20, 40, 190), (190, 180, 30)])
    texture = GRAVEL[rows, cols + np.choose(labels, [0, 100 - 3 * idx, 200 + 3 * idx, 0])] // 4
    return np.uint8(colors[labels] + texture[..., None]), labels


def move_disks(paths, shape=(96, 160), radius=13):
    """Return frames and labels of equal red disks, given the (row, column) of each one in each frame."""
    rows, cols = np.indices(shape)
    ground = np.uint8(GRAVEL[rows % 512, cols % 512, None] * (0.3, 0.4, 0.3) + 40)
    frames, labels = np.stack(len(paths[0]) * [ground]), np.zeros((len(paths[0]), *shape), np.uint8)
    for label, path in enumerate(paths, 1):
        for idx, center in enumerate(path):
            inside = np.hypot(rows - center[0], cols - center[1]) < radius
            coat = np.roll(ground[::-1], center, axis=(0, 1)) // 2 + np.uint8([170, 0, 0])
            frames[idx][inside], labels[idx][inside] = coat[inside], label
    return frames, labels


def film_camouflaged(disks, seed, *, speed=2.0, pan=0.0, waves=0.0, shape=(240, 320)):
    """Return three frames of disks with the texture of the ground, and the labels of the middle frame.

    Each disk is (row, column, radius), and moves at a right angle to the one before it. The speeds of the
    disks, the camera and the waves of the ground are in pixels per frame.
    """
    rng, yx = np.random.default_rng(seed), np.indices(shape)
    angles = rng.uniform(0, 2 * np.pi) + np.pi / 2 * np.arange(len(disks))
    origins = rng.uniform(0, 500, (len(disks) + 1, 2, 1, 1))
    swell = ndimage.gaussian_filter(rng.normal(size=yx.shape), (0, 16, 16))
    frames, labels = [], np.zeros((3, *shape), np.uint8)
    for time in (-1, 0, 1):
        seen = yx + time * pan * np.reshape([0.6, 0.8], (2, 1, 1))
        sources = seen + origins[0] + time * waves * swell / swell.std()
        for label, ((row, col, radius), angle) in enumerate(zip(disks, angles, strict=True), 1):
            center = np.add((row, col), time * speed * np.array([np.sin(angle), np.cos(angle)]))
            offsets = seen - center[:, None, None]
            inside = np.hypot(*offsets) < radius
            sources = np.where(inside, offsets + origins[label], sources)
            labels[time + 1][inside] = label
        gray = ndimage.map_coordinates(GRAVEL, sources, float, order=1, mode="mirror")
        frames.append(np.dstack(3 * [rng.normal(gray, 2).clip(0, 255).astype(np.uint8)]))
    return frames, labels[1]
