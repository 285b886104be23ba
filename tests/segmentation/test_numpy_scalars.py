"""NumPy scalars, as a loop over an array yields them, work for every numeric argument."""

import numpy as np
import pytest
import torch
from skimage.data import astronaut

from lib.checkpoints.weights import LoadedModel, save_checkpoint
from lib.networks.inputs import InputScales
from model import SSNModel
from ssn_superpixels import Segmenter, load_model, slic

IMAGE = astronaut()[:256:2, :320:2]
DEPTH = np.where(np.indices(IMAGE.shape[:2])[1] > 70, 1.0, 2.0)


@pytest.mark.slow
@pytest.mark.parametrize(("integer", "real"), [(np.int64, np.float64), (np.uint8, np.float32)])
def test_segmenter(integer, real):
    def run(integer, real):
        options = {"fine_factor": 3, "merge_pos_scale": 0.5, "pos_scale_dist": 1.5, "extra_weight": 0.5}
        options = {name: real(value) for name, value in options.items()}
        segmenter = Segmenter.from_checkpoint(
            reduce=integer(2), n_iter=integer(2), extra_missing=real(0), **options
        )
        regions = segmenter(IMAGE, integer(200), extra=DEPTH, value_range=(integer(0), integer(255)))
        maps = segmenter.encode(segmenter.prepare(IMAGE), integer(250))
        staged = segmenter.merge(maps, segmenter.oversegment(maps, integer(250)), integer(250))
        clicked = regions.select([(integer(100), integer(150))])
        features = segmenter.features(IMAGE, integer(255))
        assignment = slic(features, integer(200), n_iter=integer(2))
        return regions.labels, regions.at(integer(100)).labels, staged.labels, clicked, assignment.labels()

    for found, expected in zip(run(integer, real), run(int, float), strict=True):
        np.testing.assert_array_equal(found, expected)


def test_a_model_with_numpy_arguments_can_be_reloaded(tmp_path):
    model = SSNModel(np.int64(4), n_mid_channels=np.int32(4), pipeline={"thin_width": np.float32(2)})
    settings = LoadedModel(model, InputScales(np.float64(0.3))).settings()
    save_checkpoint({"weights": model.state_dict(), **settings}, tmp_path / "model.pth")
    loaded = load_model(tmp_path / "model.pth")
    assert (loaded.model.config(), loaded.scales.color_scale) == (model.config(), 0.3)
    torch.testing.assert_close(loaded.model.state_dict(), model.state_dict())
