"""Save the state of an annotation with its masks, and read it again.

`annotation.json` holds the objects with their edits and layers. They refer to a list of maps, each of which
is a text with the values and then the lengths of its runs. The result of a single search needs no such file.
"""

import hashlib
import logging
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
from scipy import ndimage

from lib.apps.video_masks.annotation.mask_folder import Keyframe, MaskFolder
from lib.apps.video_masks.annotation.mask_reader import MaskReader
from lib.apps.video_masks.annotation.runs import Runs
from lib.apps.video_masks.annotation.state import PROPAGATED, Edit, State, Step, VideoObject
from lib.apps.video_masks.annotation.video_record import (
    EDITS,
    RECORD,
    check_video,
    name_masks,
    read_json,
    unpack_bytes,
)
from lib.apps.video_masks.propagation.keyframe_files import AnnotatedFrames
from lib.apps.video_masks.regions import StageProgress
from lib.files.marks import KEYFRAME, PARTIAL, has_mark, is_propagated, read_guessed
from lib.files.reading import named_errors
from lib.files.seals import checksum
from lib.files.videos import Video
from lib.runtime.errors import InputError, size_text

logger = logging.getLogger(__name__)

_MIN_CHANGE = np.ones((5, 5), bool)  # A thinner difference between adjacent masks may come from motion.


def write_state(
    state: State,
    folder: MaskFolder,
    stored: AnnotatedFrames,
    options: Mapping[str, Any],
    progress: StageProgress,
) -> None:
    """Write a propagated state. `options` are the arguments of `VideoSource` that `load` should use again."""
    keyframes = ((idx, Keyframe(state.labels(idx), state.find_guessed(idx))) for idx in state.keyframes)
    results = zip(folder.video.read(), map(state.labels, range(state.shape[0])), strict=True)
    edits = _to_json(state) if state.keyframes or len(state.steps) > 1 else None
    watched = progress("writing the masks", results, state.shape[0])
    folder.write(watched, stored, keyframes, edits=edits, options=options)


def read_state(folder: Path, video: Video, whole: Video | None = None) -> State:
    """Return the state that a folder holds, with the changes of other programs as further edits.

    `video` may be a range of the `whole` video. Raises `InputError` if the folder is damaged, or holds
    another video or range.
    """
    check_video(folder, video, whole or video)
    shape = (len(video), *next(video.read_raw()).shape)
    files, keyframes = (name_masks(folder / name, video) for name in ("masks", "keyframes"))
    colors, masks = dict[int, int](), list[Runs]()
    if (folder / RECORD).exists():
        record = read_json(folder / RECORD)
        with named_errors(folder / RECORD, "record of a video"):
            colors = {int(label): int(color) for label, color in record.get("colors", {}).items()}
            masks = [Runs(unpack_bytes(text), shape[1:]) for text in record.get("masks", ())]
    if (folder / EDITS).exists():
        with named_errors(folder / EDITS, "annotation"):
            state = _from_json(read_json(folder / EDITS), shape)
        reader = MaskReader(shape[1:], colors, state.highest_label)
        for file in () if colors else filter(is_propagated, files):  # Version 2.0 recorded no colors.
            reader.learn(file)
    else:
        reader = MaskReader(shape[1:], colors)
        state = _to_tracks(masks or _restore_masks(files, reader), keyframes, reader, shape)
    for idx, (file, keyframe) in enumerate(zip(files, keyframes, strict=True)):
        # Without edits, an unedited keyframe is only the input of a run, and may lack objects.
        is_input = not (folder / EDITS).exists() and any(
            has_mark(keyframe, each) for each in (KEYFRAME, PARTIAL)
        )
        state = _take_in(state, idx, [file] if is_input else [file, keyframe], reader)
    return state


def checksum_inputs(folder: Path, video: Video) -> frozenset[int]:
    """Return the checksums of the files whose content `read_state` takes in."""
    masks = *name_masks(folder / "masks", video), *name_masks(folder / "keyframes", video)
    return frozenset(checksum(file) for file in (*masks, folder / RECORD, folder / EDITS) if file.is_file())


def identify_state(state: State) -> str:
    """Return a text that is equal for the states that the same edits have made."""

    def describe(own: VideoObject) -> list:
        return [[(edit.frame, edit.ranks) for edit in own.edits], *map(describe, own.parts)]

    edits = state.steps, {label: describe(own) for label, own in state.objects.items()}
    return hashlib.sha256(repr(edits).encode()).hexdigest()


def identify_saved(folder: Path) -> str | None:
    """Return `identify_state` of the work in a folder, unless its edits are missing or damaged."""
    with suppress(InputError, KeyError):
        return str(read_json(folder / EDITS)["id"])
    return None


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
        "id": identify_state(state),
        "steps": state.steps,
        "highest_label": state.highest_label,
        "takeovers": state.takeovers,
        "objects": {label: convert(own) for label, own in state.objects.items()},
        "maps": [" ".join(map(str, runs.table.ravel().tolist())) for runs in maps],
    }


def _from_json(stored: Mapping[str, Any], shape: tuple[int, int, int]) -> State:
    maps = [Runs(np.array(text.split(), np.int32).tobytes(), shape[1:]) for text in stored["maps"]]
    steps = tuple(Step(*map(int, each)) for each in stored["steps"])
    for values, lengths in (runs.table for runs in maps):
        if lengths.min() < 1 or lengths.sum() != shape[1] * shape[2]:
            raise InputError(f"has a map that does not fit frames of {size_text(shape[1:])} pixels")
        if np.any(values[values >= PROPAGATED] % PROPAGATED >= len(steps)):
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
    takeovers = tuple((int(old), int(new)) for old, new in stored.get("takeovers", ()))
    return State(shape, objects, steps, int(stored["highest_label"]), takeovers=takeovers)


def _to_tracks(
    masks: list[Runs], keyframes: list[Path], reader: MaskReader, shape: tuple[int, int, int]
) -> State:
    """Return masks without edits as found objects. The keyframes of version 1.23 keep their stated pixels."""
    labels = np.unique(np.concatenate([mask.table[0] for mask in masks])).tolist()
    tracks = {label: [mask.select(label, 1) for mask in masks] for label in labels if label}
    state = State(shape).add_found(tracks)
    for idx, file in enumerate(keyframes):
        if (is_guessed := read_guessed(file)) is not None:
            shown = state.labels(idx)
            stated = shown * (reader.read(file, shown) == shown) * ~is_guessed
            for label in tracks:
                state = state.edit_object(idx, label, shown == label, stated == label, shown, takes=False)
    objects = {label: replace(own, is_propagated=True) for label, own in state.objects.items()}
    return replace(state, objects=objects)


def _restore_masks(files: list[Path], reader: MaskReader) -> list[Runs]:
    """Return the masks of a folder that has no copy of them, as far as possible without later edits.

    An edit is evident where it adds a label, or contradicts the unedited masks of both adjacent frames.
    """
    unedited = {idx: Runs.encode(reader.learn(file)) for idx, file in enumerate(files) if is_propagated(file)}
    labels, masks = [*reader.colors], dict(unedited)
    for idx in sorted(set(range(len(files))) - unedited.keys()):
        mask = reader.read(files[idx])
        if idx - 1 in unedited and idx + 1 in unedited:
            before, after = unedited[idx - 1].decode(), unedited[idx + 1].decode()
            mask = np.where(
                ndimage.binary_opening((before == after) & (before != mask), _MIN_CHANGE), before, mask
            )
        masks[idx] = Runs.encode(mask * np.isin(mask, labels) if unedited else mask)
    if changed := sorted(masks.keys() - unedited.keys()):
        text = "%s was changed, and no copy of the earlier mask exists, so the change may not propagate"
        logger.warning(text, files[changed[0]])
    return [masks[idx] for idx in range(len(files))]


def _take_in(state: State, idx: int, files: list[Path], reader: MaskReader) -> State:
    """Return the state with the changes that other programs have made in the files of a frame."""
    saved = mask = state.labels(idx)
    for file in filter(Path.exists, files):
        edited = reader.read(file, saved)
        if np.any((edited != saved) & (mask != saved) & (edited != mask)):
            raise InputError(f"{files[0]} and {file} were edited in contradictory ways; delete one of them")
        mask = np.where(edited != saved, edited, mask)
    shown = saved
    while np.any(is_wrong := shown != mask):  # An edit may reveal a hidden object.
        label = int(np.maximum(shown, mask)[is_wrong].max())
        state = state.set_mask(idx, label, mask == label)
        shown = state.labels(idx)
    return state
