"""Weight files: ours, those of other code, and files that cannot be used."""

import copy
import hashlib
import os

import pytest
import torch
from torch.optim.swa_utils import AveragedModel

from built_models import weights_of
from lib.apps.clicks.regions import _load_detector
from lib.checkpoints.weights import (
    load_model,
    read_checkpoint,
    save_checkpoint,
    shipped_weights,
)
from lib.cli import REPO_ROOT
from lib.runtime.errors import InputError
from lib.segmentation.segmenter import Segmenter
from model import CompositeSSNModel, SSNModel


def equal_weights(model, other):
    return all(value.equal(other.state_dict()[name]) for name, value in model.state_dict().items())


@pytest.mark.parametrize(("name", "n_mid_channels"), [("base", 64), ("fast", 16), ("composite", 64)])
def test_shipped_weights(name, n_mid_channels):
    loaded = load_model(shipped_weights(name))
    assert loaded.kind == ("composite" if name == "composite" else "base")
    assert loaded.model.n_mid_channels == n_mid_channels
    with pytest.raises(InputError, match=r"no pretrained model 'large'; choose from fast, fast_flow, acc"):
        shipped_weights("large")


@pytest.mark.slow
def test_each_checkpoint_fits_its_networks():
    """If this fails, follow the order of retraining in CONTRIBUTING.md."""
    fast = load_model("fast").model
    for weights in ("fast_flow", "accurate", "accurate_flow", REPO_ROOT / "benchmarks/control.pth"):
        model = load_model(weights).model
        unet = model.feature_extract if isinstance(model, SSNModel) else model.feature_extract_color
        assert equal_weights(fast.feature_extract, unet), weights
        assert equal_weights(fast.contours, model.contours), weights
    assert equal_weights(load_model("fast_flow").model, load_model("accurate_flow").model)
    assert equal_weights(load_model("accurate").model.head, load_model("accurate_flow").model.head)

    # The click network reads this detector at run time, and was trained on the one with this checksum.
    tensors = [value.contiguous().numpy() for _, value in sorted(_load_detector().state_dict().items())]
    assert (
        hashlib.sha256(b"".join(each.tobytes() for each in tensors))
        .hexdigest()
        .startswith("cdbd3b5a9fe80fef")
    )


def test_published_state_dicts(tmp_path):
    """They hold no settings; the scales are those of the published weights."""
    base = SSNModel(6, n_mid_channels=8)
    torch.save(base.state_dict(), tmp_path / "base.pth")
    loaded = load_model(tmp_path / "base.pth")
    assert equal_weights(loaded.model, base)
    assert (loaded.scales[:3], loaded.model.n_iter) == ((0.26, 10.0, None), 5)
    composite = CompositeSSNModel.on_top_of(base, 3, n_extra_channels=2)
    torch.save(composite.state_dict(), tmp_path / "composite.pth", _use_new_zipfile_serialization=False)
    with pytest.raises(InputError, match="format of PyTorch 1.5.* save it again"):
        load_model(tmp_path / "composite.pth")
    torch.save(torch.load(tmp_path / "composite.pth", weights_only=False), tmp_path / "composite.pth")
    loaded = load_model(tmp_path / "composite.pth")
    assert equal_weights(loaded.model, composite)
    assert loaded.scales[:3] == (0.26, 10.0, 15.0)


@pytest.mark.slow
@pytest.mark.parametrize(
    "name", ["fast", "fast_flow", "base_with_detector", "gated_flow", "composite_with_detector"]
)
def test_other_state_dicts_are_rejected_with_advice_that_works(name, tmp_path):
    loaded, path = load_model(weights_of(name)), tmp_path / "weights.pth"
    torch.save(loaded.model.state_dict(), path)
    with pytest.raises(InputError, match=r"bare state dict.*loaded.settings\(\)"):
        load_model(path)
    torch.save({"weights": loaded.model.state_dict(), **loaded.settings()}, path)
    reloaded = load_model(path)
    assert (type(reloaded.model), reloaded.settings()) == (type(loaded.model), loaded.settings())
    assert loaded.settings()["model_args"].get("takes_flow", False) == (loaded.kind == "composite")


@pytest.mark.integration
@pytest.mark.parametrize("suffix", [".pth", ".safetensors"])
def test_weights_of_wrapped_models(suffix, tmp_path):
    model = SSNModel(6, n_mid_channels=8)
    partly = copy.deepcopy(model)
    partly.feature_extract = torch.compile(partly.feature_extract)
    weights = [{"module." + name: value for name, value in model.state_dict().items()}]  # of DataParallel
    weights += [
        each.state_dict() for each in (partly, AveragedModel(model), torch.compile(AveragedModel(model)))
    ]
    for of_wrapper in weights:
        save_checkpoint({"weights": of_wrapper}, tmp_path / f"wrapped{suffix}")
        loaded = load_model(tmp_path / f"wrapped{suffix}")
        assert loaded.model.state_dict().keys() == model.state_dict().keys()
        assert equal_weights(loaded.model.feature_extract, model.feature_extract)


@pytest.mark.parametrize("key", ["state_dict", "model_state_dict"])
@pytest.mark.parametrize("name", ["base", "fast"])
def test_weights_under_the_key_of_another_training_script(name, key, tmp_path):
    loaded = load_model(name)
    weights, settings = loaded.model.state_dict(), {} if name == "base" else loaded.settings()
    torch.save({"step": "last", "optimizer": "adam", key: weights, **settings}, tmp_path / "best.tar")
    torch.testing.assert_close(load_model(tmp_path / "best.tar").model.state_dict(), weights)


def test_files_run_no_code(tmp_path):
    class Harm:
        def __reduce__(self):
            return os.mkdir, (str(tmp_path / "harm"),)

    path = tmp_path / "old.pth"
    torch.save({"weights": Harm()}, path)
    with pytest.raises(InputError, match=r"old\.pth is damaged, or is not a checkpoint"):
        load_model(path)
    assert not (tmp_path / "harm").exists()


@pytest.mark.parametrize("kind", ["base", "composite"])
def test_safetensors_hold_the_same(kind, base_weights, composite_weights, tmp_path):
    path = base_weights if kind == "base" else composite_weights
    loaded = load_model(path)
    save_checkpoint({**read_checkpoint(path), **loaded.settings()}, tmp_path / "model.safetensors")
    copy = load_model(tmp_path / "model.safetensors")
    assert equal_weights(copy.model, loaded.model)
    assert copy[1:] == loaded[1:]


def test_safetensors_of_another_program(tmp_path):
    """A state dict with notes in its metadata."""
    from safetensors.torch import save_file

    model = SSNModel(4, n_mid_channels=8)
    path = tmp_path / "model.safetensors"
    save_file(model.state_dict(), path, metadata={"format": "pt", "author": "somebody", "epoch": "3"})
    assert equal_weights(load_model(path).model, model)


def test_weights_without_checksums(base_weights, tmp_path, real_saving):
    torch.serialization.set_crc32_options(False)
    torch.save(read_checkpoint(base_weights), tmp_path / "model.pth")
    assert equal_weights(load_model(tmp_path / "model.pth").model, load_model(base_weights).model)


@pytest.mark.parametrize("suffix", [".pth", ".safetensors"])
def test_damaged_files(suffix, base_weights, tmp_path, real_saving):
    """Cut short, and with a changed byte in a tensor."""
    path = tmp_path / f"model{suffix}"
    save_checkpoint(read_checkpoint(base_weights), path)
    content = path.read_bytes()
    bias = load_model(base_weights).model.feature_extract.output_conv[0].bias.detach().numpy().tobytes()
    place = content.index(bias)
    for damaged in (content[:-200], content[:place] + b"\0" + content[place + 1 :], b"", b"text"):
        path.write_bytes(damaged)
        with pytest.raises(InputError, match=rf"model{suffix} is damaged, or is not a checkpoint$"):
            load_model(path)


def test_files_of_other_models(base_weights, tmp_path):
    path = tmp_path / "other.pth"
    torch.save(torch.nn.Linear(2, 3).state_dict(), path)
    text = r"other.pth is not a checkpoint of this project; its first tensor is 'weight'"
    with pytest.raises(InputError, match=text):
        load_model(path)
    checkpoint = read_checkpoint(base_weights)
    for changes in ({"n_learned_features": 5}, {"n_towers": 2}):
        torch.save({**checkpoint, "model_args": changes}, path)
        text = r"other.pth does not match the architecture in model.py; use the model.py .+$"
        with pytest.raises(InputError, match=text) as caught:
            load_model(path)
        assert "\n" not in str(caught.value)


def test_missing_file_suggests_weight_files(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "best_model.py").touch()
    with pytest.raises(
        InputError, match=r"no checkpoint best_model.pth; did you mean .*trained_models/best_model.pth\?"
    ):
        load_model("best_model.pth")
    with pytest.raises(InputError, match=r"no checkpoint x.pth$"):
        load_model("x.pth")


def test_expected_models(base_weights, composite_weights):
    assert load_model(base_weights, kind="base", n_learned_features=4).kind == "base"
    assert load_model("none", kind="base", n_extra_channels=4).kind == "none"
    with pytest.raises(InputError, match=r"none is a none model; expected a composite model"):
        load_model("none", kind="composite")
    with pytest.raises(
        InputError, match=r"`n_extra_features` 10 contradicts .*composite.pth, which was trained with 3"
    ):
        load_model(composite_weights, n_extra_features=10)
    with pytest.raises(InputError, match=r"`n_extra_channels` 1 contradicts .*, which was trained with 4"):
        load_model(composite_weights, n_extra_channels=1)


def test_segmenter_uses_the_settings_of_its_file(base_weights):
    segmenter = Segmenter.from_checkpoint(base_weights)
    assert (segmenter.n_iter, segmenter.scales[:2]) == (3, (0.3, 7.0))
