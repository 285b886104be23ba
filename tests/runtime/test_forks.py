"""Every network runs in a forked worker, although the parent has already started the threads of PyTorch."""

import sys

import pytest

from programs import REPO_ROOT, run_in_new_interpreter, run_python

PROGRAM = """
import multiprocessing, pickle
import numpy as np, torch
from skimage.data import astronaut
from ssn_superpixels import Segmenter, SuperpixelLayer, VideoGraph, load_model
from ssn_superpixels.model import CompositeSSNModel, SSNModel

torch.set_num_threads(2)
frames = [astronaut()[:160, left : left + 200] for left in (100, 103)]
segmenter = Segmenter.from_checkpoint("fast_flow")
inputs = {"image": frames[0], "n_spixels": 50, "neighbors": (None, frames[1])}
regions, graph = segmenter(**inputs), VideoGraph(segmenter, frames)
loaded, layer, pickled = load_model("fast"), SuperpixelLayer.from_checkpoint(), pickle.dumps(segmenter)
plain, batch = loaded.model.rebuild(), torch.from_numpy(np.stack(frames)).movedim(3, 1)

@torch.autocast("cpu", enabled=False)
def apply(layer):
    return layer(batch, 20).labels.numpy()

def count(model):
    return Segmenter(model, loaded.scales)(frames[0], 50).n_measured

tasks = {
    "checkpoint": lambda: Segmenter.from_checkpoint("fast_flow")(**inputs).labels,
    "pickle": lambda: pickle.loads(pickled)(**inputs).labels,
    "new segmenter": lambda: count(plain),
    "new model": lambda: count(SSNModel()),
    "new composite": lambda: count(CompositeSSNModel.on_top_of(plain, n_extra_channels=0)),
    "layer": lambda: apply(layer),
    "new layer": lambda: apply(SuperpixelLayer(loaded)),
    "layer of a checkpoint": lambda: apply(SuperpixelLayer.from_checkpoint()),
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

FIRST_USE = """
import multiprocessing
import torch
from skimage.data import astronaut
{in_parent}

def count(use):
    {in_worker}
    import ssn_superpixels

    image = astronaut()[:160, :200]
    if use == "hub":
        return torch.hub.load(".", "ssn", source="local")(image, 50).n_measured
    return ssn_superpixels.superpixels(image, n_segments=50).max()

torch.set_num_threads(2)
torch.ones(10**6).sum()
for use in ("function", "hub"):
    with multiprocessing.get_context("fork").Pool(1) as pool:
        print(pool.apply_async(count, [use]).get(timeout=60))
"""


@pytest.mark.release
@pytest.mark.integration
@pytest.mark.skipif(sys.platform != "linux", reason="needs fork")
def test_the_networks_give_the_results_of_the_parent():
    assert run_python(["-c", PROGRAM], REPO_ROOT) == 13 * ["True"]


@pytest.mark.integration
@pytest.mark.skipif(sys.platform != "linux", reason="needs fork")
@pytest.mark.parametrize(
    ("in_parent", "in_worker"), [("import ssn_superpixels", ""), ("", "torch.set_num_threads(1)")]
)
def test_a_worker_is_the_first_to_use_the_package(in_parent, in_worker):
    program = FIRST_USE.format(in_parent=in_parent, in_worker=in_worker)
    assert run_python(["-c", program], REPO_ROOT) == ["50", "50"]


OWN_THREADS = """
import multiprocessing, os
os.environ["OMP_NUM_THREADS"] = "2"
import ssn_superpixels

def work():
    import torch

    at_first = torch.get_num_threads()
    torch.set_num_threads(3)
    ssn_superpixels.SuperpixelLayer.from_checkpoint()(torch.rand(1, 3, 160, 200), 12)
    return at_first, torch.get_num_threads()

def work_in_child():
    with multiprocessing.get_context("fork").Pool(1) as pool:
        return pool.apply_async(work).get(timeout=60)

print(work_in_child() == work())
print(*work_in_child(), *work())
"""


@pytest.mark.release
@pytest.mark.integration
@pytest.mark.skipif(sys.platform != "linux", reason="needs fork")
def test_a_worker_keeps_the_threads_that_it_asks_for():
    """The parent loads PyTorch between the two forks, so only the second child starts with one thread."""
    assert run_in_new_interpreter(["-c", OWN_THREADS], REPO_ROOT) == ["True", "1 3 3 3"]


TABLE = """
import os, signal, sys, threading
import torch

def take(steps):
    for step in steps.split():
        torch.set_num_threads(int(step)) if step.isdigit() else globals()[step]()

def load():
    import ssn_superpixels

def compute():
    assert torch.ones(10**6).sum() == 10**6

def compute_in_thread():
    thread = threading.Thread(target=compute)
    thread.start()
    thread.join()

def fork(steps="compute"):
    if (pid := os.fork()) == 0:
        signal.alarm(4)  # This ends a child that hangs.
        take(steps)
        os._exit(0)
    assert os.waitpid(pid, 0)[1] == 0, f"after '{parent}', a worker hangs or fails in '{steps}'"

def fork_with_threads():
    fork("2 compute")

for parent in sys.argv[1].split(","):
    for worker in sys.argv[2].split(","):
        take(parent)  # A fork releases the threads, so the parent repeats its work for each worker.
        fork(worker)
compute()
"""
# Each entry lists steps. A number sets the threads, and a word calls that function of the program.
PARENTS = [
    "load",
    "1 compute",
    "2",
    "2 compute",
    "2 compute 1",
    "2 compute 1 compute",
    "3 compute 2",
    "2 compute_in_thread",
    "2 compute compute_in_thread 1",
    "2 compute fork compute 1",
]
WORKERS = [
    "compute",
    "1 compute",
    "2 compute",
    "3 compute",
    "compute 2 compute",
    "2 compute_in_thread",
    "fork_with_threads",
    "2 compute fork_with_threads",
    "2 compute 1 fork_with_threads",
]


@pytest.mark.integration
@pytest.mark.skipif(sys.platform != "linux", reason="needs fork")
@pytest.mark.parametrize(
    ("parents", "workers"),
    [
        (PARENTS, WORKERS),
        (["2 compute 1 load"], WORKERS[::-1]),
        # Without the package, the parent keeps its threads. The worker must then start with one thread.
        (PARENTS[1:-1], ["1 load compute", "1 load compute fork compute", "load 1 fork"]),
    ],
    ids=["imported first", "imported after the work", "imported by the worker"],
)
def test_no_worker_hangs_whatever_its_parent_did(parents, workers):
    run_in_new_interpreter(["-c", TABLE, ",".join(parents), ",".join(workers)], REPO_ROOT)
