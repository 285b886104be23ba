"""Pair images with files by name, then by frame number, and last by timestamp or position.

An image may remain without a file, so a gap never shifts the later frames.
"""

import logging
import os
import re
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from enum import Enum
from os.path import basename, dirname
from pathlib import Path
from typing import NamedTuple

import numpy as np

from lib.files.pairing.candidates import CandidateFile, folder_of
from lib.files.pairing.kinds import (
    DEPTH_WORD,
    IMAGE_WORDS,
    VIDEO_WORD,
    without_kinds,
    words_of,
)
from lib.files.pairing.names import match_names
from lib.files.pairing.numbering import (
    check_one_order,
    count_steps,
    counter_of,
    frame_interval,
    frame_numbers,
    has_gaps,
    in_order,
    numbers_of,
    original_names,
    read_numbers,
    read_timestamps,
)
from lib.files.pairing.scenes import are_other_splits, count_shared, diverging_folders, keep_best, subject_of
from lib.files.pairing.sequences import FrameSequence, by_frame, find_videos, is_in_video_file, videos_of
from lib.files.pairing.titles import (
    is_doubtful,
    match_numbers,
    read_all_numbers,
    read_folder_numbers,
    read_frame_numbers,
    read_titles,
)
from lib.runtime.notices import log_once

logger = logging.getLogger(__name__)

# The largest distance between paired timestamps, in intervals between files. At 30 Hz, it is the 20 ms
# of the TUM RGB-D benchmark. With a whole interval, the neighbor of a dropped file would take its place.
_MAX_DELAY = 0.6
_MAX_FRAMES_PER_FILE = 2  # Depth at a lower rate than this is too old for the frames in between.

_IMAGE_FOLDER = re.compile(rf"(?i)(^|{re.escape(os.sep)})({'|'.join(IMAGE_WORDS)})(?![a-z])")
_NUMBER = re.compile(r"\d+(?:\.\d+)?")
_WHOLE_SECONDS = re.compile(r"(?<!\d)1\d{9}(?=[_-]\d)")  # of a Unix time with nanoseconds
ANNOTATION_NUMBER = r"(?<=\d)\.\d"  # as in 0007.0.png


class Rule(Enum):
    """What a frame and its file have in common, from the most to the least reliable."""

    NAME = "name"
    NUMBER = "frame number"
    TIME = "nearest timestamp"
    POSITION = "position"


class Match(NamedTuple):
    """The files of an image, and the rule that found them."""

    candidates: list[CandidateFile]
    rule: Rule


class _Alignment(NamedTuple):
    """The index of the file of each frame, or None, and the rule that found them."""

    indices: Sequence[int | None]
    rule: Rule


_Links = dict[CandidateFile, tuple[list[Path], Rule]]  # the images of each file
_Groups = Mapping[Path, Sequence[CandidateFile]]  # see `group_candidates`


def pair_files(
    images: Collection[Path],
    candidates: Sequence[CandidateFile],
    *,
    others: Collection[Path] = (),
    are_labels: bool = True,
    by_order: bool = False,
    is_one_video: bool = False,
) -> dict[Path, Match]:
    """Return the files of each image that has some.

    Parameters
    ----------
    images : collection of Path
        Images in any number of folders, or the result of `name_frames` for a video file.
    candidates : sequence of CandidateFile
        The files to choose from. None of them is opened.
    others : collection of Path
        The other images in the same folders. They keep their own files, so that an image gets the same files
        alone as among others.
    are_labels : bool
        True for labels, of which an image may have one file per object, and False for depth or flow.
    by_order : bool
        True if sequences may also be paired by timestamp or position, or despite another title.
    is_one_video : bool
        True if the run has no other video, so that numbered folders of labels are objects.

    Returns
    -------
    dict
        The files that fit an image equally well are all listed, and images that fit a file equally well share
        it. The caller decides whether that is an error.
    """
    if not images or not candidates:
        return {}
    known = _without_other_versions([*images, *others], candidates)
    may_match = are_labels or not _have_disjoint_numbers(known, candidates)
    by_name = match_names(known, candidates, are_labels=are_labels) if may_match else {}
    links: _Links = {
        candidate: (_prefer(owners, candidate), Rule.NAME) for candidate, owners in by_name.items()
    }
    if len(links) < len(candidates) or is_in_video_file(known[0]):
        sequences = find_videos(known)
        videos = [video for video in sequences if video.is_numbered]
        groups = group_candidates(candidates, ANNOTATION_NUMBER if are_labels else "")
        # depth_1.png fits left_1.jpg and right_1.jpg equally, so it belongs to the one that is given.
        ignored = {each for each in others if any(map(str.isalpha, each.stem))}
        if may_match:
            _link_by_number(links, videos, groups, ignored, is_strict=not by_order)
        if by_order and are_labels:  # The masks of all objects of a frame have one position.
            groups = group_candidates(candidates, rf"{ANNOTATION_NUMBER}|(?<=\d)\D+")
            links |= _link_by_order(links, sequences, groups, ignored, may_be_sparse=True)
        elif by_order:
            links |= _link_by_order(links, videos, groups, ignored, may_be_sparse=False)
    if by_order and are_labels:
        _link_complete_folder(links, list(images), candidates)
    found: dict[Path, list[CandidateFile]] = defaultdict(list)
    may_cross_splits = by_order or not are_labels  # Ground truth of another split would spoil the scores.
    for candidate in filter(links.__contains__, candidates):
        for image in links[candidate][0]:
            if not are_other_splits(folder_of(image), dirname(candidate.name)):
                found[image].append(candidate)
            elif (may_cross_splits or is_in_video_file(image)) and candidate.is_stated(
                dirname(candidate.path)
            ):
                log_once(
                    logger, "other split", "%s is in another split than its image %s", candidate.file, image
                )
                found[image].append(candidate)
    return {
        image: _choose_files(image, found[image], links, are_labels, is_one_video)
        for image in images
        if image in found
    }


def log_pairs(pairs: Mapping[Path, Match]) -> None:
    """Log the least certain pair, as a warning if it is doubtful; raise `InputError` for an ambiguous one."""
    if not pairs:
        return
    image = max(pairs, key=lambda image: list(Rule).index(pairs[image].rule))
    candidates, rule = pairs[image]
    n_guessed = sum(match.rule is not Rule.NAME for match in pairs.values())
    text = f"paired {image} with {candidates[0].file} by {rule.value}"
    text += f"; {n_guessed} of {len(pairs)} not paired by name"
    if rule is Rule.POSITION:
        videos = videos_of(pairs)
        for video in dict.fromkeys(videos[each] for each, match in pairs.items() if match.rule is rule):
            files = [pairs[each].candidates[0].file for each in video.frames if each in pairs]
            if counter_of(files, with_ticks=True):  # Timestamps cannot come from a listing of the images.
                check_one_order(video.frames, files[0].parent)
        logger.warning("%s; the names differ, so the files are matched in order", text)
    elif rule is not Rule.TIME and is_doubtful(image, candidates[0], has_name=rule is Rule.NAME):
        logger.warning("%s; their words differ, so check that they belong together", text)
    elif n_guessed or len(pairs) > 1:  # The result of a single image names its files.
        logger.info("%s", text)


def group_candidates(candidates: Iterable[CandidateFile], ending: str) -> _Groups:
    """Group candidates by their names without the regular expression `ending`, as paths for `find_videos`."""
    groups = defaultdict(list)
    for candidate in candidates:
        folder, name = os.path.split(candidate.name)
        name = re.sub(f"({ending})$", "", name) + ".png" if ending else name + candidate.file.suffix
        groups[Path(folder, name)].append(candidate)
    return groups


def match_sequences(
    videos: Sequence[FrameSequence],
    groups: _Groups,
    images_of: Mapping[CandidateFile, Sequence[Path]],
    *,
    is_strict: bool,
    ignored: Collection[Path] = (),
) -> Iterator[tuple[FrameSequence, FrameSequence]]:
    """Yield each sequence of the `groups` with its video, given the pairs found so far."""
    video_of, sequences = by_frame(videos), [each for each in find_videos(groups) if each.is_numbered]
    titles = {groups[first][0]: title for first, title in read_titles(sequences).items()}
    longer = [video for video in videos if len(video.frames) > 1]
    closest = match_numbers(read_titles(longer or videos), titles, is_strict=is_strict)
    taken = {video_of.get(image) for images in images_of.values() for image in images}
    for sequence in sequences:
        candidates = [candidate for name in sequence.frames for candidate in groups[name]]
        own = {video_of.get(image) for candidate in candidates for image in images_of.get(candidate, ())}
        if not own:
            own = {video_of[first] for first in _prefer(closest.get(candidates[0], []), candidates[0])}
            own = {video for video in own if video and not all(frame in ignored for frame in video.frames)}
            own = own if own.isdisjoint(taken) else set()
        if len(own) == 1 and (video := own.pop()):
            yield sequence, video


def _have_disjoint_numbers(images: Sequence[Path], candidates: Sequence[CandidateFile]) -> bool:
    """Return True if all images are numbered, and no file has one of their numbers, as with timestamps."""
    own = [{*map(float, _NUMBER.findall(_WHOLE_SECONDS.sub("", image.stem)))} for image in images]
    constant = set.intersection(*own)  # The number of a camera identifies no frame.
    own = [each - constant for each in own]
    numbers = {float(number) for candidate in candidates for number in _NUMBER.findall(candidate.name)}
    return all(own) and numbers.union(map(int, numbers)).isdisjoint(set().union(*own))


def _without_other_versions(images: Sequence[Path], candidates: Sequence[CandidateFile]) -> list[Path]:
    """Skip depth/a.png if there is an images/a.png, unless its folder is a scene that has files."""
    if len({*map(dirname, images)}) == 1:
        return list(images)
    folders = {image: folder_of(image) for image in images}
    root = os.path.commonpath(set(folders.values()))
    preferred = {folder for folder in folders.values() if _IMAGE_FOLDER.search(folder[len(root) :])}
    names = {words_of(image.stem) for image in images if folders[image] in preferred}
    scenes = {
        name for candidate in candidates for name in dirname(candidate.name).removeprefix(root).split(os.sep)
    }
    scenes |= {without_kinds(name) for name in scenes}
    for folder in set(folders.values()):
        if scenes.intersection([*filter(subject_of, folder[len(root) :].split(os.sep))][-1:]):
            preferred.add(folder)
    return [image for image in images if folders[image] in preferred or words_of(image.stem) not in names]


def _prefer(images: list[Path], candidate: CandidateFile) -> list[Path]:
    """Return the likeliest of the images that fit a file equally, such as left/1.png and depth/1.png."""
    if len(images) <= 1:
        return images
    root = os.path.commonpath([*map(folder_of, images)])
    folders, ranks = dirname(candidate.name).removeprefix(root).split(os.sep), {}
    for image in images:
        below = folder_of(image)[len(root) :]
        n_depth_words = len(DEPTH_WORD.findall(f"{below} {image.stem}"))
        ranks[image] = (
            basename(folder_of(image)) in folders,
            bool(_IMAGE_FOLDER.search(below)),
            -n_depth_words,
        )
    return keep_best(ranks)


def _choose_files(
    image: Path, candidates: list[CandidateFile], links: _Links, are_labels: bool, is_one_video: bool
) -> Match:
    """Keep the files with the most reliable rule and the closest folder, and among them the equal names."""
    if len(candidates) == 1:
        return Match(candidates, links[candidates[0]][1])
    rule = min((links[candidate][1] for candidate in candidates), key=list(Rule).index)
    folders = {candidate: dirname(candidate.name) for candidate in candidates if links[candidate][1] is rule}
    if is_one_video:
        folders = {candidate: _without_object(folder, image) for candidate, folder in folders.items()}
    words = words_of(folder_of(image))
    closeness = {candidate: count_shared(words, words_of(folder)) for candidate, folder in folders.items()}
    rivals = defaultdict(list)  # Labels in another folder or format may be other objects, or alternatives.
    for candidate in keep_best(closeness):
        rivals[(candidate.source, candidate.file.parent, candidate.file.suffix) if are_labels else ()].append(
            candidate
        )
    kept = []
    for group in rivals.values():
        names = {
            candidate: (*Path(candidate.name).parts[-2:], Path(candidate.name).stem) for candidate in group
        }
        kept += [candidate for candidate in group if image.stem in names[candidate]] or group
    return Match(kept, rule)


def _without_object(folder: str, frame: Path) -> str:
    """Drop a last folder such as 002 or cell_2, which shares at most a number with the path of a video."""
    ours, theirs = diverging_folders(folder_of(frame), folder)
    last = next(filter(subject_of, reversed(theirs)), folder)
    name, own = basename(last), [*map(basename, ours)]
    shared = set(words_of(name)).intersection(words_of(" ".join(own)))
    is_video = name in own or VIDEO_WORD.search(name) or len(shared) > 1 or any(map(str.isalpha, shared))
    return folder if is_video or not shared else dirname(last)


def _link_by_number(
    links: _Links, videos: list[FrameSequence], groups: _Groups, ignored: set[Path], *, is_strict: bool
) -> None:
    """Link the files and frames with equal numbers, if neither of their sequences has a link yet."""
    video_of, sequences = by_frame(videos), [each for each in find_videos(groups) if each.is_numbered]
    for read in (read_all_numbers, read_frame_numbers, read_folder_numbers):
        unused = [each for each in sequences if not any(groups[name][0] in links for name in each.frames)]
        taken = {video_of.get(image) for images, _ in links.values() for image in images}
        if not unused or taken.issuperset(videos):
            return
        free = {candidate for each in unused for name in each.frames for candidate in groups[name]}
        files = {
            candidate: numbered for name, numbered in read(sequences).items() for candidate in groups[name]
        }
        for candidate, images in match_numbers(read(videos), files, is_strict=is_strict).items():
            images = _prefer(images, candidate)
            images = [image for image in images if image not in ignored] or images
            if candidate in free and len(images) == 1 and video_of[images[0]] not in taken:
                links[candidate] = images, Rule.NUMBER


def _link_by_order(
    links: _Links, videos: list[FrameSequence], groups: _Groups, ignored: set[Path], *, may_be_sparse: bool
) -> _Links:
    """Return new links for the sequences of files in which timestamps or positions pair more frames.

    If the files `may_be_sparse`, they are labels, of which an object may have only some.
    """
    images_of = {candidate: images for candidate, (images, _) in links.items()}
    matched = list(match_sequences(videos, groups, images_of, is_strict=False, ignored=ignored))
    # A video file takes the only sequence despite its title, as clip_small.mp4 takes the files of clip.mp4.
    is_forced = not matched and any(is_in_video_file(each.frames[0]) for each in videos)
    if is_forced and len(sequences := find_videos(groups)) == 1:
        matched = [(sequences[0], videos[0])]
    new_links: _Links = {}
    complete: tuple[FrameSequence, _Alignment] | None = None  # the latest with a file for each frame
    for files, video in sorted(matched, key=lambda each: -len(each[0].frames)):
        n_paired = sum(groups[name][0] in links for name in files.frames)
        alignment = (
            (_match_like(files, video, *complete) if may_be_sparse and complete else None)
            or _match_video_file(files, video, is_forced=is_forced, needs_all=may_be_sparse)
            or _match_image_files(files, video, n_paired)
        )
        if alignment is None:
            continue
        if None not in alignment.indices:
            complete = files, alignment
        frames_of = defaultdict(list)
        for frame, idx in zip(video.frames, alignment.indices, strict=True):
            frames_of[idx].append(frame)
        for idx, name in enumerate(files.frames):
            new_links |= dict.fromkeys(groups[name], (frames_of[idx], alignment.rule))
    return new_links


def _match_like(
    files: FrameSequence, video: FrameSequence, complete: FrameSequence, alignment: _Alignment
) -> _Alignment | None:
    """Pair the labels of some frames as the same numbers are paired in a `complete` sequence."""
    numbers, known = [*map(numbers_of, files.frames)], [*map(numbers_of, complete.frames)]
    if not set(numbers) <= set(known) or len(alignment.indices) != len(video.frames):
        return None
    index_of = {number: idx for idx, number in enumerate(numbers)}
    return alignment._replace(
        indices=[index_of.get(known[idx]) for idx in alignment.indices if idx is not None]
    )


def _match_video_file(
    files: FrameSequence, video: FrameSequence, *, is_forced: bool, needs_all: bool
) -> _Alignment | None:
    """Pair files with the frames of a video file. If it `is_forced`, their titles differ."""
    if not is_in_video_file(video.frames[0]):
        return None
    indices, rule = _align_with_video_file([int(frame.name) for frame in video.frames], files.frames)
    if needs_all and None in indices:
        return None
    return _Alignment(indices, Rule.POSITION if is_forced else rule)


def _match_image_files(files: FrameSequence, video: FrameSequence, n_paired: int) -> _Alignment | None:
    """Pair files with images by timestamp or position, if that finds more than the `n_paired` by name."""
    if is_in_video_file(video.frames[0]):
        return None
    indices, rule = align(video.frames, files.frames, n_paired)
    n_needed = max(n_paired, rule is Rule.POSITION) + 1  # The position of a single file is not evidence.
    return _Alignment(indices, rule) if len(indices) - indices.count(None) >= n_needed else None


def _link_complete_folder(links: _Links, frames: Sequence[Path], candidates: Sequence[CandidateFile]) -> None:
    """Link by position if a named folder has the masks of as many frames as are read, with other numbers.

    Masks with equal numbers are the objects of one frame. Names that match are a coincidence only if the
    masks count from 0 or 1.
    """
    groups = defaultdict(list)
    for candidate in candidates:
        if candidate.file.parent == Path(candidate.source) and not candidate.image_paths:
            name = re.sub(f"{ANNOTATION_NUMBER}$", "", candidate.file.stem)
            groups[Path("_".join(_NUMBER.findall(name) or [name]) + ".png")].append(candidate)
    if len(groups) != len(frames):
        return
    names = in_order(groups)
    numbers = counter_of(names)
    is_counted = numbers in (list(range(len(names))), list(range(1, len(names) + 1)))
    if (links and not is_counted) or (numbers and numbers == counter_of(frames)):
        return
    frame_of = {
        candidate: frame for name, frame in zip(names, frames, strict=True) for candidate in groups[name]
    }
    unused = frame_of.keys() - links.keys()
    if len(unused) < len(frame_of) and len({frame_of[candidate] for candidate in unused}) == len(frames):
        return  # The folder also holds the masks of another video.
    if unused or any(links[candidate][0] != [frame] for candidate, frame in frame_of.items()):
        links.clear()
        links |= {candidate: ([frame], Rule.POSITION) for candidate, frame in frame_of.items()}


def align(frames: Sequence[Path], files: Sequence[Path], n_paired: int) -> tuple[list[int | None], Rule]:
    """Return the index of each frame's file by timestamp or position, if `n_paired` have equal numbers."""
    # Each of these lists has two entries: one for the frames, and one for the files.
    names = [original_names(frames), original_names(files)]
    times = [read_timestamps(each) for each in names]
    counters = [frame_numbers(read_numbers(each)) for each in names]
    nearest: list[int | None] = [None] * len(frames)
    if times[0] is not None and times[1] is not None:
        nearest = find_nearest(times[0], times[1])
    n_paired = max(n_paired, len(frames) - nearest.count(None))
    if n_paired < len(frames) == len(files):
        is_plausible = _is_renumbered(*counters) if n_paired else _has_same_gaps(counters, times)
        if is_plausible:
            return list(range(len(files))), Rule.POSITION
    return nearest, Rule.TIME


def _align_with_video_file(positions: Sequence[int], files: Sequence[Path]) -> tuple[list[int | None], Rule]:
    """Return the index of the file for the frames at some `positions` of a video file.

    The frames are numbered like the files, from 0 or from 1. If the files do not show which of the two
    applies, no frame is paired.
    """
    numbers, n_frames = counter_of(files), len(positions)
    every = positions[1] if n_frames > 1 else len(files)
    if n_frames in (len(files), len(files[::every])) and not (numbers and has_gaps(numbers)):
        rule = Rule.NUMBER if numbers and numbers[0] <= 1 else Rule.POSITION
        return list(range(n_frames) if len(files) == n_frames else positions), rule
    indices = {}
    if numbers:
        first, n_spanned = min(numbers[0], 1), positions[-1] + 1
        n_lacking = n_spanned - (numbers[-1] - first + 1)  # at the end; negative for surplus files
        if first == 0:  # Files that end much earlier are likely to have another frame rate.
            is_aligned = n_lacking <= max(2, n_spanned / 10)
        else:  # Without a file for the last frame, the file with the number 0 may be the missing one.
            is_aligned = n_lacking <= 0 and (numbers[0] == 1 or -n_lacking < every)
        if is_aligned:
            indices = {number - first: idx for idx, number in enumerate(numbers)}
    return [indices.get(position) for position in positions], Rule.NUMBER


def find_nearest(frame_times: np.ndarray, file_times: np.ndarray) -> list[int | None]:
    """Return the index of the nearest file for each frame, or None if no file is near; times are sorted."""
    nearest = np.searchsorted((file_times[1:] + file_times[:-1]) / 2, frame_times)
    delays = np.abs(file_times[nearest] - frame_times)
    interval = min(frame_interval(file_times), _MAX_FRAMES_PER_FILE * frame_interval(frame_times))
    is_near = delays <= (_MAX_DELAY * interval if np.isfinite(interval) else 0)
    # A file with exactly the timestamp of one frame does not belong to any other frame.
    is_near &= (delays == 0) | ~np.isin(nearest, nearest[delays == 0])
    return [idx if is_paired else None for idx, is_paired in zip(nearest.tolist(), is_near, strict=True)]


def _is_renumbered(frames: list[int] | None, files: list[int] | None) -> bool:
    """Return True if files count the frames from 0 or 1, so that equal numbers are a coincidence.

    FFmpeg counts from 1 and Python from 0, and `enumerate` ignores that only every tenth frame was kept.
    """
    if not frames or not files or files[0] > 1 or files != list(range(files[0], files[0] + len(files))):
        return False
    if 2 * len(set(frames) & set(files)) < len(frames):
        return True
    if has_gaps(frames):
        return False
    return frames[0] <= 1 if frame_interval(frames) == 1 else len(frames) > 2


def _has_same_gaps(counters: Sequence[list[int] | None], times: Sequence[np.ndarray | None]) -> bool:
    """Return False if the numbers or timestamps of frames and files show gaps at different positions."""
    if times[0] is not None and times[1] is not None:
        return count_steps(times[0]) == count_steps(times[1])
    if times[1] is not None or not counters[1] or not has_gaps(counters[1]):
        return True
    frames = counters[0] if times[0] is None else times[0]
    return frames is not None and count_steps(frames) == count_steps(counters[1])
