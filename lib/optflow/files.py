"""Flow files that other programs write: Middlebury .flo, NumPy .npy and KITTI .png."""

import logging
import re
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property, partial
from pathlib import Path

import numpy as np
from scipy.ndimage import distance_transform_edt

from lib.files.images import check_header
from lib.files.pairing.kinds import FRAME_OR_EXTRA_WORD, words_of
from lib.files.pairing.listing import list_folders, list_visible
from lib.files.pairing.numbering import (
    counter_of,
    has_gaps,
    in_order,
    numbers_of,
    original_names,
    read_numbers,
)
from lib.files.pairing.sequences import FrameSequence, videos_of
from lib.files.pillow import read_wide_colors
from lib.files.reading import named_errors
from lib.optflow.consistency import invert_flow
from lib.pipeline.preprocessing.flow import mark_unknown
from lib.runtime.errors import InputError, size_text
from lib.runtime.notices import log_once

logger = logging.getLogger(__name__)

FLOW_SUFFIXES = (".flo", ".npy", ".png")  # If a folder holds several formats, the first one is read.

# Words that give the direction in the name of a file or folder.
_FORWARD = re.compile(r"(?<![a-z])(fwd?|forward|future)(?![a-z])")
_BACKWARD = re.compile(r"(?<![a-z])(bwd?|back|backward|inv|past)(?![a-z])")
_COMMON_WORD = re.compile("back(?!ward)|past", re.IGNORECASE)  # If all files have it, it names the video.


@dataclass(frozen=True)
class FlowFiles:
    """Flow of a video in one file per frame pair and direction, with the interface of `FlowArchive`.

    `forward[i]` holds the flow from frame i to i + 1, and `backward[i]` the flow from i + 1 to i. Without
    backward files, the backward flow is computed by inverting the forward flow. A missing file is None, and
    its flow is zero, as at the ends of the video.

    If the frames are a part of a longer video, `outer` may hold the backward flow of the first frame and the
    forward flow of the last one.
    """

    path: Path  # the folder of the forward flow
    forward: Sequence[Path | None]
    backward: Sequence[Path | None] = ()
    outer: tuple[Path | None, Path | None] = None, None

    @property
    def n_frames(self) -> int:
        return len(self.forward) + 1

    @property
    def files(self) -> list[Path]:
        return [*filter(None, (*self.forward, *self.backward, *self.outer))]

    @property
    def is_inverted(self) -> bool:
        """True if the backward flow is computed from the forward flow."""
        return not self.backward

    @cached_property
    def frame_shape(self) -> tuple[int, ...]:
        return read_flow_file(self.files[0]).shape[:2]

    def files_of(self, frame_idx: int) -> list[Path]:
        """Return the files that hold the flow of a frame."""
        pairs = slice(max(0, frame_idx - 1), frame_idx + 1)
        files = *self.forward[pairs], *self.backward[pairs], *self.own_files(frame_idx)
        return [*filter(None, dict.fromkeys(files))]

    def own_files(self, frame_idx: int) -> tuple[Path | None, Path | None]:
        """Return the files with the flow from a frame to the next frame and to the previous one."""
        forward = self.forward[frame_idx] if frame_idx < len(self.forward) else self.outer[1]
        backward = self.backward[frame_idx - 1] if frame_idx and self.backward else None
        return forward, backward if frame_idx else self.outer[0]

    def read_frame(self, frame_idx: int) -> np.ndarray:
        """Read the forward and backward flow of a frame, (H, W, 4); see `FlowArchive.read_frame`."""
        if not 0 <= frame_idx < self.n_frames:
            raise InputError(f"{self.path} covers frames 0 to {self.n_frames - 1}, not frame {frame_idx}")
        flow = np.zeros((*self.frame_shape, 4), np.float32)
        forward, backward = self.own_files(frame_idx)
        if forward:
            flow[..., :2] = self._read(forward)
        if backward:
            flow[..., 2:] = self._read(backward)
        elif frame_idx > 0 and (file := self.forward[frame_idx - 1]):
            flow[..., 2:] = invert_flow(self._read(file))
        return flow

    def _read(self, file: Path) -> np.ndarray:
        flow = read_flow_file(file)
        if flow.shape[:2] != self.frame_shape:
            first = f"{self.files[0]} is {size_text(self.frame_shape)}"
            raise InputError(f"{file} is {size_text(flow.shape)}, but {first}")
        return flow


@dataclass(frozen=True)
class FlowFolder:
    """Sorted flow files of each direction that are not yet paired with frames."""

    path: Path  # the folder of the forward flow
    forward: Sequence[Path]
    backward: Sequence[Path]

    def without_frames(self) -> FlowFiles:
        """Take the files in their order; raise `InputError` if the numbers or the counts show a gap.

        If one direction has a file more, it has one per frame. Its file that leaves the video is skipped.
        """
        n_pairs = min(len(self.forward), len(self.backward or self.forward))
        if max(len(self.forward), len(self.backward)) > n_pairs + 1:
            counts = f"{len(self.forward)} files of forward flow, but {len(self.backward)} of backward flow"
            raise InputError(f"{self.path}: found {counts}; each needs one file per frame or frame pair")
        for files in filter(None, (self.forward, self.backward)):
            numbers = counter_of(files)
            if numbers and has_gaps(numbers):
                before = files[int(np.argmax(np.diff(numbers)))]
                advice = "add it, or number the files consecutively if the frames have the same gap"
                raise InputError(f"the flow file after {before} is missing; {advice}")
        return FlowFiles(self.path, self.forward[:n_pairs], self.backward[-n_pairs:])

    @property
    def backward_start(self) -> int:
        """The frame at which the first backward flow starts, if there is a forward file for each frame."""
        if len(self.backward) != len(self.forward):
            return 1
        forward, backward = counter_of(self.forward), counter_of(self.backward)
        return int(bool(forward and backward and backward[0] > forward[0]))


def find_flow_files(
    forward: Path, backward: Path | None = None, *, video: FrameSequence | None = None
) -> FlowFolder:
    """Find the flow files of a video in a folder per direction, or in a single folder.

    In a single folder, the names of files or subfolders identify the backward flow, if there is any. If a
    folder holds the files of several videos, `video` selects its own. Raises `InputError` without any flow.
    """
    if backward is None or forward.resolve() == backward.resolve():
        subfolders = direction_folders(forward)
        if subfolders:
            return find_flow_files(*subfolders, video=video)
        files = _list_flow_files(forward)
        backward_files = [file for file in files if _BACKWARD.search(_snake_case(file.stem))]
        if len(backward_files) == len(files):
            if not _COMMON_WORD.search(files[0].stem):
                text = f"{forward} holds only backward flow, such as {files[0].name}"
                raise InputError(f"{text}; give the folder of the forward flow first")
            backward_files = []
        forward_files = sorted({*files} - {*backward_files})
    else:
        forward_files, backward_files = _list_flow_files(forward), _list_flow_files(backward)
    if video:
        forward_files, backward_files = (
            _select_files(forward_files, video),
            _select_files(backward_files, video),
        )
        if not forward_files:
            raise InputError(
                f"{forward} holds the flow of other videos, but not of {video.folder / video.pattern}"
            )
    return FlowFolder(forward, _in_order(forward_files), _in_order(backward_files))


def direction_folders(folder: Path) -> list[Path]:
    """Return the subfolders of forward and backward flow, or an empty list unless there is one of each."""
    subfolders = list_folders(folder)
    forward = [each for each in subfolders if _FORWARD.search(_snake_case(each.name))]
    backward = [each for each in subfolders if _BACKWARD.search(_snake_case(each.name))]
    return forward + backward if len(forward) == len(backward) == 1 and forward != backward else []


def holds_flow_files(folder: Path) -> bool:
    """Return True if a folder holds the flow of one video, directly or in a subfolder per direction."""
    return any(
        is_flow_file(file) for each in direction_folders(folder) or [folder] for file in list_visible(each)
    )


def read_flow_file(path: Path) -> np.ndarray:
    """Read a .flo [1]_, .npy or KITTI .png [2]_ file as (H, W, 2) float32, (dy, dx) in pixels.

    All three formats store (dx, dy). Pixels with unknown flow take the value of the nearest known pixel.
    Raises `InputError` if the file is damaged or does not hold flow.

    .. [1] Baker et al., "A Database and Evaluation Methodology for Optical Flow", IJCV 2011.
    .. [2] Geiger et al., "Are we ready for Autonomous Driving?", CVPR 2012.
    """
    readers = {".flo": _read_middlebury, ".npy": _read_array, ".png": _read_kitti}
    flow = mark_unknown(readers[path.suffix.lower()](path)[..., ::-1])
    is_unknown = np.isnan(flow[..., 0])
    if is_unknown.all():
        raise InputError(f"{path} has no pixel with valid flow")
    if is_unknown.any():
        text = "%s has no valid flow in %.1f %% of its pixels; such gaps are filled from the nearest pixel"
        log_once(logger, "sparse flow", text, path, 100 * is_unknown.mean())
        flow = flow[tuple(distance_transform_edt(is_unknown, return_distances=False, return_indices=True))]
    return np.ascontiguousarray(flow)


def _snake_case(name: str) -> str:
    """Separate the words of a name such as flowBwd."""
    return re.sub(r"(?<=[a-z])(?=[A-Z])", "_", name).lower()


def _read_middlebury(path: Path) -> np.ndarray:
    content = path.read_bytes()  # OpenCV's reader crashes on a negative width.
    width, height = np.frombuffer(content.ljust(12)[4:12], "<i4").tolist()
    if content[:4] != b"PIEH" or min(width, height) < 1 or len(content) != 12 + 8 * width * height:
        raise InputError(f"{path} is not a Middlebury .flo file, or is truncated")
    return np.frombuffer(content, "<f4", offset=12).reshape(height, width, 2)


def _read_array(path: Path) -> np.ndarray:
    with named_errors(path, "array"), path.open("rb") as file:
        stored = np.lib.format.read_array(file)
    flow = stored
    while flow.ndim > 3 and len(flow) == 1:  # Networks return a batch.
        flow = flow[0]
    if flow.ndim != 3 or 2 not in (flow.shape[0], flow.shape[2]) or flow.dtype.kind not in "fi":
        expected = "(dx, dy) of one frame pair, as floats of shape (H, W, 2) or (2, H, W)"
        raise InputError(f"{path} holds {stored.dtype} of shape {stored.shape}; expected {expected}")
    return (flow if flow.shape[2] == 2 else np.moveaxis(flow, 0, 2)).astype(np.float64)


def _read_kitti(path: Path) -> np.ndarray:
    """Read dx and dy in 64ths of a pixel with an offset of 2**15; the third channel marks valid pixels."""
    with named_errors(path, "KITTI flow file"):
        check_header(path)
        channels = read_wide_colors(path) if is_flow_file(path) else None
    if channels is None or channels.shape[2] != 3:
        advice = "a color visualization cannot be converted back to flow"
        raise InputError(f"{path} is not a 16-bit color PNG in the KITTI format, or is damaged; {advice}")
    flow = (channels[..., :2].astype(np.float32) - 2**15) / 64
    return np.where(channels[..., 2:] > 0, flow, np.float32(np.nan))


def is_flow_file(path: Path) -> bool:
    """Return True for a file in a flow format, which excludes 8-bit PNGs such as visualizations and masks."""
    if path.suffix.lower() not in FLOW_SUFFIXES or not path.is_file():
        return False
    if path.suffix.lower() != ".png":
        return True
    with path.open("rb") as file:
        return file.read(26)[24:] == bytes([16, 2])  # The header gives the bit depth and the color type, RGB.


def has_flow_layout(file: Path) -> bool:
    """Return True for a file that can be read as flow."""
    with suppress(InputError):
        return is_flow_file(file) and read_flow_file(file).size > 0
    return False


def _list_flow_files(folder: Path) -> list[Path]:
    entries = list_visible(folder)
    for suffix in FLOW_SUFFIXES:
        files = [file for file in entries if file.suffix.lower() == suffix and is_flow_file(file)]
        if files:  # TartanAir stores occlusion masks next to the flow.
            return [file for file in files if not file.stem.lower().endswith("mask")] or files
    if entries and all(entry.is_dir() for entry in entries):
        advice = "give the folder of the video's flow, or name it after the video"
        raise InputError(f"{folder} holds only folders, such as {entries[0].name}; {advice}")
    others = sorted({file.suffix.lower() for file in entries if file.suffix})
    found = f"only {', '.join(others)} files" if others else "no files"
    advice = "; 8-bit images are visualizations, not flow" if {".png", ".jpg"} & {*others} else ""
    raise InputError(f"{folder} holds {found}, but flow must be .flo, .npy or 16-bit KITTI .png{advice}")


def _select_files(files: Sequence[Path], video: FrameSequence) -> list[Path]:
    """Return the files that are named after a video, such as hall_0001.flo, or all files if none is."""
    words = partial(words_of, kinds=FRAME_OR_EXTRA_WORD)
    folder, title, stems = words(video.name), words(video.title), original_names(files)
    # An image pair has one flow, which is named after the pair: 00004_flow.flo for 00004_img*.ppm.
    if len(video.frames) <= 2 and (pair := _numbers_in(title)):
        numbers = [_numbers_in(words(stem)) for stem in stems]
        if all(len(each) == len(pair) for each in numbers) and (pair in numbers or _are_pairs(video, files)):
            return [file for file, own in zip(files, numbers, strict=True) if own == pair]
    n_numbers = len(words(original_names(video.frames)[0])) - len(title)
    if len(files) > 1 and all(
        len(each) > 1 and abs(each[-1] - each[-2]) == 1 for each in read_numbers(stems)
    ):
        n_numbers += 1  # 001_002.flo is named after both of its frames.
    names = [words(stem)[: -n_numbers or None] for stem in stems]
    own = next((name for name in (folder + title, title, folder) if name and name in names), None)
    if own is None and names and all(names):
        titles = {words(each.title) for each in videos_of(video.frames, files).values()}
        if not titles.isdisjoint(names):  # The files belong to the other videos in the folder of the frames.
            return []
    return [file for file, name in zip(files, names, strict=True) if own in (None, name)]


def _numbers_in(words: Sequence[str]) -> list[str]:
    return [word for word in words if word.isdecimal()]


def _are_pairs(video: FrameSequence, files: Sequence[Path]) -> bool:
    """Return True if a folder holds several videos, so that a file of another number is not for this one."""
    return len(set(videos_of(video.frames, files).values())) > 1


def _in_order(files: Sequence[Path]) -> list[Path]:
    """Sort the files of one direction by frame number; raise `InputError` if a number occurs twice."""
    first_of: dict[tuple[str, ...], Path] = {}
    for file in files:
        first = first_of.setdefault(numbers_of(file), file)
        if first != file:
            advice = "put bwd, bw, backward or inv in the names of backward flow, and move other files away"
            raise InputError(f"{first} and {file.name} have the same frame number; {advice}")
    return in_order(files)
