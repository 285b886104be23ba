"""Turn corrections of propagated masks into keyframes, and propagate these again.

A keyframe holds only the objects that were edited in it. The other objects are carried through it, so their
errors do not become annotations, and an object can start in any frame.
"""

from collections.abc import Callable, Collection, Iterable, Mapping
from itertools import islice
from pathlib import Path
from typing import NamedTuple

import numpy as np

from lib.files.marks import PARTIAL, mark_mask
from lib.files.videos import Video
from lib.outputs.drawing import draw_masks
from lib.outputs.video_writing import write_video
from lib.pairing.sequences import name_frames
from lib.propagation.keyframe_files import AnnotatedFrames
from lib.runtime.defaults import VOID
from lib.video_objects.linking import LinkedVideo
from lib.video_objects.mask_files import write_mask

Progress = Callable[[Iterable, int], Iterable]  # as for `LinkedVideo`


class Keyframe(NamedTuple):
    """The annotated objects of a frame."""

    mask: np.ndarray  # (H, W), uint8: the labels of these objects, and 0 elsewhere
    shown: frozenset[int]  # the labels in the mask
    erased: frozenset[int]  # the labels of the objects that are known to be absent


def correct_keyframe(
    keyframe: Keyframe | None, propagated: np.ndarray, corrected: np.ndarray, edited: Collection[int]
) -> Keyframe | None:
    """Return the keyframe of a frame after a correction, or None if it says nothing about any object.

    Parameters
    ----------
    keyframe : Keyframe or None
        The keyframe that the frame had in the last propagation.
    propagated, corrected : ndarray, shape (H, W), uint8
        The labels of all objects before and after the correction. 0 is the background.
    edited : collection of int
        The labels of the objects that were corrected or added.
    """
    present = set(np.unique(corrected).tolist())
    annotated = present.union(np.unique(propagated).tolist()).intersection(edited)
    if keyframe is not None:
        annotated |= keyframe.shown | keyframe.erased
    if not annotated:
        return None
    mask = corrected * np.isin(corrected, list(annotated))
    return Keyframe(mask, frozenset(annotated & present), frozenset(annotated - present))


def propagate_keyframes(
    graph: LinkedVideo, video: Video, keyframes: Mapping[int, Keyframe], out_dir: Path, progress: Progress
) -> bool:
    """Write `keyframes/`, `masks/` and `overlay.mp4`, and return True if the keyframes are partial masks.

    `propagate_masks` computes the same masks from `keyframes/`. A partial mask cannot state that an object is
    absent. If an object was erased, all keyframes are therefore completed by a first propagation.
    """
    masks = {idx: keyframe.mask for idx, keyframe in sorted(keyframes.items())}
    is_partial = not any(keyframe.erased for keyframe in keyframes.values())
    if not is_partial:
        n_needed = max(masks) + 1
        shown = {idx: mask for idx, mask in masks.items() if keyframes[idx].shown} or masks
        first_pass = progress(islice(graph.iter_masks(shown, VOID, partial=True), n_needed), n_needed)
        masks = {
            idx: (mask * ~np.isin(mask, _find_absent(keyframes, idx))).astype(np.uint8)
            for idx, (_, mask) in enumerate(first_pass)
            if idx in keyframes
        }
    stored = AnnotatedFrames(masks, "P", 0)
    names = [f"{frame.stem}.png" for frame in name_frames(Path(video.name), len(video))]
    for folder in ("keyframes", "masks"):
        (out_dir / folder).mkdir()
    results = progress(graph.iter_masks(masks, VOID, partial=is_partial), len(video))
    with write_video(out_dir / "overlay.mp4", graph.shape[1:], video) as append:
        for idx, (name, (image_rgb, mask)) in enumerate(zip(names, results, strict=True)):
            if idx in masks:
                keyframe = stored.to_image(masks[idx])
                mark = None if np.array_equal(mask, masks[idx]) else mark_mask(keyframe, PARTIAL)
                keyframe.save(out_dir / "keyframes" / name, pnginfo=mark)
            write_mask(stored.to_image(mask), out_dir / "masks" / name)
            append(draw_masks(image_rgb, mask))
    return is_partial


def _find_absent(keyframes: Mapping[int, Keyframe], idx: int) -> list[int]:
    """Return the labels that are erased in their nearest annotations on both sides of a frame."""
    absent = []
    for label in set().union(*(keyframe.erased for keyframe in keyframes.values())):
        annotated = sorted(key for key, each in keyframes.items() if label in each.shown | each.erased)
        before, after = [key for key in annotated if key <= idx], [key for key in annotated if key >= idx]
        if all(label in keyframes[key].erased for key in before[-1:] + after[:1]):
            absent.append(label)
    return absent
