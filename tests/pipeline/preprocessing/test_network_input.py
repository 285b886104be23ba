"""Programs that compute in double precision get the superpixels of all others."""

import numpy as np
import torch

from helpers import make_quadrants
from lib.checkpoints.weights import load_model
from lib.outputs.export import export_model
from ssn_superpixels import Segmenter, superpixels


def segment(base_weights, composite_weights):
    """Return the labels of an image by a base and a composite model, and those of eight channels."""
    image_rgb, _ = make_quadrants()
    extra = np.random.default_rng(0).normal(size=(60, 92, 4)).astype(np.float32)
    channels = np.random.default_rng(0).random((60, 92, 8))
    return [
        Segmenter.from_checkpoint(base_weights)(image_rgb, 24).labels,
        Segmenter.from_checkpoint(composite_weights)(image_rgb, 24, extra=extra).labels,
        superpixels(channels, 24),
    ]


def test_double_precision_by_default(base_weights, composite_weights, tmp_path):
    expected = segment(base_weights, composite_weights)
    torch.set_default_dtype(torch.float64)
    try:
        found = segment(base_weights, composite_weights)
        export = export_model(load_model(base_weights), tmp_path / "model.safetensors")
    finally:
        torch.set_default_dtype(torch.float32)
    for labels, labels_of_others in zip(found, expected, strict=True):
        np.testing.assert_array_equal(labels, labels_of_others)
    assert export[2] == 0
