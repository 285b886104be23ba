"""Every network runs in a forked worker, although the parent has already started the threads of PyTorch."""

import sys

import pytest

from programs import REPO_ROOT, run_python

PROGRAM = """
import multiprocessing
import numpy as np, torch
from skimage.data import astronaut
from ssn_superpixels import Segmenter, VideoGraph

torch.set_num_threads(2)
frames = [astronaut()[:160, left : left + 200] for left in (100, 103)]
segmenter = Segmenter.from_checkpoint("fast_flow")
inputs = {"image": frames[0], "n_spixels": 50, "neighbors": (None, frames[1])}
regions, graph = segmenter(**inputs), VideoGraph(segmenter, frames)
tasks = {
    "encoder": lambda: segmenter(**inputs).labels,
    "click": lambda: regions.select([(100, 120)]),
    "own click network": lambda: regions.selector(weights="trained_models/click_model.pth").add((100, 120)),
    "propagation": lambda: graph.propagate({0: regions.labels % 3}),
    "new graph": lambda: VideoGraph(segmenter, frames).supervoxels(9),
}

def run(name):
    with torch.autocast("cpu"):
        return tasks[name]()

for name in tasks:
    with multiprocessing.get_context("fork").Pool(1) as pool:
        found = pool.apply_async(run, [name]).get(timeout=30)
    print(np.mean(found == tasks[name]()) > 0.999)
"""


@pytest.mark.integration
@pytest.mark.skipif(sys.platform != "linux", reason="needs fork")
def test_the_networks_give_the_results_of_the_parent():
    assert run_python(["-c", PROGRAM], REPO_ROOT) == 5 * ["True"]
