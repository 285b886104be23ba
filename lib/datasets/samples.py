"""The row of a table of samples, which is all that a dataset knows about its files."""

import os
from collections import defaultdict
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from lib.datasets.channels import Source
from lib.files.ground_truth.meaning import Label
from lib.optflow.sources import FrameFiles

TRAIN, VAL, TEST = "train", "val", "test"
UNSPLIT = ""  # The split of an image for which none is stated.

# This ends each error about pairs, splits or videos.
USE_A_TABLE = "or list the files in a table of samples, and give that CSV file as `data_root`"


class Sample(NamedTuple):
    """An image with its files. In a list of samples, the frames of a video are in the order of time."""

    image: Path
    labels: Sequence[
        Label
    ] = ()  # A frame without ground truth is only a neighbor; see also `reject_unlabeled`.
    split: str = UNSPLIT
    video: str = ""  # empty for an independent image
    name: str = ""  # in results, if that is not the stem of the image
    extra: Sequence[Source] = ()
    flow: FrameFiles = FrameFiles()
    row_number: int | None = None  # in a table, as a spreadsheet shows it
    # Only the samples of a folder have the following fields.
    title: str | None = None  # what the file names call the video, which may continue in another split folder
    flow_error: str = ""  # why no stored flow was found, which matters only if the split is used


def group_videos(samples: Sequence[Sample]) -> dict[str, list[Sample]]:
    """Return the frames of each video."""
    videos = defaultdict(list)
    for sample in samples:
        if sample.video:
            videos[sample.video].append(sample)
    return dict(videos)


def sort_frames(samples: Sequence[Sample], key: Callable[[Sample], Any]) -> list[Sample]:
    """Sort the frames of each video among the positions that they have in a list."""
    videos = {name: iter(sorted(frames, key=key)) for name, frames in group_videos(samples).items()}
    return [next(videos[sample.video]) if sample.video else sample for sample in samples]


def common_folder(samples: Sequence[Sample]) -> Path:
    """Return the innermost folder with all images and their ground truth, which have absolute paths."""
    folders = {os.path.dirname(sample.image) for sample in samples}
    folders |= {os.path.dirname(label.file) for sample in samples for label in sample.labels}
    try:
        return Path(os.path.commonpath(folders))
    except ValueError:  # The files are on several Windows drives.
        return Path(samples[0].image.anchor)
