"""Segment images and videos into superpixels."""

from lib.inference.lazy_labels import segment_in_tiles
from lib.inference.like_scikit_image import superpixels
from lib.inference.tracking import Tracker
from lib.segmenter import Segmenter

__all__ = ["Segmenter", "Tracker", "segment_in_tiles", "superpixels"]
