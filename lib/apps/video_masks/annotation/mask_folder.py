"""The folder with the results of one video: its masks, keyframes, overlay and table."""

import json
from collections.abc import Collection, Container, Iterable, Mapping
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import torch
from PIL import Image
from PIL.PngImagePlugin import PngInfo

from lib.apps.object_tables import OBJECT_COLUMNS, measure_objects
from lib.apps.video_masks.annotation.mask_reader import to_colors
from lib.apps.video_masks.annotation.runs import Runs
from lib.apps.video_masks.annotation.video_record import (
    EDITS,
    RECORD,
    VERSION,
    Fingerprint,
    check_video,
    list_other_masks,
    name_masks,
    pack_bytes,
)
from lib.apps.video_masks.propagation.keyframe_files import AnnotatedFrames
from lib.files.atomic import name_failed_write, remove_leftovers
from lib.files.ground_truth.label_maps import VOC_VOID
from lib.files.marks import PROPAGATED, mark_keyframe, mark_mask
from lib.files.protection import Output, Stage, check_outputs, replace_together
from lib.files.videos import NEEDS_AV, Video
from lib.outputs.drawing import draw_masks
from lib.outputs.spreadsheets import open_table
from lib.outputs.video_writing import encode_video
from lib.runtime.defaults import VOID
from lib.runtime.errors import InputError, need
from lib.runtime.signals import stop_flag
from lib.runtime.threads import count_threads, worker_threads

_MASKS, _MANUAL_WORK = "masks", "manual work"  # the kinds of the results; see `Output`


class Keyframe(NamedTuple):
    """An edited frame, as it is saved."""

    mask: np.ndarray  # (H, W)
    is_guessed: np.ndarray  # (H, W), bool: the label comes from a propagation


class MaskFolder:
    """The results of a video in a folder. Create it before any work, because it checks the outputs.

    `video` may be a range of the `whole` video. `inputs` are the other files that the run reads. Keyframes
    and edits are manual work, so they are replaced only if the caller `continues` that work. See `Output`
    for `known` and `overwrite`.

    Raises `InputError` if the folder belongs to another video, or if a file in it must not be replaced.
    """

    def __init__(
        self,
        folder: Path,
        video: Video,
        inputs: Collection[Path] = (),
        *,
        whole: Video | None = None,
        continues: bool = False,
        known: Container[int] = (),
        overwrite: bool = False,
    ) -> None:
        need("av", NEEDS_AV)
        self.folder, self.video, whole = folder, video, whole or video
        self.masks = name_masks(folder / "masks", video)
        self.overlay, self.table = folder / "overlay.mp4", folder / "objects.csv"

        result = partial(Output, parameter="out_dir", overwrite=overwrite, kind=_MASKS, known=known)
        manual = partial(result, kind=_MANUAL_WORK, trusts_seal=continues)
        read = {file.resolve() for file in inputs}
        keyframes = enumerate(name_masks(folder / "keyframes", video))
        self._keyframes = {idx: manual(file) for idx, file in keyframes if file.resolve() not in read}
        self._edits = manual(folder / EDITS)
        self._outputs = [
            *map(result, [*self.masks, self.overlay, self.table, folder / RECORD]),
            *self._keyframes.values(),
            self._edits,
        ]
        self._others: list[Path] = []  # the masks of another video or range, which must not join the new ones
        if overwrite:
            self._others = [file for file in list_other_masks(folder, video) if file.resolve() not in read]
        else:
            try:
                check_video(folder, video, whole, may_grow=True)
            except InputError as error:
                advice = "choose another `out_dir`, or set `overwrite` to replace its files"
                raise InputError(f"{error}; {advice}") from error
        check_outputs(self._outputs, [*filter(None, [whole.path]), *whole.files, *inputs])

    def write(
        self,
        results: Iterable[tuple[np.ndarray, np.ndarray]],
        stored: AnnotatedFrames,
        keyframes: Iterable[tuple[int, Keyframe]] = (),
        *,
        edits: Mapping[str, Any] | None = None,
        options: Mapping[str, Any] | None = None,
    ) -> None:
        """Replace all earlier results, or none if this raises. Only a few frames are in memory at a time.

        `results` yields each frame (H, W, 3) with its mask (H, W), which is saved in the format `stored`.
        `edits` is the content of `EDITS`, and the record keeps the `options` with which the masks were made.
        """
        stale = dict(self._keyframes)
        for subfolder in ("masks", "keyframes"):
            remove_leftovers(self.folder / subfolder)
        with replace_together(self._outputs) as stage:
            for idx, keyframe in keyframes:
                image = stored.to_image(keyframe.mask)
                marks = mark_keyframe(image, keyframe.is_guessed)
                _write_png(image, marks, stale.pop(idx).path, stage)
            record = self._write_frames(results, stored, stage)
            if edits is not None:  # They hold the masks too.
                del record["masks"]
            _write_json(record | {"options": options or {}}, self.folder / RECORD, stage)
            if edits is not None:
                _write_json(edits, self._edits.path, stage)
        for output in [*stale.values(), self._edits] if edits is None else stale.values():
            if not output.is_protected:
                output.path.unlink(missing_ok=True)
        for file in self._others:
            file.unlink(missing_ok=True)

    def _write_frames(
        self, results: Iterable[tuple[np.ndarray, np.ndarray]], stored: AnnotatedFrames, stage: Stage
    ) -> dict[str, Any]:
        """Write the masks, the overlay and the table, and return the record of the video.

        The record has a copy of each mask and the color of each label, from which `load` tells what an editor
        has changed.
        """
        video, shape = self.video, next(self.video.read_raw()).shape
        fingerprint, copies, labels = Fingerprint(len(video)), len(video) * [""], {0}

        def write_mask(
            item: tuple[int, tuple[np.ndarray, np.ndarray]],
        ) -> tuple[np.ndarray, np.ndarray, list[dict]]:
            idx, (image_rgb, mask) = item
            image = stored.to_image(mask)
            _write_png(image, mark_mask(image, PROPAGATED), self.masks[idx], stage)
            runs = Runs.encode(np.where(mask == VOID, stored.fill, mask))
            copies[idx] = pack_bytes(runs.data)
            labels.update(np.unique(runs.table[0]).tolist())
            time = None if video.stated_times is None else round(float(video.stated_times[idx]), 6)
            frame = {"frame": video.first_number + idx, "time": time, "mask": self.masks[idx].name}
            return image_rgb, draw_masks(image_rgb, mask), [frame | row for row in measure_objects(mask)]

        with (
            stage(self.overlay) as overlay,
            encode_video(overlay, shape, video) as append,
            stage(self.table) as table,
            open_table(table, ["frame", "time", *OBJECT_COLUMNS, "mask"]) as write_rows,
            worker_threads(count_threads(torch.device("cpu"), shape[0] * shape[1])) as mapper,
        ):
            for image_rgb, drawn, rows in mapper(write_mask, zip(range(len(video)), results, strict=True)):
                fingerprint.add(image_rgb)
                write_rows(rows)
                with name_failed_write(self.overlay):
                    append(drawn)
                stop_flag.raise_if_set()
        colors = to_colors(stored.to_image(np.array([sorted(labels)])))[0].tolist()
        by_label = dict(zip(sorted(labels), colors, strict=True))
        return {"name": video.name, **fingerprint.to_json(), "colors": by_label, "masks": copies}


def choose_format(highest_label: int) -> AnnotatedFrames:
    """Return the format of masks whose labels no annotation has determined. In a palette, 255 is void."""
    return AnnotatedFrames({}, "P" if highest_label < VOC_VOID else "I;16", fill=0)


def _write_png(image: Image.Image, marks: PngInfo, file: Path, stage: Stage) -> None:
    with stage(file) as to:
        image.save(to, "PNG", pnginfo=marks)


def _write_json(content: Mapping[str, Any], file: Path, stage: Stage) -> None:
    with stage(file) as to:
        to.write_text(json.dumps({"version": VERSION, **content}, indent=1), encoding="utf-8")
