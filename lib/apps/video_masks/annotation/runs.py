"""Run-length encoding, in which the mask of an object takes a few kilobytes per frame."""

from typing import NamedTuple, Self

import numpy as np


class Runs(NamedTuple):
    """A map (H, W) of integers, row by row. Equal maps have equal runs."""

    data: bytes  # (2, N), int32: the value and the length of each run
    shape: tuple[int, int]

    @classmethod
    def encode(cls, values: np.ndarray) -> Self:
        """Encode a map of integers or Booleans."""
        flat = values.ravel()
        starts = _find_starts(flat)
        table = np.array([flat[starts], np.diff(starts, append=flat.size)], np.int32)
        return cls(table.tobytes(), (values.shape[0], values.shape[1]))

    @property
    def table(self) -> np.ndarray:
        """The values and the lengths, (2, N)."""
        return np.frombuffer(self.data, np.int32).reshape(2, -1)

    @property
    def area(self) -> int:
        """The number of positive pixels."""
        values, lengths = self.table
        return int(lengths[values > 0].sum())

    def decode(self) -> np.ndarray:
        """Return the map, (H, W) int32."""
        return np.repeat(*self.table).reshape(self.shape)

    def select(self, old: int, new: int) -> Self:
        """Return the map that has a new value in place of an old one, and 0 elsewhere."""
        values, lengths = self.table
        selected = new * (values == old)
        starts = _find_starts(selected)
        table = np.array([selected[starts], np.add.reduceat(lengths, starts)], np.int32)
        return self._replace(data=table.tobytes())

    def count_shared(self, other: Self) -> int:
        """Return the number of pixels that are positive in both maps, without decoding them."""
        (values, lengths), (other_values, other_lengths) = np.pad(self.table, ((0, 0), (1, 0))), other.table
        n_until_ends = np.interp(other_lengths.cumsum(), lengths.cumsum(), np.cumsum(lengths * (values > 0)))
        return round(np.diff(n_until_ends, prepend=0)[other_values > 0].sum())

    def find_positive(self) -> tuple[np.ndarray, np.ndarray]:
        """Return the flat indices and the values of the positive pixels, without decoding the others."""
        values, lengths = self.table
        is_positive = values > 0
        n_skipped = np.cumsum(lengths * ~is_positive)
        n_skipped, values = np.repeat([n_skipped, values], lengths * is_positive, axis=1)
        return np.arange(len(values)) + n_skipped, values


def _find_starts(values: np.ndarray) -> np.ndarray:
    return np.append(0, np.flatnonzero(values[1:] != values[:-1]) + 1)
