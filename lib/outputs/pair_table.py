"""Write the files of each sample of a dataset to a table, in which the user can check the pairs."""

import logging
import os
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any

from lib.datasets.folder import FolderDataset
from lib.datasets.splits import find_splits
from lib.files.atomic import atomic_path, prepare_out_dir
from lib.files.pairing.places import folder_of
from lib.outputs.spreadsheets import open_table

logger = logging.getLogger(__name__)

PAIR_TABLE = "pictures/pairs.csv"  # next to the preview of the ground truth
_COLUMNS = "split", "video", "image", "ground_truth", "extra"


def write_pairs(datasets: Mapping[str, Any], folder: Path, *, are_splits: bool) -> None:
    """Write a row for each image of the `FolderDataset`s among `datasets`, if there are any.

    If the datasets `are_splits` of a training run, their keys name the splits. Otherwise, their folders do.
    """
    rows: list[list[str]] = []
    for name, dataset in datasets.items():
        if isinstance(dataset, FolderDataset):
            rows += _list_samples(dataset, [name] * len(dataset) if are_splits else find_splits(dataset))
    if not rows:
        return
    prepare_out_dir((folder / PAIR_TABLE).parent)
    with atomic_path(folder / PAIR_TABLE) as temporary, open_table(temporary, _COLUMNS) as write_rows:
        write_rows(dict(zip(_COLUMNS, row, strict=True)) for row in rows)
    logger.info("files of each sample: %s", folder / PAIR_TABLE)


def _list_samples(dataset: FolderDataset, splits: Iterable[str]) -> Iterator[list[str]]:
    root = Path(os.path.abspath(dataset.root))
    for idx, (split, image) in enumerate(zip(splits, dataset.image_files, strict=True)):
        video = dataset.videos.get(image)
        name = "/".join(filter(None, [video.name, video.title])) if video else ""
        cells = [image], dataset.label_files[idx], dataset.extras[idx].files if dataset.extras else []
        yield [split, name, *("; ".join(_show(file, root) for file in files) for files in cells)]


def _show(file: Path, root: Path) -> str:
    """Return the path of a file, which is relative if the file is in the dataset."""
    path = Path(folder_of(file), file.name)
    return (path.relative_to(root) if path.is_relative_to(root) else path).as_posix()
