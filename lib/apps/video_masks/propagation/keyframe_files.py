"""Read the annotated frames of a video, and convert propagated masks to the format of the annotations."""

import logging
import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from textwrap import shorten
from typing import NamedTuple

import numpy as np
from PIL import Image

from lib.apps.video_masks.propagation.corrected_masks import reject_possible_correction
from lib.apps.video_masks.propagation.frame_annotations import WHITE, Annotation
from lib.apps.video_masks.propagation.identities import MAX_LINE, Objects, identify_objects, to_rgb
from lib.files.ground_truth.annotation_files import lay_on_top
from lib.files.ground_truth.label_maps import LOSSY_SUFFIXES, LabelMapFile, is_natural_image, voc_colors
from lib.files.ground_truth.meaning import Decision, Label
from lib.outputs.writing import MAX_PNG_LABEL
from lib.runtime.defaults import VOID
from lib.runtime.errors import InputError

logger = logging.getLogger(__name__)

N_PALETTE_COLORS = 256
_N_LOGGED_FRAMES = 20


class AnnotatedFrames(NamedTuple):
    """The masks of the annotated frames, and the format in which they were stored."""

    masks: dict[int, np.ndarray]  # (H, W) by frame index, with `VOID` for pixels without an annotation
    mode: str  # of Pillow: "1", "L", "I;16", "P" or "RGB"
    fill: int  # the label that is stored for `VOID`
    colors: np.ndarray = voc_colors()  # (n, 3), uint8: the color of each label in the last two modes

    def to_image(self, mask: np.ndarray) -> Image.Image:
        """Convert a mask (H, W) to the format of the annotations."""
        mask = np.where(mask == VOID, self.fill, mask)
        if self.mode == "RGB":
            return Image.fromarray(self.colors[mask])
        image = Image.fromarray(mask.astype({"1": bool, "I;16": np.uint16}.get(self.mode, np.uint8)))
        if self.mode == "P":
            image.putpalette(self.colors.tobytes())
        return image


def read_keyframes(
    labels: Mapping[int, Sequence[Label]],
    frames: Sequence[Path],
    shape: tuple[int, int],
    ignore_label: int | None,
    *,
    partial: bool = False,
    corrections: Mapping[int, Path] | None = None,
) -> AnnotatedFrames:
    """Read the ground truth of some `frames` of the size (H, W). Those of a video file are only names.

    `identify_objects` gives each object its label. With `partial`, a mask need not show all objects.
    Each of the `corrections` replaces all annotations of its frame. If they are None, an annotation that may
    be a correction raises `InputError`.
    """
    decision = Decision(ignore_label)
    by_frame = {
        idx: [_read_annotation(decision, label, idx, frames[idx], shape) for label in labels[idx]]
        for idx in sorted(labels)
    }
    if corrections is None:
        for own in by_frame.values():
            reject_possible_correction(own)
    fill = ignore_label if ignore_label and 0 < ignore_label <= MAX_PNG_LABEL else 0
    annotations = [each for own in by_frame.values() for each in own]
    objects = identify_objects(annotations, reserved=fill, partial=partial)
    # The annotations alone define the labels, as in the run whose outputs were corrected.
    for idx, file in sorted((corrections or {}).items()):
        by_frame[idx] = [
            _read_annotation(decision, LabelMapFile(file, is_named=True), idx, frames[idx], shape)
        ]
        objects.add_maps(by_frame[idx])
    masks = {idx: _draw_mask(by_frame[idx], objects) for idx in sorted(by_frame)}
    _log_objects(masks, frames, objects)
    return _choose_format(masks, objects, fill)


def _read_annotation(
    decision: Decision, label: Label, idx: int, frame: Path, shape: tuple[int, int]
) -> Annotation:
    """Read a file of the frame `idx`; raise an InputError unless it is a mask that a PNG file can hold."""
    stored = decision.read(label, shape, frame if frame.is_file() else None)
    if isinstance(label, LabelMapFile) and is_natural_image(label.file, stored.labels):
        raise InputError(f"{label.file} seems to be an image, and not a mask; paint each object in one color")
    if label.file.suffix.lower() in LOSSY_SUFFIXES:  # The reader gives its white pixels the label 1.
        stored = stored._replace(labels=WHITE * stored.labels)
    values = np.ma.compressed(stored.labels)
    if values.size and not 0 <= values.min() <= values.max() <= MAX_PNG_LABEL:
        found = f"{label.file} has labels from {values.min()} to {values.max()}"
        advice = "renumber them, or give `ignore_label`"
        raise InputError(f"{found}, but a PNG file holds 0 to {MAX_PNG_LABEL}; {advice}")
    return Annotation(idx, label, stored, _without_frame(label.file, frame))


def _draw_mask(annotations: Sequence[Annotation], objects: Objects) -> np.ndarray:
    """Combine the files of a frame in one mask (H, W), in which small objects lie on top."""
    mask = np.zeros(annotations[0].stored.labels.shape, np.int32)
    areas = np.full(mask.shape, mask.size + 1)
    for each in annotations:
        stored = np.ma.filled(each.stored.labels.astype(int), VOID)
        values, idx, counts = np.unique(stored, return_inverse=True, return_counts=True)
        labels = np.array([objects.labels[each].get(value, min(value, 0)) for value in values.tolist()])
        idx = idx.reshape(mask.shape)
        mask[(labels[idx] == VOID) & (mask == 0)] = VOID
        inside = np.nonzero(labels[idx] > 0)
        lay_on_top(mask, areas, inside, labels[idx[inside]], counts[idx[inside]])
    return mask


def _log_objects(masks: Mapping[int, np.ndarray], frames: Sequence[Path], objects: Objects) -> None:
    for idx in list(masks)[:_N_LOGGED_FRAMES]:
        labels = [label for label in np.unique(masks[idx]).tolist() if label > 0]
        names = objects.colors | objects.names if objects.mode == "RGB" else objects.names
        texts = [f"{label} ({names[label]})" if label in names else str(label) for label in labels]
        listed = shorten(", ".join(texts), MAX_LINE)
        logger.info("objects in frame %s: %s", frames[idx].stem, listed or "none")
    if len(masks) > _N_LOGGED_FRAMES:
        names_of_others = ", ".join(frames[idx].stem for idx in list(masks)[_N_LOGGED_FRAMES:])
        logger.info("further annotated frames: %s", shorten(names_of_others, MAX_LINE))


def _choose_format(masks: dict[int, np.ndarray], objects: Objects, fill: int) -> AnnotatedFrames:
    """Return masks with a format that holds all labels and `fill`, and shows each object in its color."""
    colors = {label: to_rgb(color) for label, color in objects.colors.items()}
    if objects.mode == "RGB":
        table = [colors.get(label, (0, 0, 0)) for label in range(max(colors) + 1)]
        return AnnotatedFrames(masks, "RGB", len(table), np.array([*table, to_rgb(fill)]).astype(np.uint8))
    highest = max(fill, *(mask.max() for mask in masks.values()))
    if highest >= N_PALETTE_COLORS:
        return AnnotatedFrames(masks, "I;16", fill)
    if objects.mode == "1" and highest <= 1:
        return AnnotatedFrames(masks, "1", fill)
    if objects.mode != "P" and all(label == color for label, color in objects.colors.items()):
        return AnnotatedFrames(masks, "L", fill)
    table = [colors.get(label, tuple(color)) for label, color in enumerate(objects.palette)]
    return AnnotatedFrames(masks, "P", fill, np.array(table, np.uint8))


def reject_missing_frames(labels: Mapping[int, Sequence[Label]], frames: Sequence[Path]) -> None:
    """Raise an InputError if a file is named like the annotations next to it, but has no frame."""
    numbers = set(map(_last_number, frames))
    for pattern in {
        _without_frame(each.file, frames[idx])
        for idx in labels
        for each in labels[idx]
        if isinstance(each, LabelMapFile)
    }:
        expression = re.escape(pattern.name).replace(r"\*", r"(\d+)")
        for file in sorted(pattern.parent.iterdir()) if "*" in pattern.name else ():
            if (found := re.fullmatch(expression, file.name)) and int(found[1]) not in numbers:
                raise InputError(f"{file} has no frame; the frames are {frames[0].stem} to {frames[-1].stem}")


def _last_number(frame: Path) -> int | None:
    numbers = re.findall(r"\d+", frame.stem)
    return int(numbers[-1]) if numbers else None


def _without_frame(file: Path, frame: Path) -> Path:
    """Return the path of a mask with a star for the number of its frame. The rest identifies its object."""
    number, tail = _last_number(frame), "/".join(file.parts[-2:])
    own = re.escape(frame.stem) if number is None else rf"(?<!\d)0*{number}(?!\d)"

    def plausibility(match: re.Match) -> tuple[int, ...]:
        """Prefer the name of the frame, a padded number, and one after no word such as obj."""
        follows_word = tail[: match.start()][-1:].isalpha()
        return match[0] == frame.stem, len(match[0]), not follows_word, match.end()

    found = max(re.finditer(own, tail), key=plausibility, default=None)
    return file if found is None else Path(*file.parts[:-2], f"{tail[: found.start()]}*{tail[found.end() :]}")
