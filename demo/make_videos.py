"""Generate videos of camouflaged fish in front of waving ground, to try training a flow model.

Examples:
  python demo/make_videos.py fish

fish/train, fish/val and fish/test get frames such as images/VIDEO/00001.jpg. Each video has three
frames, and the middle one has an instance mask, masks/VIDEO/00001.png.
"""

import sys
from collections.abc import Iterable, Iterator
from pathlib import Path

import numpy as np
from scipy import ndimage
from skimage.data import gravel

if not __package__:  # It runs as a file, so Python does not look for modules in the repository.
    sys.path[0] = str(Path(__file__).resolve().parents[1])
from demo.generated import run, write_files

N_VIDEOS = {"train": 12, "val": 5, "test": 12}
SHAPE = 320, 480
WAVE_LENGTH, WAVE_SPEED = 40, 2  # in pixels, and as a standard deviation in pixels per frame
N_FISH, MARGIN = 6, 30  # The fish start at least this many pixels away from the border.
HALF_LENGTHS, SPEEDS = (25, 55), (2, 5)  # of the fish, in pixels and in pixels per frame
TINT, NOISE = (0.7, 0.9, 1), 3  # factors of RGB, and a standard deviation in gray levels


def draw_video(
    rng: np.random.Generator, times: Iterable[float], shape: tuple[int, int] = SHAPE, n_fish: int = N_FISH
) -> Iterator[tuple[np.ndarray, np.ndarray]]:
    """Yield each frame (H, W, 3) and the number of the fish at each of its pixels (H, W), both uint8.

    The fish have the texture of the ground, so only their motion reveals them. The sides in `shape` are
    multiples of `WAVE_LENGTH`.
    """
    texture, (y, x) = gravel().astype(np.float32), np.indices(shape)

    def sample(rows: np.ndarray, cols: np.ndarray) -> np.ndarray:
        return ndimage.map_coordinates(texture, [rows, cols], order=1, mode="mirror")

    coarse_shape = shape[0] // WAVE_LENGTH, shape[1] // WAVE_LENGTH
    waves = [ndimage.zoom(rng.normal(0, WAVE_SPEED, coarse_shape), WAVE_LENGTH) for _ in range(2)]
    origin, school = rng.uniform(0, 500, 2), []
    for _ in range(n_fish):
        center, angle = rng.uniform(MARGIN, np.subtract(shape, MARGIN)), rng.uniform(0, 2 * np.pi)
        school.append(
            (center, angle, rng.uniform(*HALF_LENGTHS), rng.uniform(*SPEEDS), rng.uniform(0, 500, 2))
        )
    for time in times:
        frame = sample(y + origin[0] + time * waves[0], x + origin[1] + time * waves[1])
        mask = np.zeros(shape, np.uint8)
        for label, (center, angle, half_length, speed, skin) in enumerate(school, 1):
            sin, cos = np.sin(angle), np.cos(angle)
            dy, dx = y - center[0] - time * speed * sin, x - center[1] - time * speed * cos
            is_inside = np.hypot(dy * sin + dx * cos, 2 * (dy * cos - dx * sin)) < half_length
            frame[is_inside] = sample(dy[is_inside] + skin[0], dx[is_inside] + skin[1])
            mask[is_inside] = label
        image = frame[..., None] * TINT + rng.normal(0, NOISE, (*shape, 3))
        yield image.clip(0, 255).astype(np.uint8), mask


def main(folder: Path, *, overwrite: bool = False) -> None:
    rng, files = np.random.default_rng(0), {}
    for split, n_videos in N_VIDEOS.items():
        for number in range(n_videos):
            frames, masks = (folder / split / kind / f"{split}{number}" for kind in ("images", "masks"))
            for idx, (image, mask) in enumerate(draw_video(rng, (-1, 0, 1))):
                files[frames / f"{idx:05}.jpg"] = image
                if idx == 1:
                    files[masks / f"{idx:05}.png"] = mask
    write_files(files, "fish", overwrite=overwrite)


if __name__ == "__main__":
    run(main, __doc__, "videos")
