"""Guess from their paths which masks belong to a video.

The folders task_1 and task_2 may hold two videos or two objects, so the guess always causes a warning. It is
frozen by the table in `tests/propagation/test_keyframe_layouts.py`.
"""

import logging
import re
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping
from pathlib import Path

from lib.files.pairing.kinds import VIDEO_SUFFIXES, VIDEO_WORD, spell, without_kinds, words_of
from lib.files.pairing.listing import list_visible
from lib.files.pairing.places import Claim, folder_of
from lib.files.pairing.rule import Match
from lib.files.pairing.scenes import count_shared, diverging_folders, keep_best
from lib.runtime.notices import log_once

logger = logging.getLogger(__name__)

CORRECTION_WORD = re.compile(r"(?i)(?<![a-z])(correct|edit|fix|refine|trim)")
_OBJECT_FOLDER = re.compile(r"(?i)\d{3}|(obj|object|instance|cell)[ _-]?\d+")  # SAM 2 writes 001/ and 002/.


def warn_of_replacement(mask: Path, others: Iterable[Path]) -> None:
    """Warn once for each folder that its masks replace other files."""
    text = (
        "%s is taken for a correction, and replaces %s, as may the masks next to it; give corrections in "
        "`corrections` FOLDER, or give `corrections` without a folder to use all files"
    )
    log_once(logger, ("correction", mask.parent), text, mask, ", ".join(map(str, others)))


def find_other_videos(pairs: Mapping[Path, Match], advice: str, *, keeps_listed: bool) -> set[Claim]:
    """Return the files that were paired with the frames of a video, but seem to belong to other videos.

    The `advice` says how to use them. With `keeps_listed`, folders that are separate sources are all used.
    """
    frame_of = {claim: frame for frame, match in pairs.items() for claim in match.claims}
    by_parent: dict[Path, dict[Path, list[Claim]]] = defaultdict(lambda: defaultdict(list))
    for claim in frame_of:
        for folder in Path(claim.name).parents[:-1]:
            if not CORRECTION_WORD.search(folder.name):
                by_parent[folder.parent][folder].append(claim)
    video, skipped = Path(folder_of(min(pairs))), set[Claim]()
    for _, folders in sorted(by_parent.items()):
        own = _find_closest(video, folders)
        ours = {claim for folder in own for claim in folders[folder]} - skipped
        theirs = {claim for folder in folders.keys() - own for claim in folders[folder]}
        if not ours:
            continue
        is_stated = keeps_listed and {each.place for each in ours}.isdisjoint(each.place for each in theirs)
        are_rivals = not is_stated and {*map(frame_of.get, ours)} & {*map(frame_of.get, theirs)}
        are_videos, names = _are_videos(video, own, folders), (min(own).name, min(folders.keys() - own).name)
        if are_videos and are_rivals:
            text = "the folder %s is taken for this video, and those like %s are skipped as other videos; %s"
            logger.warning(text, *names, advice)
            skipped |= theirs
        elif are_videos or are_rivals:
            text = "the folders %s and %s are taken for objects; if they are videos, give only the right one"
            logger.warning(text, *names)
    return skipped


def _are_videos(video: Path, own: set[Path], folders: Mapping[Path, list[Claim]]) -> bool:
    """Return True if some folders seem to be videos, of which `own` are the closest to the given one."""
    folder = min(own)
    if video.is_relative_to(folder):  # Each video may have its own folders, as in bear/images and bear/masks.
        inner = Path(folders[folder][0].name).parent.relative_to(folder)
        return bool(inner.parts) and all((other / inner).is_dir() for other in folders)
    if _OBJECT_FOLDER.fullmatch(folder.name) and not set(spell(folder.name)) <= set(spell(str(video))):
        return False
    is_named = words_of(folder.name) == words_of(video.name) or VIDEO_WORD.match(without_kinds(folder.name))
    is_expanded = all(Path(claim.place) == claim.file for claim in folders[folder])
    if is_named and is_expanded and not video.is_relative_to(folder.parent):
        return True  # The shell has expanded a pattern such as masks/*/00000.png.
    return any(_find_closest(other, folders) - own for other in _list_similar_videos(video, folders))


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
