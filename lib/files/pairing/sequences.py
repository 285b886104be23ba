"""Group image files into videos, and tell their frames from the masks and depth maps next to them."""

import logging
import os
import re
from collections import defaultdict
from collections.abc import Collection, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from PIL import Image

from lib.files.pairing.kinds import (
    CHANNEL_WORD,
    DEPTH_WORD,
    FRAME_WORD,
    IMAGE_WORDS,
    LABEL_WORD,
    PARTS,
    VIDEO_SUFFIXES,
    spell,
    without_kinds,
)
from lib.files.pairing.listing import list_visible
from lib.files.pairing.numbering import in_order, mark_clock, original_names, read_numbers, split_names
from lib.runtime.errors import InputError
from lib.runtime.notices import log_once

logger = logging.getLogger(__name__)

_CAMERA = re.compile(r"(?i)(?<![a-z])(c|ch|cam|camera)_?$")  # The number after it is not a frame number.
_MAX_MASK_COLORS = 32  # Even a dark frame has more.


@dataclass(frozen=True)
class FrameSequence:
    """The frames of one video, in order; see `find_videos`."""

    folder: Path
    pattern: str  # of the file names, with * for the frame number, such as hall_*.jpg
    is_numbered: bool
    frames: list[Path] = field(compare=False)

    @property
    def name(self) -> str:
        """The name of the video's folder; see `name_video`."""
        return name_video(self.folder)

    @property
    def stem(self) -> str:
        """The pattern without its file extension."""
        return self.pattern.removesuffix(self.frames[0].suffix.lower())

    @property
    def title(self) -> str:
        """What tells the video from others in its folder, such as "hall". It is empty for frame_*.jpg."""
        return without_kinds(self.stem.replace("*", ""))


def find_videos(files: Iterable[Path]) -> list[FrameSequence]:
    """Group files into videos.

    A video consists of the files of one folder whose names differ only in the frame number or timestamp, in
    the order of these numbers. Thus hall_0001.jpg and road_0001.jpg belong to two videos, and so do
    video1_0001.jpg and video2_0001.jpg. What an annotation tool has added to a name is ignored. The files
    without any number form one video.
    """
    by_folder = defaultdict(list)
    for file in files:
        by_folder[os.path.dirname(file), file.suffix.lower()].append(file)
    videos = defaultdict(list)
    for (folder, suffix), unsorted in by_folder.items():
        siblings = in_order(unsorted)
        alike: dict[tuple[str, ...], dict[Path, list[str]]] = defaultdict(dict)  # by the texts in the names
        for file, parts in zip(siblings, split_names(siblings), strict=True):
            alike[tuple(parts[::2])][file] = parts
        for texts, names in alike.items():
            for file, pattern in zip(names, _find_patterns(list(names.values())), strict=True):
                videos[folder, pattern + suffix, len(texts) > 1].append(file)
    return [FrameSequence(Path(key[0]), *key[1:], frames) for key, frames in videos.items()]


def list_siblings(images: Collection[Path], ignored: Iterable[Path] = ()) -> list[Path]:
    """List the other files in the folders of some images that have their format, unless `ignored`."""
    suffixes = {image.suffix.lower() for image in images} - {""}
    skipped = set(map(os.path.abspath, [*images, *ignored]))
    files = (
        file for folder in dict.fromkeys(image.parent for image in images) for file in list_visible(folder)
    )
    return [
        file for file in files if file.suffix.lower() in suffixes and os.path.abspath(file) not in skipped
    ]


def list_other_images(images: Collection[Path], ignored: Iterable[Path]) -> list[Path]:
    """Return the result of `list_siblings` without masks, depth maps and other versions of the images."""
    if not (files := list_siblings(images, ignored)):
        return []
    names = {(image.parent, spell(image.stem)) for image in images}
    files = [file for file in files if (file.parent, spell(file.stem)) not in names]
    return (
        files
        if any(map(_is_named_as_map, images))
        else [file for file in files if not _is_named_as_map(file)]
    )


def videos_of(images: Collection[Path], ignored: Iterable[Path] = ()) -> dict[Path, FrameSequence]:
    """Return the video of each image, and of each file of `list_siblings`."""
    return by_frame(find_videos([*dict.fromkeys(images), *list_siblings(images, ignored)]))


def by_frame(videos: Iterable[FrameSequence]) -> dict[Path, FrameSequence]:
    """Return the video of each frame."""
    return {frame: video for video in videos for frame in video.frames}


def name_frames(video: Path, n_frames: int, every: int = 1) -> list[Path]:
    """Return paths for the frames that are read from a video file."""
    return [video.with_suffix("") / f"{idx * every:05}" for idx in range(n_frames)]


def is_in_video_file(frame: Path) -> bool:
    """Return True for a path of `name_frames`."""
    return frame.name.isdecimal() and not frame.is_file()


def name_video(folder: Path) -> str:
    """Return the name of a folder of frames, or of the folder above it if that is `images` or similar."""
    names = Path(os.path.abspath(folder)).parts[::-1]
    if not FRAME_WORD.fullmatch(names[0]):
        return names[0]
    return next(name for name in names if not FRAME_WORD.fullmatch(name) and name.lower() not in PARTS)


def list_videos(folder: Path, suffixes: tuple[str, ...]) -> list[FrameSequence]:
    """List the videos in a folder, without the masks and depth maps next to their frames.

    Raises `InputError` if no file has one of `suffixes`, or if the frames differ in them.
    """
    files = [file for file in list_visible(folder) if file.suffix.lower() in suffixes and file.is_file()]
    videos = find_videos(files)
    if len(videos) > 1:
        videos = _select_frames(videos)
    if n_skipped := len(files) - sum(len(video.frames) for video in videos):
        text = "%s: skipped %d masks, depth maps or other files next to the frames %s"
        log_once(logger, folder, text, folder, n_skipped, videos[0].pattern)
    present = sorted({Path(video.pattern).suffix for video in videos})
    if len(present) != 1:
        found = f"{folder} contains {' and '.join(present) or 'no'} files"
        advice = f"expected frames in one of the formats {', '.join(suffixes)}"
        inner = [
            each for each in list_visible(folder) if each.is_dir() or each.suffix.lower() in VIDEO_SUFFIXES
        ]
        if inner and not present:
            advice += f"; if it holds several videos, start a separate run for each, such as {min(inner)}"
        raise InputError(f"{found}; {advice}")
    return videos


def list_in_order(folder: Path, suffixes: tuple[str, ...]) -> list[Path]:
    """List the frames of a folder that is given as one video; see `list_videos`.

    Raises `InputError` if it holds several videos.
    """
    videos = list_videos(folder, suffixes)
    # If no two names are alike, as in 000_start.png and 001_turn.png, only their order counts.
    if len(videos) > 1 and any(len(video.frames) > 1 for video in videos):
        text = f"{folder} holds several videos, such as {videos[0].pattern} and {videos[1].pattern}"
        raise InputError(f"{text}; give each video its own folder, or number all frames in one series")
    return in_order(frame for video in videos for frame in video.frames)


def _find_patterns(names: Sequence[Sequence[str]]) -> list[str]:
    """Return the pattern of each name of `split_names`. The names differ only in their numbers."""
    first, columns = names[0], range(1, len(names[0]), 2)
    if not columns:
        return ["*"] * len(names)

    def mark(*marked: int) -> list[str]:
        return ["".join("*" if idx in marked else part for idx, part in enumerate(name)) for name in names]

    varying = [idx for idx in columns if len({name[idx] for name in names}) > 1]
    patterns = mark(max(varying or columns, key=lambda idx: (not _CAMERA.search(first[idx - 1]), idx)))
    clocked = mark_clock(mark()) if len(varying) > 1 else None
    # If the frame number follows the clock, as in 20240102_t010, the clock is a title.
    is_last = clocked and patterns[0].endswith(clocked[0].rpartition("*")[2])
    if clocked and is_last and len(set(clocked)) < len(set(patterns)):
        patterns = clocked
    # If another number changes with nearly every frame too, such as a time, it does not name a video.
    return patterns if 3 * len(set(patterns)) <= 2 * len(names) or not varying else mark(*varying)


def _select_frames(sequences: Sequence[FrameSequence]) -> list[FrameSequence]:
    """Return the sequence that looks most like frames, followed by those that do not merely accompany it."""
    stems = {each.stem for each in sequences if each.is_numbered}
    ranks = {each: _rank_as_frames(each, stems) for each in sequences}
    numbers = {each: set().union(*read_numbers(original_names(each.frames))) for each in sequences}
    best, *others = sorted(sequences, key=lambda each: (ranks[each], each.pattern.endswith(".png")))
    videos = [best]
    for each in others:
        is_named = any(
            kind.search(each.stem) and not kind.search(best.stem) for kind in (LABEL_WORD, CHANNEL_WORD)
        )
        is_extension = each.stem.startswith(tuple(video.stem for video in videos))
        is_parallel = bool(numbers[each] & numbers[best]) and ranks[each][1:] > ranks[best][1:]
        is_stray = best.is_numbered and not each.is_numbered
        if not (is_named or is_extension or is_parallel or is_stray):
            videos.append(each)
    return videos


def _rank_as_frames(sequence: FrameSequence, stems: Collection[str]) -> tuple[bool, ...]:
    """Return the signs that a sequence does not hold the frames, starting with the strongest."""
    stem, n_bands, is_flat = sequence.stem, 3, False
    # Pillow raises many kinds of errors. A damaged file is reported when it is segmented.
    with suppress(Exception), Image.open(sequence.frames[len(sequence.frames) // 2]) as image:
        n_bands = len(image.getbands())
        is_flat = image.convert("F" if n_bands == 1 else "RGB").getcolors(_MAX_MASK_COLORS) is not None
    return (
        len(sequence.frames) == 1 or not sequence.is_numbered,
        _is_named_as_map(sequence.frames[0]),
        is_flat,
        bool(LABEL_WORD.search(stem) or CHANNEL_WORD.search(stem)),
        not FRAME_WORD.search(stem) and not any(word in stem.lower() for word in IMAGE_WORDS),
        any(stem[:end] in stems for end in range(len(stem))),
        n_bands == 1,
    )


def _is_named_as_map(file: Path) -> bool:
    """Return True for the name of a depth map or a label map. Words such as `segment` occur in titles too."""
    return bool(DEPTH_WORD.search(file.stem) or (LABEL_WORD.search(file.stem) and file.suffix == ".png"))
