"""Match files and images by their numbers, unless their titles contradict each other.

The title of a numbered name is the rest of that name, such as hall_cam2 for hall_cam2_0007.png.
"""

import re
from collections.abc import Hashable, Iterable, Mapping
from itertools import chain
from os.path import basename, join
from pathlib import Path
from typing import NamedTuple

from lib.files.kinds import KIND_WORD, Words, spell, without_kinds, words_of
from lib.files.numbering import is_padded_more, original_names
from lib.files.places import Claim, folder_of
from lib.files.scenes import SceneIndex, diverging_folders, subject_of
from lib.files.sequences import FrameSequence

_UNIT = re.compile(r"(?i)(?<![a-z])[a-z]{1,2}(?=\*)")  # In t001 and in0001, the letters are not a title.


class Numbered(NamedTuple):
    """A name that is divided into the numbers to compare and a title."""

    key: Hashable
    folder: str
    pattern: str  # the name with * for these numbers

    @property
    def path(self) -> str:
        return join(self.folder, self.pattern)

    @property
    def title(self) -> Words:
        return spell(self.pattern, KIND_WORD)

    @property
    def scene(self) -> str:
        title = subject_of(self.pattern)
        return join(self.folder, "_".join(title)) if title else self.folder


def read_all_numbers(sequences: Iterable[FrameSequence]) -> dict[Path, Numbered]:
    """Take all numbers in the names that have several, such as the row and the column of a tile."""
    found = {}
    for sequence in sequences:
        for file, name in zip(sequence.frames, original_names(sequence.frames), strict=True):
            if len(numbers := words_of(re.sub(r"[^\d.]", " ", name))) > 1:
                found[file] = Numbered(numbers, folder_of(file), re.sub(r"\d+", "*", name))
    return found


def read_frame_numbers(sequences: Iterable[FrameSequence]) -> dict[Path, Numbered]:
    """Take the number that counts the files of each sequence, or a last number that has more digits."""
    found = {}
    for sequence in sequences:
        start, *_, end = sequence.stem.split("*")
        for file, name in zip(sequence.frames, original_names(sequence.frames), strict=True):
            *earlier, last = re.finditer(r"\d+", name)
            number, pattern = name.removeprefix(start).removesuffix(end), sequence.stem
            if all(is_padded_more(last[0], each[0]) for each in earlier) and f".{last[0]}" not in number:
                number, pattern = last[0], f"{name[: last.start()]}*{name[last.end() :]}"
            found[file] = Numbered(words_of(number), folder_of(file), pattern)
    return found


def read_titles(sequences: Iterable[FrameSequence]) -> dict[Path, Numbered]:
    """Take no number, so that the first file of each sequence is matched by its title and folder alone."""
    return {each.frames[0]: Numbered((), folder_of(each.frames[0]), each.stem) for each in sequences}


def match_numbers(
    images: Mapping[Path, Numbered], files: Mapping[Claim, Numbered], *, is_strict: bool
) -> dict[Claim, list[Path]]:
    """Return the images with the number of each file in the most similar scenes.

    Depth and flow are often named after their sensor or method, as zed_7.npy is for cam0_7.png. Their title
    must only not be that of other images. With `is_strict`, as for ground truth, the titles must agree.
    """
    units = {unit for name in images.values() for unit in _UNIT.findall(name.pattern)}
    if len(units) == 1:  # Otherwise, they tell a001 from b001.
        images = {image: name._replace(pattern=_UNIT.sub("", name.pattern)) for image, name in images.items()}
    scenes = {image: name.scene for image, name in images.items()}
    keys = [(name.key, image) for image, name in images.items()]
    index = SceneIndex(scenes, keys, {name.scene for name in files.values()})
    found = {}
    for claim, name in files.items():
        title = index.find_title(basename(claim.name))
        owners = index.find(
            name.key, claim, join(name.folder, title) if title else name.scene, is_number=True
        )
        if owners and not any(
            _have_other_numbers(image, name)
            or _have_other_folders(image, name, claim)
            or (is_strict and _have_other_titles(image, name, claim))
            for image in map(images.__getitem__, owners)
        ):
            found[claim] = owners
    return found


def have_other_words(image: Path, claim: Claim) -> bool:
    """Return True if the names of an image and its file each have a word that the other path lacks."""
    pattern, file_pattern = (re.sub(r"\d+", "*", name) for name in (image.stem, basename(claim.name)))
    return bool(_new_words(pattern, claim.name) and _new_words(file_pattern, str(image.absolute())))


def _new_words(pattern: str, path: str) -> set[str]:
    """Return the words and numbers of a title that are neither in a name nor in its last three folders."""
    return set(words_of(_UNIT.sub("", pattern), KIND_WORD)) - set(words_of(" ".join(Path(path).parts[-4:])))


def _have_other_numbers(image: Numbered, file: Numbered) -> bool:
    """Return True if the numbers in two titles contradict each other."""
    order, file_order = (re.sub(r"[^#*]", "", re.sub(r"\d+", "#", each.pattern)) for each in (image, file))
    if order != file_order and sorted(order) == sorted(file_order):
        return True  # 000010_*.png counts the frames of a scene, and *_10.png counts scenes.
    numbers, file_numbers = _numbers_by_word(image.title), _numbers_by_word(file.title)
    pairs = (zip(numbers[word], file_numbers.get(word, ()), strict=False) for word in numbers)
    return any(one != other for one, other in chain.from_iterable(pairs))


def _have_other_folders(image: Numbered, file: Numbered, claim: Claim) -> bool:
    """Return True for folders such as images/road and masks/hall, unless the user has named the second."""
    ours, theirs = diverging_folders(image.folder, file.folder)
    if not len(ours) == len(theirs) > 1 or without_kinds(f"{basename(ours[-2])} {basename(theirs[-2])}"):
        return False
    own, other = (set(words_of(basename(each.folder), KIND_WORD)) for each in (image, file))
    is_other = any(map(str.isalpha, other)) and other.isdisjoint({*own, *image.title})
    return bool(own) and is_other and not claim.is_stated(file.folder)


def _have_other_titles(image: Numbered, file: Numbered, claim: Claim) -> bool:
    """Return True for pear_1 and apple_1. Words behind the number, as in 1_sat, usually name the kind."""
    if any(map(str.isdecimal, _new_words(file.pattern, image.path))):
        # A further number may be that of another video, or the true frame number, except in mask_1_00003.
        first, *_, last = re.findall(r"\d+", basename(claim.name))
        return len(file.title) > 1 or not is_padded_more(last, first)
    start, file_start = (each.pattern[: each.pattern.rindex("*") + 1] for each in (image, file))
    return bool(_new_words(start, file.path) and _new_words(file_start, image.path))


def _numbers_by_word(title: Words) -> dict[str, Words]:
    """Return the numbers that follow each word, so that cam0 contradicts cam1, but not zed2."""
    runs = re.findall(r"([^\d ]*) ?(\d[\d. ]*)", " ".join(title))
    return {word: words_of(numbers) for word, numbers in runs}
