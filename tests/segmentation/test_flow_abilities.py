"""What the pretrained flow model can do, so that new weights cannot lose an ability unnoticed.

All objects are camouflaged, so only their motion shows them.
"""

import numpy as np
import pytest

from lib.metrics import score_label_maps
from scenes import film_camouflaged
from ssn_superpixels import Segmenter

APART = (80, 90, 40), (160, 230, 35)
OVERLAPPING = (90, 125, 45), (90, 195, 45), (150, 195, 45), (150, 125, 45)
IN_FRONT = (120, 160, 90), (95, 120, 32), (145, 200, 32)
# Each entry has the disks, their motion, and the lowest object IoU.
ABILITIES = {
    "slow motion": (APART, {"speed": 0.3}, 0.75),
    "waves": (APART, {"speed": 3.5, "waves": 1.5}, 0.75),
    "overlapping objects": (OVERLAPPING, {}, 0.82),
    "in front of a moving object": (IN_FRONT, {}, 0.75),
    "moving camera": (APART, {"pan": 6}, 0.75),
}


def measure_iou(segmenter, disks, motion):
    ious = []
    for seed in range(4):
        (previous, image, following), truth = film_camouflaged(disks, seed, **motion)
        labels = segmenter(image, 8, neighbors=(previous, following)).labels
        (scores,) = score_label_maps([labels], image, [truth.astype(int)], ["mean_iou_foreground"])
        ious.append(scores.pairs[0]["mean_iou_foreground"])
    return np.mean(ious)


@pytest.mark.slow
@pytest.mark.parametrize("ability", ABILITIES)
def test_eight_superpixels_separate_the_objects(ability):
    disks, motion, min_iou = ABILITIES[ability]
    assert measure_iou(Segmenter.from_checkpoint("fast_flow"), disks, motion) > min_iou
