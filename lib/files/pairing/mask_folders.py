"""Tell from their paths whether several folders of masks hold the objects of a video, or other videos."""

import logging
import re
from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping
from pathlib import Path

from lib.files.pairing.candidates import CandidateFile, folder_of
from lib.files.pairing.kinds import VIDEO_SUFFIXES, VIDEO_WORD, spell, without_kinds, words_of
from lib.files.pairing.listing import list_visible
from lib.files.pairing.rule import Match
from lib.files.pairing.scenes import count_shared, diverging_folders, keep_best
from lib.runtime.errors import InputError

logger = logging.getLogger(__name__)

CORRECTION_WORD = re.compile(r"(?i)(?<![a-z])(correct|edit|fix|refine|trim)")
_OBJECT_FOLDER = re.compile(r"(?i)\d{3}|(obj|object|instance|cell)[ _-]?\d+")  # SAM 2 writes 001/ and 002/.


def find_other_videos(pairs: Mapping[Path, Match], advice: str, *, keeps_listed: bool) -> set[CandidateFile]:
    """Return the files that were paired with the frames of a video, but whose folders name other videos.

    Raises `InputError` if the folders may hold either videos or objects, as task_1 and task_2 do. The
    `advice` says how to use them as objects. With `keeps_listed`, separately listed folders are all used.
    """
    frame_of = {candidate: frame for frame, match in pairs.items() for candidate in match.candidates}
    by_parent: dict[Path, dict[Path, list[CandidateFile]]] = defaultdict(lambda: defaultdict(list))
    for candidate in frame_of:
        for folder in Path(candidate.name).parents[:-1]:
            if not CORRECTION_WORD.search(folder.name):
                by_parent[folder.parent][folder].append(candidate)
    video, skipped = Path(folder_of(min(pairs))), set[CandidateFile]()
    for _, folders in sorted(by_parent.items()):
        own = _find_closest(video, folders)
        ours = {candidate for folder in own for candidate in folders[folder]} - skipped
        theirs = {candidate for folder in folders.keys() - own for candidate in folders[folder]}
        if not ours:
            continue
        is_stated = keeps_listed and {each.source for each in ours}.isdisjoint(each.source for each in theirs)
        are_rivals = not is_stated and {*map(frame_of.get, ours)} & {*map(frame_of.get, theirs)}
        are_videos, names = _are_videos(video, own, folders), (min(own).name, min(folders.keys() - own).name)
        if are_videos and not is_stated:
            if not _name_videos(video, min(own), folders):
                found = f"the folders {min(own)} and {names[1]} may hold two videos or two objects"
                raise InputError(f"{found}; give only the folder of this video; {advice}")
            logger.info("the folder %s belongs to this video; those like %s are skipped", *names)
            skipped |= theirs
        elif are_videos or are_rivals:
            text = "the folders %s and %s are taken for objects; if they are videos, give only the right one"
            logger.warning(text, *names)
    return skipped


def _are_videos(video: Path, own: set[Path], folders: Mapping[Path, list[CandidateFile]]) -> bool:
    """Return True if some folders seem to be videos, of which `own` are the closest to the given one."""
    folder = min(own)
    if video.is_relative_to(folder):  # Each video may have its own folders, as in bear/images and bear/masks.
        inner = Path(folders[folder][0].name).parent.relative_to(folder)
        return bool(inner.parts) and all((other / inner).is_dir() for other in folders)
    if _OBJECT_FOLDER.fullmatch(folder.name) and not set(spell(folder.name)) <= set(spell(str(video))):
        return False
    is_named = words_of(folder.name) == words_of(video.name) or VIDEO_WORD.match(without_kinds(folder.name))
    is_expanded = all(Path(candidate.source) == candidate.file for candidate in folders[folder])
    if is_named and is_expanded and not video.is_relative_to(folder.parent):
        return True  # The shell has expanded a pattern such as masks/*/00000.png.
    return any(_find_closest(other, folders) - own for other in _list_similar_videos(video, folders))


def _name_videos(video: Path, own: Path, folders: Collection[Path]) -> bool:
    """Return True if the folder `own` is named like a video, and another folder like one next to it."""
    names = {spell(folder.name) for folder in folders} - {spell(own.name)}
    for path in (video, *video.parents):
        if spell(path.name) == spell(own.name):
            # A folder of masks is not a video, unless it holds the frames too.
            others = [each for each in list_visible(path.parent) if each not in folders or path == own]
            videos = [each for each in others if each.is_dir() or each.suffix.lower() in VIDEO_SUFFIXES]
            return any(spell(each.name if each.is_dir() else each.stem) in names for each in videos)
    return False


def _find_closest(video: Path, folders: Collection[Path]) -> set[Path]:
    """Return the folders that share the most words with the path of a video, or none if all do."""
    words = words_of(str(video))
    best = keep_best({each: count_shared(words, words_of(str(each))) for each in folders})
    if len(best) == len(folders):
        return set()
    return set(keep_best({each: words[-1] in words_of(each.name) for each in best}))  # 2 for cam1_take2


def _list_similar_videos(video: Path, folders: Collection[Path]) -> Iterator[Path]:
    """Yield the paths that other videos have next to a video, or next to a folder above it."""
    for path in map(Path, diverging_folders(str(video), str(min(folders)))[0]):
        for other in list_visible(path.parent):
            has_same_title = re.split(r"\d", other.name)[0] in (re.split(r"\d", path.name)[0], other.name)
            is_similar = has_same_title and other.is_dir() and other not in folders
            if is_similar or other.suffix.lower() in VIDEO_SUFFIXES:
                yield other.with_suffix("") / video.relative_to(path)
