"""List the data in folders, without what systems and editors leave there."""

import logging
import os
from collections.abc import Collection, Sequence
from operator import attrgetter
from pathlib import Path

# Besides names that start with a dot, such as `._x` and `.ipynb_checkpoints`; in lower case.
_SYSTEM_NAMES = {
    "thumbs.db",
    "desktop.ini",
    "__macosx",
    "@eadir",
    "$recycle.bin",
    "system volume information",
}

NAME = "{name}"  # in a path: stands for the image

_N_SHOWN = 5  # suffixes of files that are left out


def is_hidden(parts: Sequence[str]) -> bool:
    """Return True if a part of a path is hidden or made by the system, or the file is an editor's backup.

    Such names are never data. Give the parts of the path below the folder that is listed.
    """
    return any(map(_is_of_system, parts)) or any(name.endswith("~") for name in parts[-1:])


def _is_of_system(name: str) -> bool:
    return name.startswith(".") or name.lower() in _SYSTEM_NAMES


def list_visible(folder: Path, pattern: str = "*") -> list[Path]:
    """List what a folder holds in the order of names, without hidden entries; `pattern` as in `Path.glob`."""
    found = folder.glob(pattern)
    visible = (path for path in found if not is_hidden(path.parts[len(folder.parts) :]))
    return sorted(visible, key=attrgetter("parts"))  # much faster than comparing paths


def list_below(folder: Path) -> list[Path]:
    """List the files in a folder and its subfolders, also behind links, each once and without hidden ones."""
    found: list[str] = []
    seen: set[str] = set()
    roots = [str(folder)]
    for root in roots:  # links are added, and so come after the folders themselves
        for path, folders, files in os.walk(root):
            if os.path.realpath(path) in seen:
                folders.clear()
                continue
            seen.add(os.path.realpath(path))
            folders[:] = [name for name in folders if not _is_of_system(name)]
            roots += [f"{path}/{name}" for name in folders if os.path.islink(f"{path}/{name}")]
            found += [f"{path}/{name}" for name in files if not is_hidden([name])]
    return sorted(map(Path, filter(os.path.isfile, found)), key=attrgetter("parts"))


def list_folders(folder: Path) -> list[Path]:
    """List the folders in a folder as `list_visible` does."""
    return [path for path in list_visible(folder) if path.is_dir()]


def log_left_out(logger: logging.Logger, files: Collection[Path]) -> None:
    """Log the number of files that are left out because they are no images, and their suffixes."""
    kinds = sorted({file.suffix.lower() or file.name.lower() for file in files})
    shown = ", ".join(kinds[:_N_SHOWN]) + (", ..." if len(kinds) > _N_SHOWN else "")
    logger.info("skipped %d files that are not readable images: %s", len(files), shown)
