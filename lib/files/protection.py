"""The rule that protects all outputs.

A command replaces a file only if a checksum proves that it is its own unedited result, or if the user gives
`overwrite`. It never replaces an input. `check_outputs` enforces this before any work, and `replace_together`
checks again when all new files are complete.
"""

import logging
import os
from collections.abc import Callable, Container, Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager
from functools import cache
from pathlib import Path
from typing import NamedTuple

from lib.files.atomic import name_failed_write, write_beside
from lib.files.seals import SUPERPIXELS, checksum, is_sealed, seal, seal_file_of
from lib.runtime.errors import InputError

logger = logging.getLogger(__name__)

type Stage = Callable[[Path], AbstractContextManager[Path]]  # yields a temporary file for an output


class Output(NamedTuple):
    """A file that a command will write."""

    path: Path
    parameter: str  # with which the user chooses the path
    overwrite: bool = False
    # One command does not replace the results of another. In a GeoPackage, the kind is the name of the layer.
    kind: str = SUPERPIXELS
    known: Container[int] = ()  # the checksums of files whose content is part of the new result
    trusts_seal: bool = True  # False for manual work, which a rerun does not reproduce

    @property
    def is_protected(self) -> bool:
        """True if writing the file would destroy something against the user's will."""
        if self.overwrite or not self.path.is_file() or self.path.stat().st_size == 0:
            return False
        if self.trusts_seal and is_sealed(self.path, self.kind):
            return False
        return not self.known or checksum(self.path) not in self.known


def check_outputs(outputs: Iterable[Output], inputs: Iterable[Path]) -> None:
    """Raise `InputError` if an output is an input, another output, or a file that must not be replaced."""
    real_folder = cache(os.path.realpath)  # Most files share their folder, and are not links.

    def resolve(path: Path) -> str:
        if path.is_symlink():
            return os.path.realpath(path)
        return os.path.join(real_folder(path.parent), path.name)

    users = dict.fromkeys(map(resolve, inputs), "an input")
    for output in outputs:
        path, option = output.path, f"`{output.parameter}`"
        if other := users.get(resolve(path)):
            raise InputError(f"{option} and {other} are the same file, {path}; choose another name")
        users[resolve(path)] = "another output"
        if output.is_protected:
            text = f"{path} would be overwritten, but it is not an unedited result of this command"
            raise InputError(f"{text}; choose another {option}, or set `overwrite` to replace it")


@contextmanager
def replace_together(outputs: Iterable[Output]) -> Iterator[Stage]:
    """Yield a function that opens a temporary file for one of the `outputs`. Threads may share it.

    All files get their names when the block ends, and none if it raises. A file that somebody has edited
    in the meantime is kept, with a warning. A failed write raises `RunError`.
    """
    by_path, staged = {each.path: each for each in outputs}, dict[Path, Path]()
    copied: dict[Path, int | None] = {}  # A new GeoPackage holds the other layers as they were at this time.

    @contextmanager
    def stage(path: Path) -> Iterator[Path]:
        with write_beside(path) as temporary:
            path.parent.mkdir(parents=True, exist_ok=True)
            if path.suffix.lower() == ".gpkg":  # Its writer seals the layer.
                copied[path] = _modified(path)
            yield temporary
            if path not in copied:
                seal(temporary, by_path[path].kind)
        staged[path] = temporary

    try:
        yield stage
        for path, temporary in staged.items():
            with name_failed_write(path):
                if by_path[path].is_protected or (path in copied and copied[path] != _modified(path)):
                    logger.warning("%s was edited during this run, and is kept", path)
                    continue
                if seal_file_of(temporary).exists():
                    seal_file_of(temporary).replace(seal_file_of(path))
                temporary.replace(path)
    finally:
        for temporary in staged.values():
            temporary.unlink(missing_ok=True)
            seal_file_of(temporary).unlink(missing_ok=True)


def _modified(path: Path) -> int | None:
    return path.stat().st_mtime_ns if path.exists() else None
