"""The stages of the pipeline, and their shared hierarchy."""

import numpy as np
import pytest
import torch
from skimage.data import coffee

from built_models import weights_of
from helpers import agreement
from lib.segmentation.segmenter import Segmenter

IMAGE = coffee()[::4, ::4]


def test_stages_give_the_result_of_the_call():
    segmenter = Segmenter.from_checkpoint(weights_of("base_with_detector"))
    maps = segmenter.encode(segmenter.prepare(IMAGE), 30)
    graph = segmenter.oversegment(maps, 30)
    np.testing.assert_array_equal(segmenter.merge(maps, graph, 30).labels, segmenter(IMAGE, 30).labels)


@pytest.mark.parametrize("names", [("fast", "base"), ("base", "fast")])
def test_maps_of_another_model_keep_their_window(names):
    first, second = map(Segmenter.from_checkpoint, names)
    image, mask = coffee()[::2, ::2], np.zeros((200, 300), bool)
    mask[40:80, 60:120] = True
    picture = first.prepare(image, mask=mask)
    maps = first.encode(picture, 12)
    merged = second.merge(maps, second.oversegment(maps, 12), 12)
    assert merged.n_measured == 12
    for regions in (merged, second.cluster(first.encode(picture, 12, connected=False), 12)):
        np.testing.assert_array_equal(regions.labels >= 0, mask)


@pytest.mark.slow
@pytest.mark.parametrize(("name", "zoom"), [("fast", 1), ("fast", 3), ("fast_flow", 1)])
def test_all_calls_give_the_same_labels_in_a_sparse_mask(name, zoom, device):
    image = coffee()[:250].repeat(zoom, axis=0).repeat(zoom, axis=1)
    mask = np.zeros(image.shape[:2], bool)
    mask[90 * zoom : 150 * zoom, 200 * zoom : 300 * zoom] = mask[90 * zoom :, -30:][:20] = True
    segmenter, inputs = Segmenter.from_checkpoint(name, device=device), {"mask": mask}
    if name == "fast_flow":
        inputs["flow"] = (image[..., :2] > 150).astype(np.float32)
    plain = segmenter(image, 30, **inputs)
    assert plain.reduced_by == min(zoom, 2)
    maps = segmenter.encode(segmenter.prepare(image, **inputs), 30)
    for regions in (
        segmenter.merge(maps, segmenter.oversegment(maps, 30), 30),
        segmenter(image, 30, with_soft_assignment=True, **inputs),
        segmenter(image, 30, pixel_features=segmenter.features(image, 30, **inputs), **inputs),
    ):
        assert agreement(regions.labels[mask], plain.labels[mask]) > 0.999
        np.testing.assert_array_equal(regions.labels >= 0, mask)


def test_the_soft_assignment_of_a_sparse_mask_covers_the_image():
    mask = np.zeros((200, 300), bool)
    mask[20:50, 200:240] = mask[150:170, 10:30] = True
    options = {"mask": mask, "connected": False, "with_soft_assignment": True}
    regions = Segmenter.from_checkpoint()(coffee()[:200, :300], 12, **options)
    assignment = regions.soft_assignment
    np.testing.assert_array_equal(assignment.labels()[0].numpy()[mask], regions.labels[mask])
    ones = assignment.reconstruct(torch.ones(1, 1, 200, 300))[0, 0], assignment.to_sparse().to_dense().sum(1)
    for each in ones:
        np.testing.assert_allclose(each.reshape(mask.shape), mask, atol=1e-5)


@pytest.mark.parametrize("shape", [(1, 32, 25, 38), (1, 32, 200, 300), (32, 100, 150), (2, 32, 100, 150)])
@pytest.mark.parametrize("name", ["fast", "gated_flow"])
def test_features_of_another_size_are_rejected_by_name(name, shape):
    with pytest.raises(ValueError, match=r"`pixel_features` must be a tensor \(1, C, 100, 150\)"):
        Segmenter.from_checkpoint(weights_of(name))(
            IMAGE, 30, pixel_features=torch.zeros(shape), flow=IMAGE[..., :2] / 9
        )


@pytest.mark.parametrize("name", ["mask", "extra", "flow", "within", "focus", "value_range"])
def test_inputs_next_to_a_prepared_image_are_rejected_by_name(name):
    segmenter = Segmenter.from_checkpoint("none")
    with pytest.raises(ValueError, match=f"`{name}` cannot be added"):
        segmenter(segmenter.prepare(IMAGE), 30, **{name: IMAGE[..., 0] > 100})


def test_a_size_without_merging_counts_the_pixels_in_the_mask():
    mask = np.zeros((300, 400), bool)
    mask[23:63, 34:84] = mask[205:245, 306:356] = True
    segmenter = Segmenter.from_checkpoint(fine_factor=1)
    assert 30 <= segmenter(coffee()[:300, :400], spixel_size=10, mask=mask).n_measured <= 42
    assert segmenter(coffee()[:300, :400], spixel_size=10, mask=mask, exact=True).n_measured == 40


def test_levels_share_one_hierarchy_whose_graph_is_up_to_date():
    regions = Segmenter.from_checkpoint(weights_of("base_with_detector"), reduce=2)(IMAGE, 30)
    assert regions.at(20).at(10).at(5).tree is regions.tree
    np.testing.assert_array_equal(regions.graph.sizes, np.bincount(regions.graph.leaves.ravel()))


@pytest.mark.usefixtures("real_loading")
@pytest.mark.parametrize("name", ["gated_flow", "composite_with_detector"])
def test_loading_and_segmenting_draw_no_random_numbers(name):
    path, state = weights_of(name), torch.get_rng_state()
    segmenter = Segmenter.from_checkpoint(path)
    segmenter(IMAGE, 30, flow=np.ones((*IMAGE.shape[:2], 2)))
    segmenter.model.colour_alone()
    assert torch.get_rng_state().equal(state)
