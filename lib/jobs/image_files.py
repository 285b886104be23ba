"""Segment image files, several at a time, in threads."""

import itertools
import logging
import math
import os
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Generator, Sequence
from contextlib import ExitStack, closing, suppress
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from tqdm import tqdm

from lib.cell_grid import check_n_spixels
from lib.datasets.sources import Sources, read_inputs
from lib.files.atomic import locked, own_folder, prepare_out_dir
from lib.files.images import DEFAULT_READER, ImageReader, read_image_shape
from lib.jobs.batching import Task, segment_in_advance
from lib.jobs.options import ImageOptions, describe_counts
from lib.jobs.planning import (
    RESULT_FILE,
    RESULT_FOLDER,
    FindExtras,
    ImageJob,
    check_jobs,
    count_pixels,
    plan_jobs,
)
from lib.outputs.writing import write_outputs
from lib.pipeline.plan import Request, choose_factor
from lib.pipeline.preprocessing.image import Picture
from lib.runtime.errors import InputError, OtherRankError, RunError, is_out_of_memory
from lib.runtime.memory import check_memory
from lib.runtime.notices import hides_progress, working_on
from lib.runtime.ranks import gather, is_first_rank, n_ranks, rank, together
from lib.runtime.signals import preparing_run, stop_flag
from lib.runtime.threads import count_threads, worker_threads
from lib.segmentation.segmenter import Segmenter, choose_batch_size

logger = logging.getLogger(__name__)

# Peak memory of the default model per pixel of the image, and per pixel after downsampling
_IMAGE_BYTES, _DOWNSAMPLED_BYTES = 25, 140


class RunSummary(NamedTuple):
    """Counts of one image, or totals over all ranks."""

    seconds: float = 0
    n_done: int = 0
    n_skipped: int = 0
    n_failed: int = 0
    n_measured: int = 0  # superpixels in all segmented images
    reduced_by: int = 1  # the largest downsampling factor; see `Superpixels`


def segment_images(
    segmenter: Segmenter,
    options: ImageOptions,
    reader: ImageReader = DEFAULT_READER,
    find_extras: FindExtras | None = None,
) -> RunSummary:
    """Segment image files, write the requested outputs of each, and log the counts.

    `find_extras` returns the flow or other extra channels of each image. Several ranks share the images.

    If one of several images cannot be read, segmented or written, the error is logged, the other images
    continue, and a `RunError` ends the run. A stop signal interrupts everything except the writing of files.
    """
    reader.check()
    with preparing_run():  # All ranks find the images before one of them writes.
        jobs, folders, coco_file = together(lambda: plan_jobs(options, find_extras))
        together(lambda: check_jobs(jobs, options, coco_file))
    own_jobs, is_alone = jobs[rank() :: n_ranks()], len(jobs) == n_ranks() == 1
    with ExitStack() as stack:
        for folder, option in folders.items():
            stack.enter_context(own_folder(folder, shared=options.skip_existing, parameter=option))
        start = time.perf_counter()
        for folder in {path.parent for job in own_jobs for path in job.files.paths}:
            prepare_out_dir(folder)
        joined = _join_at_exit(coco_file, jobs, stack, overwrite=options.overwrite) if coco_file else set()
        segment = partial(_segment_file, segmenter, options, reader, joined, is_alone=is_alone)
        attempt = segment if is_alone else partial(_log_failure, segment)
        prepare = partial(_prepare_in_advance, segmenter, options, reader, joined)
        done = stack.enter_context(closing(_run_jobs(segmenter, prepare, attempt, own_jobs, options)))
        is_hidden = is_alone or hides_progress()
        try:
            results = list(
                tqdm(done, desc="segmenting", total=len(own_jobs), unit="image", disable=is_hidden)
            )
        except KeyboardInterrupt:
            advice = "" if is_alone else "; `skip_existing` continues with the remaining images"
            logger.warning("stopped%s", advice)
            raise
        counts = itertools.chain.from_iterable(gather(lambda: results))

    _, *totals, reductions = zip(*counts, strict=True)
    n_done, n_skipped, n_failed, n_measured = map(sum, totals)
    summary = RunSummary(
        time.perf_counter() - start, n_done, n_skipped, n_failed, n_measured, max(reductions)
    )
    if options.skip_existing or folders:
        logger.info("overlays in %s", options.out or (RESULT_FOLDER if folders else RESULT_FILE))
        text = "%d images segmented, %d skipped, %d failed, %.2f images/s"
        logger.info(text, n_done, n_skipped, n_failed, n_done / summary.seconds)
    else:
        _log_single_image(jobs[0], summary, options, str(segmenter.device))
    if n_failed:
        raise RunError(f"{n_failed} of the images failed") if is_first_rank() else OtherRankError
    return summary


def _segment_file(
    segmenter: Segmenter,
    options: ImageOptions,
    reader: ImageReader,
    joined: Collection[Path],
    task: Task,
    *,
    is_alone: bool,
) -> RunSummary:
    """Segment an image and write its outputs. `joined` are the parts already in the shared COCO file."""
    job, picture, superpixels = task
    with ExitStack() as locks, working_on(job.image):
        if options.skip_existing and not _claim(job, locks, joined):
            return RunSummary(n_skipped=1)
        if _is_tiled(job, options):
            from lib.apps.large_images.image_files import segment_large_image

            return RunSummary(n_done=1, n_measured=segment_large_image(segmenter, options, reader, job))
        with stop_flag.raises_at_once():
            picture = picture or _read_picture(segmenter, options, reader, job, is_alone=is_alone)
            scale: dict[str, Any] = {"spixel_size": options.spixel_size}
            if options.spixel_size is None:
                scale = {"n_spixels": options.nspix}
                parameter = "levels" if options.levels else "n_spixels"
                check_n_spixels(options.nspix, picture.n_inside, parameter=parameter)
            superpixels = superpixels or segmenter(
                picture,
                **scale,
                connected=options.enforce_connectivity,
                exact=options.exact_nspix,
                with_features=job.files.features is not None,
                features_dir=job.overlay.parent if options.out_of_core is True else None,
            )
        with segmenter.stopwatch.stage("writing"):
            write_outputs(
                superpixels,
                job.files,
                levels=[superpixels.at(n_level) for n_level in options.levels],
                style=options.style,
                flow=picture.flow,
                image=job.image,
                model_name=options.model_name,
                reader=reader,
                overwrite=options.overwrite,
            )
    return RunSummary(n_done=1, n_measured=superpixels.n_measured, reduced_by=superpixels.reduced_by)


def _read_picture(
    segmenter: Segmenter, options: ImageOptions, reader: ImageReader, job: ImageJob, *, is_alone: bool
) -> Picture:
    _check_fits(segmenter, job, options)
    with segmenter.stopwatch.stage("reading"):
        constraints = job.within, job.focus, job.points
        sources = Sources(job.image, reader, job.mask, job.extra, *constraints, needs_focus=is_alone)
        return segmenter.prepare(read_inputs(sources))


def _prepare_in_advance(
    segmenter: Segmenter, options: ImageOptions, reader: ImageReader, joined: Collection[Path], job: ImageJob
) -> Picture | None:
    """Read an image for a batch, unless it will be skipped."""
    if options.skip_existing and _is_done(job, joined):
        return None
    with working_on(job.image):
        return _read_picture(segmenter, options, reader, job, is_alone=False)


def _is_tiled(job: ImageJob, options: ImageOptions) -> bool:
    """Return True if an image is large, has a superpixel size, and no option needs it as a whole."""
    if options.spixel_size is None or _find_whole_image_options(job, options) or not count_pixels(job.image):
        return False
    from lib.apps.large_images.grid import plan_tiles

    return len(plan_tiles(read_image_shape(job.image), options.spixel_size)) > 1


def _find_whole_image_options(job: ImageJob, options: ImageOptions) -> list[str]:
    """Return the given options that do not work in tiles."""
    given = {
        "levels": options.levels,
        "within": job.within,
        "focus": job.focus or job.points,
        "flow": job.extra is not None and job.extra.n_vector_channels,
        "save_features": job.files.features,
        "exact_nspix": options.exact_nspix,
        "enforce_connectivity": not options.enforce_connectivity,
    }
    return [f"`{name}`" for name, value in given.items() if value]


def _check_fits(segmenter: Segmenter, job: ImageJob, options: ImageOptions) -> None:
    """Raise an InputError before an image is read if segmenting it as a whole would exhaust the memory."""
    n_pixels, model = count_pixels(job.image), segmenter.model
    if n_pixels == 0:
        return
    width, shape = options.spixel_size or math.sqrt(n_pixels / options.nspix), read_image_shape(job.image)
    factor = choose_factor(model, shape, width, segmenter.reduce)
    advice = "with `spixel_size` instead of a number of superpixels, it runs in tiles"
    if obstacles := _find_whole_image_options(job, options):
        advice = f"with `spixel_size` and without {' and '.join(obstacles)}, it runs in tiles"
    check_memory(
        n_pixels * (_IMAGE_BYTES + _DOWNSAMPLED_BYTES / factor**2), f"segmenting {job.image}", advice
    )


def _claim(job: ImageJob, locks: ExitStack, joined: Collection[Path]) -> bool:
    """Lock an image for this run; return False if its outputs exist or another run has locked it."""
    lock = job.overlay.with_name(f".{job.overlay.name}.partial-lock")
    # Another run may finish the image between the first check and the lock.
    return not _is_done(job, joined) and locks.enter_context(locked(lock)) and not _is_done(job, joined)


def _is_done(job: ImageJob, joined: Collection[Path]) -> bool:
    return all(path in joined or os.path.exists(path) for path in job.files.paths)


def _log_failure(segment: Callable[[Task], RunSummary], task: Task) -> RunSummary:
    """Segment an image, and log an error that concerns only this image instead of raising it."""
    try:
        return segment(task)
    except Exception as error:
        if not (isinstance(error, InputError | RunError | OSError) or is_out_of_memory(error)):
            raise
        text, image = "out of memory" if is_out_of_memory(error) else str(error), task.item.image
        logger.error("%s", text if str(image) in text else f"{image}: {text}")
        return RunSummary(n_failed=1)


def _run_jobs(
    segmenter: Segmenter,
    prepare: Callable[[ImageJob], Picture | None],
    segment: Callable[[Task], RunSummary],
    jobs: Sequence[ImageJob],
    options: ImageOptions,
) -> Generator[RunSummary]:
    """Yield the result of each job. Large images come last, because fewer of them run at a time."""
    # Each thread that meets a new image size would compile the network again.
    wanted = 1 if options.out_of_core is True or options.compile or len(jobs) == 1 else options.batchsize
    if count_threads(segmenter.device, 0, wanted) == 1:
        yield from map(segment, map(Task, jobs))
        return
    request = Request(options.nspix, options.spixel_size, options.enforce_connectivity, options.exact_nspix)
    request = request._replace(with_features=options.save_features is not None)
    shapes = [_find_shape(job, options) for job in jobs]
    sizes = {
        shape: choose_batch_size(segmenter, request, shape, min(count, wanted or count))
        for shape, count in Counter(filter(None, shapes)).items()
    }
    groups = defaultdict(list)  # by the number of threads, and by the shape if the images form batches
    for job, shape in zip(jobs, shapes, strict=True):
        # The tiles of one image use all threads.
        n_threads = (
            1 if _is_tiled(job, options) else count_threads(segmenter.device, math.prod(shape), wanted)
        )
        groups[n_threads, shape if sizes.get(shape) else ()].append(job)
    for (n_threads, shape), group in sorted(groups.items(), reverse=True):
        size = sizes.get(shape, 0)
        with worker_threads(min(n_threads, len(group))) as mapper:
            tasks = segment_in_advance(segmenter, request, prepare, group, size, mapper)
            yield from mapper(segment, tasks, n_ahead=size) if size else mapper(segment, tasks)


def _find_shape(job: ImageJob, options: ImageOptions) -> tuple[int, ...]:
    """Return the height and width of an image; nothing if it runs in tiles or cannot be read."""
    with suppress(InputError):
        return () if _is_tiled(job, options) else read_image_shape(job.image)
    return ()


def _join_at_exit(
    coco_file: Path, jobs: Sequence[ImageJob], stack: ExitStack, *, overwrite: bool
) -> set[Path]:
    """Join all annotations when `stack` closes, also after Ctrl-C; return the parts already joined."""
    from lib.jobs.annotation_output import join_parts, read_joined

    root = os.path.commonpath([job.image.absolute().parent for job in jobs])
    parts: dict[str, Any] = {
        Path(os.path.relpath(job.image, root)).as_posix(): job.files.annotations for job in jobs
    }
    joined = {parts[name] for name in read_joined(coco_file).keys() & parts.keys()}
    if is_first_rank():
        stack.callback(join_parts, coco_file, parts, overwrite=overwrite)
    return joined


def _log_single_image(job: ImageJob, summary: RunSummary, options: ImageOptions, device: str) -> None:
    if job.extra is not None and job.extra.n_vector_channels:  # Pairing reports the files of other channels.
        logger.info("%s", job.extra)
    for name, path in job.files._replace(overlay=None)._asdict().items():
        if path is not None:
            logger.info("%s in %s", name, path)
    reduced = f", reduced by {summary.reduced_by}" if summary.reduced_by > 1 else ""
    result = f"{summary.seconds:.2f} s on {device}{reduced}, overlay in {job.overlay}"
    logger.info("%s: %s, %s", job.image, describe_counts(options, summary.n_measured), result)
