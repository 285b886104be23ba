"""Segment a large image file in tiles, and write its outputs."""

import math
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from itertools import accumulate
from pathlib import Path

from lib.apps.large_images.grid import assemble, plan_tiles, shape_of, whole
from lib.apps.large_images.scheduling import Scheduler, open_scheduler
from lib.apps.large_images.tasks import measure_tiles, segment_tiles
from lib.apps.large_images.writing import (
    TiledResult,
    write_tiled_labels,
    write_tiled_overlay,
    write_tiled_polygons,
)
from lib.datasets.channels import ChannelFiles
from lib.datasets.constraints import read_inside
from lib.datasets.sources import Sources, read_inputs
from lib.files.ground_truth.label_maps import LabelMapFile
from lib.files.images import ImageReader, has_grid_of, read_image_shape
from lib.files.protection import replace_together
from lib.files.tiff import has_windows
from lib.jobs.options import ImageOptions
from lib.jobs.planning import ImageJob
from lib.outputs.annotations import check_cvat_count
from lib.outputs.writing import MAX_PNG_LABEL, OutputFiles, write_outputs
from lib.pipeline.preprocessing.contrast import join_contrasts
from lib.runtime.errors import InputError
from lib.runtime.memory import check_memory
from lib.runtime.signals import stop_flag
from lib.runtime.threads import count_threads
from lib.segmentation.result import Superpixels
from lib.segmentation.segmenter import Segmenter

_TIFF_SUFFIXES = (".tif", ".tiff")
_TILE_BYTES = 60  # per pixel of a tile with wide superpixels, which is downsampled
_INPUT_BYTES, _OUTPUT_BYTES = 12, 30  # per pixel, to read a whole file, and to write the whole outputs


def segment_large_image(
    segmenter: Segmenter, options: ImageOptions, reader: ImageReader, job: ImageJob
) -> int:
    """Segment an image in tiles, write all of its outputs or none, and return the number of superpixels."""
    assert options.spixel_size is not None
    shape, others = read_image_shape(job.image), _find_whole_outputs(job.files, options)
    _check_whole_outputs(others, job.image, shape, options.spixel_size)
    n_threads = count_threads(segmenter.device, 0, 1 if options.compile else options.batchsize)
    with (
        replace_together(job.files.list_outputs(overwrite=options.overwrite)) as stage,
        stop_flag.raises_at_once(),
        open_scheduler(options.scheduler, n_threads) as scheduler,
    ):
        result = _segment(segmenter, job, reader, options.spixel_size, scheduler)
        writers: dict[str, Callable[[Scheduler, Path], None]] = {
            "labels": partial(write_tiled_labels, result, options.model_name),
            "overlay": partial(write_tiled_overlay, result, options.style, options.spixel_size),
            "outlines": partial(write_tiled_polygons, result, job.files.outlines),
        }
        for kind, write in writers.items():
            path = getattr(job.files, kind)
            if path is not None and path not in others.paths:
                with stage(path) as to:
                    write(scheduler, to)
        if others.paths:
            labels, image_rgb = assemble(whole(shape), result.tiles), result.plan_showing(whole(shape))()
            regions = Superpixels(labels, image_rgb, result.n_spixels)
            write_outputs(
                regions,
                others,
                style=options.style,
                image=job.image,
                model_name=options.model_name,
                reader=reader,
                overwrite=options.overwrite,
            )
    return result.n_spixels


def _segment(
    segmenter: Segmenter, job: ImageJob, reader: ImageReader, spixel_size: float, scheduler: Scheduler
) -> TiledResult:
    shape = read_image_shape(job.image)
    tiles = plan_tiles(shape, spixel_size)
    n_pixels = max(math.prod(shape_of(tile.window)) for tile in tiles)
    check_memory(_TILE_BYTES * n_pixels, f"a tile of {job.image}", "lower `spixel_size`")
    stored = _open_sources(job, reader, shape)
    sources = stored._replace(bands=None)  # Only a GeoPackage needs them.
    contrasts = scheduler.compute(measure_tiles(sources, tiles), "reading")
    if all(each is None for each in contrasts):
        raise InputError(f"{job.image} has no pixel to segment, because all are nodata or outside the mask")
    contrast = join_contrasts(contrasts)
    # The messages about the range would otherwise appear only in the logs of a cluster.
    corner = read_inputs(sources.crop(whole((1, 1))))
    replace(corner, image=replace(corner.image, contrast=contrast)).to_picture()
    results = scheduler.compute(
        segment_tiles(segmenter, sources, tiles, contrasts, spixel_size), "segmenting"
    )
    firsts = accumulate((each.n_spixels for each in results), initial=0)
    numbered = [replace(each, first=first) for each, first in zip(results, firsts, strict=False)]
    return TiledResult(job.image, shape, numbered, stored._replace(mask=None, extra=None), contrast)


def _find_whole_outputs(files: OutputFiles, options: ImageOptions) -> OutputFiles:
    """Return the files that are written from the whole label map. Simplifying needs all outlines at once."""
    by_window: dict[str, tuple[str, ...]] = {"overlay": _TIFF_SUFFIXES, "labels": _TIFF_SUFFIXES}
    if not options.style.tolerance:
        by_window["outlines"] = (".gpkg",)
    paths = {kind: path for kind, path in files._asdict().items() if path is not None}
    return files._replace(
        **{kind: None for kind, path in paths.items() if path.suffix.lower() in by_window.get(kind, ())}
    )


def _check_whole_outputs(files: OutputFiles, image: Path, shape: tuple[int, int], spixel_size: float) -> None:
    """Reject the outputs that would fail after all tiles are segmented."""
    if not files.paths:
        return
    advice = "write the overlay and the labels as .tif, and the outlines as .gpkg without `simplify`"
    check_memory(_OUTPUT_BYTES * math.prod(shape), f"writing {files.paths[0]} for {image}", advice)
    n_spixels = round(math.prod(shape) / spixel_size**2)
    if files.labels and files.labels.suffix.lower() == ".png" and n_spixels > MAX_PNG_LABEL:
        text = f"{files.labels}: PNG cannot hold {n_spixels} superpixels; use a name that ends in .tif"
        raise InputError(text, parameter="save_labels")
    if files.annotations and files.annotations.suffix.lower() == ".zip":
        check_cvat_count(n_spixels)


def _open_sources(job: ImageJob, reader: ImageReader, shape: tuple[int, int]) -> Sources:
    """Return sources that can be cropped. Those that cannot be read by window are read whole now."""

    def check_fits(name: Path | str) -> None:
        advice = "with rasterio, TIFF files on the grid of the image are read by window"
        check_memory(_INPUT_BYTES * math.prod(shape), f"reading {name}", advice)

    sources = Sources(job.image.absolute(), reader)  # The workers of a cluster may run in another folder.
    if not has_windows(job.image):
        check_fits(job.image)
        inputs = read_inputs(sources, with_bands=job.files.outlines is not None)
        sources = sources._replace(image=inputs.image, bands=dict(inputs.bands))
    match job.mask:
        case [LabelMapFile(file)] if has_grid_of(file, job.image):
            sources = sources._replace(mask=file.absolute())
        case [*labels]:
            check_fits(f"the mask of {job.image}")
            sources = sources._replace(mask=read_inside(labels, shape, job.image))
    if not isinstance(job.extra, ChannelFiles):
        return sources
    if job.extra.has_windows():
        files = [file.absolute() for file in job.extra.files]
        return sources._replace(extra=replace(job.extra, image=job.image.absolute(), sources=files))
    check_fits(f"the extra channels of {job.image}")
    return sources._replace(extra=job.extra.read(shape))
