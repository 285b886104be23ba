"""Generate RGB-D scenes in which a horse has the texture of the background, so only depth separates them.

Examples:
  python demo/make_depth.py scenes

scenes/train and scenes/test each get the folders `photos` (an image 00.jpg with its ground truth 00.png) and
`depth` (00.npy, in meters).
"""

import sys
from pathlib import Path

import numpy as np
from skimage import data
from skimage.transform import rescale

if not __package__:  # It runs as a file, so Python does not look for modules in the repository.
    sys.path[0] = str(Path(__file__).resolve().parents[1])
from demo.generated import run, write_files

N_IMAGES = {"train": 24, "test": 6}
HEIGHT, WIDTH = 240, 320
HORSE_SCALE = 0.35, 0.6  # of the silhouette, which is 400 pixels wide
TINTS = np.array([[1.0, 0.93, 0.82], [0.85, 1.0, 0.7], [1.0, 0.8, 0.7]])  # from grey to sand, green and red
GROUND_DEPTH = 4.0, 8.0  # metres
HORSE_GAP = 0.8, 2.0  # metres from the horse to the ground behind it
DEPTH_NOISE = 0.03  # metres


def draw_scene(rng: np.random.Generator) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
    """Return a photo (H, W, 3) uint8, the mask of its horse, and its depth in metres, both (H, W)."""
    idx = rng.integers(len(TINTS))
    texture = (data.gravel, data.grass, data.brick)[idx]()  # (512, 512), uint8
    horse = rescale(~data.horse(), rng.uniform(*HORSE_SCALE))[:, :: rng.choice([-1, 1])]
    horse = horse[:, horse.any(axis=0)][horse.any(axis=1)]
    height, width = horse.shape
    top, left = rng.integers(0, HEIGHT - height), rng.integers(0, WIDTH - width)
    mask = np.zeros((HEIGHT, WIDTH), dtype=bool)
    mask[top : top + height, left : left + width] = horse

    # Horse and ground are two places of one texture.
    tops, lefts = rng.integers(0, 512 - HEIGHT, 2), rng.integers(0, 512 - WIDTH, 2)
    ground, coat = (texture[y : y + HEIGHT, x : x + WIDTH] for y, x in zip(tops, lefts, strict=True))
    photo = (np.where(mask, coat, ground)[..., None] * TINTS[idx]).astype(np.uint8)
    slope = np.linspace(rng.uniform(0, 1), rng.uniform(0, 1), HEIGHT)[:, None]
    depth = rng.uniform(*GROUND_DEPTH) + slope - rng.uniform(*HORSE_GAP) * mask
    return photo, mask, depth + DEPTH_NOISE * rng.standard_normal(mask.shape)


def main(folder: Path, *, overwrite: bool = False) -> None:
    rng, files = np.random.default_rng(0), {}
    for split, n_images in N_IMAGES.items():
        photos, depths = folder / split / "photos", folder / split / "depth"
        for idx in range(n_images):
            photo, mask, depth = draw_scene(rng)
            files[photos / f"{idx:02}.jpg"] = photo
            files[photos / f"{idx:02}.png"] = mask.astype(np.uint8)
            files[depths / f"{idx:02}.npy"] = depth.astype(np.float32)
    write_files(files, "scenes", quality=92, overwrite=overwrite)


if __name__ == "__main__":
    out_dir = run(main, __doc__, "scenes")
    print(f"{sum(N_IMAGES.values())} images with their masks and depth maps in {out_dir}")
