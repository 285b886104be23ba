"""The networks: published names, one path for training and inference, large images, frozen bases."""

import pytest
import torch
import torch.nn.functional as F
from skimage.color import rgb2lab

from lib.networks.inputs import InputScales, Window, model_input, pixel_positions, rgb_to_lab
from lib.networks.layers import ConvBlock, without_position
from lib.pipeline.encoding.strips import measure_overlap
from lib.runtime.defaults import PADDING_MODES
from model import CompositeSSNModel, FeatureExtractor, SSNModel, SSNPix


def published_shapes(extractor, n_in, n_mid, n_out):
    """Return the names and shapes of an extractor's tensors in the published weights."""
    shapes = {
        f"{extractor}.output_conv.0.weight": (n_out, n_in + 3 * n_mid, 3, 3),
        f"{extractor}.output_conv.0.bias": (n_out,),
    }
    for block in ("scale1.0", "scale1.1", "scale2.1", "scale2.2", "scale3.1", "scale3.2"):
        n_block_in = n_in if block == "scale1.0" else n_mid
        shapes[f"{extractor}.{block}.0.weight"] = (n_mid, n_block_in, 3, 3)
        for name in ("weight", "bias", "running_mean", "running_var"):
            shapes[f"{extractor}.{block}.1.{name}"] = (n_mid,)
        shapes[f"{extractor}.{block}.1.num_batches_tracked"] = ()
    return shapes


def shapes_of(model):
    return {name: tuple(value.shape) for name, value in model.state_dict().items()}


def as_trained(model):
    """Give batch norm statistics and weights as after training."""
    for module in model.modules():
        if isinstance(module, torch.nn.BatchNorm2d):
            module.running_mean.normal_()
            module.running_var.uniform_(0.5, 2)
            torch.nn.init.uniform_(module.weight, 0.5, 1.5)
            torch.nn.init.normal_(module.bias)
    return model.eval()


def test_state_dicts_have_published_names_and_shapes():
    assert shapes_of(SSNModel()) == published_shapes("feature_extract", 5, 64, 15)
    color = published_shapes("feature_extract_color", 5, 64, 15)
    flow = published_shapes("feature_extract_optflow", 4, 32, 10)
    assert shapes_of(CompositeSSNModel()) == color | flow


@pytest.mark.parametrize("padding_mode", PADDING_MODES)
def test_features_equal_plain_architecture_with_and_without_gradients(padding_mode):
    network = as_trained(FeatureExtractor(5, 4, 8, padding_mode=padding_mode))
    x = torch.randn(2, 5, 21, 30)
    scales = [x]
    for scale in network.scales:
        scales.append(scale(scales[-1]))
    assert [scale.shape[2:] for scale in scales[1:4]] == [(21, 30), (11, 15), (6, 8)]
    resized = [F.interpolate(scale, size=(21, 30), mode="bilinear") for scale in scales]
    expected = torch.cat([network.output_conv(torch.cat(resized, dim=1)), x], dim=1)
    torch.testing.assert_close(network(x), expected, rtol=1e-4, atol=1e-4)
    with torch.no_grad():
        torch.testing.assert_close(network(x), expected, rtol=1e-4, atol=1e-4)


def with_more_layers():
    network = FeatureExtractor(5, 4, 8)
    network.scale1.append(ConvBlock(8, 8))
    network.scale2.append(torch.nn.Conv2d(8, 8, 5, padding=2))
    network.scale3.append(torch.nn.Conv2d(8, 8, 3, padding=2, dilation=2))
    return network


@pytest.mark.parametrize("network", [FeatureExtractor(5, 4, 8), with_more_layers()])
@pytest.mark.parametrize("height", [300, 301, 302, 303])
def test_windows_of_a_large_image_follow_the_layers(network, height):
    """Rows of a window that are far enough from its borders have the features of the whole image."""
    model = SSNModel(4)
    model.feature_extract = network
    n_context = measure_overlap(as_trained(model), model.pixel_features)
    x = torch.randn(1, 5, height, 23)
    with torch.no_grad():
        whole = network(x)
        for start, stop in ((0, 96), (96, 192), (192, height)):
            top, bottom = max(0, start - n_context), min(height, stop + n_context)
            of_window = network(x[:, :, top:bottom], Window(top, height))[:, :, start - top : stop - top]
            torch.testing.assert_close(of_window, whole[:, :, start:stop], rtol=0, atol=1e-3)


def backward_through(model, channels):
    output = model(channels, 12)
    values = torch.randn(2, 3, 20, 31, device=channels.device)
    output.assignment.reconstruct(values).square().sum().backward()


def test_training_reaches_every_weight(device):
    model = SSNModel(4, n_iter=2).to(device)
    backward_through(model, torch.randn(2, 5, 20, 31, device=device))
    for name, weight in model.named_parameters():
        assert weight.grad.abs().sum() > 0, name


@pytest.mark.slow
@pytest.mark.parametrize("n_extra_channels", [1, 4])
def test_composite_training_keeps_base_unchanged(device, n_extra_channels):
    base = SSNModel(4, n_iter=2)
    model = CompositeSSNModel.on_top_of(base, 3, n_extra_channels=n_extra_channels).to(device)
    before = {name: value.clone() for name, value in model.state_dict().items()}
    optimizer = torch.optim.AdamW([weight for weight in model.parameters() if weight.requires_grad], lr=0.01)
    for _ in range(3):
        model.train()
        backward_through(model, torch.randn(2, 5 + n_extra_channels, 20, 31, device=device))
        optimizer.step()
    for name, value in model.state_dict().items():
        assert value.equal(before[name]) == name.startswith("feature_extract_color."), name


def test_composite_features_are_those_of_its_networks(device):
    base = SSNModel(7, n_iter=2).eval().to(device)
    model = CompositeSSNModel.on_top_of(base, 3, n_extra_channels=2).eval().to(device)
    channels = torch.randn(2, 7, 20, 31, device=device)
    with torch.no_grad():
        output = model(channels, 12)
        assert output.pixel_features[:, :12].equal(base.pixel_features(channels[:, :5]))
        assert output.pixel_features[:, 12:].equal(model.feature_extract_optflow(channels[:, 5:]))
    assert output.spixel_features.shape == (2, 15, 8)
    assert output.labels.equal(output.assignment.labels())


def test_config_rebuilds_model():
    base = SSNModel(7, n_iter=3, distance="squared", padding_mode="replicate")
    for model in (base, CompositeSSNModel.on_top_of(base, 2, n_extra_channels=1)):
        rebuilt = type(model)(**model.config())
        assert shapes_of(rebuilt) == shapes_of(model)
        assert (rebuilt.n_iter, rebuilt.distance, rebuilt.padding_mode) == (3, "squared", "replicate")


@pytest.mark.parametrize("model_class", [SSNModel, CompositeSSNModel])
@pytest.mark.parametrize(("name", "value"), [("distance", "cosine"), ("padding_mode", "reflect")])
def test_unknown_settings_are_refused(model_class, name, value):
    with pytest.raises(ValueError, match=f"{name} .*'{value}'"):
        model_class(**{name: value})


@pytest.mark.parametrize("sees_position", [False, True])
def test_sees_position_controls_dependence_on_position(sees_position):
    model = SSNModel(3, sees_position=sees_position).eval()
    labyx = torch.randn(1, 5, 20, 31)
    moved = labyx.clone()
    moved[:, 3:] += 5
    features = model.pixel_features(labyx)
    assert features[:, :3].equal(model.pixel_features(moved)[:, :3]) != sees_position
    assert features[:, 3:].equal(labyx)  # the position is clustered in either case
    blind = model.pixel_features(without_position(labyx))
    assert blind.equal(model.pixel_features(without_position(moved)))


@pytest.mark.parametrize("training", [True, False])
def test_positions_keep_their_precision_under_autocast(training, device):
    """In bfloat16, 150 and 150.25 are the same number."""
    extractor = FeatureExtractor(1, 3, concat_input=False).train(training).to(device)
    position = torch.full((1, 1, 32, 32), 150.0, device=device)
    with torch.autocast(device.type, torch.bfloat16), torch.no_grad():
        features, moved = extractor(position), extractor(position + 0.25)
    assert features.dtype == torch.float32
    assert not features.equal(moved)


@pytest.mark.parametrize("dtype", [torch.uint8, torch.float32])
def test_lab_is_that_of_scikit_image(device, dtype):
    every = torch.arange(0, 2**24, 251)
    grey = torch.arange(256).expand(3, -1)
    colours = torch.cat([torch.stack([every >> 16, every >> 8 & 255, every & 255]), grey], dim=1).byte()
    image_rgb = colours if dtype == torch.uint8 else colours / 255
    lab = rgb_to_lab(image_rgb[:, None].to(device)).cpu()
    expected = torch.from_numpy(rgb2lab(colours.T.numpy())).T.float()
    torch.testing.assert_close(lab[:, 0], expected, atol=1e-4, rtol=0)


def test_input_channels_by_hand():
    image_lab = torch.full((1, 3, 20, 40), 10.0)
    assert pixel_positions(image_lab)[0, :, 3, 8].tolist() == [3, 8]
    model, scales = CompositeSSNModel(4, n_extra_channels=1), InputScales(0.26, 2.5, 3.0)
    channels = model_input(model, image_lab, 50, scales, extra=torch.full((1, 1, 20, 40), 2.0))
    # k = floor(sqrt(50)) = 7; the larger of 7/20 and 7/40 counts.
    expected = torch.tensor([2.6, 2.6, 2.6, 2.5 * 7 / 20 * 3, 2.5 * 7 / 20 * 8, 6])
    torch.testing.assert_close(channels[0, :, 3, 8], expected)
    rows = model_input(SSNPix(), image_lab[:, :, :5], 50, scales, window=Window(8, 20))
    torch.testing.assert_close(rows, channels[:, :5, 8:13])
