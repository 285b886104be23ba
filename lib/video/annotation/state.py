"""The masks of a video after some edits. An edit returns a new state, which shares the unchanged frames.

An object is either *manual*, and is propagated from the edited frames, or it was *found* by the search. The
masks of the found objects are kept as a guess, and only the changes to them are propagated.
"""

import zlib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import NamedTuple, Self

import numpy as np

from lib.interactive.objects import EditedLabels, LabelClick

MAX_LABEL = 2**16 - 1


class Packed(NamedTuple):
    """A compressed label map."""

    data: bytes
    shape: tuple[int, ...]

    def unpack(self) -> np.ndarray:
        """Return the label map, (H, W) uint16, which is read-only."""
        return np.frombuffer(zlib.decompress(self.data), np.uint16).reshape(self.shape)


class EditedFrame(NamedTuple):
    """A frame as the user saw it after the last edit."""

    mask: Packed
    is_changed: Packed  # by any edit
    is_guessed: Packed  # The label comes from a propagation of the manual objects.
    expected: frozenset[int]  # If the mask lacks one of these labels, the user has erased its object.


@dataclass(frozen=True)
class State:
    """The objects and the masks of a video."""

    shown: Sequence[Packed]  # the labels of each frame
    guesses: Sequence[Packed]  # the same for the found objects alone, as of the last propagation
    objects: frozenset[int] = frozenset()
    found: frozenset[int] = frozenset()
    highest_label: int = 0  # also of removed objects, so that no found object takes their labels
    edits: Mapping[int, EditedFrame] = field(default_factory=dict)
    # For each frame that was edited since the last propagation: its clicks, and the labels before them.
    histories: Mapping[int, tuple[Packed, tuple[LabelClick, ...]]] = field(default_factory=dict)
    is_propagated: bool = True
    # The mask and the guessed pixels of each keyframe of the last propagation, and whether they were partial.
    keyframes: Mapping[int, tuple[Packed, Packed]] = field(default_factory=dict)
    is_partial: bool = True

    @classmethod
    def blank(cls, n_frames: int, shape: tuple[int, int]) -> Self:
        """Return the state of a video without objects."""
        masks = n_frames * (pack(np.zeros(shape)),)
        return cls(masks, masks)

    @property
    def manual(self) -> list[int]:
        """The labels of the manual objects."""
        return sorted(self.objects - self.found)

    def open_frame(self, idx: int) -> EditedLabels:
        """Return a frame for the next click or stroke."""
        initial, clicks = self.histories.get(idx, (self.shown[idx], ()))
        return EditedLabels(self.shown[idx].unpack(), initial.unpack(), clicks)

    def edit_frame(self, idx: int, edited: EditedLabels, whole: int | None = None) -> Self:
        """Return the state after an edit of the result of `open_frame`.

        If the edit states the `whole` mask of an object, which may be empty, none of it is a guess.
        """
        before, mask = self.shown[idx].unpack(), pack(edited.labels)
        state = replace(self, histories={**self.histories, idx: (pack(edited.initial), edited.clicks)})
        is_changed = (edited.labels != before) | (edited.labels == whole)
        if not is_changed.any() and whole not in self.objects:
            return state
        is_guessed, expected = np.full(before.shape, np.isin(before, self.manual).any()), labels_of(before)
        if earlier := self.edits.get(idx):
            is_carried = (earlier.mask.unpack() != before) & np.isin(before, self.manual)
            is_changed |= earlier.is_changed.unpack().astype(bool) & ~is_carried
            is_guessed = earlier.is_guessed.unpack().astype(bool) | is_carried
            # An object that is added and removed again between two propagations has not been erased.
            expected = earlier.expected | (expected - labels_of(earlier.mask.unpack()))
        expected |= self.objects & {whole}
        frame = EditedFrame(mask, pack(is_changed), pack(is_guessed & ~is_changed), expected)
        objects = self.objects | labels_of(edited.labels)
        return replace(
            state,
            shown=(*self.shown[:idx], mask, *self.shown[idx + 1 :]),
            objects=objects,
            highest_label=max([self.highest_label, *objects]),
            edits={**self.edits, idx: frame},
            is_propagated=False,
        )

    def add_found(self, masks: Sequence[Packed], n_objects: int, first_label: int) -> Self:
        """Return the state with found objects, whose masks have the labels 1 to `n_objects`."""

        def fill(packed: Packed, found: Packed) -> Packed:
            mask, added = packed.unpack(), found.unpack()
            return pack(np.where((mask == 0) & (added > 0), added + (first_label - 1), mask))

        shown = tuple(map(fill, self.shown, masks))
        labels = frozenset(range(first_label, first_label + n_objects))
        return replace(
            self,
            shown=shown,
            guesses=tuple(map(fill, self.guesses, masks)),
            objects=self.objects | labels,
            found=self.found | labels,
            highest_label=max([self.highest_label, *labels]),
            histories={idx: (shown[idx], ()) for idx in self.histories},
        )

    def relabel(self, label: int, into: int) -> Self:
        """Return the state in which an object is a part of another one, or of the background 0."""

        def convert(packed: Packed) -> Packed:
            mask = packed.unpack()
            return pack(np.where(mask == label, into, mask)) if label in mask else packed

        shown, guesses, found = tuple(map(convert, self.shown)), list(map(convert, self.guesses)), self.found
        if into and (label in found) != (into in found):  # The manual object becomes a part of the guess.
            found |= {into}
            for idx in set(range(len(shown))) - self.histories.keys():
                guesses[idx] = pack(np.where(shown[idx].unpack() == into, into, guesses[idx].unpack()))
        edits = {}
        for idx, frame in self.edits.items():
            # A frame may have been edited for one of two merged objects, and have got the other one later.
            mask = convert(frame.mask).unpack()
            is_carried = (shown[idx].unpack() == into) & (mask == 0) & (into > 0)
            mask, is_guessed = np.where(is_carried, into, mask), frame.is_guessed.unpack() | is_carried
            expected = frozenset(into if each == label else each for each in frame.expected) - {0}
            if mask.any() or expected:
                edits[idx] = EditedFrame(pack(mask), frame.is_changed, pack(is_guessed), expected)
        return replace(
            self,
            shown=shown,
            guesses=tuple(guesses),
            objects=self.objects - {label},
            found=found - {label},
            edits=edits,
            histories={idx: (shown[idx], ()) for idx in self.histories},
            is_propagated=False,
        )


def pack(mask: np.ndarray) -> Packed:
    """Compress a label map or a Boolean mask."""
    return Packed(zlib.compress(mask.astype(np.uint16).tobytes(), level=1), mask.shape)


def labels_of(mask: np.ndarray) -> frozenset[int]:
    """Return the labels of the objects in a mask."""
    return frozenset(np.flatnonzero(np.bincount(mask.ravel())).tolist()) - {0}
