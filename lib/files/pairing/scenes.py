"""Tell from their folders whether an image and a file belong to the same scene.

A scene is the absolute path of a folder, optionally followed by the title of a sequence: /data/images/hall
for /data/images/hall_0001.jpg. The folders next to it on the disk count as evidence, so that the result does
not depend on which other images are given.
"""

import os
import re
from collections import defaultdict
from collections.abc import Collection, Hashable, Iterable, Mapping
from contextlib import suppress
from difflib import SequenceMatcher
from functools import cache, cached_property, lru_cache
from itertools import accumulate, product
from os.path import basename, dirname, splitext
from pathlib import Path
from typing import Any

from lib.files.pairing.candidates import CandidateFile, without_shared_start
from lib.files.pairing.kinds import DEPTH_WORD, KIND_WORD, PARTS, VIDEO_SUFFIXES, Words, spell, words_of
from lib.files.pairing.listing import is_hidden

_MAX_RANKED = 50  # More scenes are first narrowed down by their words, which keeps the time linear.


class SceneIndex:
    """Images, found by a key such as their name, and by the scene of a file."""

    def __init__(
        self, scenes: Mapping[Path, str], keys: Iterable[tuple[Hashable, Path]], file_scenes: Iterable[str]
    ) -> None:
        distinct = set(scenes.values())
        self.root = os.path.commonpath(distinct or [os.sep])
        self._subjects = {scene: subjects_in(scene[len(self.root) :]) for scene in distinct}
        self.subjects = {subject for subjects in self._subjects.values() for subject in subjects}
        self.images: dict[Hashable, dict[str, list[Path]]] = {}
        for key, image in keys:
            self.images.setdefault(key, {}).setdefault(scenes[image], []).append(image)
        self._scenes_with: dict[Hashable, set[str]] = defaultdict(set)  # a word, or all subjects
        for scene, subjects in self._subjects.items():
            for feature in (subjects, *words_of(scene[len(self.root) :])):
                self._scenes_with[feature].add(scene)
        self._given = defaultdict(list)  # by parent; titles and the folders of a zip file are not on the disk
        for scene in distinct.union(file_scenes):
            self._given[dirname(scene)].append(scene)
        self._children, self._are_mirrored = cache(self._list_children), cache(self._share_a_child)
        self._most_similar, self._has_word = cache(self._rank_by_words), cache(self._is_in_all_children)

    def find(self, key: Hashable, candidate: CandidateFile, scene: str, *, is_number: bool) -> list[Path]:
        """Return the images of a key in the scenes closest to that of a file, unless these contradict it."""
        found = []
        for closest in self._find_closest(key, scene):
            images = self.images[key][closest]
            if self._contradicts(images[0], closest, candidate, scene, is_number=is_number):
                return []
            found += images
        return found

    def find_title(self, name: str) -> str:
        """Return the longest start of a file name that names a scene, as hall does in hall_seg1; else ""."""
        words = spell(name)
        for start in (words[:length] for length in range(len(words) - 1, 0, -1)):
            if start in self.subjects or start in self._neighbors:
                return "_".join(start)
        return ""

    @cached_property
    def _neighbors(self) -> set[Words]:
        """The subjects of the folders next to those of the images."""
        parents = {dirname(scene) for scene in self._subjects if subject_of(scene)}
        return {subject for parent in parents for subject in self._children(parent)}

    def _find_closest(self, key: Hashable, scene: str) -> list[str]:
        scenes = self.images.get(key, {})
        if len(scenes) <= 1:
            return list(scenes)
        below = os.sep.join(without_shared_start(scene, self.root)[0])
        subjects = tuple(subject for subject in subjects_in(below) if subject in self.subjects)
        equal = [each for each in self._scenes_with.get(subjects, ()) if each in scenes]
        words = tuple(word for word in words_of(below) if word in self._scenes_with)
        return equal or self._most_similar(key, subjects, words)

    def _contradicts(
        self, image: Path, image_scene: str, candidate: CandidateFile, scene: str, *, is_number: bool
    ) -> bool:
        """Return True if the `scene` of a file is not that of an image.

        The folders that the user has named are believed, unless they are those of other given images. If only
        a number links the file to the image, similar folder names are evidence of two scenes too.
        """
        ours, theirs = diverging_folders(image_scene, scene)
        shared = {*map(subject_of, ours)}.intersection(map(subject_of, theirs)) - {()}
        own = [folder for folder in ours if subject_of(folder) not in {(), *shared}]
        others = [folder for folder in theirs if subject_of(folder) not in {(), *shared}]
        unknown = {*map(subject_of, others)}.difference(self._subjects[image_scene])
        if unknown & self.subjects and not self.subjects.isdisjoint(map(subject_of, own)):
            return True
        others = [folder for folder in others if not candidate.is_stated(folder)]
        others = [folder for folder in others if not DEPTH_WORD.fullmatch(basename(folder))]
        parents = [dirname(folder) for folder in ours[1:] if folder in own] + ours[-1:]
        if any(subject_of(other) in self._children(parent) for parent, other in product(parents, others)):
            return True  # There is a folder images/hall for masks/hall.
        for folder, other in product(own, others):
            if is_number and self._are_in_one_series(folder, other):
                return True
            if dirname(folder) != dirname(other) and self._are_mirrored(dirname(folder), dirname(other)):
                return True
            for twin in self._children(dirname(folder)).get(subject_of(other), ()):
                # The file hall/masks/1.png belongs to hall/images/1.jpg, and not to road/images/1.jpg.
                rival = twin + os.path.abspath(image)[len(folder) :]
                if os.path.isfile(rival) and rival != os.path.abspath(candidate.file):
                    return True
        return False

    def _rank_by_words(self, key: Hashable, subjects: tuple[Words, ...], words: Words) -> list[str]:
        scenes: Collection[str] = self.images[key]
        for with_word in sorted((self._scenes_with[word] for word in words), key=len):
            if len(scenes) > _MAX_RANKED:
                fewer, more = sorted([scenes, with_word], key=len)
                scenes = {scene for scene in fewer if scene in more} or scenes
        scenes = keep_best({scene: len({*self._subjects[scene]} & {*subjects}) for scene in scenes})
        own = {scene: words_of(scene[len(self.root) :]) for scene in scenes}
        best = keep_best({scene: count_shared(own[scene], words) for scene in scenes})
        plainest = min((set(own[scene]) for scene in best), key=len)  # hall_raw is nearer to hall than hall_2
        return [scene for scene in best if not plainest < set(own[scene])]

    def _are_in_one_series(self, folder: str, other: str) -> bool:
        """Return True for names such as drive_01 and drive_37, or kitchen_a and kitchen_b."""
        name, other_name = basename(folder), basename(other)
        words, other_words = words_of(name, KIND_WORD), words_of(other_name, KIND_WORD)
        if re.split(r"\d+", name) == re.split(r"\d+", other_name):
            # SAM 2 writes the objects of the video 07 into the folders 001, 002, ...
            return words != other_words and (len(name) == len(other_name) or not name.isdecimal())
        differing = set(other_words).difference(words)
        is_similar = len(words) == len(other_words) > len(differing) and dirname(folder) != dirname(other)
        return is_similar and not all(self._has_word(dirname(other), word) for word in differing)

    def _is_in_all_children(self, folder: str, word: str) -> bool:
        return all(word in subject for subject in self._children(folder))

    def _share_a_child(self, folder: str, other: str) -> bool:
        """Return True if two folders share a scene, so that their other subfolders are scenes too."""
        shared = self._children(folder).keys() & self._children(other).keys()
        return bool(shared - {subject_of(folder), subject_of(other)})  # Unpacking may double a folder.

    def _list_children(self, folder: str) -> dict[Words, list[str]]:
        """Return the subfolders, titles and video files in a folder, by their subjects."""
        paths = set(self._given.get(folder, ()))
        with suppress(OSError), os.scandir(folder) as entries:
            for entry in entries:
                if entry.is_dir() and not is_hidden([entry.name]):
                    paths.add(entry.path)
                elif entry.name.lower().endswith(VIDEO_SUFFIXES):
                    paths.add(splitext(entry.path)[0])
        children = defaultdict(list)
        for path in filter(subject_of, paths):
            children[subject_of(path)].append(path)
        return children


def are_other_splits(scene: str, other: str) -> bool:
    """Return True if two scenes are in different splits, such as images/test and masks/train."""
    ours, theirs = (
        {word for folder in folders for word in words_of(basename(folder)) if word in PARTS}
        for folders in diverging_folders(scene, other)
    )
    return bool(ours - theirs and theirs - ours)


@lru_cache(maxsize=1000)
def diverging_folders(scene: str, other: str) -> tuple[list[str], list[str]]:
    """Return the folders that lead to each of two scenes from their common parent."""
    ours, theirs = (
        list(accumulate(each.split(os.sep), lambda path, name: path + os.sep + name))
        for each in (scene, other)
    )
    return [each for each in ours if each not in theirs], [each for each in theirs if each not in ours]


def subject_of(folder: str) -> Words:
    """Return the words that name a scene: hall for hall_depth, ir for ir, and none for masks."""
    return spell(basename(folder), KIND_WORD) or spell(basename(folder))


def count_shared(words: Words, others: Words) -> int:
    """Count the words that two paths have in the same order."""
    blocks = SequenceMatcher(None, words, others, autojunk=False).get_matching_blocks()
    return sum(block.size for block in blocks)


def keep_best[T](ranks: Mapping[T, Any]) -> list[T]:
    """Return the keys with the highest rank."""
    highest = max(ranks.values(), default=None)
    return [key for key, rank in ranks.items() if rank == highest]


def subjects_in(path: str) -> tuple[Words, ...]:
    """Return the subjects of the folders in a path that have one."""
    return tuple(filter(None, map(subject_of, path.split(os.sep))))
