"""Segment images and videos into superpixels."""

from lib.inference.like_scikit_image import superpixels
from lib.segmenter import Segmenter
from lib.tiles.arrays import segment_in_tiles
from lib.video.tracking import Tracker

__all__ = ["Segmenter", "Tracker", "segment_in_tiles", "superpixels"]
