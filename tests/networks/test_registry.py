"""A registered network trains, resumes, reloads, exports and tiles, with no other edit."""

import importlib
import re
import shlex
import shutil
import sys

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from torch import nn

import eval_optflow_composite_model
import export_model
import segment
import train_base_model
import train_optflow_composite_model
from lib.checkpoints.weights import load_model, read_checkpoint
from lib.cli import REPO_ROOT
from lib.networks import registry
from lib.networks.inputs import InputScales
from lib.networks.registry import register_architecture
from lib.pipeline.encoding import strips
from lib.runtime.errors import InputError
from lib.segmentation.segmenter import Segmenter
from lib.training import tasks
from lib.training.build_models import build_adapted_model, build_channel_composite
from lib.training.optimizers import build_optimizers
from lib.training.recipe import Recipe
from model import SSNModel
from programs import run_python
from scenes import make_scenes, write_scenes
from training_run import run_training

METHOD_PAGE = (REPO_ROOT / "docs/modifying.md").read_text("utf-8")
SHORT = "--crop_size 48 --nspix 6 --val_nspix 8 --batchsize 1 --nworkers 0 --device cpu --precision fp32"


class TwoHeads(nn.Module):
    """Its output layers are defined first, and its pooling is not a module."""

    def __init__(self, n_features, n_hidden):
        super().__init__()
        self.near, self.wide = (
            nn.Conv2d(n_hidden, n_features, 1),
            nn.Conv2d(n_hidden, n_features, 3, padding=1),
        )
        self.stem = nn.Conv2d(5, n_hidden, 3, padding=1)

    def forward(self, x):
        hidden = self.stem(x).relu()
        return self.near(hidden) + self.wide(F.avg_pool2d(hidden, (91, 1), stride=1, padding=(45, 0)))


class Normalized(nn.Sequential):
    """Its features depend on the statistics of the whole image."""

    def __init__(self, n_features, n_hidden):
        super().__init__(
            nn.Conv2d(5, n_hidden, 1), nn.GroupNorm(1, n_hidden), nn.Conv2d(n_hidden, n_features, 1)
        )


class Stretched(nn.Sequential):
    """It upsamples to the size of its input, which shifts the rows of an image with an odd height."""

    def __init__(self, n_features, n_hidden):
        super().__init__(nn.Conv2d(5, n_features, 3, stride=2, padding=1))

    def forward(self, x):
        return F.interpolate(super().forward(x), x.shape[2:], mode="bilinear")


class NormalizedFusion(nn.Module):
    """A fusion network that normalizes its input, and whose output layer has a name of its own."""

    def __init__(self, n_descriptors, n_base_features, n_features):
        super().__init__()
        n_inputs = n_descriptors + n_base_features + 4
        self.head = nn.Conv2d(4, n_features + 1, 1)
        self.norm = nn.BatchNorm2d(n_inputs)
        self.hidden = nn.Conv2d(n_inputs, 4, 3, padding=1)

    def forward(self, descriptors, features, boundary_map, *resnet_features):
        return self.head(self.hidden(self.norm(torch.cat([descriptors, features, boundary_map], dim=1))))


@pytest.fixture(autouse=True)
def _registered(monkeypatch):
    monkeypatch.setitem(registry.FUSION_ARCHITECTURES, "normalized", NormalizedFusion)
    for network in (TwoHeads, Normalized, Stretched):
        monkeypatch.setitem(registry.ARCHITECTURES, network.__name__, None)
        del registry.ARCHITECTURES[network.__name__]
        register_architecture(network.__name__)(network)


@pytest.mark.slow
@pytest.mark.parametrize("architecture", ["ssn", "unet", "TwoHeads", "Normalized", "Stretched"])
def test_a_large_image_has_no_seams(architecture, monkeypatch):
    segmenter = Segmenter(SSNModel(4, n_mid_channels=4, architecture=architecture), InputScales(), reduce=1)
    image = np.random.default_rng(0).integers(0, 256, (701, 24, 3), np.uint8)
    whole = segmenter.features(image, 20)
    monkeypatch.setattr(strips, "WHOLE_PIXELS", 0)
    monkeypatch.setattr(strips, "_STRIP_PIXELS", 0)
    torch.testing.assert_close(segmenter.features(image, 20), whole, rtol=1e-4, atol=1e-3)
    is_local = architecture not in ("Normalized", "Stretched")
    assert (strips.measure_overlap(segmenter.model, segmenter.model.pixel_features) is not None) == is_local


def test_output_layers_are_trained_by_adamw_whatever_their_name():
    model = SSNModel(4, n_mid_channels=4, architecture="TwoHeads")
    muon, _ = build_optimizers(Recipe(), model)
    (hidden,) = muon.param_groups[0]["params"]
    assert hidden is model.feature_extract.network.stem.weight


def adapt_normalized(out_dir, n_steps, **options):
    """Adapt with `NormalizedFusion`, and return the names of the weights that Muon trains."""
    model, scales, *_ = build_adapted_model(load_model("fast"), fusion_architecture="normalized")
    recipe = Recipe(n_steps=n_steps, batch_size=1, crop_size=96, precision="fp32")
    options |= {"train_set": make_scenes("rgb", 1), "validation_sets": {}, "score": "", "n_workers": 0}
    run = run_training(model, scales, recipe, device=torch.device("cpu"), out_dir=out_dir, **options)
    hidden = set(run.optimizers[0].param_groups[0]["params"])
    return {name for name, weight in model.fusion.named_parameters() if weight in hidden}


@pytest.mark.slow
def test_the_output_layer_of_a_fusion_network_needs_no_special_name(tmp_path):
    assert adapt_normalized(tmp_path, 1) == {"hidden.weight"}


@pytest.mark.slow
def test_a_run_that_trained_the_output_layer_with_muon_resumes(tmp_path, monkeypatch):
    with monkeypatch.context() as patch:  # Version 1.11 recognized the layer only by its name.
        patch.setattr(tasks, "find_output_weights", lambda *_: [])
        adapt_normalized(tmp_path, 1)
    path = tmp_path / "last_model.pth"
    checkpoint = torch.load(path)
    del checkpoint["run_format"]
    torch.save(checkpoint, path)
    assert adapt_normalized(tmp_path, 2, resume=path) == {"hidden.weight"}
    assert torch.load(path)["step"] == 2


def test_a_composite_starts_from_a_fusion_network_that_normalizes_its_input():
    adapted = build_adapted_model(load_model("fast"), fusion_architecture="normalized")
    inputs = torch.randn(2, 18, 8, 6), torch.rand(2, 1, 8, 6)
    adapted.model.fusion(torch.empty(2, 0, 8, 6), *inputs)  # This changes the statistics of the batch norm.
    expected = adapted.model.fusion.eval()(torch.empty(2, 0, 8, 6), *inputs)
    network = build_channel_composite(adapted, 1).model.fusion.eval()
    output = network(torch.randn(2, 5, 8, 6), *inputs)
    torch.testing.assert_close(output, expected)
    output.sum().backward()
    assert network.hidden.weight.grad[:, :5].all()  # The descriptors can still learn.


@pytest.mark.slow
def test_it_trains_resumes_and_reloads(bsds_root, tmp_path):
    options = [*SHORT.split(), f"--bsds_root={bsds_root}", f"--out_dir={tmp_path}", "--resume=auto"]
    train_base_model.main([*options, "--architecture=TwoHeads", "--n_mid_channels=4", "--train_iter=1"])
    train_base_model.main([*options, "--train_iter=2"])
    assert read_checkpoint(tmp_path / "last_model.pth")["step"] == 2
    assert isinstance(load_model(tmp_path / "best_model.pth").model.feature_extract.network, TwoHeads)
    del registry.ARCHITECTURES["TwoHeads"]
    with pytest.raises(InputError, match="got 'TwoHeads'; a new one needs a file in lib/networks"):
        load_model(tmp_path / "best_model.pth")


def test_features_of_the_wrong_shape_are_named():
    model = SSNModel(4, architecture="Normalized")
    model.feature_extract.network.append(nn.MaxPool2d(2))
    with pytest.raises(InputError, match=r"Normalized must return features of shape \(1, 4, 8, 6\)"):
        model.pixel_features(torch.zeros(1, 5, 8, 6))


@pytest.mark.integration
@pytest.mark.release
def test_it_exports(tmp_path):
    loaded = load_model("none")._replace(model=SSNModel(4, n_mid_channels=4, architecture="TwoHeads"))
    torch.save({"weights": loaded.model.state_dict(), **loaded.settings()}, tmp_path / "own.pth")
    assert export_model.main([f"--weights={tmp_path}/own.pth", f"--out={tmp_path}/own.pt2"])[:2] == (5, 9)


@pytest.mark.integration
@pytest.mark.release
def test_the_example_of_the_manual(bsds_root, tmp_path):
    """Add the file to a copy of the repository, and run the command with fewer and smaller crops."""
    section = METHOD_PAGE.split("## Adding a feature network\n")[1].split("\n##")[0]
    source, command = re.findall(r"```\w+\n(.*?)```", section, re.DOTALL)
    shutil.copytree(REPO_ROOT / "lib", tmp_path / "lib")
    (tmp_path / "trained_models").symlink_to(REPO_ROOT / "trained_models")
    for name in ("model.py", "train_base_model.py"):
        shutil.copy(REPO_ROOT / name, tmp_path)
    (tmp_path / source.splitlines()[0].removeprefix("# ")).write_text(source)
    _, *words = shlex.split(command, comments=True)
    run_python([*words, *SHORT.split(), "--train_iter=3"], tmp_path)
    checkpoint = read_checkpoint(tmp_path / "log_plain/best_model.pth")
    assert (checkpoint["model_args"]["architecture"], checkpoint["step"]) == ("plain", 3)


@pytest.fixture
def plain_fusion(monkeypatch, tmp_path):
    """Register the fusion network of the manual, and return its class."""
    (source,) = re.findall(r"```python\n(# lib/networks/plain_fusion.*?)```", METHOD_PAGE, re.DOTALL)
    monkeypatch.setitem(registry.FUSION_ARCHITECTURES, "plain", None)
    del registry.FUSION_ARCHITECTURES["plain"]
    (tmp_path / "plain_fusion.py").write_text(source)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.delitem(sys.modules, "plain_fusion", raising=False)
    importlib.import_module("plain_fusion")
    return registry.FUSION_ARCHITECTURES["plain"]


@pytest.mark.integration
def test_a_fusion_network_works_in_all_scripts(plain_fusion, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    scenes = zip(make_scenes("rgb", 2), make_scenes("depth", 2), strict=True)
    write_scenes("data", [scene._replace(extra=other.extra) for scene, other in scenes])
    data, short = "--data_root data/images", "--train_iter 1 --batchsize 2 --val_nspix 6"
    train_base_model.main(f"{data} {short} --recipe adapt --fusion_architecture plain --out_dir a".split())
    data += " --extra data/depth"
    on_adapted = f"{data} {short} --base_model_weights a/last_model.pth --out_dir b"
    with pytest.raises(InputError, match="must be plain, as in the adapted model"):
        train_optflow_composite_model.main(f"{on_adapted} --fusion_architecture unet".split())
    train_optflow_composite_model.main(on_adapted.split())
    train_optflow_composite_model.main(f"{data} {short} --fusion_architecture plain --out_dir c".split())
    for run in "abc":
        assert isinstance(load_model(f"{run}/last_model.pth").model.fusion, plain_fusion)

    weights = "--comp_model_weights c/best_model.pth --nspix 6"
    (rows,) = eval_optflow_composite_model.main(f"{data} {weights} --nworkers 0".split()).values()
    assert (rows[-1]["method"], rows[-1]["n_spixels"]) == ("composite", 6)
    segment.main(f"data/images/rgb_0.png --extra data/depth {weights} --save_labels a.npy".split())
    assert np.load("a.npy").max() == 5


@pytest.mark.integration
@pytest.mark.release
def test_a_fusion_network_exports(plain_fusion, tmp_path):
    loaded = build_channel_composite(load_model("fast"), 1, fusion_architecture="plain")
    torch.save({"weights": loaded.model.state_dict(), **loaded.settings()}, tmp_path / "own.pth")
    assert export_model.main([f"--weights={tmp_path}/own.pth", f"--out={tmp_path}/own.pt2"])[2] < 1e-2
