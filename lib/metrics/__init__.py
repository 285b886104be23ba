"""Quality metrics of superpixels, with and without annotations."""

from lib.metrics.definitions import score_label_maps

__all__ = ["score_label_maps"]
