"""The segmenters whose regions train the networks for clicks and for propagation."""

from functools import cache
from typing import Any

from lib.checkpoints.weights import load_model
from lib.segmentation.segmenter import Segmenter, at_base_resolution

# These variants of `fast` stand for the other models that users bring.
FULL_RESOLUTION, WITHOUT_DETECTOR = "fast at full resolution", "fast without its detector"


@cache
def load_segmenter(name: str, **options: Any) -> Segmenter:
    """Return a `Segmenter` with these `options`, for a pretrained model or a variant of `fast`."""
    if name not in (FULL_RESOLUTION, WITHOUT_DETECTOR):
        return at_base_resolution(Segmenter.from_checkpoint(name, **options))
    fast = load_model("fast")
    model = fast.model.without_contours() if name == WITHOUT_DETECTOR else fast.model
    return Segmenter(model, fast.scales, merging=fast.merging, reduce=1, **options)
