"""Generate images of faint, grainy cells in unevenly stained tissue, to try adapting and classifying.

Examples:
  python demo/make_cells.py cells

cells/annotated gets images such as 00.jpg with their instance masks 00.png. cells/others gets images alone.
"""

import sys
from pathlib import Path

import numpy as np
from scipy.ndimage import gaussian_filter
from skimage.draw import disk, ellipse

if not __package__:  # It runs as a file, so Python does not look for modules in the repository.
    sys.path[0] = str(Path(__file__).resolve().parents[1])
from demo.generated import run, write_files

N_IMAGES = {"annotated": 12, "others": 6}
SHAPE = 264, 440
SPACING, RADII = 88, (17, 30)  # of the cells, in pixels
PAIRED, PAIR_RADIUS = 0.3, 19  # This fraction of the places holds two touching cells of this radius.
TISSUE, STAIN = np.array([228, 190, 208]), np.array([-34, -62, -36])  # RGB, and its change in a stained patch
CELL = np.array([-9, -8, 3])  # the change of RGB in a cell
NOISE, GRAIN = 3, 8  # standard deviations of the whole image and of the cells, in gray levels


def draw_tissue(rng: np.random.Generator) -> tuple[np.ndarray, np.ndarray]:
    """Return an image (H, W, 3) and the number of the cell at each pixel (H, W), both uint8."""
    cells = np.zeros(SHAPE, np.uint8)
    places = [place for place in np.ndindex(SHAPE[0] // SPACING, SHAPE[1] // SPACING) if rng.random() < 0.75]
    for place in places:
        center = SPACING * np.add(place, 0.5) + rng.uniform(-6, 6, 2)
        angle = rng.uniform(0, np.pi)
        if rng.random() < PAIRED:
            offset = 0.9 * PAIR_RADIUS * np.array([np.sin(angle), np.cos(angle)])
            for side in (-1, 1):
                cells[disk(center + side * offset, PAIR_RADIUS, shape=SHAPE)] = cells.max() + 1
        else:
            cells[ellipse(*center, *rng.uniform(*RADII, 2), SHAPE, rotation=angle)] = cells.max() + 1
    patches = sum(gaussian_filter(rng.normal(size=SHAPE), sigma) > 0 for sigma in (9, 14)) / 2
    texture = gaussian_filter(rng.normal(size=SHAPE), 0.9)
    in_cell = (cells > 0)[..., None] * (CELL + GRAIN * texture[..., None] / texture.std())
    image = TISSUE + gaussian_filter(patches, 0.8)[..., None] * STAIN + in_cell
    return (image + rng.normal(0, NOISE, image.shape)).clip(0, 255).astype(np.uint8), cells


def main(folder: Path, *, overwrite: bool = False) -> None:
    rng, files = np.random.default_rng(0), {}
    for name, n_images in N_IMAGES.items():
        for idx in range(n_images):
            image, cells = draw_tissue(rng)
            files[folder / name / f"{idx:02}.jpg"] = image
            if name == "annotated":
                files[folder / name / f"{idx:02}.png"] = cells
    write_files(files, "cells", overwrite=overwrite)


if __name__ == "__main__":
    run(main, __doc__, "images")
