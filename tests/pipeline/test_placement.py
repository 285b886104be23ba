"""A network places the boundaries after the first doubling."""

from functools import cache

import numpy as np
import pytest
import torch
from hypothesis import given, settings, strategies as st
from PIL import Image, ImageDraw
from scipy.ndimage import gaussian_filter
from skimage.data import coffee

import inference_base_model
from helpers import agreement
from lib.pipeline.arrays import convert
from lib.pipeline.merging.placement import Placement
from lib.pipeline.regions.connectivity import find_components
from lib.pipeline.regions.region_graph import build_region_graph
from ssn_superpixels import Segmenter, load_model, segment_in_tiles

load = cache(Segmenter.from_checkpoint)
IMAGE = coffee()[100:229, 200:351]  # odd sides
ROWS, COLS = np.indices(IMAGE.shape[:2])
STAR = np.hypot(ROWS - 63.3, COLS - 77.6) < 38 + 9 * np.sin(5 * np.arctan2(ROWS - 63.3, COLS - 77.6))


def count_errors(regions):
    return np.count_nonzero((regions.mean_of(STAR) > 0.5)[regions.labels] != STAR)


@pytest.mark.parametrize("model", ["fast", "fast_flow"])
@pytest.mark.parametrize("reduce", [2, 4])
def test_soft_boundaries_get_fewer_errors(model, reduce):
    image = np.where(STAR[..., None], (170.0, 110, 90), (100.0, 120, 140))
    image = np.uint8(gaussian_filter(image, 1.5, axes=(0, 1)))
    inputs = {"flow": np.zeros((*STAR.shape, 2))} if model == "fast_flow" else {}
    placed, doubled = (
        count_errors(load(model, reduce=reduce, with_placement=each)(image, 20, **inputs))
        for each in (True, False)
    )
    assert placed < 0.8 * doubled


@pytest.mark.parametrize("shape", ["lines", "cells"])
def test_thin_and_small_objects_do_not_grow(shape):
    rng, page = np.random.default_rng(1), Image.new("L", (320, 240), 255)
    pen = ImageDraw.Draw(page)
    for points in rng.integers(0, (320, 240), (5, 8, 2)).tolist():
        if shape == "lines":
            pen.line([*points[0], *points[1]], fill=0, width=4)
        else:
            for center in points[:4]:
                pen.circle(center, 4, fill=0)
    image, errors = np.array(page), {}
    for with_placement in (True, False):
        regions = load(reduce=2, with_placement=with_placement)(image, 60)
        errors[with_placement] = np.sum((regions.mean_of(image == 0) > 0.5)[regions.labels] != (image == 0))
    assert errors[True] <= 1.2 * errors[False]


def test_a_step_of_depth_keeps_its_boundary():
    gravel = np.random.default_rng(0).normal(128, 20, IMAGE.shape).clip(0, 255).astype(np.uint8)
    placed, doubled = (
        count_errors(load(reduce=2, with_placement=each)(gravel, 20, extra=np.where(STAR, 1.0, 3.0)))
        for each in (True, False)
    )
    assert placed <= doubled + 5


@pytest.mark.parametrize("name", [None, "mask", "within"])
def test_the_hierarchy_has_the_placed_labels(name):
    is_outside = np.hypot(ROWS - 63.3, COLS - 77.6) < 40
    inputs = {} if name is None else {name: ~is_outside}
    regions = load(reduce=2)(IMAGE, 30, **inputs)
    assert agreement(regions.labels, load(reduce=2, with_placement=False)(IMAGE, 30, **inputs).labels) < 0.999
    np.testing.assert_array_equal(regions.at(30).labels, regions.labels)
    np.testing.assert_array_equal(find_components(regions.labels).leaves, regions.labels)
    assert regions.n_measured == 30
    for fine, coarse in ((regions.at(90), regions), (regions, regions.at(8))):
        assert not fine.std_of(coarse.labels).any()
    assert not (inputs and regions.std_of(is_outside).any())


def test_the_hierarchy_ignores_an_edit_of_the_labels():
    regions = load(reduce=2)(IMAGE, 30)
    expected, regions.labels[:] = regions.labels.copy(), 0
    np.testing.assert_array_equal(regions.at(30).labels, expected)


def test_the_step_needs_downsampling_and_a_boundary_map():
    fast = load_model("fast")
    without_map = fast.merging._replace(contour_weight={1: 0.0})
    for options in ({"merging": fast.merging, "reduce": 1}, {"merging": without_map, "reduce": 2}):
        placed, doubled = (
            Segmenter(fast.model, fast.scales, with_placement=each, **options)(IMAGE, 30).labels
            for each in (True, False)
        )
        np.testing.assert_array_equal(placed, doubled)


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16])
def test_tensors_ignore_the_autocast_of_the_caller(monkeypatch, dtype):
    monkeypatch.setattr("lib.segmentation.batches.count_on_device", lambda *_: 2)
    images = torch.from_numpy(np.stack([IMAGE, IMAGE[::-1]])).movedim(-1, 1)
    expected = load(reduce=2).labels(images, 30)
    with torch.autocast("cpu", dtype=dtype):
        assert load(reduce=2).labels(images, 30).equal(expected)


def test_the_option_switches_the_step_off(tmp_path):
    Image.fromarray(IMAGE).save(tmp_path / "image.png")
    for flags in ([], ["--no_placement"]):
        labels = tmp_path / f"labels{len(flags)}.npy"
        outputs = [f"--out={tmp_path}/overlay{len(flags)}.png", f"--save_labels={labels}"]
        inference_base_model.main([f"{tmp_path}/image.png", "--nspix=30", "--reduce=2", *outputs, *flags])
        assert agreement(np.load(labels), load(reduce=2, with_placement=not flags)(IMAGE, 30).labels) == 1
    assert load(with_placement=False).settings["with_placement"] is False


@pytest.mark.slow
def test_tiles_use_the_step():
    placed, doubled = (
        np.asarray(segment_in_tiles(IMAGE, 25, segmenter=load(reduce=2, with_placement=each)))
        for each in (True, False)
    )
    assert 0.9 < agreement(placed, doubled) < 0.999


@settings(max_examples=25, deadline=None, derandomize=True, database=None)
@given(st.integers(1, 40), st.integers(1, 40), st.integers(0, 99))
def test_any_ratings_keep_the_regions_connected_in_arrays_tensors_and_batches(height, width, seed):
    rng = np.random.default_rng(seed)
    shape = 2, (height + 1) // 2, (width + 1) // 2
    classes = gaussian_filter(rng.normal(size=shape), 1, axes=(1, 2)) > 0
    images = rng.integers(0, 256, (2, height, width, 3), np.uint8)
    features, contours = 30 * rng.random((*shape, 20), np.float32), rng.random(shape, np.float32)

    def place(idx, like):
        labels = find_components(classes[idx].astype(int)).leaves
        doubled = labels.repeat(2, axis=-2).repeat(2, axis=-1)[..., :height, :width]
        if isinstance(like, torch.Tensor):
            labels, doubled = torch.from_numpy(labels).long(), torch.from_numpy(doubled).long()
        graph = build_region_graph(labels, torch.from_numpy(features[idx]), convert(contours[idx], like))
        regions = convert(np.arange(len(graph.sizes)), like)
        placement = Placement.find(graph, regions, labels, None, (height, width))
        placed = np.asarray(placement.apply(doubled, convert(images[idx], like)))
        assert sorted(find_components(placed).labels) == list(range(len(regions)))
        return placed

    batch = place(slice(None), images)
    np.testing.assert_array_equal(place(slice(None), torch.empty(0)), batch)
    np.testing.assert_array_equal(place(1, images), batch[1] - batch[1].min())
