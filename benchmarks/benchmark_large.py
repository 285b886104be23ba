"""Measure the time, the memory and the seams of --spixel_size on mosaics of BSDS500 test images.

Each run reads a tiled TIFF file and writes a label TIFF, in a new process. Our runs also write the overlay.
The baseline is scikit-image's SLIC on the same tiles, each segmented on its own. `seams` is the largest
fraction of boundary pixels in a row or a column, relative to the 99th percentile of all rows or columns. The
edges between the images of the mosaic do not count. This needs Linux, rasterio, 6 GB of disk space, and
11 GB of memory for the untiled reference.
"""

import math
import multiprocessing
import tempfile
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple

import numpy as np
import rasterio
from rasterio.windows import Window
from skimage.segmentation import slic

import segment
from lib import cli
from lib.apps.large_images.grid import Tile, plan_tiles
from lib.cli.types import existing_dir, positive_float, positive_int
from lib.datasets.bsds import BSDSDataset
from lib.files.gdal import import_rasterio
from lib.files.images import ImageReader, read_image, read_image_shape
from lib.pipeline.plan import count_superpixels
from lib.runtime.memory import keep_freed_memory
from lib.runtime.threads import one_thread

EXAMPLES = ("%(prog)s --bsds_root BSR", "%(prog)s --bsds_root BSR --megapixels 100 --workers 1 2 4")

SPIXEL_SIZE, SLIC_COMPACTNESS = 28, 20
EDGE = 12  # pixels on each side of the edge between two images, which do not count as a seam
N_ROWS = 512  # are measured at once
TIFF = {"driver": "GTiff", "tiled": True, "bigtiff": "if_safer"}

Method = Callable[[Path, Path, int], None]  # takes the image, the label file and the number of workers


class Result(NamedTuple):
    """The figures of one run."""

    method: str
    megapixels: float
    n_workers: int
    seconds: float
    gigabytes: float  # peak memory of the process, which holds all workers
    seams: float


def write_mosaic(images: Sequence[np.ndarray], side: int, path: Path) -> None:
    """Write a square of randomly drawn images of one size, a row of them at a time."""
    rng, (height, width, _) = np.random.default_rng(0), images[0].shape
    with rasterio.open(path, "w", height=side, width=side, count=3, dtype="uint8", **TIFF) as file:
        for top in range(0, side, height):
            drawn = rng.integers(len(images), size=math.ceil(side / width))
            row = np.hstack([images[idx] for idx in drawn])[: side - top, :side]
            file.write(np.moveaxis(row, 2, 0), window=((top, top + len(row)), (0, side)))


def run_ours(image: Path, labels: Path, n_workers: int) -> None:
    """Run the command of a user."""
    outputs = [f"--save_labels={labels}", f"--out={labels.with_name('overlay.tif')}"]
    segment.main(
        [str(image), f"--spixel_size={SPIXEL_SIZE}", f"--batchsize={n_workers}", "--device=cpu", *outputs]
    )


def run_untiled(image: Path, labels: Path, n_workers: int) -> None:
    """Segment the image as a whole, which gives the score of a result without seams."""
    outputs = [f"--save_labels={labels}", f"--out={labels.with_name('overlay.tif')}"]
    n_spixels = count_superpixels(SPIXEL_SIZE, read_image_shape(image))
    with one_thread():
        segment.main([str(image), f"--nspix={n_spixels}", "--device=cpu", *outputs])


def run_slic(image: Path, labels: Path, n_workers: int) -> None:
    """Segment the core of each tile on its own."""

    def segment_tile(tile: Tile) -> np.ndarray:
        part = ImageReader().read(image, tile.core)
        return slic(part.colors, count_superpixels(SPIXEL_SIZE, part.shape), SLIC_COMPACTNESS, start_label=0)

    height, width = read_image_shape(image)
    tiles, n_labels = plan_tiles((height, width), SPIXEL_SIZE), 0
    profile = {"height": height, "width": width, "count": 1, "dtype": "int32", "compress": "deflate", **TIFF}
    with ThreadPoolExecutor(n_workers) as pool, rasterio.open(labels, "w", **profile) as file:
        for tile, found in zip(tiles, pool.map(segment_tile, tiles), strict=True):
            file.write(np.int32(found + n_labels), 1, window=Window.from_slices(*tile.core))
            n_labels += found.max() + 1


def time_run(method: Method, image: Path, labels: Path, n_workers: int) -> tuple[float, float]:
    """Return the seconds of a run, and the peak memory of this process in GB."""
    keep_freed_memory()
    import_rasterio()
    start = time.perf_counter()
    method(image, labels, n_workers)
    seconds = time.perf_counter() - start
    # `getrusage` would also count the peak of the parent process.
    kibibytes = Path("/proc/self/status").read_text().partition("VmHWM:")[2].split()[0]
    return seconds, int(kibibytes) * 1024 / 1e9


def measure_seams(path: Path, periods: tuple[int, ...]) -> float:
    """Return the seams of a label TIFF of a mosaic whose images have the height and width `periods`."""
    with rasterio.open(path) as file:
        of_rows, of_columns = np.zeros(file.height - 1), np.zeros(file.width - 1)
        for top in range(0, file.height - 1, N_ROWS):
            labels = file.read(1, window=((top, min(top + N_ROWS + 1, file.height)), (0, file.width)))
            of_rows[top : top + N_ROWS] = (labels[1:] != labels[:-1]).sum(axis=1)
            of_columns += (labels[1:, 1:] != labels[1:, :-1]).sum(axis=0)
    ratios = []
    for changes, period in zip((of_rows, of_columns), periods, strict=True):
        inside = changes[(np.arange(len(changes)) + EDGE) % period >= 2 * EDGE]
        ratios.append(inside.max() / np.quantile(inside, 0.99))
    return float(max(ratios))


def build_parser() -> cli.Parser:
    parser = cli.Parser(
        __doc__,
        usage="--bsds_root DIR [options]",
        examples=EXAMPLES,
        prog="python -m benchmarks.benchmark_large",
    )
    parser.add_argument(
        "--bsds_root", type=existing_dir, required=True, help="take the test images from here"
    )
    parser.add_argument(
        "--megapixels",
        type=positive_float,
        nargs="+",
        default=[100, 400],
        help="generate mosaics of these sizes",
    )
    parser.add_argument(
        "--workers",
        type=positive_int,
        nargs="+",
        default=[1, 2],
        help="use these numbers of threads on the first mosaic; all other runs use the last number",
    )
    return parser


def main(argv: Sequence[str] | None = None) -> list[Result]:
    """Print a row for each run, and return the rows. The references run only on the first mosaic."""
    args = build_parser().parse_args(argv)
    import_rasterio()
    images = [read_image(file) for file in BSDSDataset(args.bsds_root, "test").image_files]
    images = [np.rot90(image) if image.shape[0] > image.shape[1] else image for image in images]
    results: list[Result] = []
    print(
        "| method | megapixels | workers | seconds | GB | seams |\n| --- | ---: | ---: | ---: | ---: | ---: |"
    )
    for megapixels in args.megapixels:
        runs: list[tuple[str, Method, int]] = [("fast", run_ours, args.workers[-1])]
        if not results:
            runs = [
                *(("fast", run_ours, count) for count in args.workers),
                ("fast, untiled", run_untiled, 1),
                ("SLIC", run_slic, args.workers[-1]),
            ]
        with tempfile.TemporaryDirectory() as folder, rasterio.Env(GDAL_CACHEMAX=2**26):
            mosaic, labels = Path(folder, "mosaic.tif"), Path(folder, "labels.tif")
            write_mosaic(images, round(1000 * math.sqrt(megapixels)), mosaic)
            for name, method, n_workers in runs:
                with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as process:
                    seconds, gigabytes = process.submit(time_run, method, mosaic, labels, n_workers).result()
                seams = measure_seams(labels, images[0].shape[:2])
                results.append(Result(name, megapixels, n_workers, seconds, gigabytes, seams))
                print("| {} | {:g} | {} | {:.0f} | {:.2f} | {:.2f} |".format(*results[-1]), flush=True)
    return results


if __name__ == "__main__":
    main()
