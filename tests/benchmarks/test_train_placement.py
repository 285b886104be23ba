"""The documented command trains a network that places boundaries."""

import numpy as np
import pytest

from benchmarks import train_placement
from lib.datasets.bsds import BSDSDataset
from lib.networks import placement
from lib.runtime.errors import InputError
from ssn_superpixels import Segmenter


@pytest.mark.slow
def test_a_trained_network_beats_an_untrained_one(bsds_root, tmp_path, monkeypatch):
    images = list(BSDSDataset(bsds_root, "test"))
    scenes = [train_placement.draw_collage(images, np.random.default_rng(seed)) for seed in range(9, 12)]
    monkeypatch.setattr(train_placement, "COLLAGES_PER_IMAGE", 2)
    monkeypatch.setattr(
        "lib.pipeline.merging.placement.load_placement_network", placement.load_placement_network.__wrapped__
    )
    errors = []
    for n_steps in (1, 300):
        argv = [f"--bsds_root={bsds_root}", f"--train_iter={n_steps}", f"--out_dir={tmp_path}/{n_steps}"]
        monkeypatch.setattr(placement, "PLACEMENT_WEIGHTS", train_placement.main(argv))
        segmenter, n_errors = Segmenter.from_checkpoint(reduce=2), 0
        for scene in scenes:
            overlaps = np.zeros((40, train_placement.N_SHAPES))
            np.add.at(overlaps, (segmenter(scene.image_rgb, 40).labels, scene.annotations[0]), 1)
            n_errors += overlaps.sum() - overlaps.max(axis=1).sum()
        errors.append(n_errors)
    assert errors[1] < 0.8 * errors[0]
    with pytest.raises(InputError, match="would be overwritten"):
        train_placement.main(argv)
