"""Match files and images by their numbers, unless their titles contradict each other.

The title of a numbered name is the rest of that name, such as hall_cam2 for hall_cam2_0007.png.
"""

import re
from collections.abc import Hashable, Iterable, Mapping
from itertools import chain
from os.path import basename, dirname, join
from pathlib import Path
from typing import NamedTuple

from lib.files.pairing.candidates import CandidateFile, folder_of
from lib.files.pairing.kinds import KIND_WORD, PARTS, Words, spell, without_kinds, words_of
from lib.files.pairing.numbering import is_padded_more, original_names
from lib.files.pairing.scenes import SceneIndex, are_other_splits, diverging_folders, subject_of
from lib.files.pairing.sequences import FrameSequence

_N_FOLDERS = 3  # A title may repeat this many of the innermost folders.
_UNIT = re.compile(r"(?i)(?<![a-z])[a-z]{1,2}(?=\*)")  # In t001 and in0001, the letters are not a title.
_WORD, _WORD_WITH_NUMBER = re.compile(r"[^\W\d_]+"), re.compile(r"[^\W\d_]+\d*|\d+")
_LABEL_TYPE = re.compile(r"(?i)semantic|instance|panoptic|class|target")


class Numbered(NamedTuple):
    """A name that is divided into the numbers to compare and a title."""

    key: Hashable
    folder: str
    pattern: str  # the name with * for these numbers

    @property
    def start(self) -> str:
        """The pattern up to its last *. What follows, as in 1_sat or t1_c2, is usually a kind of file."""
        return self.pattern[: self.pattern.rindex("*") + 1]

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
            is_counter = re.fullmatch(r"0\d+|\d+\.\d+", number)  # as in case_001_0000
            if not is_counter and all(is_padded_more(last[0], each[0]) for each in earlier):
                number, pattern = last[0], f"{name[: last.start()]}*{name[last.end() :]}"
            found[file] = Numbered(words_of(number), folder_of(file), pattern)
    return found


def read_folder_numbers(sequences: Iterable[FrameSequence]) -> dict[Path, Numbered]:
    """Take the whole name, preceded by its folder if it has one number: 20240102/10 equals 20240102_10.

    A date with an hour counts as one frame number, so `read_frame_numbers` does not divide the second name.
    """
    found = {}
    for sequence in sequences:
        for file, name in zip(sequence.frames, original_names(sequence.frames), strict=True):
            folder, whole = folder_of(file), name
            if len(re.findall(r"\d+", name)) == 1:
                folder, whole = dirname(folder), f"{basename(folder)}_{name}"
            *earlier, last = re.finditer(r"\d+", whole)
            if earlier:
                pattern = f"{whole[: last.start()]}*{whole[last.end() :]}"
                found[file] = Numbered(spell(whole, KIND_WORD), folder, pattern)
    return found


def read_titles(sequences: Iterable[FrameSequence]) -> dict[Path, Numbered]:
    """Take no number, so that the first file of each sequence is matched by its title and folder alone."""
    return {each.frames[0]: Numbered((), folder_of(each.frames[0]), each.stem) for each in sequences}


def match_numbers(
    images: Mapping[Path, Numbered], files: Mapping[CandidateFile, Numbered], *, is_strict: bool
) -> dict[CandidateFile, list[Path]]:
    """Return the images with the number of each file in the most similar scenes.

    Depth and flow are often named after their sensor or method, as zed_7.npy is for cam0_7.png. Their title
    must only not be that of other images. With `is_strict`, as for ground truth, the titles must agree.
    In a source that the user has named, a word that all files have and no image has is not a title.
    """
    units = {unit for name in images.values() for unit in _UNIT.findall(name.pattern)}
    if len(units) == 1:  # Otherwise, they tell a001 from b001.
        images = {image: name._replace(pattern=_UNIT.sub("", name.pattern)) for image, name in images.items()}
    scenes = {image: name.scene for image, name in images.items()}
    keys = [(name.key, image) for image, name in images.items()]
    index = SceneIndex(scenes, keys, {name.scene for name in files.values()})
    word = _WORD if is_strict else _WORD_WITH_NUMBER
    found, kinds = {}, _find_kinds(images.values(), files.values(), word)
    for candidate, name in files.items():
        if kinds and not candidate.image_paths and (candidate.source or _LABEL_TYPE.search(name.start)):
            pattern = word.sub(lambda each: "" if each[0] in kinds else each[0], name.pattern)
            name = name._replace(pattern=pattern)
        title = index.find_title(basename(candidate.name))
        scene = join(name.folder, title) if title else name.scene
        has_band = re.search(r"\d", name.pattern.removeprefix(name.start))  # as in IMG_0001_4.tif
        owners = index.find(name.key, candidate, scene, is_number=is_strict or not has_band)
        if owners and not any(
            _have_other_numbers(image, name, is_strict=is_strict)
            or _have_other_folders(image, name, candidate)
            or (is_strict and _have_other_titles(image, name, candidate))
            for image in map(images.__getitem__, owners)
        ):
            found[candidate] = owners
    return found


def _find_kinds(images: Iterable[Numbered], files: Iterable[Numbered], word: re.Pattern[str]) -> set[str]:
    """Return the words before the number that all files have and no image has, such as cam1 or buildings."""
    shared = set.intersection(*({*word.findall(start)} for start in {name.start for name in files} or {""}))
    known = " ".join({name.pattern for name in images})
    return shared.difference(word.findall(known), _WORD.findall(known), PARTS)


def is_doubtful(image: Path, candidate: CandidateFile, *, has_name: bool) -> bool:
    """Return True if an image and its file share only numbers, and their words or folders differ."""
    own, other = (
        Numbered((), dirname(path), re.sub(r"\d+", "*", basename(path)))
        for path in (join(folder_of(image), image.stem), candidate.name)
    )
    if has_name:
        return not own.title and _have_other_folders(own, other, candidate)
    titles = (re.sub(r"\d*\D*$", "", name) + "*" for name in (image.stem, basename(candidate.name)))
    if _have_other_numbers(*(Numbered((), "", title) for title in titles), is_strict=False):
        return True
    if own.title and other.title and not spell(_UNIT.sub("", f"{own.pattern} {other.pattern}"), KIND_WORD):
        return own.title != other.title  # x1 and y1 may be two kinds of files, or two scenes.
    return bool(_new_words(own.pattern, other) and _new_words(other.pattern, own))


def _new_words(pattern: str, other: Numbered) -> set[str]:
    """Return the words of a title that are not in another name, and do not repeat one of its folders."""
    words = set(words_of(_UNIT.sub("", pattern), KIND_WORD))
    folders = filter(words.issuperset, map(words_of, Path(other.folder).parts[-_N_FOLDERS:]))
    return words.difference(words_of(other.pattern), *folders)


def _have_other_numbers(image: Numbered, file: Numbered, *, is_strict: bool) -> bool:
    """Return True if the numbers in two titles contradict each other."""
    order, file_order = (re.sub(r"[^#*]", "", re.sub(r"\d+", "#", each.pattern)) for each in (image, file))
    if order != file_order and sorted(order) == sorted(file_order):
        return True  # 000010_*.png counts the frames of a scene, and *_10.png counts scenes.
    numbers, file_numbers = (
        _numbers_by_word(each.pattern if is_strict else each.start) for each in (image, file)
    )
    if any(word in numbers for word in re.findall(r"([a-z]+)\*", file.start.lower())):
        return True  # cars2.png is named after the video cars2_*.jpg, and not after its second frame.
    pairs = (zip(numbers[word], file_numbers.get(word, ()), strict=False) for word in numbers)
    return any(one != other for one, other in chain.from_iterable(pairs))


def _have_other_folders(image: Numbered, file: Numbered, candidate: CandidateFile) -> bool:
    """Return True for folders such as images/road and masks/hall, unless the user has named the second."""
    ours, theirs = diverging_folders(image.folder, file.folder)
    if not len(ours) == len(theirs) > 1 or without_kinds(f"{basename(ours[-2])} {basename(theirs[-2])}"):
        return False
    own, other = (set(words_of(basename(each.folder), KIND_WORD)) for each in (image, file))
    is_other = any(map(str.isalpha, other)) and other.isdisjoint({*own, *image.title})
    return bool(own) and is_other and not candidate.is_stated(file.folder)


def _have_other_titles(image: Numbered, file: Numbered, candidate: CandidateFile) -> bool:
    """Return True for pear_1 and apple_1."""
    if are_other_splits(image.scene, file.scene):
        return True
    known = words_of(" ".join([*Path(image.folder).parts[-_N_FOLDERS:], image.pattern]))
    if any(word.isdecimal() and word not in known for word in words_of(file.pattern)):
        # A further number may be that of another video, or the true frame number, except in mask_1_00003.
        first, *_, last = re.findall(r"\d+", basename(candidate.name))
        return len(file.title) > 1 or not is_padded_more(last, first)
    return bool(_new_words(image.start, file) and _new_words(file.start, image))


def _numbers_by_word(pattern: str) -> dict[str, Words]:
    """Return the numbers that follow each word, so that cam0 contradicts cam1, but not zed2."""
    runs = re.findall(r"([^\d ]*) ?(\d[\d. ]*)", " ".join(spell(pattern, KIND_WORD)))
    return {word: words_of(numbers) for word, numbers in runs}
