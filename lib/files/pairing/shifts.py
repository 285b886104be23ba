"""Detect labels whose numbers are shifted against those of their images, or can be read in two ways."""

import os
import re
import shlex
from collections import Counter, defaultdict
from collections.abc import Collection, Mapping, Sequence
from os.path import basename
from pathlib import Path

import numpy as np

from lib.files.pairing.candidates import CandidateFile, folder_of, for_all_scenes
from lib.files.pairing.kinds import Words, spell
from lib.files.pairing.listing import NAME
from lib.files.pairing.numbering import counter_of
from lib.files.pairing.rule import ANNOTATION_NUMBER, Match, group_candidates, match_sequences
from lib.files.pairing.scenes import are_other_splits
from lib.files.pairing.sequences import find_videos


def describe_shift(
    images: Collection[Path], candidates: Sequence[CandidateFile], pairs: Mapping[Path, Match]
) -> str | None:
    """Describe labels that would fit their images better with other numbers; None if there are none.

    Entries without any shape help to reveal a shift.
    """
    images_of = {candidate: [image] for image, match in pairs.items() for candidate in match.candidates}
    if len(images_of) == len(candidates):
        return None
    endings = {ANNOTATION_NUMBER}  # What follows the frame number, such as _obj1, must not divide a sequence.
    for candidate, (image,) in images_of.items():
        numbers = r"\D+".join(f"0*{int(number)}" for number in re.findall(r"\d+", image.stem))
        if numbers and (found := re.fullmatch(rf"\D*{numbers}(\D.*)", basename(candidate.name))):
            endings.add(re.escape(found[1]))
    groups = group_candidates(candidates, "|".join(endings))
    videos = [video for video in find_videos(images) if video.is_numbered]
    for labels, video in match_sequences(videos, groups, images_of, is_strict=True):
        own, frames = counter_of(labels.frames, with_ticks=True), counter_of(video.frames, with_ticks=True)
        is_used = all(any(candidate in images_of for candidate in groups[name]) for name in labels.frames)
        if is_used or are_other_splits(folder_of(video.frames[0]), str(labels.folder)):
            continue
        if own and frames and _is_shifted(own, frames):
            found_text = f"as in {groups[labels.frames[0]][0].file}, are numbered from {own[0]} to {own[-1]}"
            expected = f"the images {video.folder / video.pattern} from {frames[0]} to {frames[-1]}"
            return f"the annotations, {found_text}, but {expected}, so they seem to be shifted"
    return None


def _is_shifted(labels: list[int], frames: list[int]) -> bool:
    is_early = labels[0] == 0 and frames[0] == 1 and labels[-1] < frames[-1]
    is_late = labels[0] > 0 == frames[0] and labels[-1] == frames[-1] + 1
    if len(labels) == len(frames) > 1 and labels != frames:
        is_counted_again = labels[0] <= 1 and max(np.diff(labels)) == 1
        if is_counted_again or np.ptp(np.subtract(labels, frames)) == 0:
            return True
    return is_early or is_late


def describe_two_readings(
    images: Collection[Path], pairs: Mapping[Path, Match], parameter: str
) -> str | None:
    """Describe names such as mask_1_3.png, in which either number may be that of the image; None without any.

    The second number is that of an object if it counts from 0 or 1, or has fewer values than the first.
    """
    image_of = {(image.parent, spell(image.stem)): image for image in images}
    doubtful: dict[Path, dict[Words, Path]] = defaultdict(dict)  # by the folder of the images
    for image, match in pairs.items():
        for file in (candidate.file for candidate in match.candidates if not candidate.image_paths):
            words = spell(file.stem)
            if len(words) == 2 and "".join(words).isdecimal() and words[:1] == spell(image.stem):
                doubtful[image.parent][words] = file
    n_images = Counter(image.parent for image in images)
    for folder, files in doubtful.items():
        firsts, seconds = (set(column) for column in zip(*files, strict=True))
        is_counted = max(map(int, seconds)) <= len(seconds) < n_images[folder]
        are_objects = is_counted or len(seconds) < len(firsts) or seconds == firsts
        if not are_objects and all((folder, (number,)) in image_of for number in seconds):
            words = next(words for words in files if words[0] != words[1])
            image, other = (image_of[folder, (number,)] for number in words)
            start, middle, end = re.split(r"\d+", files[words].name, maxsplit=2)
            start = for_all_scenes(str(files[words].absolute().parent), image, images) + os.sep + start
            patterns = f"{start}{NAME}{middle}*{end}", f"{start}*{middle}{NAME}{end}"
            choices = ", or ".join(f"`{parameter}` {shlex.quote(pattern)}" for pattern in patterns)
            return f"{files[words]} may belong to {image.name} or {other.name}; choose: {choices}"
    return None
