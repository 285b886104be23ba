"""Segment a video file or a folder of frames into an overlay video and labels, with few frames in memory."""

import logging
import time
from collections.abc import Mapping, Sequence
from contextlib import closing
from itertools import count, islice
from pathlib import Path
from typing import NamedTuple, NoReturn

from tqdm import tqdm

from lib.datasets.channels import ChannelFiles
from lib.datasets.constraints import find_known_in_frames
from lib.files.atomic import check_output_file
from lib.files.ground_truth.labels import Label
from lib.files.protection import Output, check_outputs
from lib.files.videos import NEEDS_AV, Video
from lib.jobs.frames import segment_frames
from lib.jobs.options import VideoOptions, describe_counts
from lib.optflow.settings import FlowSettings
from lib.optflow.sources import open_video_flow
from lib.outputs.video_writing import VIDEO_OUTPUT_SUFFIXES, VideoWriter
from lib.pipeline.plan import count_superpixels
from lib.runtime.errors import InputError, RunError, is_out_of_memory, need
from lib.runtime.notices import hides_progress
from lib.runtime.ranks import n_ranks
from lib.runtime.signals import preparing_run, stop_flag
from lib.segmentation.segmenter import Segmenter
from lib.video.frames import FrameFiles

logger = logging.getLogger(__name__)


class VideoSummary(NamedTuple):
    """Counts and means over the frames of a video."""

    n_frames: int
    n_measured: float  # mean number of superpixels per frame, at the finest level
    n_tracks: int | None  # at the finest level; None without tracking
    mean_life: float | None  # mean number of frames in which a track occurs
    cuts: list[int]  # first frames after the shot changes that tracking detected


def segment_video(
    segmenter: Segmenter,
    options: VideoOptions,
    video: Video,
    flow: FlowSettings,
    extras: Sequence[ChannelFiles | None] = (),
) -> VideoSummary:
    """Segment a video, write the requested outputs, and log the counts.

    A flow model and tracking share the same optical flow, which is read or estimated as `flow` describes.
    `extras` are the other extra channels of each frame; see `find_frame_channels`.

    Raises `InputError` if an option or the first frame cannot be used. If a later frame fails, or the stop
    flag is set, it raises `RunError` or `Stop`. The outputs then hold the earlier frames, and do not replace
    those of an earlier run.
    """
    if n_ranks() > 1:
        raise InputError("a video is segmented by a single process; start it without torchrun")
    with preparing_run():
        inputs = _find_inputs(options, video, flow, extras)
    planned = _plan_outputs(options, video, inputs)
    max_threads = 1 if options.compile else options.batchsize  # Each thread would compile the network again.
    levels = options.levels or [options.nspix]
    if options.spixel_size is not None:
        levels = [
            count_superpixels(options.spixel_size, frame.shape) for frame in islice(video.read_raw(), 1)
        ]
    start, n_measured, cuts = time.perf_counter(), 0, []
    if options.supervoxels is None:
        results = segment_frames(
            segmenter, video, inputs, flow, levels, temporal=options.temporal, max_threads=max_threads
        )
    else:
        from lib.apps.video_masks.linking import LinkedVideo

        graph = LinkedVideo(
            segmenter, video, inputs, flow, max_threads=max_threads, single_shot=options.single_shot
        )
        results = graph.label_supervoxels(options.supervoxels)
    writer = VideoWriter(
        _free_paths(planned),
        video,
        style=options.style,
        levels=options.levels,
        temporal=options.temporal or options.supervoxels is not None,
        model_name=options.model_name,
    )

    with closing(results), writer:
        try:
            for result in tqdm(results, "segmenting", len(video), unit="frame", disable=hides_progress()):
                if result.is_shot_change:
                    logger.info("frame %d follows a shot change, which ends all tracks", writer.n_frames)
                    cuts.append(writer.n_frames)
                writer.add(result.levels)
                n_measured += result.superpixels.n_measured
                stop_flag.raise_if_set()
        except BaseException as error:
            _keep_finished_frames(writer, error, with_levels=bool(options.levels))
        failure = writer.finish()
    if cuts and options.supervoxels is not None:
        logger.warning("no supervoxel crosses a shot change; if the video has none, use --single_shot")
    if failure is not None:
        raise RunError(f"{failure}{_describe_kept(writer)}") from failure
    for name, path in planned.items():
        if writer.files[name] != path and Output(path, name, options.overwrite).is_protected:
            logger.warning("%s was edited during this run, and is kept", path)
            planned[name] = path = writer.files[name]
        writer.files[name].replace(path)
        if name != "out":  # The last line names the overlay.
            logger.info("%s in %s", name.removeprefix("save_"), path)

    summary = VideoSummary(writer.n_frames, n_measured / writer.n_frames, None, None, cuts)
    counts = describe_counts(options, f"{summary.n_measured:.1f}")
    if writer.tables:
        lives = writer.tables[-1].rows["n_frames"]
        summary = summary._replace(n_tracks=len(lives), mean_life=float(lives.mean()))
        counts += f", {summary.n_tracks} tracks of {summary.mean_life:.1f} frames in the mean"
    if options.supervoxels is not None:
        counts = f"{summary.n_tracks} supervoxels with a mean length of {summary.mean_life:.1f} frames"
    speed = f"{summary.n_frames / (time.perf_counter() - start):.2f} frames/s on {segmenter.device}"
    logger.info(
        "%s: %d frames, %s, %s, overlay in %s", options.video, summary.n_frames, counts, speed, planned["out"]
    )
    return summary


def _find_inputs(
    options: VideoOptions, video: Video, flow: FlowSettings, extras: Sequence[ChannelFiles | None]
) -> FrameFiles:
    def find_labels(sources: Sequence[str], option: str) -> Sequence[Sequence[Label]]:
        if not sources:
            return ()
        return find_known_in_frames(sources, options.video, len(video), options.every, parameter=option)

    if flow.paths and options.every > 1:
        text = f"{flow.paths[0]} holds the flow between consecutive frames"
        raise InputError(
            f"--every {options.every} needs estimated flow (--flow alone, or --optflow_data auto): {text}"
        )
    stored = open_video_flow(flow, video) if flow.paths else None
    return FrameFiles(
        stored, extras, find_labels(options.within, "within"), find_labels(options.focus, "focus")
    )


def _plan_outputs(options: VideoOptions, video: Video, inputs: FrameFiles) -> dict[str, Path]:
    """Return the files to write, by option. Each must be writable and replaceable, and not a frame."""
    given = {name: getattr(options, name) for name in VIDEO_OUTPUT_SUFFIXES}
    given["out"] = options.out or "results.mp4"
    files = {name: Path(file) for name, file in given.items() if file is not None}
    for name, path in files.items():
        check_output_file(name, path, (VIDEO_OUTPUT_SUFFIXES[name],))
    read = [label.file for labels in (*inputs.within, *inputs.focus) for label in labels]
    read += [file for source in (*inputs.extras, inputs.flow) if source is not None for file in source.files]
    outputs = [Output(path, name, options.overwrite) for name, path in files.items()]
    check_outputs(outputs, [options.video, *video.files, *read])
    need("av", NEEDS_AV)
    if options.save_lifetimes is not None:
        need("matplotlib", "--save_lifetimes needs another package: pip install matplotlib")
        if options.save_lifetimes.parent.resolve() == options.video.resolve():
            raise InputError(f"--save_lifetimes {options.save_lifetimes} would be a frame of the video")
    return files


def _free_paths(planned: Mapping[str, Path]) -> dict[str, Path]:
    """Return the planned paths, or unused ones, so that a partial result never replaces an earlier one."""
    for number in count():
        added = f".part{number}" if number else ""
        files = {name: path.with_stem(path.stem + added) for name, path in planned.items()}
        if not any(path.exists() for path in files.values()):
            break
    return files


def _keep_finished_frames(writer: VideoWriter, error: BaseException, *, with_levels: bool) -> NoReturn:
    """Complete the outputs after an expected error or a stop signal, and raise it with what was kept."""
    is_expected = isinstance(error, InputError | RunError | KeyboardInterrupt) or is_out_of_memory(error)
    if with_levels and isinstance(error, InputError):
        error = InputError(str(error).replace("`n_spixels`", "`levels`"))
    if writer.n_frames == 0 and isinstance(error, KeyboardInterrupt):
        logger.warning("stopped; no frame was finished")
    if is_out_of_memory(error):
        error = RunError("out of memory; lower `batch_size`, or use smaller frames")
    if writer.n_frames == 0 or not is_expected:
        raise error
    writer.finish()
    if isinstance(error, KeyboardInterrupt):
        logger.warning("stopped%s", _describe_kept(writer))
        raise error
    raise RunError(f"{error}{_describe_kept(writer)}") from error


def _describe_kept(writer: VideoWriter) -> str:
    paths = [str(path) for name, path in writer.files.items() if name != "save_lifetimes"]
    return f"; {writer.n_frames} frames are in {' and '.join(paths)}" if paths else ""
