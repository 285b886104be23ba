"""The images of a batch run together, and do not affect each other."""

import tracemalloc
from functools import cache

import numpy as np
import pytest
import torch
from hypothesis import given, settings, strategies as st
from skimage.data import astronaut
from skimage.measure import label

from built_models import weights_of
from helpers import agreement
from ssn_superpixels import Segmenter

IMAGE = astronaut()
load = cache(Segmenter.from_checkpoint)


def make_batch(height, width):
    """Return three ordinary images, a constant one, a dark one and one with NaN."""
    images = np.float32([IMAGE[top : top + height, 150 : 150 + width] / 255 for top in range(0, 240, 40)])
    images[1], images[3], images[4, :5, :7] = 0.4, images[3] / 30, np.nan
    return torch.from_numpy(images).movedim(-1, 1)


@pytest.mark.slow
@settings(derandomize=True, max_examples=8, deadline=None, database=None)
@given(
    st.permutations(range(6)),
    st.integers(17, 50),
    st.integers(17, 50),
    st.sampled_from([4, 9, 60]),
    st.sampled_from([None, 2]),
)
def test_a_shuffled_batch_gives_each_image_the_same_superpixels(order, height, width, count, reduce):
    segmenter, images = load(reduce=reduce), make_batch(height, width)
    labels = segmenter.labels(images, count).numpy()
    np.testing.assert_array_equal(segmenter.labels(images[order], count), labels[order])
    assert {(each.max() + 1, label(each + 1, connectivity=1).max()) for each in labels} == {(count, count)}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("model", "name"),
    [
        ("fast", None),
        ("base_with_detector", None),
        ("fast", "extra"),
        ("fast_flow", "flow"),
        ("composite", "flow"),
        ("gated_flow", "flow"),
    ],
)
def test_a_batch_equals_its_images_one_by_one(model, name):
    segmenter, images = load(weights_of(model)), make_batch(47, 62)[[0, 2, 3, 4, 5]]
    channels = torch.zeros(5, 2, 47, 62)
    for idx in (0, 2, 4):  # The channels of the other images hold no information.
        channels[idx, :, 9 + idx : 30, 20 : 35 + idx] = 3
    batch = segmenter(images, 12, with_features=True, **({name: channels} if name else {}))
    for image, values, found in zip(images, channels, batch, strict=True):
        alone = segmenter(image, 12, with_features=True, **({name: values} if name else {}))
        assert agreement(found.labels, alone.labels) > 0.995
        assert agreement(found.at(4).labels, alone.at(4).labels) > 0.995
        assert np.mean(found.select([(20, 28)]) == alone.select([(20, 28)])) > 0.995
        np.testing.assert_allclose(found.pixel_features, alone.pixel_features, atol=1e-3)


def test_a_batch_uses_the_merge_cost_of_the_user():
    def prefer_rows(graph):
        return graph.squared_differences()[:, graph.columns.position] @ [100, 1]

    segmenter, images = load(merge_cost=prefer_rows), make_batch(47, 62)[[0, 2]]
    for image, labels in zip(images, segmenter.labels(images, 6).numpy(), strict=True):
        assert agreement(labels, segmenter(image, 6).labels) > 0.995
        assert agreement(labels, load()(image, 6).labels) < 0.8


def test_ties_do_not_depend_on_the_position_in_the_batch():
    labels = load("none").labels(torch.full((3, 3, 48, 48), 0.5), 9)
    np.testing.assert_array_equal(labels, 3 * [load("none")(torch.full((3, 48, 48), 0.5), 9).labels])


def test_each_pixel_of_a_batch_can_be_a_superpixel():
    labels = load().labels(make_batch(5, 7)[:4], 35)
    np.testing.assert_array_equal(labels.flatten(1), 4 * [range(35)])


@pytest.mark.slow
def test_only_the_results_grow_with_the_batch(monkeypatch):
    monkeypatch.setattr("lib.segmentation.batches._CHUNK_PIXELS", 4 * 32 * 32)
    segmenter, peaks = load(), []
    for n_images in (8, 40):
        images = make_batch(32, 32)[:1].expand(n_images, -1, -1, -1)
        tracemalloc.start()
        segmenter.labels(images, 20)
        peaks.append(tracemalloc.get_traced_memory()[1])
        tracemalloc.stop()
    assert peaks[1] - peaks[0] < 16 * 32 * 32**2  # bytes for the labels of 32 more images
