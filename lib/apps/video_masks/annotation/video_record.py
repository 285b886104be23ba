"""Recognize the video that a folder of masks belongs to, although decoders differ in their last bits."""

import base64
import json
import math
import zlib
from pathlib import Path
from typing import Any

import numpy as np
from PIL import Image

from lib.files.marks import KEYFRAME, has_mark, is_propagated
from lib.files.pairing.listing import list_visible
from lib.files.pairing.sequences import name_frames
from lib.files.reading import named_errors
from lib.files.videos import Video, open_video, select_frames
from lib.runtime.errors import InputError

RECORD = "video.json"  # describes the video that the folder belongs to
EDITS = "annotation.json"  # holds what `VideoAnnotation.load` cannot read from the masks
VERSION = 1  # of the format of both files

_N_THUMBNAILS, _THUMBNAIL_SIZE = 8, (16, 16)
_MAX_DIFFERENCE = 4  # 8-bit levels, in any pixel of a thumbnail
_MAX_OVERLAY_DIFFERENCE = 10  # Compression moves the colors of an overlay.
_N_PERIODS, _N_CELLS = 4, 96  # parts of the video, and cells along the longer side of a frame
# Compression changes many cells, and another object only a few. A cell may differ by this many 8-bit levels,
# plus this multiple of the 95th percentile of all differences.
_MAX_CELL_DIFFERENCE, _NOISE_FACTOR = 3, 5


class Fingerprint:
    """Thumbnails of some frames, and the extreme colors of small cells in each period of a video.

    The thumbnails tell scenes apart. The extremes cover all frames, and reveal a small object that two clips
    of a fixed camera do not share.
    """

    def __init__(self, n_frames: int) -> None:
        self._n_frames, self._sampled = n_frames, _sample_frames(n_frames)
        self._n_added, self._shape = 0, [0, 0]
        self._thumbnails: list[np.ndarray] = []
        self._extremes: dict[int, tuple[np.ndarray, np.ndarray]] = {}  # by period

    def add(self, image_rgb: np.ndarray) -> None:
        """Add the next frame, (H, W, 3) uint8."""
        if self._n_added in self._sampled:
            self._thumbnails.append(_to_thumbnail(image_rgb))
        self._shape = list(image_rgb.shape[:2])
        cells = np.asarray(Image.fromarray(image_rgb).reduce(math.ceil(max(self._shape) / _N_CELLS)))
        period = self._n_added * _N_PERIODS // self._n_frames
        lowest, highest = self._extremes.get(period, (cells, cells))
        self._extremes[period] = np.minimum(lowest, cells), np.maximum(highest, cells)
        self._n_added += 1

    def to_json(self) -> dict[str, Any]:
        """Return the entries of `RECORD`."""
        return {
            "shape": [self._n_frames, *self._shape],
            "thumbnails": [each.tobytes().hex() for each in self._thumbnails],
            "extremes": pack_bytes(np.array([*self._extremes.values()]).tobytes()),
        }

    def matches(self, record: dict[str, Any]) -> bool:
        """Return True if a record of the same shape describes these frames."""
        thumbnails = bytes.fromhex("".join(record["thumbnails"]))
        if _subtract(np.array(self._thumbnails), thumbnails).max() > _MAX_DIFFERENCE:
            return False
        if "extremes" not in record:  # version 2.0
            return True
        differences = _subtract(np.array([*self._extremes.values()]), unpack_bytes(record["extremes"]))
        limit = _MAX_CELL_DIFFERENCE + _NOISE_FACTOR * np.percentile(differences, 95)
        return bool(differences.max() <= limit)


def pack_bytes(content: bytes) -> str:
    """Return bytes as a compressed text for JSON."""
    return base64.b64encode(zlib.compress(content)).decode()


def unpack_bytes(text: str) -> bytes:
    """Return the bytes of `pack_bytes`."""
    return zlib.decompress(base64.b64decode(text))


def name_masks(folder: Path, video: Video) -> list[Path]:
    """Return the mask file of each frame."""
    frames = video.files or name_frames(Path("video"), video.first_number + len(video))[video.first_number :]
    return [folder / f"{frame.stem}.png" for frame in frames]


def list_other_masks(folder: Path, video: Video) -> list[Path]:
    """Return the unedited masks and keyframes of a folder that belong to no frame of a video."""
    names = {file.name for file in name_masks(folder, video)}
    others = (file for file in _list_masks(folder) if file.name not in names)
    return [file for file in others if is_propagated(file) or has_mark(file, KEYFRAME)]


def read_json(file: Path) -> dict[str, Any]:
    """Return the content of `RECORD` or `EDITS`. Raises `InputError` if a later release has written it."""
    with named_errors(file, "record of a video"):
        content = json.loads(file.read_bytes())
        if content["version"] > VERSION:
            raise InputError(f"has the format version {content['version']}; upgrade this program to open it")
    return content


def check_video(folder: Path, video: Video, whole: Video, *, may_grow: bool = False) -> None:
    """Raise `InputError` unless a folder has no masks, or those of `video`, which is a range of `whole`.

    If the range `may_grow`, the folder may also hold only a part of it.
    """
    if not _list_masks(folder) and not (folder / EDITS).exists():
        return
    saved = _find_recorded(folder / RECORD, whole) if (folder / RECORD).exists() else video
    is_same = saved is not None and not list_other_masks(folder, saved)
    if saved is None or not is_same or not ((folder / RECORD).exists() or _fits_results(folder, video)):
        raise InputError(f"{folder} holds the masks of another video")
    (first, last), (start, end) = ((v.first_number, v.first_number + len(v) - 1) for v in (saved, video))
    if (first, last) != (start, end) and not (may_grow and start <= first and last <= end):
        text = f"{folder} holds the masks of the frames {first} to {last}"
        raise InputError(f"{text}, but `first` and `last` select the frames {start} to {end}")


def _list_masks(folder: Path) -> list[Path]:
    return [*list_visible(folder / "masks", "*.png"), *list_visible(folder / "keyframes", "*.png")]


def _find_recorded(file: Path, whole: Video) -> Video | None:
    """Return the range of a video that a record describes, or None if it describes another video."""
    record = read_json(file)
    with named_errors(file, "record of a video"):
        options, shape = record.get("options", {}), record["shape"]
        if options.get("first", 0) >= len(whole):
            return None
        saved = select_frames(whole, options.get("first", 0), options.get("last"))
    if shape != [len(saved), *next(saved.read_raw()).shape]:
        return None
    fingerprint = Fingerprint(len(saved))
    for frame in saved.read():
        fingerprint.add(frame)
    with named_errors(file, "record of a video"):
        return saved if fingerprint.matches(record) else None


def _fits_results(folder: Path, video: Video) -> bool:
    """Compare a video with a folder of version 1.23, which has no record, by its masks and overlay."""
    masks, overlay = name_masks(folder / "masks", video), folder / "overlay.mp4"
    own = {idx: file for idx, file in enumerate(masks) if is_propagated(file)}
    if own and Image.open(own[min(own)]).size[::-1] != next(video.read_raw()).shape:
        return False
    if not own or not overlay.exists():
        return True
    shown, sampled = open_video(overlay), _sample_frames(len(video))
    if len(shown) != len(video):
        return False
    for idx, (frame, drawn) in enumerate(zip(video.read(), shown.read(), strict=True)):
        if idx in sampled and idx in own:
            inside = np.s_[: drawn.shape[0], : drawn.shape[1]]  # An odd side has lost a pixel.
            is_object = np.atleast_3d(np.asarray(Image.open(own[idx])))[inside].any(axis=2, keepdims=True)
            expected = _to_thumbnail(np.where(is_object, drawn, frame[inside]))
            if _subtract(expected, _to_thumbnail(drawn).tobytes()).max() > _MAX_OVERLAY_DIFFERENCE:
                return False
    return True


def _sample_frames(n_frames: int) -> list[int]:
    return np.unique(np.linspace(0, n_frames - 1, _N_THUMBNAILS).round()).astype(int).tolist()


def _to_thumbnail(image_rgb: np.ndarray) -> np.ndarray:
    return np.asarray(Image.fromarray(image_rgb).resize(_THUMBNAIL_SIZE, Image.Resampling.BOX))


def _subtract(pixels: np.ndarray, stored: bytes) -> np.ndarray:
    """Return the absolute differences between 8-bit values."""
    return np.abs(pixels.ravel().astype(int) - np.frombuffer(stored, np.uint8))
