"""Write the sample data that the generators in this folder draw."""

import argparse
from collections.abc import Callable, Mapping
from pathlib import Path

import numpy as np
from PIL import Image

from lib.files.atomic import remove_leftovers
from lib.files.protection import Output, check_outputs, replace_together
from lib.files.seals import UNMARKED_SEAL
from lib.runtime.errors import InputError, RunError


def write_files(files: Mapping[Path, np.ndarray], kind: str, *, quality: int = 95, overwrite: bool) -> None:
    """Write arrays as .jpg, .png or .npy files: all of them, or none. See `Output` for the `kind`."""
    outputs = [Output(path, "folder", overwrite, kind) for path in files]
    check_outputs(outputs, [])
    for folder in {path.parent for path in files}:
        remove_leftovers(folder)
    with replace_together(outputs) as stage:
        for path, values in files.items():
            with stage(path) as to:
                if path.suffix == ".npy":
                    np.save(to, values)
                else:  # PNG ignores these options.
                    Image.fromarray(values).save(to, quality=quality, comment=UNMARKED_SEAL)


def run(main: Callable[..., None], description: str | None, subject: str) -> Path:
    """Call a generator with the options of the command line, and return its folder."""
    parser = argparse.ArgumentParser(description=description, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("folder", type=Path, help=f"write the {subject} to this folder")
    parser.add_argument("--overwrite", action="store_true", help="also replace edited and foreign files")
    args = parser.parse_args()
    try:
        main(args.folder, overwrite=args.overwrite)
    except (InputError, RunError) as error:
        parser.error(str(error).replace("`overwrite`", "--overwrite").replace("`", ""))
    return args.folder
