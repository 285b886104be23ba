"""A large batch stays on its GPU, and gets the labels that arrays give."""

from functools import cache

import numpy as np
import pytest
import torch
from hypothesis import Phase, given, settings, strategies as st
from skimage.measure import label

from helpers import agreement
from lib.pipeline.encoding.encoder import Encoder
from lib.pipeline.preprocessing.contrast import has_ordinary_contrast
from lib.pipeline.preprocessing.in_memory import accept_image
from lib.pipeline.preprocessing.resampling import average_blocks
from lib.pipeline.preprocessing.scaling import scale_image
from lib.pipeline.regions.connectivity import find_components
from lib.segmentation import batches
from scenes import ASTRONAUT
from ssn_superpixels import InputError, Segmenter, SuperpixelLayer

load = cache(Segmenter.from_checkpoint)
KINDS = ("moving", "still", "flat", "dark", "starts_shot", "ends_shot", "unknown_flow")


def make_clip(kinds, height, width, device="cpu"):
    """Return frames (B, 3, H, W) uint8 of the given kinds, and their `flow` and `neighbors`."""
    scene = np.pad(ASTRONAUT, ((0, 200), (0, 500), (0, 0)), "symmetric")
    frames = np.stack([3 * [scene[9 * idx :, 130:][:height, :width]] for idx in range(len(kinds))], axis=1)
    flow = np.zeros((len(kinds), height, width, 2), np.float32)
    rows, cols = slice(height // 3, height // 3 * 2), slice(width // 3, width // 3 * 2)
    for idx, kind in enumerate(kinds):
        if kind not in ("still", "flat"):
            flow[idx, rows, cols, 0] = 2
            for time in (0, 2):
                frames[time, idx, rows, cols] = np.roll(frames[1, idx], 2 * time - 2, axis=1)[rows, cols]
        if kind in ("starts_shot", "ends_shot"):
            frames[0 if kind == "starts_shot" else 2, idx] = scene[::-1, ::-1][210:, 30:][:height, :width]
        frames[:, idx] //= {"flat": 255, "dark": 6}.get(kind, 1)
        flow[idx, :4, :5] = 1e10 if kind == "unknown_flow" else 0
    previous, images, following = torch.from_numpy(frames).movedim(-1, 2).to(device)
    flow = torch.from_numpy(flow).movedim(-1, 1).to(device)
    return images, {"flow": (flow, -flow), "neighbors": (previous, following)}


def assert_agree(found, expected):
    pairs = zip(found.cpu().numpy(), expected.cpu().numpy(), strict=True)
    assert min(agreement(*pair) for pair in pairs) >= (0.95 if found.is_cuda else 0.999)


@pytest.mark.slow
@pytest.mark.usefixtures("any_size")
def test_arrays_cpu_tensors_and_the_gpu_agree(gpu):
    @settings(derandomize=True, max_examples=5, deadline=None, database=None, phases=[Phase.generate])
    @given(
        st.sampled_from(["fast", "fast_flow"]),
        st.permutations(KINDS),
        st.integers(33, 70),
        st.integers(33, 70),
        st.sampled_from([(3, 4), (9, 2), (9, 1), (60, 1)]),
    )
    def check(model, kinds, height, width, count_and_factor):
        count, factor = count_and_factor
        images, motion = make_clip(kinds, height, width)
        expected = load(model, reduce=factor).labels(images, count, **motion)
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(batches, "count_on_device", lambda *_: len(kinds))
            assert_agree(load(model, reduce=factor).labels(images, count, **motion), expected)
        images, motion = make_clip(kinds, height, width, gpu)
        found = load(model, reduce=factor, device=gpu).labels(images, count, **motion)
        assert (found.device, found.dtype) == (images.device, torch.int64)
        assert_agree(found, expected)
        assert {(each.max(), label(each, connectivity=1).max()) for each in found.cpu().numpy() + 1} == {
            (count, count)
        }

    check()


@pytest.mark.slow
@pytest.mark.parametrize(("model", "has_flow"), [("fast", False), ("fast_flow", True)])
def test_a_large_batch_stays_within_its_budget(gpu, work, model, has_flow):
    images, motion = make_clip(16 * ["moving"], 480, 854, gpu)
    segmenter = load(model, device=gpu)
    work.clear()
    labels = segmenter.labels(images, 200, **(motion if has_flow else {}))
    assert work["bytes"] < 0.01 * images.numel()
    assert 1000 < work["operations"] <= 10_000
    assert 10 < work["waits"] <= 320
    assert labels.amax(dim=(1, 2)).tolist() == 16 * [199]


@pytest.mark.slow
@pytest.mark.usefixtures("any_size")
@pytest.mark.parametrize("model", ["fast", "fast_flow", "accurate", "accurate_flow"])
def test_each_half_resolution_model_keeps_floats_on_the_gpu(gpu, work, model):
    def segment(device):
        images, motion = make_clip(["moving", "ends_shot", "still"], 61, 83, device)
        motion["neighbors"] = [1.02 * each / 255 - 0.01 for each in motion["neighbors"]]  # an overshoot
        segmenter = Segmenter.from_checkpoint(model, device=device)
        work.clear()
        return segmenter.labels(images / 255, 9, **motion)

    found = segment(gpu)
    assert work["bytes"] < 61 * 83
    assert_agree(found, segment("cpu"))


@pytest.mark.slow
@pytest.mark.usefixtures("any_size")
def test_flow_as_extra_channels_stays_on_the_gpu(gpu, work):
    images, motion = make_clip(2 * ["moving"], 61, 83)
    channels = torch.cat([each.flip(1) for each in motion["flow"]], dim=1)
    segmenter, inputs = load("fast_flow", device=gpu), (images.to(gpu), channels.to(gpu))
    work.clear()
    found = segmenter.labels(inputs[0], 9, extra=inputs[1])
    assert work["bytes"] < 1000
    assert_agree(found, load("fast_flow").labels(images, 9, flow=motion["flow"]))


@pytest.mark.slow
@pytest.mark.usefixtures("any_size")
def test_only_the_unusual_images_visit_the_host(gpu, work):
    images = make_clip(["still", "dark", "still", "still"], 90, 120, gpu)[0]
    segmenter = load(device=gpu, reduce=2)
    work.clear()
    found = segmenter.labels(images, 9)
    assert 1 <= work["bytes"] / images[0].numel() < 1.1
    assert_agree(found, load(reduce=2).labels(images.cpu(), 9))


@pytest.mark.slow
@pytest.mark.usefixtures("any_size")
@pytest.mark.parametrize("name", ["depth", "neighbors", "padded_flow", "mask", "nan"])
def test_other_inputs_give_the_labels_of_a_cpu_on_the_gpu(gpu, name):
    def segment(device):
        images, motion = make_clip(["moving", "still", "moving"], 61, 83, device)
        flow, images = motion["flow"][0], images / 255
        images[0, :, :5, :5] = torch.nan if name == "nan" else 0.5
        inputs = {
            "depth": {"extra": flow[:, 0] + 1},
            "neighbors": {"neighbors": motion["neighbors"]},
            "padded_flow": {"flow": torch.nn.functional.pad(flow, (2, 3, 1, 2))},
            "mask": {"mask": flow[:, 0] == 0},
        }
        return load(device=device, reduce=2).labels(images, 9, **inputs.get(name, {}))

    assert_agree(segment(gpu), segment("cpu"))


@pytest.mark.slow
@pytest.mark.usefixtures("any_size")
def test_segment_batch_gives_arrays_and_hierarchies_from_the_gpu(gpu):
    images, motion = make_clip(["moving", "dark", "still"], 61, 83)
    inputs = {"extra": motion["flow"][0][:, 0] + 1, "with_features": True}
    for options in (motion, inputs):
        on_gpu, on_cpu = (
            load(device=each, reduce=2).segment_batch(images, 12, **options) for each in (gpu, "cpu")
        )
        for found, expected in zip(on_gpu, on_cpu, strict=True):
            assert found.labels.dtype == found.graph.leaves.dtype == np.int32
            np.testing.assert_array_equal(found.image_rgb, expected.image_rgb)
            np.testing.assert_array_equal(found.at(12).labels, found.labels)
            assert agreement(found.at(4).labels, expected.at(4).labels) >= 0.95
    np.testing.assert_allclose(found.pixel_features, expected.pixel_features, atol=0.01)


@pytest.mark.slow
def test_the_flow_layer_describes_given_flow_on_the_gpu(gpu, work):
    def find_features(device):
        images, motion = make_clip(["moving", "ends_shot", "still"], 61, 83, device)
        layer = SuperpixelLayer.from_checkpoint("fast_flow").to(device)
        work.clear()
        return layer(images, 9, **motion).pixel_features

    found = find_features(gpu)
    assert work["bytes"] < 100
    torch.testing.assert_close(found.cpu(), find_features("cpu"), atol=0.01, rtol=0)


@pytest.mark.slow
@pytest.mark.usefixtures("any_size")
def test_an_expanded_batch_reaches_the_gpu(gpu):
    gray = make_clip(2 * ["still"], 40, 50)[0][:, :1]
    assert_agree(load(device=gpu).labels(gray.expand(-1, 3, -1, -1), 9), load().labels(gray, 9))


@pytest.mark.slow
@pytest.mark.usefixtures("any_size")
def test_the_gpu_rejects_a_normalized_batch_like_a_cpu(gpu):
    with pytest.raises(InputError, match=r"must have floats in \[0, 1\]"):
        load(device=gpu).labels(make_clip(2 * ["still"], 40, 50, gpu)[0] / 60 - 2, 9)


@pytest.mark.slow
@pytest.mark.usefixtures("any_size")
def test_chunks_follow_the_free_memory_of_the_gpu_and_are_halved_if_it_runs_out(gpu, monkeypatch):
    images, sizes, encode = make_clip(8 * ["still"], 40, 50, gpu)[0], [], Encoder.__call__
    expected = load().labels(images.cpu(), 9)

    def encode_few(encoder, described, *arguments):
        sizes.append(len(described.small.array))
        if sizes[-1] > 3:
            raise torch.OutOfMemoryError("CUDA out of memory")
        return encode(encoder, described, *arguments)

    monkeypatch.setattr(Encoder, "__call__", encode_few)
    monkeypatch.setattr(
        batches,
        "count_free_bytes",
        lambda _: 7 * 40 * 50 * (batches._IMAGE_BYTES + batches._DOWNSAMPLED_BYTES),
    )
    assert_agree(load(device=gpu).labels(images, 9), expected)
    assert sizes == [4, 2, 2, 2, 2]


@pytest.mark.slow
@pytest.mark.usefixtures("any_size")
def test_ties_on_the_gpu_do_not_depend_on_the_rest_of_the_batch(gpu):
    segmenter = load(device=gpu)
    first, second = (
        segmenter.labels(make_clip(kinds, 40, 50, gpu)[0], 7)
        for kinds in (["flat", "still"], ["still", "moving", "flat"])
    )
    assert first[0].equal(second[2])


@settings(derandomize=True, max_examples=40, deadline=None, database=None)
@given(st.tuples(st.integers(1, 3), st.integers(1, 20), st.integers(1, 20)), st.integers(0, 2))
def test_tensors_have_the_components_of_arrays(shape, largest):
    labels = np.random.default_rng(shape).integers(-1, largest, shape, endpoint=True)
    for found, expected in zip(
        find_components(torch.from_numpy(labels)), find_components(labels), strict=True
    ):
        np.testing.assert_array_equal(found, expected)


def test_an_image_of_ordinary_contrast_keeps_its_values_on_the_host_too():
    rng, n_ordinary = np.random.default_rng(0), 0
    for _ in range(300):
        top, left, height, width = rng.integers([0, 0, 1, 1], [400, 400, 60, 60])
        image = rng.uniform(0.1, 1.3) * ASTRONAUT[top:, left:][:height, :width] + rng.uniform(-60, 60)
        image[: rng.choice([0, 1, 9])] = rng.choice([0, 255])  # a margin
        image[rng.random((height, width)) < rng.choice([0, 0.02])] = rng.uniform(150, 255)  # bright spots
        image = np.uint8(image.clip(0, 255))
        image = image if rng.random() < 0.5 else np.float32(image / 255)
        if has_ordinary_contrast(torch.from_numpy(image)[None]):
            np.testing.assert_array_equal(scale_image(accept_image(image)), image)
            n_ordinary += 1
    assert 50 < n_ordinary < 250


@pytest.mark.parametrize("factor", [2, 4, 8])
def test_the_gpu_rounds_blocks_like_pillow(gpu, factor):
    images = np.random.default_rng(0).integers(0, 256, (2, 47, 61, 3), np.uint8)
    np.testing.assert_array_equal(
        average_blocks(torch.from_numpy(images).to(gpu), factor).cpu(), average_blocks(images, factor)
    )
