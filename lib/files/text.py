"""Read text files, JSON files and the cells of tables."""

import json
import re
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from lib.runtime.errors import InputError

# A spreadsheet takes these names for a formula, a number, a date or a truth value.
_MONTH = "(jan|feb|mar|apr|may|jun|jul|aug|sep|oct|nov|dec)[a-z]*"
NOT_TEXT = re.compile(rf"(?is)[=+\-@\t\r].*|(?=.*\d)([\d\s.,:/%$()e+-]|{_MONTH}|[ap]m)+|true|false")
# R, Excel and databases write these for an empty cell.
NO_VALUE = "NA", "N/A", "#N/A", "NaN", "nan", "NULL"
_ESCAPED_BYTE = re.compile(r"\\u(dc[89a-f][0-9a-f])")  # of a file name that is not UTF-8


def is_table(path: Path) -> bool:
    """Return True for the path of a CSV file."""
    return path.suffix.lower() in (".csv", ".tsv") and not path.is_dir()


def unescape_cell(cell: str) -> str:
    """Return the text of a cell, without the escapes of `lib.outputs.spreadsheets` and outer spaces."""
    cell = cell.strip()
    if cell.startswith("'") and (NOT_TEXT.fullmatch(cell[1:]) or cell[1:] in NO_VALUE):
        cell = cell[1:]
    elif cell in NO_VALUE:
        return ""
    return _ESCAPED_BYTE.sub(lambda code: chr(int(code[1], 16)), cell)


def read_text(path: Path) -> str:
    """Read a UTF-8 file, with or without a byte order mark."""
    with _naming_other_encodings(path):
        return path.read_bytes().decode("utf-8-sig")


def read_lines(path: Path) -> list[str]:
    """Read the lines of a text that are not blank, without the white space around them."""
    return [line.strip() for line in read_text(path).splitlines() if line.strip()]


def read_json(path: Path) -> Any:
    """Read a JSON file in any encoding that `json.loads` accepts."""
    with _naming_other_encodings(path):
        return json.loads(path.read_bytes())


@contextmanager
def _naming_other_encodings(path: Path) -> Iterator[None]:
    try:
        yield
    except UnicodeDecodeError as error:
        raise InputError(f"{path} is not UTF-8 text; save it as UTF-8") from error
