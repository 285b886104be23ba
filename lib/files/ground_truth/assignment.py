"""Assign label files to images, as ground truth, as the keyframes of a video, or as mask constraints.

Each of the three pairs its files by `lib.files.pairing.rule`, chooses among their formats, and reports them.
"""

import logging
import os
from collections import Counter, defaultdict
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from os.path import basename, dirname
from pathlib import Path

import numpy as np

from lib.files.ground_truth.annotation_files import DRAWN_SUFFIXES, SUPERPIXEL, DrawnImage
from lib.files.ground_truth.label_maps import LOSSY_SUFFIXES, own_folders, read_label_map
from lib.files.ground_truth.meaning import Label, Labelled
from lib.files.images import read_image_shape
from lib.files.pairing.candidates import NUMBER, CandidateFile, ask_to_choose, folder_of, without_shared_start
from lib.files.pairing.first_frames import name_first_frames
from lib.files.pairing.kinds import CHANNEL_WORD, IMAGE_WORDS, LABEL_WORD
from lib.files.pairing.mask_folders import find_other_videos
from lib.files.pairing.rule import Match, Rule, log_pairs, pair_files
from lib.files.pairing.sequences import list_other_images
from lib.files.pairing.shifts import describe_shift, describe_two_readings
from lib.files.positions import pair_by_order
from lib.files.text import read_text
from lib.runtime.errors import InputError, count_text

logger = logging.getLogger(__name__)

LABEL_SOURCES = "label_sources"  # The name of a parameter of `FolderDataset`.

Pairs = Mapping[Path, Match]  # the files of each image


def assign_truth(
    images: Collection[Path],
    candidates: Sequence[CandidateFile],
    *,
    are_frames: bool,
    parameter: str = LABEL_SOURCES,
) -> Labelled:
    """Return the ground truth of each image that has some. Labels of several sources are combined."""
    candidates = name_first_frames(images, candidates) if are_frames else candidates
    known = [*images, *_list_others(images, candidates)]
    pairs = pair_files(known, candidates)
    _reject_two_readings(known, pairs, parameter)
    _reject_shift(known, candidates, pairs, are_frames=are_frames)
    pairs = _keep_pairs(_without_channels(pairs) if are_frames else pairs, images)
    found = report(images, pairs, choose_format(pairs, is_truth=True), parameter)
    if unmatched := _find_unmatched(candidates, pairs):
        _warn_of_unmatched(unmatched, f"rename them, or select them with `{parameter}`")
    return found


def assign_keyframes(
    frames: Collection[Path], candidates: Sequence[CandidateFile], *, keeps_listed: bool
) -> Labelled:
    """Return the annotations of the frames of one video. For `keeps_listed`, see `find_other_videos`."""
    candidates = name_first_frames(frames, candidates)
    known = [*frames, *_list_others(frames, candidates)]
    sources = defaultdict(list)  # They do not compete, except for single files in one folder.
    for candidate in candidates:
        sources[
            dirname(candidate.source) if Path(candidate.source) == candidate.file else candidate.source
        ].append(candidate)
    pairs: dict[Path, Match] = {}
    for source in sources.values():
        for frame, match in pair_files(known, source, is_one_video=True).items():
            pairs.setdefault(frame, Match([], match.rule)).candidates.extend(match.candidates)
    _reject_two_readings(known, pairs, LABEL_SOURCES)
    _reject_shift(known, candidates, pairs, are_frames=True)
    pairs = _keep_pairs(_without_channels(pairs), frames)
    advice = (
        f"if they are objects of this video, list each folder in `{LABEL_SOURCES}`, and give `corrections`"
    )
    skipped = find_other_videos(pairs, advice, keeps_listed=keeps_listed) if pairs else set()
    pairs = _keep_pairs(pairs, frames, skipped)
    found = report(frames, pairs, choose_format(pairs, is_truth=True), LABEL_SOURCES)
    if unmatched := _find_unmatched(
        [candidate for candidate in candidates if candidate not in skipped], pairs
    ):
        file = unmatched[0].file
        # If the name fits a frame, the folder was taken for another video.
        fits = any(
            candidate.file.name == file.name for match in pairs.values() for candidate in match.candidates
        )
        _warn_of_unmatched(
            unmatched, advice if fits else f"name each like its frame, as in 00000{file.suffix}"
        )
    return found


def assign_constraints(
    images: Collection[Path], candidates: Sequence[CandidateFile], *, are_frames: bool, parameter: str
) -> Labelled:
    """Return the mask constraints of each image. The frames of a video may also get them by position."""
    candidates = name_first_frames(images, candidates) if are_frames else candidates
    others = _list_others(images, candidates)
    known = [*images, *others]
    if are_frames:
        pairs = pair_by_order(
            images,
            candidates,
            lambda candidate, image: candidate.content.read(read_image_shape(image), image).labels,
            others=others,
            are_labels=True,
        )
        _reject_two_readings(known, pairs, parameter)
        pairs = _keep_pairs(_without_channels(pairs), images)
        advice = f"if they are objects of this video, list each folder in `{parameter}`"
        pairs = _keep_pairs(
            pairs, images, find_other_videos(pairs, advice, keeps_listed=False) if pairs else ()
        )
    else:
        pairs = pair_files(known, candidates)
        _reject_two_readings(known, pairs, parameter)
        _reject_shift(known, candidates, pairs, are_frames=False)
        pairs = _keep_pairs(pairs, images)
    return report(images, pairs, choose_format(pairs, is_truth=False), parameter)


def has_content(candidate: CandidateFile) -> bool:
    """Return False for an image that an annotation file lists without any shape."""
    return not isinstance(candidate.content, DrawnImage) or bool(candidate.content.shapes)


def choose_format(pairs: Pairs, *, is_truth: bool) -> dict[Path, Match]:
    """Keep the files with the best `_format_priority` for each image, in the order of their sources."""
    chosen = {}
    for image, (candidates, rule) in pairs.items():
        priorities = {
            candidate: _format_priority(candidate.content, image, is_truth=is_truth)
            for candidate in candidates
        }
        best = min(priorities.values())
        kept = [candidate for candidate in candidates if priorities[candidate] == best]
        kept.sort(
            key=lambda candidate: (candidate.source, len(candidate.content.file.stem), candidate.content.file)
        )
        chosen[image] = Match(kept, rule)
    return chosen


def report(images: Collection[Path], pairs: Pairs, chosen: Pairs, parameter: str) -> Labelled:
    """Log where the files are that were `chosen` from the `pairs`, and return their labels.

    Raises `InputError` if a file matches two images, or if the user must choose among the files of an image.
    """
    if not chosen:
        return {}
    parent = os.path.commonpath([folder_of(image) for image in images])
    image_of: dict[CandidateFile, Path] = {}
    described: dict[Path, tuple[str, str]] = {}  # the format and the location of each file
    for idx, (image, match) in enumerate(chosen.items()):
        for candidate in match.candidates:
            file, other = candidate.content.file, image_of.setdefault(candidate, image)
            if other != image:
                both = " and ".join(sorted(os.path.relpath(each, parent) for each in (image, other)))
                text = f"{file.name} matches both; give the folder of only one of them"
                raise InputError(f"the images {both} have the same name, and {text}")
            described[file] = candidate.content.kind, _describe_folder(dirname(candidate.path), image, parent)
        # The other images have the same kinds of files, so only the files of the first one are opened.
        if choices := _find_choices(
            match, described, opens_files=idx == 0 and parameter in (LABEL_SOURCES, "within")
        ):
            raise ask_to_choose(image, choices, images, parameter)
    counts = Counter(described.values())
    texts = (f"{count} {kind}{'s' * (count > 1)} {where}" for (kind, where), count in counts.items())
    has_other_forms = any(len(chosen[image].candidates) < len(pairs[image].candidates) for image in chosen)
    others = f"; `{parameter}` selects the other forms of this export" if has_other_forms else ""
    logger.info("labels: %s%s", ", ".join(texts), others)
    log_pairs(chosen)
    return {image: [candidate.content for candidate in match.candidates] for image, match in chosen.items()}


def _list_others(images: Collection[Path], candidates: Sequence[CandidateFile]) -> list[Path]:
    """List the other images in the same folders, which keep their own files."""
    return list_other_images(images, {candidate.file for candidate in candidates})


def _reject_two_readings(images: Sequence[Path], pairs: Pairs, parameter: str) -> None:
    if doubt := describe_two_readings(images, pairs, parameter):
        raise InputError(doubt)


def _reject_shift(
    images: Sequence[Path], candidates: Sequence[CandidateFile], pairs: Pairs, *, are_frames: bool
) -> None:
    if shift := describe_shift(images, candidates, pairs):
        advice = "renumber them; if equal numbers belong together, remove the annotations without an image"
        hint = "; extract_frames.py numbers frames from 0, as CVAT and SAM 2 do" if are_frames else ""
        raise InputError(f"{shift}; {advice}{hint}")


def _without_channels(pairs: Pairs) -> dict[Path, Match]:
    """Skip thermal/1.png if visible/1.png has the same labels, because only the latter is the frame."""
    channels = {image for image in pairs if CHANNEL_WORD.search(image.parent.name)}
    taken = {pairs[image].candidates[0] for image in pairs.keys() - channels}
    return {
        image: match
        for image, match in pairs.items()
        if image not in channels or match.candidates[0] not in taken
    }


def _keep_pairs(
    pairs: Pairs, images: Collection[Path], skipped: Collection[CandidateFile] = ()
) -> dict[Path, Match]:
    """Return the pairs of some images in their order, without the candidates that are empty or `skipped`."""
    kept = {}
    for image in filter(pairs.__contains__, images):
        if candidates := [
            candidate
            for candidate in pairs[image].candidates
            if has_content(candidate) and candidate not in skipped
        ]:
            kept[image] = Match(candidates, pairs[image].rule)
    return kept


def _find_choices(
    match: Match, described: Mapping[Path, tuple[str, str]], *, opens_files: bool
) -> list[list[Path]]:
    """Return the groups of an image's files among which the user must choose; none if all can be combined."""
    files = [candidate.content.file for candidate in match.candidates]
    has_several_formats = len({candidate.path for candidate in match.candidates}) < len(set(files))
    sources = defaultdict(list)  # Files of the same format and folder are parts of one annotation.
    for candidate, file in zip(match.candidates, files, strict=True):
        sources[candidate.source, described[file], file.suffix * has_several_formats].append(file)
    if len({source for source, *_ in sources}) < len(sources):
        return list(sources.values())
    # By number, the masks of several objects must share their folder or their name.
    n_folders, n_names = len({file.parent for file in files}), len({file.stem for file in files})
    is_mixed = match.rule is Rule.NUMBER and len(sources) == 1 and min(n_folders, n_names) > 1
    if is_mixed or (opens_files and any(map(_are_alternatives, sources.values()))):
        return [[file] for file in files]
    return []


def _find_unmatched(candidates: Sequence[CandidateFile], pairs: Pairs) -> list[CandidateFile]:
    matched = {candidate for match in pairs.values() for candidate in match.candidates}
    return [candidate for candidate in candidates if candidate not in matched and has_content(candidate)]


def _warn_of_unmatched(candidates: Sequence[CandidateFile], remedy: str) -> None:
    first, count = candidates[0], count_text(len(candidates), "annotation")
    entry = f"{basename(first.image_paths[0])} in " if first.image_paths else ""
    text = "skipped %s without a matching image, such as %s%s; %s"
    logger.warning(text, count, entry, first.content.file, remedy)


def _describe_folder(folder: str, image: Path, parent: str) -> str:
    """Describe a folder of labels for the log, by the most informative name in its path."""
    names, _ = without_shared_start(folder, parent)
    informative = next(filter(LABEL_WORD.search, names), (names or [basename(folder)])[0])
    return "next to the images" if folder == folder_of(image) else f"in {informative}"


def _are_alternatives(files: Sequence[Path]) -> bool:
    """Return True if the first two label maps both have several objects in the pixels that they share.

    A class map and an instance map overlap in this way, and the user must choose one of them. Masks of single
    objects do not, and are combined instead.
    """
    if len(files) == 1 or NUMBER.search(files[0].stem) or files[0].suffix.lower() in DRAWN_SUFFIXES:
        return False
    with suppress(InputError, ValueError):  # Errors are reported when the labels are read.
        maps = [np.ma.filled(read_label_map(file), 0) for file in files[:2]]
        return all(len(np.unique(labels[np.minimum(*maps) > 0])) > 1 for labels in maps)
    return False


def _format_priority(label: Label, image: Path, *, is_truth: bool) -> int:
    """Return the priority of a label file if a tool exports several forms; the lowest value is used.

    Instance maps come first, followed by class maps, other files and visualizations. If superpixels were
    annotated in CVAT, the class map is the ground truth, because each superpixel is still an instance.
    """
    exports = (
        folder
        for folder in label.file.parents[: len(own_folders(label.file, image))]
        if folder.name in ("SegmentationClass", "SegmentationObject")
    )
    folder = next(exports, label.file.parent)
    class_list = folder.parent / "labelmap.txt"
    if is_truth and folder.name == "SegmentationClass" and class_list.is_file():
        return 1 - 2 * (SUPERPIXEL in read_text(class_list))
    is_visualization = label.file.suffix.lower() in LOSSY_SUFFIXES or folder.name.lower() in IMAGE_WORDS
    return {"SegmentationObject": 0, "SegmentationClass": 1}.get(folder.name, 3 if is_visualization else 2)
