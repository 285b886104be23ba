"""Read saved masks with their labels, also after another program has edited or converted them."""

from collections.abc import Mapping
from pathlib import Path

import numpy as np
from PIL import Image

from lib.apps.video_masks.annotation.soft_edges import harden_edges
from lib.apps.video_masks.annotation.state import MAX_LABEL
from lib.files.ground_truth.label_maps import VOC_VOID, voc_colors
from lib.files.reading import named_errors
from lib.runtime.errors import InputError, size_text

_RGB = np.array([2**16, 2**8, 1], np.int32)  # It turns a color into one number.


def to_colors(image: Image.Image) -> np.ndarray:
    """Return the color of each pixel as one number, (H, W)."""
    return np.asarray(image.convert("RGB")) @ _RGB


class MaskReader:
    """Reads the masks of one folder. `colors` has the saved color of each label; see `to_colors`."""

    def __init__(self, shape: tuple[int, int], colors: Mapping[int, int], highest_label: int = 0) -> None:
        self.colors = {0: 0, **colors}
        self._shape, self._highest_label = shape, highest_label

    def learn(self, file: Path) -> np.ndarray:
        """Return the labels (H, W) of an unedited mask, and note their colors."""
        with named_errors(file, "mask"), Image.open(file) as image:
            self._check_size(image)
            if image.mode == "RGB":  # The annotations had colors, which are numbered as they appear.
                colors, inverse = np.unique(to_colors(image), return_inverse=True)
                table = [self._find_label(color, {}) for color in colors.tolist()]
                return np.take(table, inverse).reshape(self._shape)
            mask = np.asarray(image).astype(np.int32)
            if not np.isin(mask, [*self.colors]).all():
                labels, firsts = np.unique(mask, return_index=True)
                self.colors |= zip(labels.tolist(), to_colors(image).flat[firsts].tolist(), strict=True)
        return mask

    def read(self, file: Path, saved: np.ndarray | None = None) -> np.ndarray:
        """Return the labels (H, W) of any mask. `saved` has its labels before any edit, if known."""
        with named_errors(file, "mask"), Image.open(file) as image:
            self._check_size(image)
            if len(image.getbands()) > 1 or (image.mode == "P" and self._is_renumbered(image)):
                return self._read_colors(image, saved)
            mask = np.asarray(image).astype(np.int32)
            if image.mode == "P" and saved is not None and VOC_VOID not in self.colors:
                mask = np.where(mask == VOC_VOID, saved, mask)
            elif image.mode == "1" and 1 not in self.colors and 255 in self.colors:
                mask *= 255  # Optimizers store black and white in one bit.
            elif image.mode == "L":
                mask = self._undo_grayscale(mask)
            if mask.max() > MAX_LABEL:
                raise InputError(f"has more than {MAX_LABEL} labels")
        self._highest_label = max(self._highest_label, int(mask.max()))
        return mask

    def _check_size(self, image: Image.Image) -> None:
        if image.size[::-1] != self._shape:
            raise InputError(f"does not have the {size_text(self._shape)} pixels of the video")

    def _is_renumbered(self, image: Image.Image) -> bool:
        """Return True if an editor has built a new palette, in which a known color has another index."""
        palette = np.pad(np.reshape(image.getpalette() or [0, 0, 0], (-1, 3)) @ _RGB, (0, 256))
        used = {idx: int(palette[idx]) for idx in np.flatnonzero(image.histogram()).tolist()}
        if len(used) > 1 and len(set(used.values())) == 1:  # A program has saved indices without a palette.
            return False
        return any(
            color in self.colors.values() and color != self.colors.get(idx) for idx, color in used.items()
        )

    def _undo_grayscale(self, mask: np.ndarray) -> np.ndarray:
        """Return the labels of a mask that was converted from their colors to gray, or else the mask."""
        values = set(np.flatnonzero(np.bincount(mask.ravel())).tolist()) - {0}
        colors = np.array([[*self.colors.values()]])[..., None] // _RGB % 256
        grays = np.asarray(Image.fromarray(colors.astype(np.uint8)).convert("L"))[0].tolist()
        if values & self.colors.keys() or not all(grays.count(value) == 1 for value in values):
            return mask
        table = np.zeros(256, np.int32)
        table[grays] = [*self.colors]
        return table[mask]

    def _read_colors(self, image: Image.Image, saved: np.ndarray | None) -> np.ndarray:
        """Return the labels of a mask in color. Transparent pixels are background."""
        is_opaque = np.asarray(image.convert("RGBA"))[..., 3] >= 128
        colors = np.where(is_opaque, to_colors(image), self.colors[0])
        mask = np.full(self._shape, -1, np.int32)
        if saved is not None:  # Labels above 255 all become white, but unchanged pixels need no decision.
            table = np.full(max(*self.colors, saved.max()) + 1, -1)
            table[[*self.colors]] = [*self.colors.values()]
            mask = np.where(table[saved] == colors, saved, mask)
        colors = harden_edges(colors, is_new=(mask < 0) & ~np.isin(colors, [*self.colors.values()]))
        palette = {color: label for label, color in enumerate((voc_colors()[:VOC_VOID] @ _RGB).tolist())}
        for color in np.unique(colors[mask < 0]).tolist():
            mask[(mask < 0) & (colors == color)] = self._find_label(color, palette)
        return mask

    def _find_label(self, color: int, palette: Mapping[int, int]) -> int:
        """Return the label of a color. A new color gets its label in the `palette`, or else the next one."""
        labels = [label for label, own in self.colors.items() if own == color]
        if len(labels) > 1:
            raise InputError(f"has a color that fits the labels {labels}; save it with 16 bits of gray")
        if not labels:
            label = palette.get(color, 0)
            labels = [max(self._highest_label, *self.colors) + 1 if label in self.colors else label]
            if labels[0] > MAX_LABEL:
                raise InputError(f"has more than {MAX_LABEL} labels")
            self.colors[labels[0]] = color
        return labels[0]
