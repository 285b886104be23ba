"""Read the annotated frames of a video, so that an object has the same label in all of them."""

import logging
import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import numpy as np
from PIL import Image, ImageColor, UnidentifiedImageError

from lib.annotations.label_maps import LOSSY_SUFFIXES, LabelMapFile, read_colors, voc_colors
from lib.annotations.meaning import Decision, Label
from lib.annotations.stored_labels import Key
from lib.outputs.writing import MAX_PNG_LABEL
from lib.runtime.defaults import VOID
from lib.runtime.errors import InputError

logger = logging.getLogger(__name__)

_N_PALETTE_COLORS = 256


class Keyframes(NamedTuple):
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
) -> Keyframes:
    """Read the ground truth of some `frames` of the size (H, W). Those of a video file are only names.

    One label map per frame keeps its values or its colors. Shapes, and masks of single objects, are numbered.
    """
    decision, files = Decision(ignore_label), [label for parts in labels.values() for label in parts]
    stored = {
        idx: [decision.read(label, shape, frames[idx] if frames[idx].is_file() else None) for label in parts]
        for idx, parts in labels.items()
    }
    fill = ignore_label if ignore_label and 0 < ignore_label <= MAX_PNG_LABEL else 0
    folders = {_without_frame(parts[0].file, frames[idx]).parent.name for idx, parts in labels.items()}
    has_parts = len(files) > len(labels) or sum(map(str.isdecimal, folders)) > 1  # SAM 2 writes 001/, 002/.
    if not has_parts and all(isinstance(label, LabelMapFile) for label in files):
        maps = {idx: parts[0].labels for idx, parts in stored.items()}
        return _keep_format(maps, [label.file for label in files], fill)

    numbers: dict[str, int] = {}
    masks = {idx: np.zeros(shape, np.int32) for idx in labels}
    for idx, mask in masks.items():
        objects = []
        for label, part in zip(labels[idx], stored[idx], strict=True):
            mask[np.ma.getmaskarray(part.labels)] = VOID
            values = np.ma.filled(part.labels, 0)
            for value in np.unique(values[values != 0]).tolist():
                if isinstance(label, LabelMapFile):
                    name = f"value {value} in {_without_frame(label.file, frames[idx])}"
                else:  # The order of the shapes says nothing about their identity in another frame.
                    name = str(decision.class_of(label.file, part.shapes[value]))
                    name += f" (shape {value})" if len(labels) == 1 else ""
                objects.append((np.flatnonzero(values == value), numbers.setdefault(name, len(numbers) + 1)))
        for pixels, number in sorted(objects, key=lambda each: -len(each[0])):  # Small objects lie on top.
            mask.flat[pixels] = number
    logger.info("labels: %s", ", ".join(f"{number} is {name}" for name, number in numbers.items()))
    has_palette = max(len(numbers), fill) < _N_PALETTE_COLORS
    return Keyframes(masks, "P" if has_palette else "I;16", fill)


def _keep_format(maps: Mapping[int, np.ndarray], files: Sequence[Path], fill: int) -> Keyframes:
    """Return label maps with a format that holds all their values, and the label `fill`."""
    masks, modes, palette = {}, set(), None
    for (idx, labels), file in zip(maps.items(), files, strict=True):
        values = np.unique(np.ma.compressed(labels))
        if values.size and not 0 <= values[0] <= values[-1] <= MAX_PNG_LABEL:
            found = f"{file} has labels from {values[0]} to {values[-1]}"
            raise InputError(
                f"{found}, but a PNG file holds 0 to {MAX_PNG_LABEL}; renumber them, or give `ignore_label`"
            )
        masks[idx] = np.ma.filled(labels.astype(np.int32), VOID)
        if file.suffix.lower() in LOSSY_SUFFIXES:  # The reader gives its white pixels the label 1.
            masks[idx][masks[idx] == 1] = 255
        with suppress(UnidentifiedImageError), Image.open(file) as image:
            modes.add(image.mode)
            own = np.array(image.getpalette() or [], np.uint8).reshape(-1, 3)
            # If the indices are not the labels, the reader has taken the gray values of the palette.
            if image.mode == "P" and np.isin(values, np.asarray(image)).all():
                palette = np.vstack([own, voc_colors()[len(own) :]]) if palette is None else palette
                palette[values[values < len(own)]] = own[values[values < len(own)]]
    legends = [read_colors(file) for file in files]
    if any(not has_values and str in map(type, colors.values()) for colors, has_values in legends):
        return _number_colors(masks, [colors for colors, _ in legends], fill)
    highest = max(fill, *(mask.max() for mask in masks.values()))
    if highest >= _N_PALETTE_COLORS or "I;16" in modes:
        return Keyframes(masks, "I;16", fill)
    if palette is not None:
        return Keyframes(masks, "P", fill, palette)
    return Keyframes(masks, "1" if modes == {"1"} and highest <= 1 else "L", fill)


def _number_colors(
    masks: Mapping[int, np.ndarray], legends: Sequence[Mapping[int, Key]], fill: int
) -> Keyframes:
    """Give each color one label in all masks. The reader numbers the colors of each file on their own."""
    numbers: dict[Key, int] = {0: 0}
    renumbered = {}
    for (idx, mask), colors in zip(masks.items(), legends, strict=True):
        values = np.unique(mask).tolist()
        new = [
            VOID if each == VOID else numbers.setdefault(colors.get(each, each), len(numbers))
            for each in values
        ]
        renumbered[idx] = np.array(new, np.int32)[np.searchsorted(values, mask)]
    table = [ImageColor.getrgb(key) if isinstance(key, str) else 3 * (key,) for key in [*numbers, fill]]
    return Keyframes(renumbered, "RGB", len(numbers), np.array(table).astype(np.uint8))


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
