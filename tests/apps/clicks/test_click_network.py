"""The click network is loaded late, leaves the caller alone, and cannot break the rules of the clicks."""

import pickle
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, nullcontext
from functools import partial
from unittest.mock import Mock

import numpy as np
import pytest
import torch
from skimage.data import astronaut, rocket

from lib.apps.clicks import regions as describing, selector as selecting
from lib.apps.clicks.cues import Click
from lib.apps.clicks.rules import change_regions
from lib.checkpoints.weights import read_checkpoint
from lib.runtime.defaults import CLICK_WEIGHTS, PROPAGATION_WEIGHTS
from scenes import make_two_disks
from ssn_superpixels import InputError, ObjectSelector, Segmenter

(IMAGE,), (LABELS,) = make_two_disks(1)
CENTERS = (30, 30), (68, 130), (20, 130)


@pytest.fixture(scope="module")
def segmenter():
    return Segmenter.from_checkpoint()


@pytest.fixture
def regions(segmenter):
    return segmenter(IMAGE, 40)


def forget_networks():
    selecting._load_pretrained.cache_clear()
    describing._load_detector.cache_clear()


def test_the_first_click_prepares_the_image_for_all_objects(regions, monkeypatch):
    forget_networks()
    for name in ("describe_regions", "load_click_network"):
        monkeypatch.setattr(selecting, name, Mock(wraps=getattr(selecting, name)))
    selectors = [regions.selector(), regions.selector(), regions.at(10).selector()]
    size = len(pickle.dumps(regions))
    assert not selecting.load_click_network.called
    for label, (selector, center) in enumerate(zip(selectors, CENTERS, strict=True), 1):
        assert np.mean(selector.add(center) == (label == LABELS)) > 0.99
    regions.select(CENTERS)
    assert selecting.describe_regions.call_count == selecting.load_click_network.call_count == 1
    assert len(pickle.dumps(regions)) == size


@contextmanager
def default_float64():
    torch.set_default_dtype(torch.float64)
    try:
        yield
    finally:
        torch.set_default_dtype(torch.float32)


@pytest.mark.parametrize(
    "context",
    [
        nullcontext,
        torch.inference_mode,
        default_float64,
        partial(torch.autocast, "cpu"),
        partial(torch.device, "meta"),
    ],
)
def test_clicks_neither_use_nor_change_the_state_of_pytorch(regions, context):
    expected = [regions.select(CENTERS[:n_clicks]) for n_clicks in (1, 2)]
    forget_networks()
    selector, state = ObjectSelector(regions.graph, IMAGE), torch.get_rng_state()
    with context():
        np.testing.assert_array_equal(selector.add(CENTERS[0]), expected[0])
    np.testing.assert_array_equal(selector.add(CENTERS[1]), expected[1])
    assert torch.equal(torch.get_rng_state(), state)
    assert torch.is_grad_enabled()


def test_threads_click_on_one_image(regions):
    with ThreadPoolExecutor(3) as pool:
        masks = list(pool.map(regions.select, CENTERS))
    np.testing.assert_array_equal(masks, [regions.select(center) for center in CENTERS])


def test_other_weights_apply_to_their_selector_alone(regions, tmp_path):
    checkpoint, path = read_checkpoint(CLICK_WEIGHTS), tmp_path / "everything.pth"
    checkpoint["weights"]["output.weight"].zero_()
    checkpoint["weights"]["output.bias"].fill_(1)
    torch.save(checkpoint, path)
    expected, selector = regions.select(CENTERS[0]), regions.selector(weights=str(path))
    assert selector.add(CENTERS[0]).all()
    np.testing.assert_array_equal(regions.select(CENTERS[0]), expected)
    path.unlink()
    mask = pickle.loads(pickle.dumps(selector)).add(CENTERS[1], is_positive=False)
    assert not mask[CENTERS[1]]
    assert mask.mean() > 0.99
    for wrong, message in ((path, "everything.pth"), (PROPAGATION_WEIGHTS, "is not a click network")):
        with pytest.raises(InputError, match=message):
            regions.selector(weights=wrong)


@pytest.mark.parametrize(("options", "reached"), [({}, [0]), ({"max_gap": 0.15}, [0, 2])])
def test_a_click_crosses_a_narrow_gap_only_on_request(segmenter, options, reached):
    stripes = np.digitize(np.indices(LABELS.shape)[1], [40, 48, 80, 120])
    graph = segmenter(IMAGE, 40, within=stripes).graph
    described = describing.describe_regions(graph, IMAGE)._replace(embedding_kind="motion")
    logits = described.coverage(stripes % 2 == 0) - 1 / 2
    mask = change_regions(described, stripes < 0, Click((5, 5), True), logits, **options)
    np.testing.assert_array_equal(mask, np.isin(stripes, reached))
    mask = change_regions(described, stripes >= 0, Click((5, 5), False), -logits)
    np.testing.assert_array_equal(mask, stripes > 0)


def test_a_click_does_not_travel_along_the_outline_of_a_mask(segmenter):
    """The mask lacks both ends of a bar, and the top row of pixels between them."""
    rows, cols = np.indices(LABELS.shape)
    is_bar = (rows >= 40) & (rows < 56)
    described = describing.describe_regions(segmenter(IMAGE, 40, within=is_bar).graph, IMAGE)
    before = is_bar & (rows > 40) & (abs(cols - 80) < 55)
    mask = change_regions(described, before, Click((48, 10), True), described.coverage(is_bar) - 1 / 2)
    assert mask[44:52, :25].all()
    np.testing.assert_array_equal(mask[:, 80:], before[:, 80:])


def test_a_mask_with_many_components(segmenter):
    rows, cols = np.indices(LABELS.shape)
    regions = segmenter(IMAGE, 300, mask=(rows % 8 < 6) & (cols % 8 < 6))
    mask = regions.select([(27, 27)])
    assert 0 < mask.sum() == mask[24:30, 24:30].sum()


@pytest.mark.slow
def test_black_bars_do_not_make_a_click_select_the_panning_background():
    rows, cols = np.indices((240, 420))
    is_object, is_shown = np.hypot((rows - 130) / 55, (cols - 205) / 35) < 1, abs(cols - 210) < 70
    previous, frame, following = (
        np.where(is_object[..., None], rocket()[:240, :420], astronaut()[200:440, left : left + 420])
        * is_shown[..., None]
        for left in (0, 5, 10)
    )
    regions = Segmenter.from_checkpoint("fast_flow")(frame, 200, neighbors=(previous, following))
    mask = regions.select([(130, 205)])
    assert (mask & is_object).sum() / (mask | is_object).sum() > 0.8
