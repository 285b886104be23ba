"""Collect the annotations of many images in one COCO file."""

import os
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

from lib.files.atomic import locked
from lib.files.protection import Output, replace_together
from lib.outputs.annotations import join_coco, split_coco


def parts_folder(path: Path) -> Path:
    """Return the hidden folder that holds each image's part of a COCO file until the parts are joined."""
    return path.with_name(f".{path.name}.parts")


def read_joined(path: Path) -> dict[str, str]:
    """Return the part of each image in a COCO file; nothing if it is missing or has another format."""
    try:
        return split_coco(path.read_bytes())
    except FileNotFoundError, ValueError, KeyError, TypeError:
        return {}


def join_parts(path: Path, parts: Mapping[str, Path], *, overwrite: bool = False) -> None:
    """Join the parts, by image name, into a COCO file. Images without a new part keep their annotations."""
    with locked(path.with_name(f".{path.name}.partial-lock"), wait=True):
        written = {name: part.read_text() for name, part in parts.items() if part.exists()}
        contents = read_joined(path) | written
        if contents.keys() & parts.keys():
            with replace_together([Output(path, "save_annotations", overwrite)]) as stage, stage(path) as to:
                to.write_text(join_coco({name: contents[name] for name in parts if name in contents}))
        for part in parts.values():
            part.unlink(missing_ok=True)
        for folder, *_ in os.walk(parts_folder(path), topdown=False):
            with suppress(OSError):  # Another run is writing there.
                os.rmdir(folder)
