"""The rule that protects all outputs.

A command replaces only its own unedited results. It never replaces an input, or a file that a person has made
or edited. `check_outputs` enforces this before any work, and `replace_together` keeps the earlier results
until all new ones are complete.
"""

import logging
import os
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager
from functools import cache
from pathlib import Path
from typing import NamedTuple, TypeAlias

from lib.files.atomic import name_failed_write, write_beside
from lib.files.marks import seal, seal_file_of
from lib.files.own_files import is_unedited
from lib.runtime.errors import InputError

logger = logging.getLogger(__name__)

Stage: TypeAlias = Callable[[Path], AbstractContextManager[Path]]  # yields a temporary file for an output


def is_any_file(path: Path) -> bool:
    """Serve as `Output.is_own` for a file that the user has named for an overlay or an export."""
    return True


class Output(NamedTuple):
    """A file that a command will write."""

    path: Path
    parameter: str  # with which the user chooses the path
    is_own: Callable[[Path], bool] = is_unedited  # tells whether an existing file may be replaced

    @property
    def is_protected(self) -> bool:
        """True if writing the file would destroy something."""
        return self.path.is_file() and self.path.stat().st_size > 0 and not self.is_own(self.path)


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
            raise InputError(f"{text}; move it away, or choose another {option}")


@contextmanager
def replace_together(outputs: Iterable[Output]) -> Iterator[Stage]:
    """Yield a function that opens a temporary file for one of the `outputs`. Threads may share it.

    All files get their names when the block ends, and none if it raises. A file that somebody has edited
    in the meantime is kept, with a warning. A failed write raises `RunError`.
    """
    staged: dict[Path, Path] = {}

    @contextmanager
    def stage(path: Path) -> Iterator[Path]:
        with write_beside(path) as temporary:
            path.parent.mkdir(parents=True, exist_ok=True)
            yield temporary
            seal(temporary)
        staged[path] = temporary

    try:
        yield stage
        edited = [each.path for each in outputs if each.path in staged and each.is_protected]
        for path in edited:
            logger.warning("%s was edited during this run, and is kept", path)
        for path in staged.keys() - edited:
            with name_failed_write(path):
                if seal_file_of(staged[path]).exists():
                    seal_file_of(staged[path]).replace(seal_file_of(path))
                staged[path].replace(path)
    finally:
        for temporary in staged.values():
            temporary.unlink(missing_ok=True)
            seal_file_of(temporary).unlink(missing_ok=True)
