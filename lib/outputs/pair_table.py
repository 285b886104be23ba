"""Write the samples of a run to a table, which the user can check, correct and give back as a dataset."""

import logging
import os
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import cache
from pathlib import Path
from typing import Any

from lib.datasets.channels import Gap, Source
from lib.datasets.folder import FolderDataset
from lib.datasets.samples import UNSPLIT, Sample, group_videos, sort_frames
from lib.datasets.table import COLUMNS, SEPARATOR, AnnotationFile
from lib.files.atomic import atomic_path, prepare_out_dir
from lib.files.ground_truth.annotation_files import DrawnImage
from lib.files.pairing.candidates import folder_of
from lib.files.stacks import StackEntry
from lib.files.text import NO_VALUE
from lib.outputs.spreadsheets import open_table

logger = logging.getLogger(__name__)

PAIR_TABLE = "pictures/pairs.csv"  # next to the preview of the ground truth
_N_FIXED_COLUMNS = 5  # The later columns are written only if a row needs them.


def write_pairs(datasets: Mapping[str, Any], folder: Path, *, are_splits: bool) -> None:
    """Write the rows of the `FolderDataset`s among `datasets`, if there are any.

    If the datasets `are_splits` of a training run, their keys name the splits. Paths are absolute, so that
    the table can be copied to any folder. A table that the run has read is not replaced.
    """
    own = {name: each for name, each in datasets.items() if isinstance(each, FolderDataset)}
    path = folder / PAIR_TABLE
    if not own or (path.exists() and any(path.samefile(each.root) for each in own.values())):
        return
    open_annotations = cache(AnnotationFile)
    rows = [_to_cells(sample, open_annotations) for sample in _list_samples(own, are_splits=are_splits)]
    needed = {name for row in rows for name, cell in row.items() if cell}
    columns = [name for idx, name in enumerate(COLUMNS) if idx < _N_FIXED_COLUMNS or name in needed]
    prepare_out_dir(path.parent)
    with atomic_path(path) as temporary, open_table(temporary, columns) as write_rows:
        write_rows(rows)
    logger.info("files of each sample: %s", path)


def _list_samples(datasets: Mapping[str, FolderDataset], *, are_splits: bool) -> list[Sample]:
    """Return the images that the datasets use, and the other frames of their videos if they use the flow."""
    samples: dict[str, Sample] = {}  # by absolute path, because the datasets may share a video
    times: dict[Path, int] = {}
    videos: dict[str, str] = {}  # the name of each video in the table, by its first frame
    names, video_names = set(), set()
    for key, dataset in datasets.items():
        rows = list(dataset.rows.values())
        used = set(dataset.image_files)
        splits = {sample.video: key if are_splits else sample.split for sample in dataset.samples}
        renamed = {"": ""}
        for video, frames in group_videos(rows).items():
            times |= {frame.image: time for time, frame in enumerate(frames)}
            if video in splits:
                # Two folders may have different videos of one name.
                name = videos.setdefault(
                    _show(frames[0].image), f"{key}/{video}" if video in video_names else video
                )
                renamed[video] = name
                video_names.add(name)
        for row in sort_frames(rows, lambda row: row.image.parts):
            path = _show(row.image)
            if row.image in used and not (path in samples and samples[path].labels):
                name = dataset.name_of(row.image)
                name = "" if name in names else name
                names.add(name)
                extra = row.extra if dataset.extras and not dataset.has_video_folders else ()
                split = key if are_splits else row.split
                samples[path] = row._replace(split=split, video=renamed[row.video], name=name, extra=extra)
            elif dataset.has_video_folders and row.video and row.video in splits:
                split = splits.get(row.video, UNSPLIT)
                samples.setdefault(path, Sample(row.image, (), split, renamed[row.video], flow=row.flow))
    return sort_frames(list(samples.values()), lambda sample: times[sample.image])


def _to_cells(sample: Sample, open_annotations: Callable[[Path], AnnotationFile]) -> dict[str, str]:
    flow, extra = sample.flow, [*map(_show_channels, sample.extra)]
    return {
        "split": sample.split,
        "video": _keep_text(sample.video),
        "image": _show(sample.image),
        "ground_truth": SEPARATOR.join(_show_labels(sample, open_annotations)),
        "extra": SEPARATOR.join(extra) if any(extra) else "",
        "flow": _show(flow.forward) if flow.forward else "",
        "backward_flow": _show(flow.backward) if flow.backward else "",
        "neighbors": "no" if sample.video and not flow.uses_neighbors else "",
        "name": "" if sample.name == sample.image.stem else _keep_text(sample.name),
    }


def _show_labels(sample: Sample, open_annotations: Callable[[Path], AnnotationFile]) -> Iterator[str]:
    """Yield each file of ground truth, with the positions of the entries that no name would find."""
    for file in dict.fromkeys(label.file for label in sample.labels):
        own = [label for label in sample.labels if label.file == file and isinstance(label, DrawnImage)]
        if not own or file in own[0].images:  # The file describes a single image.
            yield _show(file)
            continue
        annotations = open_annotations(file)
        if [entry.position for entry in annotations.find(sample.image)] == [entry.position for entry in own]:
            yield _show(file)
        else:
            yield from (_show(file) + _show_position(entry.position) for entry in own)


def _show_channels(source: Source) -> str:
    if isinstance(source, Gap):
        return ""
    text = _show(source.path) + (f":{source.name}" if source.name else "")
    return text + _show_position(source.position) if isinstance(source, StackEntry) else text


def _show_position(position: Sequence[int]) -> str:
    return f"[{position[0] + 1} of {position[1]}]"


def _show(file: Path) -> str:
    """Return the absolute path of a file. For an unpacked file, the path leads through its zip file."""
    return os.path.join(folder_of(file), file.name).replace(os.sep, "/")


def _keep_text(name: str) -> str:
    return f"'{name}" if name in NO_VALUE else name
