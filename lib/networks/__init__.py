"""The networks that the models of `model.py` are built from."""

from pathlib import Path

from lib.runtime.importing import import_from_clone


def find_added_files() -> list[Path]:
    """Return the files that a user has added to this folder."""
    folder = Path(__file__).resolve().parent
    names = "__init__", "detector", "feature_extractor", "fusion", "layers", "registry", "unet"
    built_in = [folder / f"{name}.py" for name in names]
    return [file for file in folder.rglob("*.py") if file not in built_in]


# Such files import the short names even in an installed package. Unpickling one runs this file first.
if find_added_files():
    import_from_clone()
