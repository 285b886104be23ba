"""Checkpoints with the same name, which are the seeds of one method.

Each seed is evaluated like a method of its own, under a key such as "plain", "plain#2" or "plain#3". The
first key is the bare name, so a resumed evaluation can add seeds to a method that had only one.
"""

import re
from collections import Counter
from collections.abc import Iterable, Sequence

import numpy as np

from lib.evaluation.tables import Row, deviation_column, mean, without_errors
from lib.metrics.definitions import ALL_METRICS
from lib.metrics.video import VIDEO_METRICS

_NUMBER = re.compile(r"#(\d+)")  # A suffix may follow, as in "plain#2_tracked" and "plain#2@folder".


def method_of(key: str) -> str:
    """Return the name of the method to which the key of a seed belongs."""
    return _NUMBER.sub("", key)


def find_seeded(keys: Iterable[str]) -> set[str]:
    """Return the names of the methods that have several seeds."""
    return {method_of(key) for key in keys if _NUMBER.search(key)}


def average_seeds(rows: Iterable[Row]) -> list[Row]:
    """Replace the rows that differ only in their seed by their mean, with its standard deviations."""
    groups: dict[tuple, list[Row]] = {}
    n_scales: Counter[tuple] = Counter()
    for row in rows:
        # Each checkpoint may store another position scale, so the scales are matched by their order.
        point = tuple(row.get(name) for name in ("video", "image", "annotation", "requested"))
        n_scales[point, row["method"]] += 1
        groups.setdefault((point, method_of(row["method"]), n_scales[point, row["method"]]), []).append(row)
    return [_average(seeds) if len(seeds) > 1 else seeds[0] for seeds in groups.values()]


def _average(seeds: Sequence[Row]) -> Row:
    average = without_errors(seeds[0]) | {"method": method_of(seeds[0]["method"]), "seeds": len(seeds)}
    for name in seeds[0]:
        values = [row[name] for row in seeds]
        if name in ALL_METRICS or name in VIDEO_METRICS:
            average |= {name: mean(values), deviation_column(name): float(np.std(values, ddof=1))}
        elif name.endswith("_worst") or (name == "seconds" and None not in values):
            average[name] = mean(values)
        elif name == "pos_scale" and len(set(values)) > 1:
            average[name] = None
    return average


def number_seeds(rows: Sequence[Row]) -> list[Row]:
    """Return rows for a file, in which the column "seed" tells the seeds of a method apart."""
    seeded, numbered = find_seeded(row["method"] for row in rows), []
    for row in rows:
        name, number = method_of(row["method"]), _NUMBER.search(row["method"])
        seed = {"method": name, "seed": int(number[1]) if number else 1} if name in seeded else {}
        numbered.append(row | seed)
    return numbered
