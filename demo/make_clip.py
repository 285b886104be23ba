"""Generate the demo videos, in which a horse has the texture of the ground, so only motion separates them.

Examples:
  python demo/make_clip.py

demo/horse.mp4 shows two seconds on grass, and writing it needs PyAV. demo/horse_masks holds the mask of its
first frame. demo/clip has three frames on gravel, and demo/clip_mask.png is the mask of the horse in the
middle one. To update their flow, delete demo/optflow_dis_clip.h5 and run
`python estimate_optflow.py --frames demo/clip --out_dir demo`.
"""

import argparse
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import numpy as np
from PIL import Image
from skimage import data
from skimage.morphology import isotropic_dilation
from skimage.transform import rescale

DEMO_DIR = Path(__file__).parent

SAND, GREEN = (1.0, 0.93, 0.82), (0.7, 1.0, 0.55)  # factors from gray to RGB
FRAME_RATE = 15
GRASS_LEVEL, GRASS_CONTRAST = 105, 0.3  # Yellow boundaries stand out against dark, faint grass.
HORSE_MARGIN = 3  # pixels added around the silhouette, because DIS flow misses thinner legs


class Scene(NamedTuple):
    """Layout of a video, in pixels."""

    shape: tuple[int, int]
    n_frames: int
    horse_corner: tuple[int, int]  # row and column in the first frame
    ground_corner: tuple[int, int]  # of the first frame in the texture
    horse_step: int  # to the right between two frames
    ground_step: int


CLIP = Scene((320, 480), 3, horse_corner=(30, 70), ground_corner=(100, 16), horse_step=6, ground_step=-2)
VIDEO = Scene((432, 720), 30, horse_corner=(45, 110), ground_corner=(0, 0), horse_step=3, ground_step=-2)


def draw_clip() -> Iterator[tuple[np.ndarray, np.ndarray]]:
    """Yield the frames of demo/clip, each with the mask of the horse."""
    horse = rescale(~data.horse(), 0.8)  # the silhouette is black
    return draw_frames(CLIP, data.gravel()[..., None] * SAND, horse)


def draw_video() -> Iterator[tuple[np.ndarray, np.ndarray]]:
    """Yield the frames of demo/horse.mp4, each with the mask of the horse."""
    grass = rescale(data.grass(), 1.53, preserve_range=True)  # covers the frame and the camera's pan
    grass = GRASS_LEVEL + GRASS_CONTRAST * (grass - grass.mean())
    horse = isotropic_dilation(rescale(~data.horse(), 1.1), HORSE_MARGIN)
    return draw_frames(VIDEO, grass[..., None] * GREEN, horse)


def draw_frames(
    scene: Scene, texture: np.ndarray, horse: np.ndarray
) -> Iterator[tuple[np.ndarray, np.ndarray]]:
    """Move a silhouette over an RGB texture. Yield each frame (H, W, 3), uint8, and its mask (H, W)."""
    height, width = scene.shape
    texture = texture.round().astype(np.uint8)
    horse = horse[:, horse.any(axis=0)][horse.any(axis=1)]
    coat = texture.swapaxes(0, 1)[-horse.shape[0] :, -horse.shape[1] :][horse]
    rows, cols = np.argwhere(horse).T + np.array(scene.horse_corner)[:, None]
    for frame_idx in range(scene.n_frames):
        top, left = scene.ground_corner
        left -= scene.ground_step * frame_idx
        frame = texture[top : top + height, left : left + width].copy()
        mask = np.zeros(scene.shape, dtype=bool)
        mask[rows, cols + scene.horse_step * frame_idx] = True
        frame[mask] = coat
        yield frame, mask


def main(folder: Path = DEMO_DIR) -> None:
    (folder / "clip").mkdir(exist_ok=True)
    for frame_idx, (frame, mask) in enumerate(draw_clip()):
        Image.fromarray(frame).save(folder / "clip" / f"{frame_idx:05}.jpg", quality=92)
        if frame_idx == CLIP.n_frames // 2:
            Image.fromarray(255 * mask.astype(np.uint8)).save(folder / "clip_mask.png")

    (folder / "horse_masks").mkdir(exist_ok=True)
    _, mask = next(draw_video())
    Image.fromarray(255 * mask.astype(np.uint8)).save(folder / "horse_masks" / "00000.png")

    import av  # optional dependency

    with av.open(str(folder / "horse.mp4"), "w") as container:
        stream = container.add_stream("libx264", rate=FRAME_RATE, options={"crf": "18"})
        stream.codec_context.height, stream.codec_context.width = VIDEO.shape
        for frame, _ in draw_video():
            container.mux(stream.encode(av.VideoFrame.from_ndarray(frame, format="rgb24")))
        container.mux(stream.encode())


if __name__ == "__main__":
    argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter).parse_args()
    main()
