"""The networks that the models of `model.py` are built from."""

from pathlib import Path

from lib.runtime.importing import allow_short_imports

_FOLDER = Path(__file__).resolve().parent

discovered_modules: set[str] = set()  # The registry has imported these, because no other module had.


def find_added_files() -> list[Path]:
    """Return the files of the `discovered_modules`, among which are all networks that a user has added."""
    files = _FOLDER.rglob("*.py")
    return [
        file for file in files if file.relative_to(_FOLDER).with_suffix("").parts[0] in discovered_modules
    ]


allow_short_imports(_FOLDER)  # Unpickling the network of a user runs this file first.
