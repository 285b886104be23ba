"""`SuperpixelLayer` trains inside other networks, and its result segments like any checkpoint."""

import copy
from argparse import Namespace
from contextlib import nullcontext

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from scipy.ndimage import gaussian_filter
from skimage.data import chelsea
from torch.utils._pytree import tree_leaves, tree_map

from built_models import weights_of
from lib.checkpoints.weights import read_checkpoint
from lib.pipeline.preprocessing.in_memory import accept_image
from ssn_superpixels import InputError, Segmenter, SuperpixelLayer, load_model, slic, superpixels

CAT = torch.tensor(chelsea()).movedim(-1, 0)[None] / 255
IMAGES = torch.cat([CAT[..., 100:141, left : left + 62] for left in (100, 250)])


@pytest.fixture
def layer():
    return SuperpixelLayer.from_checkpoint()


def reconstruction_loss(layer, images, **inputs):
    target = torch.linspace(0, 1, images.shape[3], device=images.device).expand_as(images)
    return (layer(images, 12, **inputs).assignment.reconstruct(target) - target).square().mean()


def asa(labels, truth):
    overlaps = np.zeros((labels.max() + 1, 2))
    np.add.at(overlaps, (labels, truth.astype(int)), 1)
    return overlaps.max(axis=1).sum() / labels.size


def make_faint_classes(n_images, seed):
    """Return images whose two classes differ slightly in blue, under strong patches of brightness."""
    rng = np.random.default_rng(seed)
    classes, patches = gaussian_filter(rng.normal(size=(2, n_images, 48, 48)), (0, 0, 5, 5)) > 0
    images = 0.25 + 0.5 * patches[..., None] + classes[..., None] * [0, 0, 0.04]
    images += rng.normal(0, 0.004, images.shape)
    return torch.tensor(images, dtype=torch.float32).movedim(-1, 1), torch.tensor(classes).long()


@pytest.mark.slow
def test_a_downstream_loss_improves_the_superpixels_of_the_segmenter(layer, tmp_path):
    optimizer = torch.optim.Adam(layer.train().parameters(), lr=0.02)
    for step in range(30):
        images, classes = make_faint_classes(4, step)
        targets = F.one_hot(classes, 2).movedim(-1, 1).float()
        optimizer.zero_grad()
        (layer(images, 16).assignment.reconstruct(targets) - targets).abs().mean().backward()
        optimizer.step()
    layer.save_checkpoint(tmp_path / "tuned.pth")

    images, classes = make_faint_classes(8, 1000)
    errors = []
    for model in ("fast", tmp_path / "tuned.pth"):
        pairs = zip(Segmenter.from_checkpoint(model).labels(images, 12).numpy(), classes.numpy(), strict=True)
        errors.append(1 - np.mean([asa(*pair) for pair in pairs]))
    assert errors[1] < 0.6 * errors[0], errors


@pytest.mark.parametrize("name", ["fast", "base"])
def test_the_layer_clusters_like_a_segmenter_without_merging(name):
    segmenter = Segmenter.from_checkpoint(name)
    segmenter.model.sample_step = 1
    expected = segmenter.labels(IMAGES, 12, connected=False, value_range=(0, 1))
    assert (
        SuperpixelLayer.from_checkpoint(name)(IMAGES, np.int32(12)).labels == expected
    ).float().mean() > 0.999


@pytest.mark.parametrize("is_training", [True, False])
@pytest.mark.parametrize("color", [(0, 0, 0), (1, 1, 1), (0.2, 0.4, 0.6)])
def test_gradients_of_constant_images_are_finite(layer, color, is_training):
    images = torch.tensor(color).float()[:, None, None].repeat(2, 1, 20, 31).requires_grad_()
    extra = torch.zeros(2, 1, 20, 31, requires_grad=True)
    reconstruction_loss(layer.train(is_training), images, extra=extra).backward()
    assert all(each.grad.isfinite().all() for each in (images, extra, *layer.parameters()))


@pytest.mark.parametrize("dtype", [None, torch.bfloat16])
def test_gradients_reach_all_weights_the_channels_and_the_image(layer, device, dtype):
    images = IMAGES.clone().to(device).requires_grad_()
    extra = (30 * torch.rand(2, 2, 41, 62)).to(device).requires_grad_()
    with torch.autocast("cpu", dtype) if dtype else nullcontext():
        output = layer.to(device).train()(images, 12, extra=extra)
        loss = reconstruction_loss(layer, images, extra=extra)
    loss.backward()
    assert output.pixel_features.shape == (2, 22, 41, 62)
    assert output.assignment.affinity.dtype == torch.float32
    assert output.labels.device == images.device
    for each in (images, extra, *layer.parameters()):
        assert 0 < each.grad.cpu().abs().sum() < np.inf


def test_an_extra_channel_guides_the_clustering(layer):
    rows, cols = np.indices((41, 62))
    is_near = np.hypot(rows - 20, cols - 27) < 13
    extra = 100 * torch.tensor(is_near).expand(2, 1, -1, -1)
    plain, guided = (layer(IMAGES, 12, extra=each).labels[0].numpy() for each in (None, extra))
    assert asa(plain, is_near) < 0.95 < 0.99 < asa(guided, is_near)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["tuned.pth", "tuned.safetensors"])
def test_a_copy_saves_the_source_with_its_own_weights(layer, tmp_path, name):
    assert sum(value.numel() for value in layer.state_dict().values()) < 100_000  # no detector
    other = SuperpixelLayer.from_checkpoint()
    for weight in other.parameters():
        weight.data += 1
    copied = copy.deepcopy(layer).double()
    copied.load_state_dict(other.state_dict())
    copied.save_checkpoint(str(tmp_path / name))
    saved, source = load_model(tmp_path / name), load_model("fast")
    assert saved.settings() == source.settings()
    assert read_checkpoint(tmp_path / name)["training_data"]
    torch.testing.assert_close(saved.model.contours.state_dict(), source.model.contours.state_dict())
    torch.testing.assert_close(saved.model.without_contours().state_dict(), other.model.state_dict())
    torch.testing.assert_close(layer.model.state_dict(), source.model.without_contours().state_dict())


@pytest.mark.integration
def test_the_layer_compiles_to_one_graph(layer):
    layer.model.n_iter = 2  # Further iterations repeat the same graph.
    compiled = torch.compile(copy.deepcopy(layer).train(), backend="aot_eager", fullgraph=True)
    for each in (layer.train(), compiled):
        reconstruction_loss(each, IMAGES).backward()
    for weight, other in zip(layer.parameters(), compiled.parameters(), strict=True):
        torch.testing.assert_close(weight.grad, other.grad, rtol=1e-2, atol=1e-5)


def test_models_that_the_layer_cannot_take_are_rejected_with_the_reason():
    for loaded, reason in [
        (load_model(weights_of("gated_flow")), "1.8 or 1.9 still segments.*start from fast_flow"),
        (load_model("none"), "no network"),
    ]:
        with pytest.raises(InputError, match=reason):
            SuperpixelLayer(loaded)


def with_hole(values, hole):
    values = values.clone()
    values[1, 0, 7, 9] = hole
    return values


DEPTH = torch.ones(2, 1, 41, 62)


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"images": IMAGES[0]}, "`images` must be a tensor"),
        ({"images": IMAGES[:0]}, "`images` must be a tensor"),
        ({"images": IMAGES.numpy()}, "`images` must be a tensor.*ndarray"),
        ({"images": IMAGES - 0.5}, "`images` .* without normalization"),
        ({"images": with_hole(IMAGES, torch.nan)}, "`images` has NaN"),
        ({"images": with_hole(IMAGES, torch.inf).half()}, "`images` has NaN or infinite"),
        ({"extra": DEPTH[..., :31]}, r"`extra` must be a tensor \(2, K, 41, 62\)"),
        ({"extra": DEPTH[:, 0]}, "`extra` must be"),
        ({"extra": DEPTH[:1]}, "`extra` must be"),
        ({"extra": DEPTH.numpy()}, "`extra` must be a tensor.*ndarray"),
        ({"extra": DEPTH.to("meta")}, "`extra` is on meta"),
        ({"extra": with_hole(DEPTH, torch.nan)}, "`extra` has NaN.*fill its holes"),
        ({"extra": with_hole(DEPTH, -3e38)}, "`extra` has NaN, infinite or huge"),
        ({"extra": with_hole(DEPTH, torch.inf), "images": (255 * IMAGES).byte()}, "`extra` has NaN"),
        *(({"n_spixels": count}, "`n_spixels`") for count in (0, 0.5, 10**6, np.nan, np.inf, None, [12, 12])),
    ],
)
def test_wrong_input_is_rejected_before_the_state_changes(layer, arguments, message):
    state = copy.deepcopy(layer.state_dict())
    with pytest.raises(InputError, match=message):
        layer.train()(**{"images": IMAGES, "n_spixels": 12, **arguments})
    torch.testing.assert_close(layer.state_dict(), state, rtol=0, atol=0)


def test_a_name_in_place_of_a_model_is_rejected():
    with pytest.raises(InputError, match=r"`loaded` must be .*from_checkpoint"):
        SuperpixelLayer("fast")


def test_extra_channels_that_overflow_in_half_precision_are_rejected(layer):
    with pytest.raises(InputError, match="`extra` has NaN, infinite or huge"):
        layer.half()(IMAGES, 12, extra=1e5 * DEPTH)


def test_all_checks_together_read_once_from_the_device(layer):
    far_device = pytest.importorskip("far_device", exc_type=ImportError)
    overshooting = F.interpolate((IMAGES > 0.4).float(), scale_factor=2, mode="bicubic")[..., :41, :62]
    layer.to(far_device.FAR)
    for images, extra, n_reads in [
        (overshooting, DEPTH.to(far_device.FAR), 1),
        ((255 * IMAGES).byte(), None, 0),
    ]:
        far_device.fetched.clear()
        layer(images.to(far_device.FAR), 12, extra=extra)
        assert far_device.fetched.total() == n_reads


@pytest.mark.slow
@pytest.mark.parametrize("count", [12.0, 12.7, np.float32(12), torch.tensor(12.0)])
def test_a_computed_count_is_rounded_down(layer, count):
    assert layer(IMAGES, count).labels.equal(layer(IMAGES, 12).labels)
    assert slic(IMAGES, count).n_spixels == 8
    segmenter = Segmenter.from_checkpoint()
    assert segmenter.labels(IMAGES, count).equal(segmenter.labels(IMAGES, 12))
    assert segmenter.features(IMAGES[0], count).equal(segmenter.features(IMAGES[0], 12))
    assert segmenter.is_merged(count)
    maps = segmenter.encode(segmenter.prepare(IMAGES[0]), count)
    regions = segmenter.merge(maps, segmenter.oversegment(maps, count), count)
    assert (regions.n_measured, regions.at(count / 2).n_measured) == (12, 6)


@pytest.mark.parametrize("dtype", [torch.float16, torch.bfloat16, torch.float32, torch.float64, torch.int64])
def test_the_assignment_keeps_the_dtype_of_floats(layer, dtype):
    assignment, values = layer(IMAGES, 12).assignment, (100 * IMAGES).to(dtype)
    results = assignment.spixel_means(values), assignment.to_pixels(values[..., 0, :8])
    assert {each.dtype for each in results} == {dtype if dtype.is_floating_point else torch.float32}
    expected = assignment.reconstruct(values.float())
    torch.testing.assert_close(assignment.reconstruct(values).float(), expected, rtol=0.01, atol=0)


@pytest.mark.parametrize(
    ("method", "values", "message"),
    [
        ("to_pixels", torch.ones(2, 5, 12), r"`spixel_values` must be a tensor \(2, K, 8\)"),
        ("to_pixels", torch.ones(2, 8, 5), "`spixel_values`"),
        ("to_pixels", torch.ones(5, 8), "`spixel_values`"),
        ("spixel_means", torch.ones(3, 5, 41, 62), r"`values` must be a tensor \(2, K, 41, 62\)"),
        ("reconstruct", torch.ones(2, 5, 10, 15), "`values`"),
        ("reconstruct", np.ones((2, 5, 41, 62)), "`values` .*ndarray"),
    ],
)
def test_the_assignment_rejects_values_of_the_wrong_shape(method, values, message):
    with pytest.raises(InputError, match=message):
        getattr(slic(IMAGES, 12), method)(values)


def test_the_output_is_a_pytree_of_tensors(layer):
    output = layer(IMAGES, 12)
    assert any(leaf is output.assignment.affinity for leaf in tree_leaves(output))
    detached = tree_map(torch.Tensor.detach, output).assignment.reconstruct(IMAGES)
    assert detached.equal(output.assignment.reconstruct(IMAGES))
    assert not detached.requires_grad


def test_weights_that_no_segmenter_could_load_are_not_saved(layer, tmp_path):
    path, block = tmp_path / "tuned.pth", layer.model.feature_extract.fine
    block[1].running_var[0] = torch.nan
    with pytest.raises(InputError, match=r"NaN or infinite weights in .*running_var"):
        layer.save_checkpoint(path)
    block[1] = torch.nn.GroupNorm(4, block[1].num_features)
    with pytest.raises(InputError, match=r"changed architecture .*fine\.1"):
        layer.save_checkpoint(path)
    assert not path.exists()


@pytest.mark.parametrize(
    "pack",
    [
        lambda layer: layer,
        lambda layer: layer.state_dict(),
        lambda layer: layer.model.state_dict(),
        lambda layer: {"weights": layer.state_dict(), **load_model("fast").settings()},
        lambda layer: {"state_dict": layer.state_dict(prefix="net.superpixels."), "epoch": 3},
        lambda layer: {"model": layer.state_dict(), "args": Namespace(lr=0.1)},
    ],
)
def test_the_error_for_a_state_dict_names_save_checkpoint(layer, tmp_path, pack):
    torch.save(pack(layer), tmp_path / "state.pth")
    with pytest.raises(InputError, match="method save_checkpoint"):
        load_model(tmp_path / "state.pth")


def test_slic_computes_in_float32_under_autocast():
    convolution = torch.nn.Conv2d(3, 8, 3)
    with torch.autocast("cpu", torch.bfloat16):
        features = convolution(IMAGES)
        assignment = slic(features, 12)
    torch.testing.assert_close(assignment.affinity, slic(features.float(), 12).affinity, rtol=0, atol=0)
    assignment.reconstruct(features).square().mean().backward()
    assert convolution.weight.grad.isfinite().all()


@pytest.mark.parametrize("image", [CAT[..., ::7, ::7] ** 2 / CAT.max() ** 2, (IMAGES[:1] > 0.4).float()])
def test_the_overshoot_of_bicubic_resizing_is_clipped(layer, image):
    resized, segmenter = F.interpolate(image, (70, 90), mode="bicubic"), Segmenter.from_checkpoint()
    assert resized.min() < -0.001
    assert segmenter.labels(resized, 12).equal(segmenter.labels(resized.clamp(0, 1), 12))
    assert layer(resized, 12).labels.equal(layer(resized.clamp(0, 1), 12).labels)
    for normalized in (image - image.mean(), 2 * image - 1, 255 * image):
        with pytest.raises(InputError, match="without normalization"):
            segmenter.labels(normalized, 12)


@pytest.mark.parametrize("factor", [2, 8, 16])
def test_the_wide_overshoot_of_a_thumbnail_is_clipped(factor):
    thumbnail = (4 * IMAGES[0, :, :32, :32] - 1.5).clamp(0, 1)
    resized = F.interpolate(thumbnail[None], scale_factor=factor, mode="bicubic")[0]
    assert resized.max() > 1.02
    assert accept_image(resized).colors.max() == 1


@pytest.mark.parametrize("value", [1.01, 1.3, -0.03])
def test_a_whole_area_beyond_the_range_is_rejected_unless_it_is_masked(layer, value):
    images, mask = IMAGES.clone(), torch.ones(41, 62, dtype=torch.bool)
    images[1, 2, :10, 30:40] = value
    with pytest.raises(InputError, match=r"`images` must have floats in \[0, 1\]"):
        layer(images, 12)
    mask[30:] = False
    for inside in (None, mask):
        with pytest.raises(InputError, match="value_range"):
            accept_image(images[1], mask=inside)
    mask[:10, 32:] = False
    assert accept_image(images[1], mask=mask).shape == (41, 62)


def test_tensors_with_many_bands_follow_the_documented_axes():
    cubes = torch.rand(2, 40, 9, 33)
    expected = np.stack([superpixels(each.numpy(), 6, channel_axis=0) for each in cubes])
    np.testing.assert_array_equal(superpixels(cubes[0], 6, channel_axis=0), expected[0])
    np.testing.assert_array_equal(superpixels(cubes[0].movedim(0, -1), 6, channel_axis=-1), expected[0])
    with pytest.raises(InputError, match="a batch .* the axis 1"):
        superpixels(cubes, 6)
    for batch, axis in [(cubes, 1), (cubes.movedim(1, -1), -1), (cubes.movedim(1, -1), 3)]:
        np.testing.assert_array_equal(superpixels(batch, 6, channel_axis=axis), expected)
    with pytest.raises(InputError, match="channel_axis=-1"):
        superpixels(torch.rand(40, 50, 8), 6)
