"""Protect existing annotation files, and collect the annotations of many images in one COCO file."""

import json
import os
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

from lib.files.atomic import atomic_path, locked
from lib.files.ground_truth.annotation_files import SUPERPIXEL
from lib.files.ground_truth.labels import read_files
from lib.outputs.annotations import join_coco, split_coco
from lib.runtime.errors import InputError


def check_replaceable(path: Path) -> None:
    """Raise `InputError` if an existing annotation file holds anything but unnamed superpixels."""
    if not path.exists():
        return
    content = path.read_bytes().strip() if path.suffix.lower() == ".json" else b""
    is_foreign = bool(content) and f'"{SUPERPIXEL}"'.encode() not in content
    with suppress(ValueError, KeyError, TypeError):  # COCO boxes and keypoints have a category, but no mask.
        is_foreign |= any(category["name"] != SUPERPIXEL for category in json.loads(content)["categories"])
    if is_foreign or read_files([path], is_truth=True):
        text = f"{path} contains annotations or other data that would be lost; choose another name"
        raise InputError(text, parameter="save_annotations")


def parts_folder(path: Path) -> Path:
    """Return the hidden folder that holds each image's part of a COCO file until the parts are joined."""
    return path.with_name(f".{path.name}.parts")


def read_joined(path: Path) -> dict[str, str]:
    """Return the part of each image in a COCO file; nothing for a file that is empty or of another format."""
    try:
        return split_coco(path)
    except (ValueError, KeyError, TypeError):
        return {}


def join_parts(path: Path, parts: Mapping[str, Path]) -> None:
    """Join the parts, by image name, into a COCO file. Images without a new part keep their annotations."""
    with locked(path.with_name(f".{path.name}.partial-lock"), wait=True):
        written = {name: part.read_text() for name, part in parts.items() if part.exists()}
        contents = read_joined(path) | written
        if contents.keys() & parts.keys():
            with atomic_path(path) as temporary:
                temporary.write_text(join_coco({name: contents[name] for name in parts if name in contents}))
        for part in parts.values():
            part.unlink(missing_ok=True)
        for folder, *_ in os.walk(parts_folder(path), topdown=False):
            with suppress(OSError):  # Another run is writing there.
                os.rmdir(folder)
