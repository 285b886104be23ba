"""The objects of a video and their edits. An edit returns a new state, which shares all that it leaves.

Each object has a layer of its own, which depends only on its edits and on its found track. An edit therefore
cannot change the layer of another object. Layers may overlap, and hold a rank for each pixel, from which
`State.labels` decides which object is shown.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import NamedTuple, Self

import numpy as np

from lib.apps.clicks.objects import EditedLabels, LabelClick
from lib.apps.video_masks.annotation.runs import Runs

MAX_LABEL = 2**16 - 1

# A pixel of a layer has one of these ranks, or 0 if it is not a part of the object. The number of its step is
# added to `PROPAGATED` and `USER_SET`. A search subtracts it from `PROPAGATED`, so found objects lie below
# the rest. Lower still is a part that was taken from the background, whose rank is the number of its step.
DENIED = -1  # The user has stated that the pixel is not a part of the object.
PROPAGATED = 100_000_000  # The pixel comes from the edit of another frame.
USER_SET = 2 * PROPAGATED  # The user has given the pixel to the object.

Layer = tuple[Runs, ...]  # the ranks in each frame
Track = dict[int, Runs]  # the mask of a part in the frames that show it


class Step(NamedTuple):
    """The circumstances of an edit, which decide between overlapping objects."""

    frame: int
    n_added: int  # how often objects have been added, up to and including this step


@dataclass(frozen=True, eq=False)
class Edit:
    """A statement about one object in one frame."""

    frame: int
    number: int
    ranks: Runs  # the object as the user saw it afterwards; only some of its pixels may be stated
    others: Runs  # the labels of the other objects, which keep a manual object from spreading to them
    takes: bool  # True if it may have taken pixels from another object
    # The parts of this edit that have been followed, by their masks and their contexts.
    tracks: dict[tuple[Runs, Runs], Track] = field(default_factory=dict)


@dataclass(frozen=True, eq=False)
class VideoObject:
    """An object, which starts from a found track, from the objects that were merged, or from nothing."""

    layer: Layer  # as of the last propagation, with the later edits in their own frames
    found: Layer = ()
    parts: tuple[VideoObject, ...] = ()
    edits: tuple[Edit, ...] = ()
    is_propagated: bool = True

    @property
    def is_manual(self) -> bool:
        """True if no part of the object was found."""
        return not self.found and all(part.is_manual for part in self.parts)

    @property
    def keyframes(self) -> set[int]:
        """The frames in which the object or one of its parts was edited."""
        return {edit.frame for edit in self.edits}.union(*(part.keyframes for part in self.parts))

    def edit(self, edit: Edit) -> Self:
        """Return the object with a further edit, which so far shows only in its own frame."""
        idx, ranks = edit.frame, edit.ranks.decode()
        before, edits = self.layer[idx].decode(), list(self.edits)
        after = keep_stated(before, ranks) if self.is_manual else np.where(is_stated(ranks), ranks, before)
        layer = (*self.layer[:idx], Runs.encode(after), *self.layer[idx + 1 :])
        if is_stated(ranks).all():
            edits = [each for each in edits if each.frame != idx]
        elif edits and edits[-1].frame == idx:  # Successive clicks are followed as one correction.
            last = edits.pop()
            joined = Runs.encode(keep_stated(last.ranks.decode(), ranks))
            edit = replace(edit, ranks=joined, takes=edit.takes or last.takes)
        return replace(self, layer=layer, edits=(*edits, edit), is_propagated=False)

    def outdate(self) -> Self:
        """Return the object as if it had never been propagated."""
        edits = tuple(replace(edit, tracks={}) for edit in self.edits)
        return replace(
            self, parts=tuple(part.outdate() for part in self.parts), edits=edits, is_propagated=False
        )


@dataclass(frozen=True, eq=False)
class State:
    """The objects of a video, by their labels."""

    shape: tuple[int, int, int]  # the number of frames, their height and their width
    objects: Mapping[int, VideoObject] = field(default_factory=dict)
    steps: tuple[Step, ...] = ()  # one for each edit, search, merge and removal, by its number
    highest_label: int = 0  # also of removed objects, so that no found object takes their labels
    # For each frame that was edited since the last propagation: the labels before its clicks, and these.
    histories: Mapping[int, tuple[Runs, tuple[LabelClick, ...]]] = field(default_factory=dict)
    # The labels of an object and of a later one that would hide it, as of the last propagation.
    takeovers: tuple[tuple[int, ...], ...] = ()

    @property
    def keyframes(self) -> list[int]:
        """The edited frames, in ascending order."""
        return sorted(set[int]().union(*(each.keyframes for each in self.objects.values())))

    @property
    def is_propagated(self) -> bool:
        """True if all edits have reached the other frames."""
        return all(each.is_propagated for each in self.objects.values())

    def labels(self, idx: int) -> np.ndarray:
        """Return the labels of a frame, (H, W) int32."""
        labels, highest = np.zeros((2, self.shape[1] * self.shape[2]), np.int32)
        ranks = sorted({rank for each in self.objects.values() for rank in each.layer[idx].table[0].tolist()})
        ascending = sorted(ranks, key=lambda rank: self._weigh(rank, idx))
        heights = np.array([ascending.index(rank) + 1 for rank in ranks])
        for label, each in self.objects.items():
            pixels, own_ranks = each.layer[idx].find_positive()
            own_heights = heights[np.searchsorted(ranks, own_ranks)]
            is_above = own_heights > highest[pixels]
            labels[pixels[is_above]], highest[pixels[is_above]] = label, own_heights[is_above]
        for old, new in reversed(self.takeovers):
            if old in self.objects and new in self.objects:
                ours, theirs = (self.objects[each].layer[idx].decode().ravel() for each in (new, old))
                labels[(labels == new) & (ours < USER_SET) & (theirs > 0)] = old
        return labels.reshape(self.shape[1:])

    @cached_property
    def shown_objects(self) -> set[int]:
        """The labels that have a pixel in some frame. The other objects are erased or hidden."""
        shown = set[int]()
        for idx in range(self.shape[0]):
            if any(each.layer[idx].area for label, each in self.objects.items() if label not in shown):
                shown.update(np.flatnonzero(np.bincount(self.labels(idx).ravel())).tolist())
        return shown - {0}

    def find_guessed(self, idx: int) -> np.ndarray:
        """Return the pixels (H, W) of a frame whose labels the user has not stated."""
        is_given, is_background = np.zeros(self.shape[1:], bool), np.ones(self.shape[1:], bool)
        for ranks in (each.layer[idx].decode() for each in self.objects.values()):
            is_given |= ranks >= USER_SET
            is_background &= ranks == DENIED
        return ~(is_given | is_background)

    def open_frame(self, idx: int) -> EditedLabels:
        """Return a frame for the next click or stroke."""
        labels = self.labels(idx)
        if idx not in self.histories:
            return EditedLabels(labels, labels)
        initial, clicks = self.histories[idx]
        return EditedLabels(labels, initial.decode(), clicks)

    def edit_frame(self, idx: int, edited: EditedLabels) -> Self:
        """Return the state after a click or a stroke on the result of `open_frame`.

        Pixels that get a label are an edit of that object. Cleared pixels are an edit of their last owner.
        """
        before, state = self.labels(idx), self
        named = np.where(edited.labels > 0, edited.labels, before) * (edited.labels != before)
        for label in np.unique(named[named > 0]).tolist():
            # Where a manual object is not yet shown, the user marks all of it.
            is_whole = label not in before and (label not in self.objects or self.objects[label].is_manual)
            mask, is_named = edited.labels == label, (named == label) | is_whole
            takes = bool(before[mask & (named == label)].any())
            state = state.edit_object(idx, label, mask, is_named, edited.labels, takes=takes)._show_others(
                label
            )
        return replace(state, histories={**self.histories, idx: (Runs.encode(edited.initial), edited.clicks)})

    def confirm(self, idx: int, label: int, area: np.ndarray) -> Self:
        """Return the state in which an object keeps what it shows, and what it lacks, in an area (H, W).

        This records a click or a stroke that agrees with a propagated or a found mask.
        """
        labels = self.labels(idx)
        if label not in self.objects or label not in labels:
            return self
        is_named = area & ~is_stated(self.objects[label].layer[idx].decode())
        if not is_named.any():
            return self
        state = self.edit_object(idx, label, labels == label, is_named, labels, takes=False)
        return replace(state._show_others(label), histories=self.histories)

    def set_mask(self, idx: int, label: int, mask: np.ndarray) -> Self:
        """Return the state with the whole mask (H, W) of an object in a frame, which may be empty."""
        if label not in self.objects and not mask.any():
            return self
        # Nothing here may depend on a propagation, which changes the unstated pixels of edited objects.
        others, takes = np.zeros(mask.shape, np.int32), False
        for key in sorted(self.objects.keys() - {label}):
            ranks = self.objects[key].layer[idx].decode()
            others[ranks >= USER_SET] = key
            takes |= bool(self.objects[key].keyframes or np.any(ranks[mask] > 0))
        state = self.edit_object(idx, label, mask, np.ones_like(mask), others, takes=takes)
        return replace(state, histories={key: each for key, each in self.histories.items() if key != idx})

    def edit_object(
        self, idx: int, label: int, mask: np.ndarray, is_named: np.ndarray, others: np.ndarray, *, takes: bool
    ) -> Self:
        """Return the state with an object's mask (H, W), of which the user has stated the named pixels."""
        own = self.objects.get(label) or VideoObject(self.shape[0] * (Runs.encode(np.zeros_like(mask)),))
        number = len(self.steps)
        ranks = np.select([is_named & mask, is_named, mask], [USER_SET + number, DENIED, PROPAGATED + number])
        edit = Edit(idx, number, Runs.encode(ranks), Runs.encode(others * ~mask), takes)
        return self._replace_objects({**self.objects, label: own.edit(edit)}, idx)

    def add_found(self, tracks: Mapping[int, Sequence[Runs]]) -> Self:
        """Return the state with found objects, given the binary masks of each new label in all frames."""
        objects, rank = dict(self.objects), PROPAGATED - len(self.steps) - 1
        for label, masks in tracks.items():
            layer = tuple(mask.select(1, rank) for mask in masks)
            objects[label] = VideoObject(layer, found=layer)
        return self._replace_objects(objects)

    def remove(self, label: int) -> Self:
        """Return the state without an object and its edits."""
        return self._replace_objects({key: each for key, each in self.objects.items() if key != label})

    def remove_empty(self) -> Self:
        """Return the state without the objects that have no pixels."""
        state = self
        for label in self.objects.keys() - self.shown_objects:
            state = state.remove(label)
        return state

    def merge(self, label: int, into: int) -> Self:
        """Return the state in which two objects are the parts of one."""
        parts = self.objects[into], self.objects[label]
        is_propagated = all(part.is_propagated for part in parts)
        merged = VideoObject(unite(parts), parts=parts, is_propagated=is_propagated)
        takeovers = tuple(tuple(into if each == label else each for each in pair) for pair in self.takeovers)
        objects = {**self.remove(label).objects, into: merged}
        return replace(self, takeovers=takeovers)._replace_objects(objects)

    def outdate(self) -> Self:
        """Return the state as if no edit had been propagated, so that another model can propagate them."""
        return replace(self, objects={label: each.outdate() for label, each in self.objects.items()})

    def _show_others(self, label: int) -> Self:
        """Return the state in which all keyframes of an object know the other objects as they are shown."""
        own = self.objects[label]
        shown = {idx: self.labels(idx) for idx in {edit.frame for edit in own.edits}}
        others = {idx: Runs.encode(labels * (labels != label)) for idx, labels in shown.items()}
        edits = tuple(replace(edit, others=others[edit.frame]) for edit in own.edits)
        return replace(self, objects={**self.objects, label: replace(own, edits=edits)})

    def _weigh(self, rank: int, idx: int) -> tuple[int, ...]:
        """Return a key by which the highest claim to a pixel of a frame wins.

        A carried edit outranks those from before an object was added, because a new object may be split off
        an older one. Among the others, the nearest edit wins, and then the latest one.
        """
        if not PROPAGATED <= rank < USER_SET:
            return (rank,)
        step = self.steps[rank - PROPAGATED]
        return PROPAGATED, step.n_added, -abs(step.frame - idx), rank

    def _replace_objects(self, objects: Mapping[int, VideoObject], idx: int = 0) -> Self:
        n_added = self.steps[-1].n_added if self.steps else 0
        step = Step(idx, n_added + (len(objects) > len(self.objects)))
        highest = max([self.highest_label, *objects])
        return replace(self, objects=objects, steps=(*self.steps, step), highest_label=highest, histories={})


def is_stated(ranks: np.ndarray) -> np.ndarray:
    """Return True for the pixels that the user has given to an object, or has taken from it."""
    return (ranks >= USER_SET) | (ranks == DENIED)


def keep_stated(earlier: np.ndarray, later: np.ndarray) -> np.ndarray:
    """Return the later ranks of a frame, with the earlier statements that they agree with."""
    return np.where(is_stated(earlier) & ~is_stated(later) & ((earlier > 0) == (later > 0)), earlier, later)


def unite(parts: Iterable[VideoObject]) -> Layer:
    """Return the layer of a merged object, in which each pixel has its highest rank."""
    frames = zip(*(part.layer for part in parts), strict=True)
    return tuple(Runs.encode(np.maximum(first.decode(), second.decode())) for first, second in frames)
