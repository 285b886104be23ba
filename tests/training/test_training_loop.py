"""Superpixels of the random crops of a training loop: normalized, partly void, in workers and on a GPU."""

import re
from functools import cache, partial
from multiprocessing.reduction import ForkingPickler

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from torch.utils.data import DataLoader

from helpers import agreement
from programs import REPO_ROOT
from scenes import ASTRONAUT
from ssn_superpixels import InputError, Segmenter, SuperpixelLayer, pool, unpool

load = cache(Segmenter.from_checkpoint)
IMAGES = (
    torch.tensor(np.stack([ASTRONAUT[top:, 150:][:40, :56] for top in (30, 60, 90)])).movedim(-1, 1) / 255
)
MEAN, STD = torch.tensor([[0.485, 0.456, 0.406], [0.229, 0.224, 0.225]])
NORMALIZED = (IMAGES - MEAN[:, None, None]) / STD[:, None, None]
LOW, HIGH = -MEAN / STD, (1 - MEAN) / STD


@pytest.mark.parametrize(
    "value_range",
    [
        (LOW, HIGH),
        (LOW.numpy(), HIGH.tolist()),
        (LOW[:, None, None], HIGH[:, None, None]),
        torch.stack([LOW, HIGH]),
        list(zip(LOW.tolist(), HIGH.tolist(), strict=True)),
    ],
)
def test_a_range_per_channel_undoes_a_normalization(value_range):
    found = load().segment_batch(NORMALIZED, 9, value_range=value_range)
    for image, regions, expected in zip(
        IMAGES, found, load().labels(IMAGES, 9, value_range=(0, 1)), strict=True
    ):
        np.testing.assert_array_equal(regions.image_rgb, (255 * image).round().movedim(0, -1))
        assert agreement(regions.labels, expected.numpy()) > 0.99


@pytest.mark.parametrize(
    ("images", "value_range", "message"),
    [
        (NORMALIZED, (HIGH, LOW), "the lower one first"),
        (NORMALIZED, (LOW[:2], HIGH), "for all channels or for each of three"),
        (NORMALIZED, 255, "for all channels or for each of three"),
        (NORMALIZED[:, :1], (LOW, HIGH), "three channels, but the image is gray"),
    ],
)
def test_a_wrong_range_is_explained(images, value_range, message):
    with pytest.raises(InputError, match=f"`value_range` .*{message}"):
        load().labels(images, 9, value_range=value_range)


@pytest.mark.slow
@pytest.mark.usefixtures("any_size")
def test_a_normalized_batch_stays_on_its_gpu(gpu, work):
    segmenter, inputs = load(device=gpu), [each.to(gpu) for each in (NORMALIZED, LOW, HIGH)]
    work.clear()
    labels = segmenter.labels(inputs[0], 9, value_range=inputs[1:])
    assert work["bytes"] < 1000
    assert agreement(labels.cpu().numpy(), load().labels(IMAGES, 9, value_range=(0, 1)).numpy()) > 0.99


@pytest.mark.slow
@pytest.mark.usefixtures("any_size")
def test_a_range_that_leaves_a_batch_on_the_gpu_blank_gives_a_warning(gpu, caplog):
    load(device=gpu).labels(IMAGES.to(gpu), 9, value_range=(0, 255))
    assert "almost blank" in caplog.text


@pytest.mark.parametrize("model", ["fast", "fast_flow"])
def test_void_crops_do_not_stop_their_batch(model):
    mask = torch.zeros(3, 40, 56, dtype=torch.bool)
    mask[1, 3:5, 7:9] = mask[1, 30, 50] = mask[2] = True
    inputs = {"flow": torch.ones(3, 2, 40, 56), "mask": mask, "with_features": True}
    empty, tiny, whole = load(model).segment_batch(IMAGES, 9, **inputs)
    assert (empty.labels == -1).all()
    assert empty.features.shape == (0, whole.features.shape[1])
    assert empty.to_graph().edges.shape == (2, 0)
    assert tiny.labels[mask[1]].tolist() == [0, 1, 2, 3, 4]
    assert (tiny.labels[~mask[1]] == -1).all()
    np.testing.assert_array_equal(whole.labels, load(model)(IMAGES[2], 9, flow=inputs["flow"][2]).labels)


@pytest.mark.slow
@pytest.mark.usefixtures("any_size")
@pytest.mark.parametrize("idx", [0, 4])
def test_an_error_names_the_index_of_its_image(device, idx):
    images = IMAGES.repeat(2, 1, 1, 1)
    images[idx] = NORMALIZED[0]
    with pytest.raises(InputError, match=f"^image {idx} of the batch: .* must have floats in"):
        load(device=device).labels(images.to(device), 9)


@pytest.mark.parametrize(
    "extra", [np.ones((3, 40, 56, 1)), torch.ones(3, 20, 28, 2), 3 * [np.ones((40, 56, 1))]]
)
def test_channels_last_extra_is_told_the_layout(extra):
    with pytest.raises(InputError, match=r"`extra` of a batch must be \(B, C, H, W\)"):
        load().labels(IMAGES, 9, extra=extra)


@pytest.mark.parametrize("void", [0, 255, -100])
def test_ignored_pixels_do_not_vote(device, void):
    classes = torch.tensor([[[void, void, 3, void, void, 5, 4]]]).to(device)
    labels = torch.tensor([[[0, 0, 0, 1, 1, 3, -1]]]).to(device)
    assert pool(classes, labels, reduce="majority", ignore_index=void).tolist() == [[3, void, void, 5]]
    assert pool(classes, labels, reduce="majority").tolist() == [[void, void, -100, 5]]


def test_only_classes_can_be_ignored():
    with pytest.raises(InputError, match="`ignore_index` needs reduce='majority'"):
        pool(IMAGES, torch.zeros(3, 40, 56, dtype=torch.long), ignore_index=0)


@pytest.mark.parametrize(
    "function",
    [
        lambda labels: pool(labels[:, None, ::4, ::4].float(), labels, 5),
        lambda labels: pool(labels[:, None].float(), labels, 5, reduce="max"),
        lambda labels: pool(labels.flip(1), labels, 5, reduce="majority", ignore_index=2),
        lambda labels: unpool(labels[:, :5].float(), labels),
        lambda labels: unpool(labels[:, :5].float(), labels, (3, 4)),
        lambda labels: unpool(labels[:, :5, 0], labels, (3, 4)),
    ],
)
def test_pooling_waits_for_a_gpu_at_most_twice(gpu, work, function):
    labels = torch.randint(-1, 5, (2, 12, 16))
    on_gpu = labels.to(gpu)
    work.clear()
    found = function(on_gpu)
    assert work["waits"] <= 2
    torch.testing.assert_close(found.cpu(), function(labels))


@pytest.mark.slow
def test_a_segmenter_moves_to_the_gpu_and_back(gpu):
    segmenter = Segmenter.from_checkpoint("accurate")
    expected = segmenter(IMAGES[0], 9).labels
    assert segmenter.to(gpu) is segmenter
    assert segmenter.features(IMAGES[0], 9).device == segmenter.device == torch.ones(1, device=gpu).device
    np.testing.assert_array_equal(segmenter.to("cpu")(IMAGES[0], 9).labels, expected)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["fast", "fast_flow", "accurate", "accurate_flow", "base", "composite"])
def test_a_pretrained_model_needs_few_file_descriptors_to_reach_a_worker(name):
    for model in (Segmenter.from_checkpoint(name), SuperpixelLayer.from_checkpoint(name)):
        received = ForkingPickler.loads(ForkingPickler.dumps(model))
        torch.testing.assert_close(received.model.state_dict(), model.model.state_dict())
        assert sum(each.is_shared() for each in model.model.state_dict().values()) < 100


@pytest.mark.integration
def test_a_flow_segmenter_runs_in_a_worker():
    collate = partial(load("fast_flow").labels, n_spixels=9, flow=5 * IMAGES[:, :2])
    (labels,) = DataLoader(
        [IMAGES], None, collate_fn=collate, num_workers=1, multiprocessing_context="forkserver"
    )
    assert labels.equal(collate(IMAGES))


def test_an_optimizer_that_is_sent_with_a_layer_still_trains_it():
    layer = SuperpixelLayer.from_checkpoint()
    sent = ForkingPickler.dumps((layer, torch.optim.SGD(layer.parameters())))
    layer, optimizer = ForkingPickler.loads(sent)
    assert optimizer.param_groups[0]["params"][0] is next(layer.parameters())


@pytest.mark.slow
@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16])
@pytest.mark.parametrize("name", ["accurate", "accurate_flow"])
def test_the_accurate_layers_train_in_half_precision(name, dtype):
    layer, images = SuperpixelLayer.from_checkpoint(name), IMAGES[:1, :, :32, :32]
    inputs = {"flow": F.pad(torch.ones(1, 2, 16, 16), (8, 8, 8, 8))} if name == "accurate_flow" else {}
    expected = layer(images, 4, **inputs).pixel_features
    assignment, _, features = layer.to(dtype)(images.to(dtype), 4, **inputs)
    assert (features - expected).abs().mean() < 0.05 * expected.abs().mean()
    assignment.reconstruct(images).square().mean().backward()
    gradients = torch.cat([each.grad.flatten() for each in layer.parameters() if each.grad is not None])
    assert gradients.isfinite().all()
    assert gradients.any()


@pytest.mark.slow
@pytest.mark.usefixtures("any_size")
def test_the_example_of_a_graph_network_keeps_its_batches_on_the_gpu(gpu, work):
    examples = re.findall(
        r"```python\n(.*?)```", (REPO_ROOT / "docs/library.md").read_text("utf-8"), re.DOTALL
    )
    (example,) = (each for each in examples if "batch_graph(" in each)
    example = re.sub(r"^device = .*", f'device = "{gpu}"', example, flags=re.MULTILINE)
    work.clear()
    exec(example.replace("range(10)", "range(1)"), names := {})
    assert names["labels"].device.type == gpu.type
    assert work["bytes"] < names["labels"][0].numel() / 10
