"""Write a mask for each frame of a video and an overlay, for its annotated or its moving objects."""

import logging
from collections.abc import Iterable, Sequence
from itertools import chain
from pathlib import Path

import numpy as np
from PIL import Image

from lib.datasets.constraints import find_corrections, find_frame_labels
from lib.datasets.folder import without_placeholders
from lib.files.atomic import atomic_path, check_distinct, name_failed_write, own_folder, prepare_out_dir
from lib.files.marks import (
    KEYFRAME,
    PROPAGATED,
    has_mark,
    is_propagated,
    mark_keyframe,
    mark_mask,
    read_guessed,
)
from lib.files.pairing.listing import list_visible
from lib.files.pairing.sequences import name_frames
from lib.files.videos import NEEDS_AV, Video, open_video
from lib.optflow.settings import FrameGap
from lib.outputs.drawing import draw_masks
from lib.outputs.tables import OBJECT_COLUMNS, measure_objects, open_table
from lib.outputs.video_writing import write_video
from lib.runtime.defaults import VOID
from lib.runtime.errors import InputError, count_text, need
from lib.runtime.notices import RESULT
from lib.runtime.signals import preparing_run, stop_flag
from lib.segmenter import Segmenter
from lib.video.annotation.state import State
from lib.video.discovery.motion import check_motion_channels
from lib.video.frames import FrameFiles
from lib.video.linking import LinkedVideo, default_flow, show_progress
from lib.video.propagation.keyframe_files import (
    N_PALETTE_COLORS,
    AnnotatedFrames,
    read_keyframes,
    reject_missing_frames,
)
from lib.video.propagation.masks import check_masks
from lib.video.propagation.propagator import load_propagator

logger = logging.getLogger(__name__)

_TABLE = "objects.csv"


def propagate_masks(
    segmenter: Segmenter,
    path: Path,
    places: Sequence[str],
    out_dir: Path,
    ignore_label: int | None,
    *,
    corrections: Sequence[str] | None = None,
    partial: bool = False,
    single_shot: bool = False,
    propagation_weights: Path | None = None,
    frame_gap: FrameGap = 1,
) -> list[Path]:
    """Write `masks/`, `overlay.mp4` and `objects.csv` for a video and its labels; return the mask files.

    `corrections` lists the folders of edited outputs. If it is None, these are guessed among the labels. See
    `VideoGraph` for the other keywords. Raises `InputError` before any network runs if the labels cannot be
    used, or would be overwritten.
    """
    need("av", NEEDS_AV)
    flow = default_flow(segmenter, frame_gap)
    with preparing_run():
        video, propagator = open_video(path), load_propagator(propagation_weights)
        frames, shape = video.files or name_frames(path, len(video)), next(video.read_raw()).shape
        edited = find_corrections(corrections or (), places, path, len(video))
        labels = find_frame_labels(places, path, len(video), None if corrections is None else edited.values())
        if all(Path(place).is_dir() for place in places):
            reject_missing_frames(labels, frames)
        annotations = [each.file for parts in labels.values() for each in parts]
        drawn = without_placeholders(frames, {frames[idx]: own for idx, own in labels.items()}, shape)
        labels = {idx: own for idx, own in labels.items() if frames[idx] in drawn} or labels
        keyframes = read_keyframes(
            labels,
            frames,
            shape,
            ignore_label,
            partial=partial,
            corrections=None if corrections is None else edited,
        )
        saved = {idx: read_guessed(own[0].file) for idx, own in labels.items() if idx not in edited}
        guessed = {idx: each for idx, each in saved.items() if each is not None and each.shape == shape}
        check_masks(keyframes.masks, (len(video), *shape), VOID)
        files, overlay = name_outputs(out_dir, path, frames, [*annotations, *edited.values()])
    if not any(mask.max() > 0 for mask in keyframes.masks.values()):
        logger.warning("the annotations contain no object, so all masks will be empty")
    elif (
        len(keyframes.masks) == len(video)
        and not partial
        and all(mask.min() > VOID for mask in keyframes.masks.values())
    ):
        logger.warning("every frame is annotated; keep only the masks that you want to propagate")

    with own_folder(out_dir):
        graph = LinkedVideo(
            segmenter, video, FrameFiles(), flow, propagator=propagator, single_shot=single_shot
        )
        results = graph.iter_masks(keyframes.masks, VOID, partial=partial, corrected=edited, guessed=guessed)
        with_progress = show_progress("propagating", results, len(video))
        write_results(with_progress, keyframes, video, files, overlay)
    counts = f"{count_text(len(video), 'frame')}, {len(keyframes.masks)} of them annotated"
    logger.log(RESULT, "%s: %s, masks in %s, overlay in %s", path, counts, files[0].parent, overlay)
    return files


def write_moving_objects(
    segmenter: Segmenter,
    path: Path,
    out_dir: Path,
    max_objects: int | None,
    *,
    single_shot: bool = False,
    propagation_weights: Path | None = None,
    frame_gap: FrameGap = "auto",
) -> list[Path]:
    """Write the outputs of `propagate_masks` for `VideoGraph.moving_objects`, and return the mask files."""
    need("av", NEEDS_AV)
    flow = default_flow(segmenter, frame_gap)
    check_motion_channels(segmenter.model.n_motion_features)
    with preparing_run():
        video, propagator = open_video(path), load_propagator(propagation_weights)
        frames = video.files or name_frames(path, len(video))
        files, overlay = name_outputs(out_dir, path, frames, annotations=[])

    with own_folder(out_dir):
        graph = LinkedVideo(
            segmenter, video, FrameFiles(), flow, propagator=propagator, single_shot=single_shot
        )
        objects = graph.find_objects(max_objects, show_progress)
        for label, each in enumerate(objects, 1):
            first, last, key = (frames[idx].stem for idx in (min(each.track), max(each.track), each.key_idx))
            logger.info("object %d: frames %s to %s, found in frame %s", label, first, last, key)
        stored = choose_format(len(objects))
        results = show_progress("writing the masks", graph.iter_objects(objects), len(video))
        write_results(results, stored, video, files, overlay)
    counts = f"{count_text(len(video), 'frame')}, {count_text(len(objects), 'moving object')}"
    logger.log(RESULT, "%s: %s, masks in %s, overlay in %s", path, counts, files[0].parent, overlay)
    return files


def choose_format(n_labels: int) -> AnnotatedFrames:
    """Return the format of masks whose labels no annotation file has determined."""
    return AnnotatedFrames({}, "P" if n_labels < N_PALETTE_COLORS else "I;16", fill=0)


def write_mask(image: Image.Image, file: Path) -> None:
    """Write a propagated mask with its mark, unless somebody has made or edited the existing file."""
    if file.exists() and not is_propagated(file):
        logger.warning(
            "%s was edited during this run, and is kept; move it to a folder for `corrections`", file
        )
        return
    with atomic_path(file) as temporary:
        image.save(temporary, "PNG", pnginfo=mark_mask(image, PROPAGATED))


def write_results(
    results: Iterable[tuple[np.ndarray, np.ndarray]],
    stored: AnnotatedFrames,
    video: Video,
    files: Sequence[Path],
    overlay: Path,
) -> None:
    """Write pairs of a frame and its mask as masks in the format of `stored`, an overlay and a table."""
    prepare_out_dir(files[0].parent)
    table = overlay.with_name(_TABLE)
    with name_failed_write(overlay.parent):  # An interrupted run must not leave the results of two runs.
        for file in chain([overlay, table], filter(is_propagated, files)):
            file.unlink(missing_ok=True)
    with (
        write_video(overlay, next(video.read_raw()).shape, video) as append,
        open_table(table, ["frame", "time", *OBJECT_COLUMNS]) as writer,
    ):
        for idx, (file, (image_rgb, mask)) in enumerate(zip(files, results, strict=True)):
            write_mask(stored.to_image(mask), file)
            when = {"frame": idx, "time": round(float(video.times[idx]), 6)}
            writer.writerows(when | row for row in measure_objects(mask))
            with name_failed_write(overlay):
                append(draw_masks(image_rgb, mask))
            stop_flag.raise_if_set()


def write_keyframes(state: State, stored: AnnotatedFrames, files: Sequence[Path]) -> None:
    """Write the keyframes of a propagation to their `files`, and delete those of an earlier one.

    Raises `InputError` if a file that somebody has made or edited would be overwritten.
    """
    keyframes = state.keyframes
    if state.found:  # Nothing reproduces these masks, so the frames are saved as they are.
        keyframes = {idx: (state.shown[idx], frame.is_guessed) for idx, frame in state.edits.items()}
    for file in (files[idx] for idx in keyframes):
        if file.exists() and not has_mark(file, KEYFRAME):
            raise InputError(
                f"{file} may be an annotation, and would be overwritten; choose another `out_dir`"
            )
    prepare_out_dir(files[0].parent)
    for idx, file in enumerate(files):
        if idx in keyframes:
            mask, is_guessed = keyframes[idx]
            image = stored.to_image(mask.unpack())
            marks = mark_keyframe(image, is_guessed.unpack() > 0, is_partial=mask != state.shown[idx])
            with atomic_path(file) as temporary:
                image.save(temporary, "PNG", pnginfo=marks)
        elif has_mark(file, KEYFRAME):
            file.unlink()


def name_outputs(
    out_dir: Path, path: Path, frames: Sequence[Path], annotations: Sequence[Path]
) -> tuple[list[Path], Path]:
    """Return the mask files and the overlay of a video.

    Raises `InputError` if an output would replace an input, or a mask that somebody has made or edited.
    """
    masks, overlay = [out_dir / "masks" / f"{frame.stem}.png" for frame in frames], out_dir / "overlay.mp4"
    video = [path, *frames]
    inputs = [*((file, "the video") for file in video), *((file, "an annotation") for file in annotations)]
    outputs = *masks, overlay, out_dir / _TABLE
    check_distinct(inputs, [(file, f"the output {file.name} in `out_dir`") for file in outputs])
    for file in masks:
        if file.exists() and not is_propagated(file):
            advice = "move it to a folder for `corrections`, or choose another `out_dir`"
            raise InputError(f"{file} may be an annotation, and would be overwritten; {advice}")
    if others := set(list_visible(masks[0].parent, "*.png")) - set(masks):
        logger.warning("%s belongs to no frame of this video; such files are kept", min(others))
    return masks, overlay
