"""Find the images that files are named after. This is the first step of `lib.files.pairing.rule`."""

import re
from collections import Counter, defaultdict
from collections.abc import Collection, Hashable, Iterator, Mapping, Sequence
from os.path import basename, dirname, join, split
from pathlib import Path
from typing import NamedTuple
from unicodedata import normalize

from lib.files.pairing.candidates import NUMBER, OME, CandidateFile, folder_of
from lib.files.pairing.kinds import (
    FRAME_OR_EXTRA_WORD,
    FRAME_OR_LABEL_WORD,
    WORD,
    Words,
    spell,
    without_kinds,
    words_of,
)
from lib.files.pairing.numbering import ADDED_BY_TOOLS, is_padded_more
from lib.files.pairing.scenes import SceneIndex, subject_of, subjects_in

_DRIVE_SPLIT = re.compile(r"(?<=^\d\d)_(training|test)$")  # The labels of DRIVE omit it.


class _Reading(NamedTuple):
    """The name of an image in the path of a file."""

    key: Hashable  # the name, or its words
    scene: str
    ending: str = ""  # what the file adds to the name


def match_names(
    images: Collection[Path], candidates: Sequence[CandidateFile], *, are_labels: bool
) -> dict[CandidateFile, list[Path]]:
    """Return the images whose name starts the name of each file, or is the name of its folder."""
    kinds = FRAME_OR_LABEL_WORD if are_labels else FRAME_OR_EXTRA_WORD
    keys = {
        (key, image): None
        for image in images
        for name in {image.stem, OME.sub("", _DRIVE_SPLIT.sub("", image.stem))}
        for key in _keys_of(name, kinds)
    }
    folders = {image: folder_of(image) for image in images}
    index = SceneIndex(folders, keys, {dirname(candidate.name) for candidate in candidates})
    counts = Counter(words[:-1] for image in images if (words := spell(image.stem)) and words[-1].isdecimal())
    titles = {title for title, count in counts.items() if title and count > 1}
    titles -= {
        spell(image.stem) for image in images if not re.search(r"\d", image.stem)
    }  # cat.jpg, cat_1.jpg
    readings = {}
    for candidate in candidates:
        known = (reading for reading in _read_name(candidate, kinds) if reading.key in index.images)
        if reading := next((each for each in known if not _is_title(candidate, each, titles, index)), None):
            readings[candidate] = reading
    readings |= _read_folders(candidates, readings, index, images, titles)
    found: dict[CandidateFile, list[Path]] = {}
    for candidate, (key, scene, _) in _drop_other_endings(readings, are_labels=are_labels).items():
        name = basename(candidate.name)
        is_number = all(word[0].isdecimal() for word in words_of(name, kinds))
        is_loose = is_number and not isinstance(key, str)  # An ignored word such as `ir` may be a title.
        if is_loose and (title := index.find_title(name)).isalpha():
            scene = join(scene, title)
        owners = index.find(key, candidate, scene, is_number=is_number)
        if is_loose and (named := titles & {subject_of(scene), spell(name)[:-1]}):
            owners = [image for image in owners if spell(image.stem)[:-1] in (*named, ())]
        if owners:
            found[candidate] = owners
    return found


def _is_title(
    candidate: CandidateFile, reading: _Reading, titles: Collection[Words], index: SceneIndex
) -> bool:
    """Return True if a name such as hall_2_0007 starts with a video hall_2, and not with frame 2 of hall."""
    if not re.search(r"\d", reading.ending):
        return False
    start = spell(candidate.file.stem.removesuffix(reading.ending))
    is_scene = start == spell(index.find_title(candidate.file.stem)) and start not in subjects_in(
        reading.scene
    )
    return start in titles or (is_scene and "".join(start).isdecimal())


def _keys_of(name: str, kinds: re.Pattern[str]) -> list[Hashable]:
    """Return a name from its most to its least exact form. macOS stores accents as separate characters."""
    keys: list[Hashable] = [normalize("NFC", name)]
    if spell(name, kinds) or kinds is FRAME_OR_EXTRA_WORD:  # depth.png belongs to color.png.
        keys += [("with zeros", spell(name, kinds)), words_of(name, kinds)]
    return keys


def _read_name(candidate: CandidateFile, kinds: re.Pattern[str]) -> Iterator[_Reading]:
    """Yield the names that the image of a file may have, starting with the most likely one."""
    for folder, stem in map(split, candidate.image_paths or [candidate.path]):
        for name in (stem, NUMBER.sub("", stem), ADDED_BY_TOOLS.sub("", stem)):
            keys = _keys_of(name, kinds)
            is_whole = candidate.image_paths or not spell(stem, kinds)
            yield from (_Reading(key, folder) for key in (keys if is_whole else keys[:1]))
    if candidate.image_paths:
        return
    stem = normalize("NFC", basename(candidate.path))
    for name in dict.fromkeys([stem, NUMBER.sub("", stem), ADDED_BY_TOOLS.sub("", stem)]):
        for word in reversed([*WORD.finditer(name)]):
            start, ending = name[: word.end()], NUMBER.sub("", name[word.end() :])
            keys = _keys_of(start, kinds)
            if spell(start, kinds) == spell(name[: word.start()], kinds):  # a_mask has the ending _mask.
                keys = keys[:1]
            elif any(is_padded_more(number, word[0]) for number in re.findall(r"\d+", ending)):
                keys = keys[:2]  # mask_1_00003 is not an object of the image 00001.
            yield from (_Reading(key, dirname(candidate.path), ending) for key in keys)


def _read_folders(
    candidates: Sequence[CandidateFile],
    by_name: Mapping[CandidateFile, _Reading],
    index: SceneIndex,
    images: Collection[Path],
    titles: set[Words],
) -> dict[CandidateFile, _Reading]:
    """Return the files whose image is named by their folder, such as masks/cat/0.png."""
    formats = {_format_of(image.stem) for image in images}
    scenes = index.subjects | titles | {(), *subjects_in(index.root)[-1:]}
    n_images = Counter(image.parent for image in images)  # cat/images/cat.png has the masks in cat/masks.
    single = [image.stem for image in images if n_images[image.parent] == 1]
    scenes -= {spell(name) for name in single if any(map(str.isalpha, spell(name)))}
    found = {}
    for candidate in (candidate for candidate in candidates if not candidate.image_paths):
        folder, stem = split(candidate.path)
        # In 001/00004.png, only the file is numbered like the images, so the folder is an object.
        of_file, of_folder = (
            (each in formats, each.count("0")) for each in map(_format_of, (stem, basename(folder)))
        )
        is_object = not of_folder[0] and of_file > of_folder and (of_file[0] or candidate in by_name)
        parents = [] if is_object else [folder]
        parents += [] if candidate in by_name else [dirname(folder)]
        names = [basename(each) for each in parents if subject_of(each) not in scenes]
        if keys := [
            key for name in names for key in _keys_of(name, FRAME_OR_LABEL_WORD) if key in index.images
        ]:
            found[candidate] = _Reading(keys[0], folder)
    # 0/1_hair.png is an object of image 0, unless more images get a file if it belongs to image 1. The same
    # holds for 0/1.png if every folder has one file per image, as for the objects of a video.
    is_tracked = {*Counter(dirname(candidate.path) for candidate in {*found, *by_name}).values()} == {
        len(images)
    }
    unclear = [
        candidate for candidate in found if candidate in by_name and (by_name[candidate].ending or is_tracked)
    ]
    if len({by_name[candidate].key for candidate in unclear}) > len(
        {found[candidate].key for candidate in unclear}
    ):
        return {candidate: reading for candidate, reading in found.items() if candidate not in by_name}
    return found


def _drop_other_endings(
    readings: Mapping[CandidateFile, _Reading], *, are_labels: bool
) -> dict[CandidateFile, _Reading]:
    """Drop the files that add more to the name of an image than other files in their folder do.

    Next to a_mask.png, the file a_1_mask.png belongs to an image a_1, which may be missing. The files
    a_tail.png and a_2.png may be objects of a, but depth has no objects.
    """
    endings, forms = defaultdict(set), {}
    for candidate, (key, scene, ending) in readings.items():
        is_whole = not are_labels and not words_of(ending, FRAME_OR_EXTRA_WORD)
        endings[type(candidate.content), scene].add("" if is_whole else ending)
        if ending and not is_whole:
            forms[candidate] = key, scene, re.sub(r"\d+", "0", ending), candidate.file.suffix
    counts, kept = Counter(forms.values()), dict(readings)
    for candidate, form in forms.items():
        _, scene, ending = readings[candidate]
        shorter = {ending[start:] for start in range(1, len(ending) + 1)}
        if shorter & endings[type(candidate.content), scene] or (counts[form] > 1 and not are_labels):
            del kept[candidate]
    return kept


def _format_of(name: str) -> str:
    """Return what numbered names have in common, such as 0000 for both frame_0012 and mask_0034."""
    return re.sub(r"\d", "0", without_kinds(name, FRAME_OR_LABEL_WORD))
