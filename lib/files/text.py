"""Read text files and JSON files."""

import json
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from lib.runtime.errors import InputError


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
