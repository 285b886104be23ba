"""What a researcher changes in model.py reaches every path, and stays with the model."""

from functools import partial

import numpy as np
import pytest
import torch
from torch import nn

import model as model_file
import train_base_model
from lib.checkpoints.weights import add_head, load_model
from lib.runtime.errors import InputError
from lib.segmentation import batches
from lib.slic import slic
from lib.training import build_models, tasks
from lib.training.recipe import Recipe
from model import CompositeSSNModel, SSNModel, SuperpixelModel
from programs import edit_as_in_the_manual, run_python
from scenes import ASTRONAUT, make_scenes
from ssn_superpixels import Segmenter, SuperpixelLayer, VideoGraph, segment_in_tiles

IMAGE = ASTRONAUT[60:124, 180:276]
BATCH = torch.from_numpy(np.stack([IMAGE, IMAGE[::-1]])).movedim(-1, 1)
MASK = np.hypot(*(np.indices(IMAGE.shape[:2]) - 32)) < 28
FLOW = np.float32(np.dstack([3 * MASK, 0 * MASK]))
SHORT = "--train_iter 3 --batchsize 1 --crop_size 48 --nspix 4 --val_nspix 6 --nworkers 0 --device cpu"


def segment(name="fast", image=IMAGE, *, options=None, **inputs):
    return Segmenter.from_checkpoint(name, **options or {})(image, 12, **inputs)


def segment_tensors():
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(batches, "count_on_device", lambda *_: len(BATCH))
        return Segmenter.from_checkpoint().labels(BATCH, 12)


def compute_loss(task_class, loaded, kind):
    recipe = Recipe(crop_size=48, n_annotations=1, reconstruction_weight=1.0)
    task = task_class(loaded.model, loaded.scales, recipe, torch.autocast("cpu", enabled=False))
    batch = torch.utils.data.default_collate([task.crops(make_scenes(kind, 1))[0]])
    return task.losses(batch, 0)["reconstruction"].detach()


def train_composite():
    torch.manual_seed(0)
    return compute_loss(
        tasks.FusionTask, build_models.build_channel_composite(load_model("fast"), 1), "depth"
    )


def run_layer(name, **inputs):
    return SuperpixelLayer.from_checkpoint(name)(BATCH, 12, **inputs).labels


PATHS = {
    "training": lambda: compute_loss(tasks.SlicTask, load_model("fast"), "rgb"),
    "training of a composite": train_composite,
    "layer": partial(run_layer, "fast"),
    "layer of a composite": partial(run_layer, "fast_flow", flow=torch.ones(2, 2, *MASK.shape)),
    "image": lambda: segment().labels,
    "mask": lambda: segment(mask=MASK).labels,
    "composite": lambda: segment("fast_flow", flow=FLOW).labels,
    "full resolution": lambda: segment("base").labels,
    "batch": lambda: Segmenter.from_checkpoint().labels(BATCH, 12),
    "batch of tensors": segment_tensors,
    "tiles": lambda: segment_in_tiles(IMAGE, 16),
    "video graph": lambda: VideoGraph(Segmenter.from_checkpoint(), [IMAGE, IMAGE]).supervoxels(9),
    "soft assignment": lambda: segment(with_soft_assignment=True).soft_assignment.affinity,
    "without merging": lambda: segment(options={"fine_factor": 1}).labels,
}


def cluster_by_color(self, features, n_spixels, **options):
    """Another clustering, which takes none of the hints of inference."""
    color_and_position = features[:, self.n_learned_features : self.position_channels.stop]
    return slic(color_and_position, n_spixels, n_iter=2, distance="squared")


@pytest.mark.slow
@pytest.mark.parametrize("path", PATHS)
def test_another_clustering_changes_each_path(path, monkeypatch):
    before = np.asarray(PATHS[path]())
    np.testing.assert_array_equal(PATHS[path](), before)
    monkeypatch.setattr(SuperpixelModel, "cluster", cluster_by_color)
    assert not np.array_equal(np.asarray(PATHS[path]()), before)


def test_a_clustering_may_ignore_the_mask_and_the_hint(monkeypatch):
    expected = segment().labels
    monkeypatch.setattr(model_file, "slic", lambda *args, only_labels, **options: slic(*args, **options))
    assert np.mean(segment().labels == expected) > 0.999
    monkeypatch.setattr(SuperpixelModel, "cluster", cluster_by_color)
    regions = segment(mask=MASK)
    np.testing.assert_array_equal(regions.labels >= 0, MASK)
    assert regions.n_measured == 12


@pytest.mark.parametrize("options", [{}, {"reduce": 4}, {"reduce": 2, "with_placement": False}])
def test_the_three_stages_run_the_steps_of_a_call(options):
    segmenter, image = Segmenter.from_checkpoint(**options), ASTRONAUT[:160, 150:350]
    maps = segmenter.encode(segmenter.prepare(image, focus=[(90, 80)]), 20)
    staged = segmenter.merge(maps, segmenter.oversegment(maps, 20), 20)
    np.testing.assert_array_equal(staged.labels, segmenter(image, 20, focus=[(90, 80)]).labels)


@pytest.fixture
def edited(monkeypatch):
    """Give each new model a parameter and a submodule that its clustering uses."""
    initialize, cluster = SuperpixelModel.__post_init__, SuperpixelModel.cluster

    def add_weights(self):
        initialize(self)
        self.gain, self.norm = nn.Parameter(torch.ones(())), nn.BatchNorm2d(1)

    def use_weights(self, features, *args, **options):
        return cluster(self, self.gain * features + self.norm(features[:, :1]), *args, **options)

    monkeypatch.setattr(SuperpixelModel, "__post_init__", add_weights)
    monkeypatch.setattr(SuperpixelModel, "cluster", use_weights)


@pytest.mark.usefixtures("edited")
@pytest.mark.parametrize("kind", ["paper", "flow", "adapted", "composite of adapted", "accurate"])
def test_a_copy_of_a_base_keeps_and_freezes_its_new_weights(kind):
    base = build_models.build_fast_model(
        n_learned_features=3, n_mid_channels=8, with_contours=kind != "paper"
    )
    base.model.gain.data.fill_(2)
    base.model.norm.running_mean.fill_(3)
    if "adapted" in kind:
        base = build_models.build_adapted_model(base)
    if kind == "accurate":
        base = add_head(base, model_file.Head(base.model.encoder))
    model = base.model if kind == "adapted" else build_models.build_flow_composite(base).model
    for each in (model, model.rebuild()):
        assert not each.train().norm.training
        assert not each.gain.requires_grad
        assert not each.norm.weight.requires_grad
    for each in (model, model.colour_alone()):
        assert (each.gain.item(), each.norm.running_mean.item()) == (2, 3)


@pytest.mark.slow
@pytest.mark.usefixtures("edited", "no_verdict")
@pytest.mark.parametrize("recipe", ["original", "cpu"])
def test_a_recipe_trains_and_stores_new_weights(recipe, bsds_root, tmp_path):
    options = [
        f"--bsds_root={bsds_root}",
        f"--recipe={recipe}",
        "--detector=none",
        f"--out_dir={tmp_path}/log",
    ]
    train_base_model.main([*options, *SHORT.split()])
    model = load_model(tmp_path / "log/last_model.pth").model
    assert model.gain != 1
    assert model.norm.weight != 1


@pytest.mark.usefixtures("edited", "real_loading")
def test_a_checkpoint_without_a_new_weight_is_explained():
    with pytest.raises(InputError, match=r"fast_model.pth .* lacks the weight gain; .* docs/modifying.md"):
        load_model("fast")


def test_a_composite_rejects_a_weight_that_it_would_lose():
    base = SSNModel(3, n_mid_channels=8)
    base.gain = nn.Parameter(torch.ones(()))
    with pytest.raises(InputError, match="no place for the weight gain .* in SuperpixelModel"):
        CompositeSSNModel.on_top_of(base, n_extra_channels=1)


CHANGE_WEIGHTS = """
import numpy as np
from skimage.data import coffee
from ssn_superpixels import Segmenter

image, flow = coffee()[100:196, 200:328], np.zeros((96, 128, 2))
flow[30:60, 40:80] = 3
base = Segmenter.from_checkpoint("log_weights/best_model.pth")
composite = Segmenter.from_checkpoint("log_flow_weights/best_model.pth")
weights = base.model.channel_weights
print(Segmenter.from_checkpoint("fast")(image, 20).n_measured)
print(bool((weights != 1).any()), weights.equal(composite.model.channel_weights))
for segmenter in (base, composite):
    before = segmenter(image, 20, flow=flow).labels
    segmenter.model.channel_weights.data[:-2] = 0.1
    print(np.array_equal(segmenter(image, 20, flow=flow).labels, before))
"""


@pytest.mark.integration
@pytest.mark.usefixtures("bsds_root")
def test_the_learned_weights_of_the_manual_change_the_labels(davis_root, tmp_path):
    train_base, train_flow = edit_as_in_the_manual("Changing the clustering", tmp_path)
    videos = davis_root.rename(tmp_path / "DAVIS2016") / "both.txt"
    videos.with_name("one.txt").write_text("car\n")
    splits = [f"--davis_train_split={videos}", f"--davis_val_split={videos.with_name('one.txt')}"]
    run_python([*train_base, *SHORT.split(), "--choose_settings=False"], tmp_path)
    run_python([*train_flow, *SHORT.split(), *splits], tmp_path)
    assert run_python(["-c", CHANGE_WEIGHTS], tmp_path) == ["20", "True True", "False", "False"]
