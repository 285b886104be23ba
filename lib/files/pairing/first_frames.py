"""Give the first frame of a video the labels that are named like the video, such as sample7.png."""

import re
import shlex
from collections import defaultdict
from collections.abc import Collection, Sequence
from dataclasses import replace
from glob import escape
from os.path import basename, dirname, join
from pathlib import Path

from lib.files.pairing.candidates import CandidateFile, folder_of
from lib.files.pairing.kinds import FRAME_WORD, Words, spell, words_of
from lib.files.pairing.listing import NAME, list_visible
from lib.files.pairing.numbering import in_order
from lib.files.pairing.sequences import is_in_video_file, name_video
from lib.runtime.errors import InputError


def name_first_frames(frames: Collection[Path], candidates: Sequence[CandidateFile]) -> list[CandidateFile]:
    """Return the candidates, of which those that are named like a video now name its first frame.

    If sample7.png is such a file, sample8.png next to it belongs to another video, and is skipped. Raises
    `InputError` if a name has two readings.
    """
    by_folder, videos = defaultdict(list), defaultdict(list)
    for frame in frames:
        by_folder[folder_of(frame)].append(frame)
    for folder, own in by_folder.items():
        videos[spell(name_video(Path(folder)))].append(own)
    first_frames: dict[CandidateFile, Path] = {}
    for candidate in candidates:
        words = spell(basename(candidate.name))
        starts = (words[:length] for length in range(len(words), 0, -1))
        title = next((start for start in starts if len(videos.get(start, ())) == 1), None)
        if title is None:
            continue
        (own,) = videos[title]
        if _has_no_frame_number(candidate, title, own):
            first_frames[candidate] = in_order(own)[0]
        elif len(by_folder) == 1 and not candidate.image_paths:
            _reject_numbered_objects(candidate.file, title, own)
    forms = {
        candidate: (dirname(candidate.name), _without_numbers(basename(candidate.name)))
        for candidate in candidates
    }
    of_videos = {forms[candidate] for candidate in first_frames}
    renamed = []
    for candidate in candidates:
        if first := first_frames.get(candidate):
            renamed.append(replace(candidate, image_paths=[join(folder_of(first), first.stem)]))
        elif forms[candidate] not in of_videos:
            renamed.append(candidate)
    return renamed


def _has_no_frame_number(candidate: CandidateFile, title: Words, frames: Sequence[Path]) -> bool:
    """Return True if a name that starts with the `title` of a video names none of its frames."""
    words = spell(basename(candidate.name))
    if "".join(title).isdecimal() or spell(frames[0].stem)[:-1] == title[:-1] != ():
        return words == title and _numbers_a_video(candidate, frames)
    if not all(map(str.isalpha, words[len(title) :])):
        return False
    names = filter(None, (spell(frame.stem) for frame in frames))  # These may lack numbers too.
    return not any(words[: len(name)] == name for name in names)


def _numbers_a_video(candidate: CandidateFile, frames: Sequence[Path]) -> bool:
    """Return True if 7.png names the video 7, and not its frame 7, because all files like it name videos."""
    name, video = basename(candidate.name), Path(folder_of(frames[0]))
    if not name.startswith(video.name) or video.name in candidate.file.parent.parts[-2:]:
        return False
    ending = name.removeprefix(video.name)
    of_videos = {name} | {path.stem + ending for path in list_visible(video.parent)}
    stems = {file.stem for file in list_visible(candidate.file.parent, f"*{escape(candidate.file.suffix)}")}
    if any(_without_numbers(stem) == _without_numbers(name) for stem in stems - of_videos):
        return False
    is_frame = video.name in {frame.stem for frame in frames[1:]}
    if is_frame and is_in_video_file(frames[0]):
        text = f"{candidate.file} is named like its video, and like one of its frames"
        raise InputError(f"{text}; rename it to {frames[0].stem}.png, or to frame_{video.name}.png")
    return not is_frame


def _reject_numbered_objects(file: Path, title: Words, frames: Sequence[Path]) -> None:
    """Raise `InputError` for clip_1.png and clip_2.png, which may be two frames or two objects."""
    if (
        "".join(title).isdecimal()
        or spell(file.stem) == title
        or spell(frames[0].stem)[: len(title)] == title
    ):
        return  # The frames are named in the same way.
    found = re.fullmatch(r"(.*\D)([1-9])(\D*)", file.stem)
    if not found or FRAME_WORD.search(found[1].removeprefix(name_video(frames[0].parent))):
        return
    start, number, end = found.groups()
    files = list_visible(file.parent, f"{escape(start)}[0-9]*{escape(end + file.suffix)}")
    numbers = {each.stem.removeprefix(start).removesuffix(end) for each in files}
    is_counted = numbers - {"0"} == set("123456789"[: len(numbers - {"0"})])
    first = in_order(frames)[0].stem
    if is_counted and len(numbers) < len(frames) - 1 and numbers != set(words_of(first)[-1:]):
        pattern = shlex.quote(str(file.with_stem(start + NAME + end)))
        raise InputError(
            f"the {number} in {file} may count frames or objects; for frames, give the pattern {pattern}; "
            f"for objects of the first frame, rename the files as in {first}_{number}{file.suffix}"
        )


def _without_numbers(name: str) -> str:
    return re.sub(r"\d+", "0", name)
