"""The progress of an evaluation: a bar on a terminal, and otherwise occasional log lines."""

import logging
import sys
import time
from collections.abc import Generator, Iterable
from datetime import timedelta

from tqdm import tqdm

from lib.runtime.notices import hides_progress

logger = logging.getLogger(__name__)

LOG_SECONDS = 60  # between two log lines


def show_progress[Item](
    items: Iterable[Item], total: int, title: str, unit: str, n_done: int = 0
) -> Generator[Item]:
    """Yield the items of a dataset that remain after the first `n_done`, and show how many are finished."""
    start = last_line = time.monotonic()
    with tqdm(total=total, initial=n_done, desc=title, unit=unit, disable=hides_progress()) as bar:
        is_logged = bar.disable or not sys.stdout.isatty()
        for n_new, item in enumerate(items, 1):
            yield item
            bar.update()
            now, n_left = time.monotonic(), total - n_done - n_new
            if is_logged and n_left and now - last_line >= LOG_SECONDS:
                left, last_line = timedelta(seconds=round((now - start) / n_new * n_left)), now
                logger.info("%s: %s %d of %d, ETA %s", title, unit, n_done + n_new, total, left)
