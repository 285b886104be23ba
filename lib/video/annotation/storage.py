"""Save the state of an annotation with its masks, and read it again.

`annotation.json` holds the objects with their edits and layers. They refer to a list of maps, each of which
is a text with the values and then the lengths of its runs. The result of a single search needs no such file.
"""

import hashlib
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
from PIL import Image

from lib.files.atomic import own_folder
from lib.files.ground_truth.label_maps import voc_colors
from lib.files.marks import BLANK_SEAL, is_propagated, read_guessed
from lib.files.pairing.listing import list_visible
from lib.files.reading import named_errors
from lib.files.videos import Video
from lib.runtime.errors import InputError, size_text
from lib.video.annotation.mask_folder import (
    EDITS,
    Keyframe,
    MaskFolder,
    choose_format,
    is_same_video,
    name_masks,
    read_json,
)
from lib.video.annotation.runs import Runs
from lib.video.annotation.state import CARRIED, MAX_LABEL, Edit, State, Step, VideoObject
from lib.video.regions import StageProgress

_RGB = np.array([2**16, 2**8, 1])  # It turns a color into one number.


def write_state(
    state: State, folder: MaskFolder, options: Mapping[str, Any], progress: StageProgress
) -> None:
    """Write a propagated state. `options` are the arguments of `VideoSource` that `load` should use again."""
    keyframes = ((idx, Keyframe(state.labels(idx), state.find_guessed(idx))) for idx in state.keyframes)
    results = zip(folder.video.read(), map(state.labels, range(state.shape[0])), strict=True)
    edits = _to_json(state) if state.keyframes or len(state.steps) > 1 else None
    with own_folder(folder.folder):
        watched = progress("writing the masks", results, state.shape[0])
        folder.write(watched, choose_format(state.highest_label), keyframes, edits=edits, options=options)


def read_state(folder: Path, video: Video) -> State:
    """Return the state that a folder holds. Raises `InputError` if it is damaged, or of another video."""
    if not is_same_video(folder, video):
        raise InputError(f"{folder} holds the masks of another video")
    shape, files = (len(video), *next(video.read_raw()).shape), name_masks(folder / "masks", video)
    if not (folder / EDITS).exists():
        return _read_tracks(files, name_masks(folder / "keyframes", video), shape)
    with named_errors(folder / EDITS, "annotation"):
        state = _from_json(read_json(folder / EDITS), shape)
    colors = {int(color @ _RGB): label for label, color in enumerate(voc_colors())}
    for idx, file in enumerate(files):
        if file.exists() and not is_propagated(file):  # Another program has edited this mask.
            mask = _read_mask(file, shape, colors)
            while np.any(is_wrong := state.labels(idx) != mask):  # An edit may reveal a hidden object.
                label = int(np.maximum(state.labels(idx), mask)[is_wrong].max())
                state = state.set_mask(idx, label, mask == label)
    return state


def identify_state(state: State) -> str:
    """Return a text that is equal for the states that the same edits have made."""

    def describe(own: VideoObject) -> list:
        return [[(edit.frame, edit.ranks) for edit in own.edits], *map(describe, own.parts)]

    edits = state.steps, {label: describe(own) for label, own in state.objects.items()}
    return hashlib.sha256(repr(edits).encode()).hexdigest()


def identify_saved(folder: Path) -> str | None:
    """Return `identify_state` of the work in a folder, or else a checksum of its keyframes, if it has any."""
    if (folder / EDITS).exists():
        with named_errors(folder / EDITS, "annotation"):
            return str(read_json(folder / EDITS)["id"])
    keyframes = [file.read_bytes() for file in list_visible(folder / "keyframes", "*.png")]
    return hashlib.sha256(b"".join(keyframes)).hexdigest() if keyframes else None


def _to_json(state: State) -> dict[str, Any]:
    maps: dict[Runs, int] = {}

    def refer(runs: Runs) -> int:
        return maps.setdefault(runs, len(maps))

    def convert(own: VideoObject) -> dict[str, Any]:
        return {
            "edits": [
                [each.frame, each.number, refer(each.ranks), refer(each.others), each.takes]
                for each in own.edits
            ],
            "parts": [*map(convert, own.parts)],
            "found": [*map(refer, own.found)],
            "layer": [*map(refer, own.layer)],
        }

    return {
        "software": BLANK_SEAL,
        "id": identify_state(state),
        "steps": state.steps,
        "highest_label": state.highest_label,
        "objects": {label: convert(own) for label, own in state.objects.items()},
        "maps": [" ".join(map(str, runs.table.ravel().tolist())) for runs in maps],
    }


def _from_json(stored: Mapping[str, Any], shape: tuple[int, int, int]) -> State:
    maps = [Runs(np.array(text.split(), np.int32).tobytes(), shape[1:]) for text in stored["maps"]]
    steps = tuple(Step(*map(int, each)) for each in stored["steps"])
    for values, lengths in (runs.table for runs in maps):
        if lengths.min() < 1 or lengths.sum() != shape[1] * shape[2]:
            raise InputError(f"has a map that does not fit frames of {size_text(shape[1:])} pixels")
        if np.any(values[values >= CARRIED] % CARRIED >= len(steps)):
            raise InputError("has a map that refers to a missing step")

    def convert(own: Mapping[str, Any]) -> VideoObject:
        layer, found = (tuple(maps[idx] for idx in own[key]) for key in ("layer", "found"))
        edits = tuple(
            Edit(idx, number, maps[ranks], maps[others], takes)
            for idx, number, ranks, others, takes in own["edits"]
        )
        if len(layer) != shape[0] or any(edit.frame not in range(shape[0]) for edit in edits):
            raise InputError(f"has an object that does not fit a video of {shape[0]} frames")
        return VideoObject(layer, found, tuple(map(convert, own["parts"])), edits)

    objects = {int(label): convert(own) for label, own in stored["objects"].items()}
    return State(shape, objects, steps, int(stored["highest_label"]))


def _read_tracks(files: list[Path], keyframes: list[Path], shape: tuple[int, int, int]) -> State:
    """Return masks without edits as found objects. The keyframes of version 1.23 keep their stated pixels."""
    colors: dict[int, int] = {}
    masks = [Runs.encode(_read_mask(file, shape, colors)) for file in files]
    labels = np.unique(np.concatenate([mask.table[0] for mask in masks])).tolist()
    tracks = {label: [mask.select(label, 1) for mask in masks] for label in labels if label}
    state = State(shape).add_found(tracks)
    for idx, file in enumerate(keyframes):
        if (is_guessed := read_guessed(file)) is not None:
            shown = state.labels(idx)
            stated = shown * (_read_mask(file, shape, colors) == shown) * ~is_guessed
            for label in tracks:
                state = state.edit_object(idx, label, shown == label, stated == label, shown, takes=False)
    objects = {label: replace(own, is_propagated=True) for label, own in state.objects.items()}
    return replace(state, objects=objects)


def _read_mask(file: Path, shape: tuple[int, int, int], colors: dict[int, int]) -> np.ndarray:
    """Return the labels (H, W) of a mask. `colors` numbers all colors but black, and gets the new ones."""
    with named_errors(file, "mask"), Image.open(file) as image:
        mask = np.asarray(image).astype(np.int32)
        if mask.shape[:2] != shape[1:]:
            raise InputError(f"does not have the {size_text(shape[1:])} pixels of the video")
        if mask.ndim == 3:
            values, inverse = np.unique(mask[..., :3] @ _RGB, return_inverse=True)
            labels = [value and colors.setdefault(value, len(colors) + 1) for value in values.tolist()]
            mask = np.take(labels, inverse).reshape(shape[1:])
        if mask.max() > MAX_LABEL:
            raise InputError(f"has more than {MAX_LABEL} labels")
    return mask
