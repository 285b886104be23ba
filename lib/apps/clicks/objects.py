"""Edit the label map of several objects with clicks and strokes. The background has the label 0."""

from collections.abc import Sequence
from itertools import pairwise
from typing import NamedTuple

import numpy as np
from skimage.draw import line
from skimage.segmentation import flood

from lib.apps.clicks.cues import Click
from lib.apps.clicks.rules import apply_click
from lib.apps.clicks.selector import ClickedImage
from lib.pipeline.regions.connectivity import OUTSIDE

Point = tuple[int, int]  # row and column


class LabelClick(NamedTuple):
    """A click that gives a label to a point."""

    point: Point
    label: int
    owner: int  # the label that the point had before


class EditedLabels(NamedTuple):
    """A label map (H, W), with the clicks that have made it from an initial one. Edits copy it."""

    labels: np.ndarray
    initial: np.ndarray
    clicks: tuple[LabelClick, ...] = ()

    def splits(self, point: Point, label: int) -> bool:
        """Return True for a click with a new label on an object of the initial map, such as a found one."""
        return 0 < self.labels[point] == self.initial[point] and label > 0 and label not in self.initial

    def split(
        self, image: ClickedImage, point: Point, label: int, spixels: np.ndarray, corner: Point = (0, 0)
    ) -> EditedLabels:
        """Give a label to a part of the object under a point, and to nothing else.

        The click network selects whatever moves together, so its choice of a part may be a dot. The part
        therefore includes the clicked superpixel of `spixels` (H, W), as far as the object covers it.
        """
        clicked, is_owned = self.click(image, point, label, corner), self.labels == self.labels[point]
        is_part = is_owned & ((clicked.labels == label) | (spixels == spixels[point]))
        return clicked._replace(labels=np.where(is_part, label, self.labels).astype(self.labels.dtype))

    def click(self, image: ClickedImage, point: Point, label: int, corner: Point = (0, 0)) -> EditedLabels:
        """Give a label to a point, and to what the click network selects with it.

        A click with the label 0 only shrinks the object under it. Any other one only extends its own object:
        into the background, and into the object under it. `image` may be a crop that starts at `corner`.
        """
        leaves, owner = image.graph.leaves, int(self.labels[point])
        crop = np.s_[corner[0] : corner[0] + leaves.shape[0], corner[1] : corner[1] + leaves.shape[1]]
        result = EditedLabels(
            self.labels.copy(), self.initial, (*self.clicks, LabelClick(point, label, owner))
        )
        point = point[0] - corner[0], point[1] - corner[1]
        if owner == label or leaves[point] == OUTSIDE:  # The click only informs the later ones.
            return result
        moved = (each._replace(point=tuple(np.subtract(each.point, corner))) for each in result.clicks)
        labels, initial = result.labels[crop], self.initial[crop]  # Writing to the crop changes the result.
        cropped = EditedLabels(
            labels, initial, tuple(each for each in moved if _is_inside(each.point, leaves))
        )

        edited, regions = label or owner, image.regions
        clicks, logits = _ask_object(image, cropped, edited)
        if label and owner:
            _, theirs = _ask_object(image, cropped, owner)
            # A given mask is better founded than a first click, so both objects must agree that a region
            # changes its owner. If clicks have made the mask, the surer answer wins a region that both claim.
            joint = np.minimum(logits, -theirs if np.any(initial == owner) else logits - theirs)
            logits = np.where(regions.coverage(labels == owner) > 1 / 2, joint, logits)
        before = labels == edited
        mask = apply_click(
            regions, image.image_rgb, before, regions.coverage(initial == edited), clicks, logits
        )
        if not label:
            labels[before & ~mask] = 0
        else:
            is_taken = flood(mask & (labels == owner), point) if owner else False
            # Adjacent regions may have pieces that the mask or another object keeps apart from the click.
            labels[flood((mask & (labels == 0)) | is_taken, point)] = label
        return result

    def paint(self, mask: np.ndarray, label: int) -> EditedLabels:
        """Give a label to the pixels of a mask. Later clicks correct the result as they would a given map."""
        if np.all(self.labels[mask] == label):
            return self
        labels = self.labels.copy()
        labels[mask] = label
        return EditedLabels(labels, labels)


def trace_stroke(points: Sequence[Point]) -> np.ndarray:
    """Return the rows and columns (2, N) of the pixels on a path through one or more points."""
    return np.hstack([line(*start, *end) for start, end in pairwise([points[0], *points])])


def find_touched(spixels: np.ndarray, path: np.ndarray) -> np.ndarray:
    """Return the mask (H, W) of the superpixels that contain some pixels (2, N)."""
    return np.isin(spixels, spixels[tuple(path)]) & (spixels != OUTSIDE)


def _ask_object(image: ClickedImage, edited: EditedLabels, label: int) -> tuple[list[Click], np.ndarray]:
    """Return the clicks that concern an object, and its logits (R,) after the last one.

    A click on another object is a negative click. The network expects a positive click first, so a new object
    gets the first click on each earlier one afterwards, and only if it would take that point.
    """
    mask, initial = edited.labels == label, edited.initial == label
    used = [each for each in edited.clicks if each.label or each.owner in (0, label)]
    clicks = [Click(each.point, each.label == label) for each in used]
    start = 0 if initial.any() else next((idx for idx, each in enumerate(clicks) if each.is_positive), 0)
    clicks, logits = clicks[start:], image.score_regions(clicks[start:], mask, initial)
    first_clicks = {each.label: each.point for each in reversed(used[:start]) if each.label}
    rivals = [point for other, point in first_clicks.items() if edited.labels[point] == other]
    if taken := [Click(point, False) for point in rivals if logits[image.graph.leaves[point]] > 0]:
        selected = mask | image.regions.to_pixels(logits > 0)
        logits = np.where(logits > 0, image.score_regions([*clicks, *taken], selected, initial), logits)
    return clicks, logits


def _is_inside(point: Point, leaves: np.ndarray) -> bool:
    return 0 <= point[0] < leaves.shape[0] and 0 <= point[1] < leaves.shape[1] and leaves[point] != OUTSIDE
