"""The folder with the results of one video: its masks, keyframes, overlay and table."""

import json
from collections.abc import Collection, Iterable, Mapping
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import torch
from PIL import Image
from PIL.PngImagePlugin import PngInfo

from lib.files.atomic import name_failed_write
from lib.files.ground_truth.label_maps import VOC_VOID
from lib.files.marks import KEYFRAME, PROPAGATED, has_mark, is_propagated, mark_keyframe, mark_mask
from lib.files.own_files import is_unedited, is_unedited_table
from lib.files.pairing.listing import list_visible
from lib.files.pairing.sequences import name_frames
from lib.files.protection import Output, Stage, check_outputs, is_any_file, replace_together
from lib.files.reading import named_errors
from lib.files.videos import NEEDS_AV, Video, open_video
from lib.outputs.drawing import draw_masks
from lib.outputs.spreadsheets import open_table
from lib.outputs.tables import OBJECT_COLUMNS, measure_objects
from lib.outputs.video_writing import encode_video
from lib.runtime.errors import InputError, need
from lib.runtime.signals import stop_flag
from lib.runtime.threads import count_threads, worker_threads
from lib.video.propagation.keyframe_files import AnnotatedFrames

RECORD = "video.json"  # describes the video that the folder belongs to
EDITS = "annotation.json"  # holds what `VideoAnnotation.load` cannot read from the masks
_VERSION = 1  # of the format of both files

# A video is recognized by thumbnails of some frames, because decoders differ in their last bits.
_N_THUMBNAILS, _THUMBNAIL_SIZE = 8, (16, 16)
_MAX_DIFFERENCE = 4  # 8-bit levels, in any pixel of a thumbnail
_MAX_OVERLAY_DIFFERENCE = 10  # Compression moves the colors of an overlay.


class Keyframe(NamedTuple):
    """An edited frame, as it is saved."""

    mask: np.ndarray  # (H, W)
    is_guessed: np.ndarray  # (H, W), bool: the label comes from a propagation


class MaskFolder:
    """The results of a video in a folder. Create it before any work, because it checks the outputs.

    `inputs` are the other files that the run reads. Keyframes and edits are manual work, so they are
    replaced only if the caller `continues` that work.

    Raises `InputError` if the folder belongs to another video, or if a file in it must not be replaced.
    """

    def __init__(
        self, folder: Path, video: Video, inputs: Collection[Path] = (), *, continues: bool = False
    ) -> None:
        need("av", NEEDS_AV)
        self.folder, self.video = folder, video
        self.masks = name_masks(folder / "masks", video)
        self.overlay, self.table = folder / "overlay.mp4", folder / "objects.csv"

        read = {file.resolve() for file in inputs}
        self._keyframes = {
            idx: Output(file, "out_dir", lambda file: continues and has_mark(file, KEYFRAME))
            for idx, file in enumerate(name_masks(folder / "keyframes", video))
            if file.resolve() not in read
        }
        self._edits = Output(folder / EDITS, "out_dir", lambda file: continues and is_unedited(file))
        self._outputs = [
            *(Output(file, "out_dir", is_propagated) for file in self.masks),
            *self._keyframes.values(),
            self._edits,
            Output(self.overlay, "out_dir"),
            Output(self.table, "out_dir", partial(is_unedited_table, first_column="frame")),
            Output(folder / RECORD, "out_dir", is_any_file),  # `is_same_video` reads it.
        ]
        if not is_same_video(folder, video):
            raise InputError(f"{folder} holds the masks of another video; choose another `out_dir`")
        check_outputs(self._outputs, [*filter(None, [video.path]), *video.files, *inputs])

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
        with replace_together(self._outputs) as stage:
            for idx, keyframe in keyframes:
                image = stored.to_image(keyframe.mask)
                marks = mark_keyframe(image, keyframe.is_guessed)
                _write_png(image, marks, stale.pop(idx).path, stage)
            record = self._write_frames(results, stored, stage)
            _write_json(record | {"options": options or {}}, self.folder / RECORD, stage)
            if edits is not None:
                _write_json(edits, self._edits.path, stage)
        for output in [*stale.values(), self._edits] if edits is None else stale.values():
            if not output.is_protected:
                output.path.unlink(missing_ok=True)

    def _write_frames(
        self, results: Iterable[tuple[np.ndarray, np.ndarray]], stored: AnnotatedFrames, stage: Stage
    ) -> dict[str, Any]:
        """Write the masks, the overlay and the table, and return the record of the video."""
        video, shape = self.video, next(self.video.read_raw()).shape
        thumbnails = dict.fromkeys(_sample_frames(video), "")

        def write_mask(item: tuple[int, tuple[np.ndarray, np.ndarray]]) -> tuple[np.ndarray, list[dict]]:
            idx, (image_rgb, mask) = item
            image = stored.to_image(mask)
            _write_png(image, mark_mask(image, PROPAGATED), self.masks[idx], stage)
            if idx in thumbnails:
                thumbnails[idx] = _to_thumbnail(image_rgb).tobytes().hex()
            time = None if video.stated_times is None else round(float(video.stated_times[idx]), 6)
            frame = {"frame": video.first_number + idx, "time": time, "mask": self.masks[idx].name}
            return draw_masks(image_rgb, mask), [frame | row for row in measure_objects(mask)]

        with (
            stage(self.overlay) as overlay,
            encode_video(overlay, shape, video) as append,
            stage(self.table) as table,
            open_table(table, ["frame", "time", *OBJECT_COLUMNS, "mask"]) as write_rows,
            worker_threads(count_threads(torch.device("cpu"), shape[0] * shape[1])) as mapper,
        ):
            for drawn, rows in mapper(write_mask, zip(range(len(video)), results, strict=True)):
                write_rows(rows)
                with name_failed_write(self.overlay):
                    append(drawn)
                stop_flag.raise_if_set()
        return {"name": video.name, "shape": [len(video), *shape], "thumbnails": list(thumbnails.values())}


def choose_format(highest_label: int) -> AnnotatedFrames:
    """Return the format of masks whose labels no annotation has determined. In a palette, 255 is void."""
    return AnnotatedFrames({}, "P" if highest_label < VOC_VOID else "I;16", fill=0)


def name_masks(folder: Path, video: Video) -> list[Path]:
    """Return the mask file of each frame."""
    frames = video.files or name_frames(Path("video"), video.first_number + len(video))[video.first_number :]
    return [folder / f"{frame.stem}.png" for frame in frames]


def read_json(file: Path) -> dict[str, Any]:
    """Return the content of `RECORD` or `EDITS`. Raises `InputError` if a later release has written it."""
    with named_errors(file, "record of a video"):
        content = json.loads(file.read_bytes())
        if content["version"] > _VERSION:
            raise InputError(f"has the format version {content['version']}; upgrade this program to open it")
    return content


def is_same_video(folder: Path, video: Video) -> bool:
    """Return False if a folder holds the results of another video."""
    masks = name_masks(folder / "masks", video)
    names, found = {file.name for file in masks}, list_visible(folder / "masks", "*.png")
    found = [*found, *list_visible(folder / "keyframes", "*.png")]
    if not found and not (folder / RECORD).exists():
        return True
    others = (file for file in found if file.name not in names)
    if any(is_propagated(file) or has_mark(file, KEYFRAME) for file in others):
        return False
    if (folder / RECORD).exists():
        return _fits_record(folder / RECORD, video) or not (found or (folder / EDITS).exists())
    return _fits_results(masks, folder / "overlay.mp4", video)


def _fits_record(file: Path, video: Video) -> bool:
    with named_errors(file, "record of a video"):
        record = read_json(file)
        shape, thumbnails = record["shape"], [bytes.fromhex(each) for each in record["thumbnails"]]
    if shape != [len(video), *next(video.read_raw()).shape]:
        return False
    sampled = _sample_frames(video)
    frames = (frame for idx, frame in enumerate(video.read()) if idx in sampled)
    return all(
        _difference(_to_thumbnail(frame).ravel(), np.frombuffer(thumbnail, np.uint8)) <= _MAX_DIFFERENCE
        for frame, thumbnail in zip(frames, thumbnails, strict=True)
    )


def _fits_results(masks: list[Path], overlay: Path, video: Video) -> bool:
    """Compare a video with a folder of version 1.23, which has no record, by its masks and overlay."""
    own = {idx: file for idx, file in enumerate(masks) if is_propagated(file)}
    if own and Image.open(own[min(own)]).size[::-1] != next(video.read_raw()).shape:
        return False
    if not own or not overlay.exists():
        return True
    shown, sampled = open_video(overlay), _sample_frames(video)
    if len(shown) != len(video):
        return False
    for idx, (frame, drawn) in enumerate(zip(video.read(), shown.read(), strict=True)):
        if idx in sampled and idx in own:
            inside = np.s_[: drawn.shape[0], : drawn.shape[1]]  # An odd side has lost a pixel.
            is_object = np.atleast_3d(np.asarray(Image.open(own[idx])))[inside].any(axis=2, keepdims=True)
            expected = np.where(is_object, drawn, frame[inside])
            if _difference(_to_thumbnail(expected), _to_thumbnail(drawn)) > _MAX_OVERLAY_DIFFERENCE:
                return False
    return True


def _sample_frames(video: Video) -> list[int]:
    return np.unique(np.linspace(0, len(video) - 1, _N_THUMBNAILS).round()).astype(int).tolist()


def _to_thumbnail(image_rgb: np.ndarray) -> np.ndarray:
    return np.asarray(Image.fromarray(image_rgb).resize(_THUMBNAIL_SIZE, Image.Resampling.BOX))


def _difference(first: np.ndarray, second: np.ndarray) -> int:
    return int(np.abs(first.astype(int) - second).max())


def _write_png(image: Image.Image, marks: PngInfo, file: Path, stage: Stage) -> None:
    with stage(file) as to:
        image.save(to, "PNG", pnginfo=marks)


def _write_json(content: Mapping[str, Any], file: Path, stage: Stage) -> None:
    with stage(file) as to:
        to.write_text(json.dumps({"version": _VERSION, **content}, indent=1), encoding="utf-8")
