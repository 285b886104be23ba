"""Write a mask for each frame of a video and an overlay, for its annotated or its moving objects."""

import logging
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from tqdm import tqdm

from lib.apps.video_masks.annotation.corrections import propagate_edits
from lib.apps.video_masks.annotation.mask_folder import MaskFolder, choose_format
from lib.apps.video_masks.annotation.source import VideoSource
from lib.apps.video_masks.annotation.storage import identify_saved, read_state
from lib.apps.video_masks.annotation.video_annotation import VideoAnnotation
from lib.apps.video_masks.annotation.video_record import EDITS
from lib.apps.video_masks.discovery.motion import check_motion_channels
from lib.apps.video_masks.linking import show_progress
from lib.apps.video_masks.propagation.keyframe_files import read_keyframes, reject_missing_frames
from lib.apps.video_masks.propagation.masks import check_masks
from lib.apps.video_masks.propagation.propagator import load_propagator
from lib.apps.video_masks.sampling import check_graph_size
from lib.datasets.constraints import count_from_one, find_corrections, find_frame_labels
from lib.datasets.discovery import without_placeholders
from lib.files.atomic import own_folder, prepare_out_dir
from lib.files.marks import KEYFRAME, PARTIAL, has_mark, read_guessed
from lib.files.pairing.sequences import name_frames
from lib.files.videos import Video, count_packets, open_video, select_frames
from lib.runtime.defaults import DEFAULT_FRAME_STEP, VOID
from lib.runtime.errors import InputError, count_text
from lib.runtime.notices import RESULT, hides_progress
from lib.runtime.signals import preparing_run
from lib.segmentation.segmenter import Segmenter

logger = logging.getLogger(__name__)


def propagate_masks(
    segmenter: Segmenter,
    path: Path,
    sources: Sequence[str],
    out_dir: Path,
    ignore_label: int | None,
    *,
    corrections: Sequence[str] | None = None,
    partial: bool = False,
    propagation_weights: Path | None = None,
    first: int = 0,
    last: int | None = None,
    overwrite: bool = False,
    **options: Any,
) -> list[Path]:
    """Write `masks/`, `overlay.mp4` and `objects.csv` for a video and its labels; return the mask files.

    `corrections` lists the folders of edited outputs. If it is None, a label that may be such an output is
    rejected. See `VideoAnnotation` for the other keywords. Raises `InputError` before any network runs if the
    labels cannot be used, or if a file must not be replaced.
    """
    with preparing_run():
        video = _open_video(segmenter, path, first=first, last=last, **options)
        clip = select_frames(video, first, last)
        source = VideoSource(segmenter, clip, load_propagator(propagation_weights), **options)
        frames, shape = video.files or name_frames(path, len(video)), next(video.read_raw()).shape
        edited = find_corrections(corrections or (), sources, path, len(video))
        labels = find_frame_labels(
            sources, path, len(video), None if corrections is None else edited.values()
        )
        if count_from_one(video, labels):
            labels = {number - 1: own for number, own in labels.items()}
            frames = name_frames(path, len(video) + 1)[1:]
        if all(Path(each).is_dir() for each in sources):
            reject_missing_frames(labels, frames)
        annotations = [each.file for parts in labels.values() for each in parts]
        drawn = without_placeholders(frames, {frames[idx]: own for idx, own in labels.items()}, shape)
        labels = {idx: own for idx, own in labels.items() if frames[idx] in drawn} or labels
        # A saved keyframe states whether it shows all objects. The keyframes that were saved with it agree.
        is_saved = {idx: has_mark(own[0].file, KEYFRAME) for idx, own in labels.items()}
        complete = set(edited)
        if not any(has_mark(file, PARTIAL) for file in annotations):
            complete |= {idx for idx in labels if is_saved[idx]}
        elif not partial:
            complete |= {idx for idx in labels if not is_saved[idx]}
            partial = True
        keyframes = read_keyframes(
            labels,
            frames,
            shape,
            ignore_label,
            partial=partial,
            corrections=None if corrections is None else edited,
        )
        saved = {idx: read_guessed(own[0].file) for idx, own in labels.items() if idx not in edited}
        guessed = {
            idx - first: each for idx, each in saved.items() if each is not None and each.shape == shape
        }
        masks = {idx - first: mask for idx, mask in keyframes.masks.items() if 0 <= idx - first < len(clip)}
        if keyframes.masks and not masks:
            raise InputError(
                f"no frame from `first` to `last` is annotated, but frame {min(keyframes.masks)} is"
            )
        check_masks(masks, (len(clip), *shape), VOID)
    if not any(mask.max() > 0 for mask in masks.values()):
        logger.warning("the annotations contain no object, so all masks will be empty")
    elif len(masks) == len(clip) and not partial and all(mask.min() > VOID for mask in masks.values()):
        logger.warning("every frame is annotated; keep only the masks that you want to propagate")

    with own_folder(out_dir):
        with preparing_run():
            inputs = [*annotations, *edited.values()]
            folder = MaskFolder(out_dir, clip, inputs, whole=video, overwrite=overwrite)
        graph, corrected = source.connect(show_progress, masks), {idx - first for idx in complete}
        results = graph.iter_masks(masks, VOID, partial=partial, corrected=corrected, guessed=guessed)
        watched = show_progress("propagating", results, len(clip))
        folder.write(watched, keyframes, options=dict(options, first=first, last=last))
    _log_result(path, folder, f"{len(masks)} of them annotated")
    return folder.masks


def is_saved_annotation(source: str) -> bool:
    """Return True for the file in which `VideoAnnotation.save` or the web demo has stored its edits."""
    return Path(source).name == EDITS and identify_saved(Path(source).parent) is not None


def propagate_annotation(
    segmenter: Segmenter,
    path: Path,
    edits: Path,
    out_dir: Path,
    *,
    propagation_weights: Path | None = None,
    first: int = 0,
    last: int | None = None,
    overwrite: bool = False,
    **options: Any,
) -> list[Path]:
    """Write the outputs of `propagate_masks` for saved `edits`, which are all propagated again."""
    with own_folder(out_dir):
        with preparing_run():
            video = _open_video(segmenter, path, first=first, last=last, **options)
            clip = select_frames(video, first, last)
            source = VideoSource(segmenter, clip, load_propagator(propagation_weights), **options)
            state = read_state(edits.parent, clip, video)
            folder = MaskFolder(out_dir, clip, [edits], whole=video, overwrite=overwrite)
        state = propagate_edits(state.outdate(), source, show_progress)
        results = zip(clip.read(), map(state.labels, range(len(clip))), strict=True)
        watched = show_progress("writing the masks", results, len(clip))
        folder.write(
            watched, choose_format(state.highest_label), options=dict(options, first=first, last=last)
        )
    _log_result(path, folder, f"{len(state.keyframes)} of them annotated")
    return folder.masks


def write_moving_objects(
    segmenter: Segmenter,
    path: Path,
    out_dir: Path,
    max_objects: int | None,
    *,
    overwrite: bool = False,
    **options: Any,
) -> list[Path]:
    """Write the outputs of `propagate_masks` for `VideoAnnotation.add_moving_objects`; return the masks."""
    check_motion_channels(segmenter.model.n_motion_features)
    with preparing_run():
        annotation = VideoAnnotation(segmenter, _open_video(segmenter, path, **options), **options)
        folder = MaskFolder(out_dir, annotation._source.video, whole=annotation._whole, overwrite=overwrite)
        prepare_out_dir(out_dir)
    with tqdm(disable=hides_progress()) as bar:

        def show(stage: str, n_finished: int, n_steps: int) -> None:
            if n_finished == 1:
                bar.set_description(stage, refresh=False)
                bar.reset(n_steps)
            bar.update()

        n_objects = len(annotation.add_moving_objects(max_objects, progress=show))
        annotation.save(out_dir, overwrite=overwrite, progress=show)
    _log_result(path, folder, count_text(n_objects, "moving object"))
    return folder.masks


def _log_result(path: Path, folder: MaskFolder, details: str) -> None:
    counts, masks = f"{count_text(len(folder.video), 'frame')}, {details}", folder.folder / "masks"
    logger.log(RESULT, "%s: %s, masks in %s, overlay in %s", path, counts, masks, folder.overlay)


def _open_video(segmenter: Segmenter, path: Path, **options: Any) -> Video:
    """Open a video. That decodes all frames, so a file whose graph cannot fit is rejected before."""
    n_packets, shape = count_packets(path, None if options.get("last") is None else options["last"] + 1)
    if (n_frames := n_packets - options.get("first", 0)) > 0 and min(shape) > 0:
        step = options.get("frame_step", DEFAULT_FRAME_STEP)
        check_graph_size(segmenter, shape, options.get("reduce"), n_frames, step)
    return open_video(path)
