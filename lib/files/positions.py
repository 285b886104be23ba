"""Choose by their edges between the names and the positions of files, where the two contradict."""

from collections.abc import Callable, Collection, Sequence
from functools import partial
from pathlib import Path

import numpy as np

from lib.files.edge_fit import find_winners, measure_fit, spread_sample
from lib.files.images import DEFAULT_READER
from lib.files.pairing.candidates import CandidateFile
from lib.files.pairing.rule import Match, Rule, pair_files
from lib.runtime.errors import InputError


def pair_by_order(
    images: Collection[Path],
    candidates: Sequence[CandidateFile],
    read: Callable[[CandidateFile, Path], np.ndarray],
    *,
    others: Collection[Path],
    are_labels: bool,
) -> dict[Path, Match]:
    """Return the result of `pair_files` with `by_order`, in which positions override names only if they fit.

    `read` returns the map in a file for an image. Raises `InputError` if neither fits clearly better.
    """
    pair = partial(pair_files, candidates=candidates, are_labels=are_labels, is_one_video=are_labels)
    pairs = pair(images, others=others, by_order=True)
    if not any(match.rule is Rule.POSITION and image.is_file() for image, match in pairs.items()):
        return pairs
    known = [*images, *others]  # An image gets the same files alone as among others.
    by_name, by_order = pair(known), pair(known, by_order=True) | pairs
    both = (image for image in known if image in by_name and image in by_order)
    readings = {image: (by_name[image].candidates[0], by_order[image].candidates[0]) for image in both}
    doubtful = [image for image, (named, placed) in readings.items() if named != placed]
    for folder in dict.fromkeys(image.parent for image in doubtful):
        fits = []
        for frame in spread_sample([image for image in doubtful if image.parent == folder]):
            maps = [read(candidate, frame) for candidate in readings[frame]]
            if not np.array_equal(*maps):
                pixels = DEFAULT_READER.read_whole(frame).pixels
                fits.append([measure_fit(pixels, values) for values in maps])
        winners = find_winners(fits)
        if fits and len(winners) != 1:
            named, placed = readings[frame]
            raise InputError(
                f"{frame} matches {named.file} by name, but {placed.file.name} by position, and their edges "
                "do not show which is right; name each file like its image, and remove the others"
            )
        if winners == {0}:
            pairs = {image: match for image, match in pairs.items() if image.parent != folder}
            pairs |= {
                image: by_name[image] for image in images if image.parent == folder and image in by_name
            }
    return pairs
