"""`SuperpixelLayer` trains the second network of composite and adapted models."""

import copy
from functools import cache

import pytest
import torch
from skimage.data import chelsea

from lib.training.build_models import (
    build_adapted_model,
    build_channel_composite,
    build_flow_composite,
    load_initial_composite,
)
from ssn_superpixels import InputError, Segmenter, SuperpixelLayer, load_model

CAT = torch.tensor(chelsea()).movedim(-1, 0)
IS_OBJECT = torch.zeros(2, 1, 49, 70)
IS_OBJECT[..., 13:35, 22:46] = 1
FLOW = IS_OBJECT * torch.tensor([3.0, 1.0])[:, None, None]
DEPTH = 3 - IS_OBJECT
DEPTH[..., 3:7, 50:56] = torch.nan


def draw_frames(time):
    """Return a batch in which a patch of fur moves by `FLOW` in front of other fur."""
    frames = torch.stack([CAT[:, 100:149, left : left + 70] for left in (100, 250)])
    frames[..., 13 + time : 35 + time, 22 + 3 * time : 46 + 3 * time] = CAT[:, 60:82, 200:224]
    return frames


PREVIOUS, IMAGES, FOLLOWING = map(draw_frames, (-1, 0, 1))
INPUTS = {
    "fast_flow": {"neighbors": (PREVIOUS, FOLLOWING)},
    "composite": {"flow": FLOW},
    "adapted": {},
    "adapted_flow": {"flow": FLOW},
    "depth": {"extra": DEPTH},
    "raw_depth": {"extra": DEPTH},
}


@cache
def build(name):
    torch.manual_seed(0)
    if name == "adapted":
        return build_adapted_model(load_model("fast"))
    if name == "adapted_flow":
        return build_flow_composite(build("adapted"))
    if name == "depth":
        return build_channel_composite(load_model("fast"), 1)
    if name == "raw_depth":
        loaded = build_channel_composite(load_model("base"), 1)
        return loaded._replace(scales=loaded.scales._replace(extra_mean=[2.8], extra_std=[0.4]))
    return load_model(name)


def compute_loss(layer, images=IMAGES, **inputs):
    target = IS_OBJECT.to(images.device)
    return (layer(images, 12, **inputs).assignment.reconstruct(target) - target).abs().mean()


def gradients_of(layer):
    return torch.cat([each.grad.cpu().flatten() for each in layer.parameters() if each.requires_grad])


@torch.no_grad()
def assert_same_features(layer, segmenter, inputs):
    def take_first(batch):
        if isinstance(batch, tuple):
            return tuple(map(take_first, batch))
        return None if batch is None else batch[0]

    first = {name: take_first(batch) for name, batch in inputs.items()}
    maps = segmenter.encode(segmenter.prepare(IMAGES[0], **first), 12, connected=False)
    torch.testing.assert_close(
        layer(IMAGES, 12, **inputs).pixel_features[:1], maps.features, rtol=0, atol=0.01
    )


@pytest.mark.parametrize(
    ("name", "inputs"),
    [
        *INPUTS.items(),
        ("fast_flow", {"flow": FLOW}),
        ("fast_flow", {"flow": (FLOW, -FLOW / 2), "neighbors": (None, FOLLOWING)}),
    ],
)
def test_the_layer_clusters_the_features_of_inference(name, inputs):
    model, scales, *_ = loaded = build(name)
    assert_same_features(SuperpixelLayer(loaded), Segmenter(model, scales), inputs)


@pytest.mark.slow
@pytest.mark.parametrize("name", INPUTS)
def test_training_lowers_the_loss_and_keeps_the_base(name, tmp_path):
    layer, losses = SuperpixelLayer(build(name)).train(), []
    optimizer = torch.optim.Adam(layer.parameters(), lr=1e-3)
    for _ in range(8):
        losses.append(compute_loss(layer, **INPUTS[name]))
        optimizer.zero_grad()
        losses[-1].backward()
        optimizer.step()
    assert losses[-1] < 0.8 * losses[0]

    layer.save_checkpoint(tmp_path / "tuned.pth")
    segmenter = Segmenter.from_checkpoint(tmp_path / "tuned.pth")
    before, after = build(name).model.state_dict(), segmenter.model.state_dict()
    changed = {key.split(".")[0] for key in before if not after[key].equal(before[key])}
    assert changed == {"feature_extract_optflow" if layer.model.inputs.is_raw else "fusion"}
    assert_same_features(layer.eval(), segmenter, INPUTS[name])


@pytest.mark.slow
def test_a_saved_flow_layer_can_start_a_training_run(tmp_path):
    SuperpixelLayer.from_checkpoint("fast_flow").save_checkpoint(tmp_path / "tuned.safetensors")
    start = load_initial_composite(tmp_path / "tuned.safetensors", "fast", takes_flow=True)
    assert start.settings() == build("fast_flow").settings()


@pytest.mark.parametrize(
    ("name", "argument"),
    [("fast_flow", "flow"), ("composite", "flow"), ("adapted_flow", "flow"), ("depth", "extra")],
)
def test_an_image_without_information_in_its_channels_gets_the_rgb_result(name, argument):
    loaded, mixed = build(name), (FLOW if argument == "flow" else DEPTH).clone()
    mixed[1] = 0
    layer = SuperpixelLayer(loaded).train()
    if name == "adapted_flow":  # Until it is trained, its network equals that of the adapted base.
        torch.nn.init.normal_(layer.model.fusion.from_pixels.weight)
    rgb = SuperpixelLayer(loaded._replace(model=loaded.model.colour_alone()))(IMAGES, 12).labels
    labels = layer(IMAGES, 12, **{argument: mixed}).labels
    assert labels[1].equal(rgb[1])
    assert not labels[0].equal(rgb[0])


def test_still_frames_give_every_weight_a_gradient_of_zero():
    layer = SuperpixelLayer(build("fast_flow")).train()
    compute_loss(layer, neighbors=(IMAGES, IMAGES)).backward()
    assert not gradients_of(layer).any()


@pytest.mark.parametrize("with_autocast", [False, True])
def test_the_flow_layer_trains_on_any_device(device, with_autocast):
    layer = SuperpixelLayer(build("fast_flow")).to(device).train()
    previous, images, following = ((each / 255).to(device) for each in (PREVIOUS, IMAGES, FOLLOWING))
    with torch.autocast("cpu", torch.bfloat16, enabled=with_autocast):
        loss = compute_loss(layer, images, neighbors=(previous, following))
    loss.backward()
    assert 0 < gradients_of(layer).norm() < torch.inf


def test_other_channels_join_the_features_of_a_flow_layer():
    features = SuperpixelLayer(build("fast_flow"))(IMAGES, 12, flow=FLOW, extra=IS_OBJECT).pixel_features
    assert features[:, 24:].equal(IS_OBJECT)


@pytest.mark.integration
@pytest.mark.release
def test_the_flow_layer_compiles():
    layer = SuperpixelLayer(build("fast_flow")).train()
    layer.model.n_iter = 2  # Further iterations repeat the same graph.
    compiled = torch.compile(copy.deepcopy(layer), backend="aot_eager")
    for each in (layer, compiled):
        compute_loss(each, **INPUTS["fast_flow"]).backward()
    torch.testing.assert_close(gradients_of(compiled), gradients_of(layer), rtol=1e-2, atol=1e-4)


@pytest.mark.parametrize(
    ("name", "inputs", "message"),
    [
        ("fast_flow", {}, "^`neighbors` or `flow`"),
        ("fast_flow", {"extra": FLOW}, "^`neighbors` or `flow`"),
        ("fast_flow", {"neighbors": FOLLOWING}, "`neighbors` must be a pair"),
        ("fast_flow", {"neighbors": (PREVIOUS[:1], None)}, r"`neighbors` .* \(2, 3, 49, 70\), got"),
        ("fast_flow", {"neighbors": (PREVIOUS[..., :40], None)}, "`neighbors` .* got .*49, 40"),
        ("fast_flow", {"flow": FLOW[0]}, "`flow` .* 4 dimensions"),
        ("fast_flow", {"flow": FLOW[:, :1]}, r"`flow` must hold \(dx, dy\)"),
        ("composite", {"flow": FLOW * DEPTH}, "`flow` has holes"),
        ("fast", {"flow": FLOW}, "`flow` needs a flow model"),
        ("depth", {}, r"`extra` must be a tensor \(2, 1, 49, 70\)"),
        ("depth", {"extra": FLOW}, r"`extra` must be a tensor \(2, 1, 49, 70\)"),
    ],
)
def test_an_error_names_the_missing_or_misshapen_argument(name, inputs, message):
    with pytest.raises(InputError, match=message):
        SuperpixelLayer(build(name))(IMAGES, 12, **inputs)


@pytest.mark.parametrize("name", ["fast_flow", "adapted", "depth"])
def test_training_mode_keeps_the_statistics_of_a_fusion_network(name):
    layer = SuperpixelLayer(build(name))
    before = copy.deepcopy(layer.state_dict())
    torch.nn.Sequential(layer).train()
    compute_loss(layer, **INPUTS[name]).backward()
    torch.testing.assert_close(layer.state_dict(), before, rtol=0, atol=0)
    assert gradients_of(layer).any()


@pytest.mark.parametrize("n_images", [1, 2])
def test_the_pairs_of_a_data_loader_are_accepted(n_images):
    samples = [(IMAGES[idx], (FLOW[idx], -FLOW[idx] / 2)) for idx in range(n_images)]
    images, pair = torch.utils.data.default_collate(samples)
    layer = SuperpixelLayer(build("fast_flow"))
    found, expected = (layer(images, 12, flow=each).pixel_features for each in (list(pair), tuple(pair)))
    assert found.equal(expected)


@pytest.mark.parametrize("flow", [12 * [FLOW], [FLOW], (3 * [FLOW], 3 * [-FLOW])])
def test_the_list_of_raft_gets_advice(flow):
    with pytest.raises(InputError, match="pass the last entry"):
        SuperpixelLayer(build("fast_flow"))(IMAGES, 12, flow=flow)


def test_the_error_for_normalized_neighbors_names_only_arguments_of_the_layer():
    with pytest.raises(InputError, match=r"^`neighbors` must have floats in [^`]*$"):
        SuperpixelLayer(build("fast_flow"))(IMAGES / 255, 12, neighbors=(None, FOLLOWING / 127.5 - 1))
