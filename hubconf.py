"""Entry points of `torch.hub`."""

import sys
from pathlib import Path
from typing import Any

from ssn_superpixels import Segmenter, shipped_weights
from ssn_superpixels.lib.runtime.defaults import DEFAULT_MODEL

# `torch.hub` removes the clone from the import path after the call. Worker processes that are started by
# spawn or forkserver still have to import `ssn_superpixels` from the path that they inherit.
_FOLDER = str(Path(__file__).resolve().parent / ".ci" / "redirect")
if _FOLDER not in sys.path:
    sys.path.append(_FOLDER)

dependencies = ["torch", "numpy", "scipy", "skimage", "PIL", "tifffile", "shapely", "filelock"]


def ssn(weights: str = DEFAULT_MODEL, **options: Any) -> Segmenter:
    """Return a `Segmenter` with a pretrained model, such as "fast" or "fast_flow".

    `options` are passed to `Segmenter`, for example `device`. The network is its attribute `model`.
    """
    return Segmenter.from_checkpoint(shipped_weights(weights), **options)
