"""Write CSV files in which names stay text when a spreadsheet opens them."""

import csv
import math
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from lib.files.text import NOT_TEXT


def is_empty(value: Any) -> bool:
    """Return True for the values that a table leaves empty: None and NaN."""
    return value is None or (isinstance(value, float) and math.isnan(value))


@contextmanager
def open_table(
    path: Path, columns: Sequence[str], *, is_for_programs: bool = False
) -> Iterator[Callable[[Iterable[Mapping[str, Any]]], None]]:
    """Yield a function that appends rows to a new CSV file. Missing values become empty cells.

    The file starts with the byte order mark that Excel needs to read UTF-8. A table that `is_for_programs`
    has none, and keeps names that consist of digits, because they are IDs by which its rows are joined.
    """

    def to_cell(value: Any) -> Any:
        if is_empty(value):
            return ""
        is_name = isinstance(value, str) and not (is_for_programs and value.isdecimal())
        return f"'{value}" if is_name and NOT_TEXT.fullmatch(value) else value

    encoding = "utf-8" if is_for_programs else "utf-8-sig"
    with path.open("w", encoding=encoding, errors="backslashreplace", newline="") as file:
        writer = csv.writer(file, lineterminator="\n" if is_for_programs else "\r\n")
        writer.writerow(map(to_cell, columns))
        yield lambda rows: writer.writerows([to_cell(row.get(name)) for name in columns] for row in rows)
