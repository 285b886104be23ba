"""The map of the objects that the clicks and strokes on the demo page select."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from itertools import pairwise
from typing import TYPE_CHECKING

from demo.clicks import BACKGROUND, CUT_OUT, NOT_THIS, Click, Marks, Stroke, View

if TYPE_CHECKING:
    import numpy as np

    from demo.settings import Settings
    from lib.interactive import ObjectSelector
    from lib.superpixels import Superpixels

    Segment = Callable[[Settings, View], Superpixels]


@dataclass(eq=False)
class _Part:
    """The part of an object that one selector finds in one view, or that one stroke paints."""

    name: str
    view: View
    settings: Settings
    initial: np.ndarray | None = None  # The mask in the view that its clicks correct.
    first_click: int = 0  # The initial mask already has the effect of the clicks before this index.
    positives: list[int] = field(default_factory=list)  # The indices of its positive clicks.
    is_finished: bool = False  # After a stroke, it only keeps its pixels until a new part takes them over.


class ObjectMap:
    """The objects of an image, updated one click at a time.

    An object is segmented in the view of its first click. A small object thus gets the fine regions of a
    zoomed view, and a large one stays whole when a detail is corrected. A positive click outside that view
    starts another part of the object. Positive clicks on other objects count as negative clicks.
    Each object keeps its own settings, so a new model or a moved slider only affects later objects.

    A positive click only adds pixels to its object. It takes them from the background, and from another
    object only if it lands on that object. A negative click returns pixels to their previous owner.

    A stroke adds the superpixels that it touches to its object, or removes them from it. Later clicks correct
    the objects that it has changed, as they correct initial ones.

    Parameters
    ----------
    shape : (int, int)
        Height and width of the image.
    segment : callable
        Returns the superpixels for some settings and a view.
    initial : ndarray, shape (H, W), optional
        Objects for the clicks to correct. The label n belongs to the name `str(n)`, and 0 is the background.
    """

    def __init__(self, shape: Sequence[int], segment: Segment, initial: np.ndarray | None = None) -> None:
        import numpy as np

        self.clicks: list[Click] = []
        self._segment = segment
        self._parts: list[_Part] = []
        self.initial = np.zeros(shape, np.uint8) if initial is None else initial
        # The owner of a pixel is an initial object that no part has taken over yet, or else a part.
        self._initial_names = [str(label) for label in range(1, int(self.initial.max()) + 1)]
        self._corrected_names = set(self._initial_names)  # Their new parts start from their pixels.
        self._owners = self.initial.astype(np.int16) - 1
        self._previous_owners = np.full(shape, BACKGROUND, np.int16)
        # A selector holds the regions of its view, so only the one of the last edited part is kept.
        self._active: tuple[_Part, ObjectSelector, int] | None = None

    def labels(self, names: Sequence[str]) -> np.ndarray:
        """Return the index in `names` of the object at each pixel, (H, W) int32; -1 is the background."""
        import numpy as np

        return np.array([*map(names.index, self._owner_names), BACKGROUND], np.int32)[self._owners]

    def add(self, click: Click) -> None:
        """Apply the next click or stroke."""
        self.clicks.append(click)
        if click.stroke:
            self._paint(click, click.stroke)
            return
        own = (part for part in self._parts if part.name == click.name and not part.is_finished)
        parts = [part for part in own if part.view.has(click.x, click.y)]
        if not parts and (click.kind == CUT_OUT or click.name in self._corrected_names):
            parts.append(self._start_part(click))
        if click.kind == NOT_THIS:
            for part in parts:
                self._shrink(part)
        elif click.kind == CUT_OUT:
            self._grow(max(parts, key=lambda part: part.view.height * part.view.width), click)

    @property
    def _owner_names(self) -> list[str]:
        return [*self._initial_names, *(part.name for part in self._parts)]

    def _number_of(self, part: _Part) -> int:
        return len(self._initial_names) + self._parts.index(part)

    def _numbers_named(self, name: str) -> list[int]:
        return [number for number, each in enumerate(self._owner_names) if each == name]

    def _paint(self, click: Click, stroke: Stroke) -> None:
        """Apply a stroke."""
        import numpy as np

        regions = self._segment(click.settings, View(0, 0, *self._owners.shape))
        if stroke.level < click.settings.n_spixels:
            regions = regions.at(stroke.level)
        is_touched = _find_touched(regions.labels, stroke, click.view)
        is_own = np.isin(self._owners, self._numbers_named(click.name))
        is_changed = is_touched & (~is_own if click.kind == CUT_OUT else is_own)
        if not is_changed.any():
            return
        losers = np.setdiff1d(self._owners[is_changed], [BACKGROUND])
        changed_names = {click.name, *(self._owner_names[number] for number in losers)}
        self._owners[is_changed] = self._previous_owners[is_changed] = BACKGROUND
        if click.kind == CUT_OUT:
            self._parts.append(
                _Part(click.name, click.view, click.settings, positives=[len(self.clicks) - 1])
            )
            self._owners[is_changed] = self._number_of(self._parts[-1])
        self._corrected_names |= changed_names
        for part in self._parts:
            part.is_finished |= part.name in changed_names

    def _start_part(self, click: Click) -> _Part:
        """Add a part in the view of a click. It takes over the pixels of a corrected object in that view."""
        import numpy as np

        part = _Part(click.name, click.view, click.settings)
        self._parts.append(part)
        if click.name in self._corrected_names:
            numbers = self._numbers_named(click.name)
            owners, previous = self._owners[part.view.pixels], self._previous_owners[part.view.pixels]
            part.initial, part.first_click = np.isin(owners, numbers), len(self.clicks) - 1
            owners[part.initial] = previous[np.isin(previous, numbers)] = self._number_of(part)
        return part

    def _grow(self, part: _Part, click: Click) -> None:
        """Apply a positive click to a part."""
        import numpy as np
        from skimage.segmentation import flood

        part.positives.append(len(self.clicks) - 1)
        mask = self._select(part)
        owners, previous = self._owners[part.view.pixels], self._previous_owners[part.view.pixels]
        point = click.y - part.view.top, click.x - part.view.left
        is_gained = mask & (owners == BACKGROUND)
        if mask[point] and owners[point] != BACKGROUND and self._owner_names[owners[point]] != part.name:
            name = self._owner_names[owners[point]]
            numbers = self._numbers_named(name) if name in self._corrected_names else [owners[point]]
            is_gained |= flood(mask & np.isin(owners, numbers), point)
        previous[is_gained] = owners[is_gained]
        owners[is_gained] = self._number_of(part)

    def _shrink(self, part: _Part) -> None:
        """Apply a negative click to a part."""
        is_excluded, number = ~self._select(part), self._number_of(part)
        owners, previous = self._owners[part.view.pixels], self._previous_owners[part.view.pixels]
        is_lost = is_excluded & (owners == number)
        owners[is_lost] = previous[is_lost]
        previous[is_lost | (is_excluded & (previous == number))] = BACKGROUND

    def _select(self, part: _Part) -> np.ndarray:
        """Pass all new clicks that concern a part to its selector, and return the mask in its view."""
        regions = self._segment(part.settings, part.view)
        if self._active is None or self._active[0] is not part:
            self._active = part, regions.selector(part.initial), part.first_click
        _, selector, n_passed = self._active
        for idx, click in enumerate(self.clicks[n_passed:], start=n_passed):
            if click.stroke:
                continue
            point = click.y - part.view.top, click.x - part.view.left
            is_positive = idx in part.positives
            if click.name == part.name:
                is_negative = click.kind == NOT_THIS
            else:  # `_spare_other_objects` handles the objects that were clicked before this one.
                is_negative = click.kind == CUT_OUT and bool(selector.mask.any())
            has_data = part.view.has(click.x, click.y) and regions.labels[point] >= 0
            if has_data and (is_positive or is_negative):
                selector.add(point, is_positive=is_positive)
            if is_positive and idx == part.positives[0] and regions.graph is not None:
                self._spare_other_objects(part, selector, regions.graph.leaves)
        self._active = part, selector, len(self.clicks)
        return selector.mask

    def _spare_other_objects(self, part: _Part, selector: ObjectSelector, regions: np.ndarray) -> None:
        """Apply the first clicks of earlier objects as negative ones, if the part has taken their regions.

        These clicks had nothing to remove before the part's own first click. With flow, a click on a rider
        would therefore take the whole horse. `regions` is the map (H, W) of the fine regions in the view.
        """
        clicked_region = regions[selector.clicks[-1].point]
        taken_regions = set(regions[selector.mask].tolist()) - {clicked_region}
        for other in self._parts:
            is_earlier = bool(other.positives) and other.positives[0] < part.positives[0]
            if other.name == part.name or not is_earlier:
                continue
            click = self.clicks[other.positives[0]]
            if other.is_finished and self._owners[click.y, click.x] not in self._numbers_named(other.name):
                continue  # A stroke has overruled this click.
            point = click.y - part.view.top, click.x - part.view.left
            if part.view.has(click.x, click.y) and regions[point] in taken_regions:
                selector.add(point, is_positive=False)


def cut_out(marks: Marks, shape: Sequence[int], segment: Segment) -> np.ndarray:
    """Return the map (H, W) of the objects that all clicks select; see `ObjectMap`."""
    objects = ObjectMap(shape, segment)
    for click in marks.clicks:
        objects.add(click)
    return objects.labels(marks.names)


def _find_touched(labels: np.ndarray, stroke: Stroke, view: View) -> np.ndarray:
    """Return the mask (H, W) of the superpixels that a stroke touches inside a view."""
    import numpy as np
    from skimage.draw import line

    path = np.hstack([line(*start, *end) for start, end in pairwise(stroke.points)])  # (2, N), as (x, y)
    touched = [labels[y, x] for x, y in path.T.tolist() if view.has(x, y)]
    return np.isin(labels, touched) & (labels >= 0)
