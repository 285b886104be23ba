"""The stored scores of published networks on BSDS500 test, which stand for folders of their label maps.

benchmarks/score_published.py writes the two files in `published_scores/`.
"""

import hashlib
import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import numpy as np

from lib.checkpoints.weights import file_sha256
from lib.datasets.base import FileDataset, printable_name
from lib.evaluation.methods import Setting
from lib.runtime.errors import InputError

NETWORKS = "cds", "ainet", "spixelfcn", "sin"
GRIDS = 216, 600, 1176  # numbers of cells
SCORES = Path(__file__).with_name("published_scores") / "scores.npz"
SOURCES = SCORES.with_name("sources.json")


def identify_sample(dataset: FileDataset, idx: int) -> str:
    """Return a checksum of an image and its annotations."""
    files = dataset.image_files[idx], *dataset.label_files[idx]
    return "".join(file_sha256(file)[:16] for file in files)


def open_published(network: str, dataset: FileDataset, title: str) -> list[PublishedScores]:
    """Return the scores of a network on each grid. Raises `InputError` if they lack an image."""
    with np.load(SCORES) as file:
        arrays = dict(file)
    stored, indices = arrays["samples"].tolist(), []
    for idx, image in enumerate(dataset.image_files):
        if dataset.benchmark != "BSDS500" or (sample := identify_sample(dataset, idx)) not in stored:
            raise InputError(
                f"{network} has scores only for the unchanged images and annotations of BSDS500 test, under "
                f"`bsds_root`, and not for {image.name} of {title}; for other data, give its label maps",
                parameter="compare",
            )
        indices.append(stored.index(sample))
    return [PublishedScores(network, n_cells, dataset, arrays, indices) for n_cells in GRIDS]


class PublishedScores:
    """The scores of a network on one grid, for the stored images with these `indices`; see `LabelFolder`."""

    pos_scales, is_stored = (None,), True

    def __init__(
        self, network: str, n_cells: int, dataset: FileDataset, arrays: Mapping[str, Any], indices: list[int]
    ) -> None:
        self.name, self.network, self.dataset = f"{network}_{n_cells}", network, dataset
        spixel_metrics, pair_metrics = arrays["spixel_metrics"].tolist(), arrays["pair_metrics"].tolist()
        pairs = np.split(arrays[f"{self.name}_pairs"], arrays["n_annotations"].cumsum())
        self._metrics, self._scores, self.counts = {*spixel_metrics, *pair_metrics}, [], {}
        for file, idx in zip(dataset.image_files, indices, strict=True):
            spixels = dict(zip(spixel_metrics, arrays[f"{self.name}_spixels"][idx].tolist(), strict=True))
            spixels["n_spixels"] = self.counts[printable_name(file.stem)] = int(spixels["n_spixels"])
            own = [dict(zip(pair_metrics, values, strict=True)) for values in pairs[idx].tolist()]
            self._scores.append({"spixels": spixels, "pairs": own, "seconds": None})
        sources = json.loads(SOURCES.read_text(encoding="utf-8"))
        self.description = {"network": network, "cells": n_cells, "images": len(dataset)}
        self.description |= {**sources[network], "scored_by": sources["scored_by"]}
        self.description["counts_sha256"] = hashlib.sha256(repr(self.counts).encode()).hexdigest()

    def match(self, record: Mapping[str, Any], datasets: Mapping[str, Any]) -> None:
        """Raise `InputError` if the evaluation with this record has a metric that is not stored."""
        if lacking := [name for name in record["metrics"] if name not in self._metrics]:
            text = f"{self.network} has no stored scores of {lacking[0]}; choose other `metrics`"
            raise InputError(text, parameter="compare")

    def read_scores(self, part: str, setting: Setting) -> list[dict[str, Any]]:
        """Return the scores of each image, in the form of an `Entry`."""
        return self._scores
