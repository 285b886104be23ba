"""`SuperpixelLayer` passes the same checks of a module as a small `nn.Sequential`."""

import copy
import io
import pickle

import pytest
import torch
from skimage.data import chelsea
from torch import nn
from torch.nn.modules.module import register_module_forward_hook
from torch.nn.utils import parameters_to_vector, parametrizations, prune

from ssn_superpixels import SuperpixelLayer

CAT = torch.tensor(chelsea()).movedim(-1, 0)[None] / 255
IMAGES = torch.cat([CAT[..., 100:120, left : left + 31] for left in (100, 170, 250)])


class Smoothing(nn.Module):
    """Average images within the superpixels of a layer."""

    def __init__(self, name):
        super().__init__()
        self.layer = SuperpixelLayer.from_checkpoint(name)
        self.layer.model.n_iter = 2  # saves time, mostly in the export

    def forward(self, images):
        return self.layer(images, 6).assignment.reconstruct(images)


class Adapter(nn.Module):
    """Add a low-rank branch to a convolution, and expose its weights, as LoRA libraries do."""

    def __init__(self, conv):
        super().__init__()
        self.conv, self.weight, self.bias = conv, conv.weight, conv.bias
        down = nn.Conv2d(conv.in_channels, 2, 1, conv.stride)
        self.branch = nn.Sequential(down, nn.Conv2d(2, conv.out_channels, 1))

    def forward(self, x):
        return self.conv(x) + self.branch(x)


@pytest.fixture(params=["sequential", "fast", "base"])
def build(request):
    def build_network():
        if request.param != "sequential":
            return Smoothing(request.param).eval()
        return nn.Sequential(nn.Conv2d(3, 4, 1), nn.BatchNorm2d(4), nn.ReLU(), nn.Conv2d(4, 3, 1)).eval()

    return build_network


@pytest.fixture
def network(build):
    return build()


def find_modules(network, kind):
    return {name: module for name, module in network.named_modules() if isinstance(module, kind)}


def replace_module(network, name, module):
    parent, _, child = name.rpartition(".")
    setattr(network.get_submodule(parent), child, module)


def assert_independent_of_gradients(network):
    expected = network(IMAGES)
    with torch.no_grad():
        torch.testing.assert_close(network(IMAGES), expected, rtol=0, atol=1e-3)


@pytest.mark.parametrize("dtype", [torch.float64, torch.float16, torch.bfloat16])
def test_dtypes(network, dtype):
    expected = network(IMAGES)
    output = network.to(dtype)(IMAGES.to(dtype))
    assert output.dtype == dtype
    assert (output - expected).abs().mean() < 0.01
    output.square().mean().backward()
    assert all(weight.grad.isfinite().all() for weight in network.parameters())


def test_gradients_in_double_precision(network):
    images = IMAGES[:1, :, :8, :9].double().requires_grad_()
    assert torch.autograd.gradcheck(network.double(), images, fast_mode=True)


def test_copies(network):
    for copied in (copy.deepcopy(network), pickle.loads(pickle.dumps(network))):
        assert copied(IMAGES).equal(network(IMAGES))
        next(copied.parameters()).data *= 2
        assert not copied(IMAGES).equal(network(IMAGES))


def test_safetensors_and_flat_weights(build, network):
    safetensors = pytest.importorskip("safetensors.torch")
    network.train()(IMAGES)
    other = build()
    other.load_state_dict(safetensors.load(safetensors.save(network.state_dict())))
    assert other(IMAGES).equal(network.eval()(IMAGES))
    assert parameters_to_vector(other.parameters()).equal(parameters_to_vector(network.parameters()))


@pytest.mark.slow
@pytest.mark.parametrize("assign", [False, True])
@pytest.mark.usefixtures("real_loading")
def test_meta_device(build, network, assign):
    with torch.device("meta"):
        empty = build()
    assert empty(IMAGES.to("meta")).shape == IMAGES.shape
    if not assign:
        for buffer in empty.to_empty(device="cpu").buffers():
            buffer.zero_()
    empty.load_state_dict(network.state_dict(), assign=assign)
    assert empty(IMAGES).equal(network(IMAGES))


@pytest.mark.parametrize("with_gradients", [False, True])
@pytest.mark.parametrize("kind", ["register_forward_hook", "register_forward_pre_hook", "global"])
def test_forward_hooks(network, kind, with_gradients):
    expected, called = network(IMAGES), set()

    def record(module, *_):
        called.add(module)

    if kind == "global":
        handles = [register_module_forward_hook(record)]
    else:
        handles = [getattr(module, kind)(record) for module in network.modules()]
    try:
        with torch.set_grad_enabled(with_gradients):
            output = network(IMAGES)
    finally:
        for handle in handles:
            handle.remove()
    assert called == set(network.modules())
    torch.testing.assert_close(output, expected, rtol=0, atol=1e-3)


def test_backward_hooks(network):
    modules, called = find_modules(network, nn.Conv2d | nn.BatchNorm2d | nn.ReLU).values(), set()
    for module in modules:
        module.register_full_backward_hook(lambda module, *_: called.add(module))
    network(IMAGES.clone().requires_grad_()).square().mean().backward()
    assert called == set(modules)


@pytest.mark.parametrize(
    "make_norm",
    [
        lambda n_channels: nn.GroupNorm(2, n_channels),
        lambda n_channels: nn.Identity(),
        lambda n_channels: nn.BatchNorm2d(n_channels).train(),
        lambda n_channels: nn.BatchNorm2d(n_channels, affine=False).eval(),
        lambda n_channels: nn.BatchNorm2d(n_channels, track_running_stats=False).eval(),
    ],
)
def test_replaced_norms(network, make_norm):
    for name, norm in find_modules(network, nn.BatchNorm2d).items():
        replace_module(network, name, make_norm(norm.num_features))
    assert_independent_of_gradients(network)


@pytest.mark.slow
@pytest.mark.parametrize(
    "adapt",
    [Adapter, parametrizations.weight_norm, lambda conv: prune.l1_unstructured(conv, "weight", 0.3)],
)
def test_adapters(network, adapt):
    for name, conv in find_modules(network, nn.Conv2d).items():
        replace_module(network, name, adapt(conv))
    optimizer = torch.optim.SGD(network.parameters(), lr=0.1)
    for _ in range(2):
        network(IMAGES).square().mean().backward()
        optimizer.step()
    assert all(weight.grad is not None for weight in network.parameters())
    assert_independent_of_gradients(network)


@pytest.mark.integration
@pytest.mark.release
@pytest.mark.parametrize("build", ["sequential", "fast"], indirect=True)
def test_export_with_a_free_batch_size(network):
    program = torch.export.export(network, (IMAGES[:2],), dynamic_shapes=[{0: torch.export.Dim("batch")}])
    exported = program.module()
    for images in (IMAGES, IMAGES[:1]):
        torch.testing.assert_close(exported(images), network(images), rtol=0, atol=1e-3)


@pytest.mark.integration
@pytest.mark.release
def test_a_saved_export_of_the_bare_layer_returns_its_assignment():
    layer, file, batch = SuperpixelLayer.from_checkpoint(), io.BytesIO(), {0: torch.export.Dim("batch")}
    layer.model.n_iter = 1
    images, extra = (255 * IMAGES).byte(), 100 * IMAGES[:, :1]
    shapes = {"images": batch, "n_spixels": None, "extra": batch}
    torch.export.save(torch.export.export(layer, (images, 6), {"extra": extra}, dynamic_shapes=shapes), file)
    found, expected = (
        each(images[:2], 6, extra=extra[:2]).assignment.reconstruct(IMAGES[:2])
        for each in (torch.export.load(file).module(), layer)
    )
    torch.testing.assert_close(found, expected, rtol=0, atol=1e-3)
