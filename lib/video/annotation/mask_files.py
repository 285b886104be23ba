"""Write a mask for each frame of a video and an overlay, for its annotated or its moving objects."""

import logging
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from tqdm import tqdm

from lib.datasets.constraints import find_corrections, find_frame_labels
from lib.datasets.folder import without_placeholders
from lib.files.atomic import own_folder, prepare_out_dir
from lib.files.marks import KEYFRAME, PARTIAL, has_mark, read_guessed
from lib.files.pairing.sequences import name_frames
from lib.files.videos import open_video
from lib.optflow.settings import FrameGap
from lib.runtime.defaults import VOID
from lib.runtime.errors import count_text
from lib.runtime.notices import RESULT, hides_progress
from lib.runtime.signals import preparing_run
from lib.segmenter import Segmenter
from lib.video.annotation.mask_folder import MaskFolder
from lib.video.annotation.video_annotation import VideoAnnotation
from lib.video.discovery.motion import check_motion_channels
from lib.video.frames import FrameFiles
from lib.video.linking import LinkedVideo, default_flow, show_progress
from lib.video.propagation.keyframe_files import read_keyframes, reject_missing_frames
from lib.video.propagation.masks import check_masks
from lib.video.propagation.propagator import load_propagator

logger = logging.getLogger(__name__)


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
    frame_gap: FrameGap | None = None,
) -> list[Path]:
    """Write `masks/`, `overlay.mp4` and `objects.csv` for a video and its labels; return the mask files.

    `corrections` lists the folders of edited outputs. If it is None, these are guessed among the labels. See
    `VideoGraph` for the other keywords. Raises `InputError` before any network runs if the labels cannot be
    used, or would be overwritten.
    """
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
        guessed = {idx: each for idx, each in saved.items() if each is not None and each.shape == shape}
        check_masks(keyframes.masks, (len(video), *shape), VOID)
        folder = MaskFolder(out_dir, video, [*annotations, *edited.values()])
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
        results = graph.iter_masks(
            keyframes.masks, VOID, partial=partial, corrected=complete, guessed=guessed
        )
        folder.write(show_progress("propagating", results, len(video)), keyframes)
    counts = f"{count_text(len(video), 'frame')}, {len(keyframes.masks)} of them annotated"
    logger.log(RESULT, "%s: %s, masks in %s, overlay in %s", path, counts, out_dir / "masks", folder.overlay)
    return folder.masks


def write_moving_objects(
    segmenter: Segmenter, path: Path, out_dir: Path, max_objects: int | None, **options: Any
) -> list[Path]:
    """Write the outputs of `propagate_masks` for `VideoAnnotation.add_moving_objects`; return the masks."""
    check_motion_channels(segmenter.model.n_motion_features)
    with preparing_run():
        video = open_video(path)
        annotation, folder = VideoAnnotation(segmenter, video, **options), MaskFolder(out_dir, video)
        prepare_out_dir(out_dir)
    with tqdm(disable=hides_progress()) as bar:

        def show(stage: str, n_finished: int, n_steps: int) -> None:
            if n_finished == 1:
                bar.set_description(stage, refresh=False)
                bar.reset(n_steps)
            bar.update()

        n_objects = len(annotation.add_moving_objects(max_objects, progress=show))
        annotation.save(out_dir, progress=show)
    counts = f"{count_text(len(video), 'frame')}, {count_text(n_objects, 'moving object')}"
    logger.log(RESULT, "%s: %s, masks in %s, overlay in %s", path, counts, out_dir / "masks", folder.overlay)
    return folder.masks
