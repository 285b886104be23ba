"""Interactive segmentation: `ObjectSelector` and `Superpixels.select`."""

import pickle
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest
import torch
from hypothesis import given, settings, strategies as st
from PIL import Image
from scipy.ndimage import binary_dilation
from skimage.data import astronaut, brick, chelsea, grass, horse

from benchmarks.benchmark_clicks import click_and_score
from built_models import weights_of
from lib.apps.clicks.selector import ObjectSelector
from lib.runtime.errors import InputError
from lib.video.tracking import Tracker
from scenes import make_two_disks
from ssn_superpixels import Segmenter

ROW, COL = np.indices((120, 200))
IS_RED, IS_BLUE = np.hypot(ROW - 60, COL - 60) < 35, np.hypot(ROW - 50, COL - 150) < 25
GREEN, RED, BLUE = (90, 110, 90), (220, 60, 40), (40, 60, 220)
IMAGE = np.array([GREEN, RED, BLUE], np.uint8)[IS_RED + 2 * IS_BLUE]


def iou(mask, other):
    return np.sum(mask & other) / np.sum(mask | other)


def load(weights):
    return Segmenter.from_checkpoint(weights_of(weights))


@pytest.fixture(scope="module")
def segmenter():
    return load("base_with_detector")


@pytest.fixture(scope="module")
def portrait(segmenter):
    return segmenter(astronaut()[:400:2, ::2], 100)


@pytest.mark.parametrize("weights", ["base_with_detector", "base"])  # the second finds no contours
def test_each_point_cuts_out_its_disc(weights):
    regions = load(weights)(IMAGE, 60)
    mask = regions.select([(60, 60)])
    assert (mask.shape, mask.dtype) == ((120, 200), bool)
    assert iou(mask, IS_RED) > 0.95
    assert iou(regions.select([(50, 150)], [(60, 60)]), IS_BLUE) > 0.95
    assert iou(regions.select(np.array([(60, 60), (50, 150)])), IS_RED | IS_BLUE) > 0.95
    assert not regions.select([]).any()
    assert not regions.select([], [(60, 60)]).any()


def test_a_click_selects_one_of_several_equal_cells():
    centers = [(row, col) for row in (40, 60, 80) for col in (60, 80, 100, 120)]
    cells = sum(idx * (np.hypot(ROW - row, COL - col) < 7) for idx, (row, col) in enumerate(centers, 1))
    regions = load("fast")(np.array([GREEN, RED], np.uint8)[1 * (cells > 0)], 100)
    # An adapted model gives all cells the same embedding.
    embedding = np.bincount(regions.graph.leaves.ravel(), cells.ravel() > 0) / regions.graph.sizes
    adapted = regions.graph._replace(embedding=embedding[:, None])
    selector = ObjectSelector(adapted, regions.image_rgb)
    assert iou(selector.add(centers[5]), cells == 6) > 0.9
    assert iou(selector.add(centers[0]), np.isin(cells, [1, 6])) > 0.9


@pytest.mark.slow
def test_composites_and_frames_of_videos(segmenter):
    still = np.zeros((120, 200, 4), np.float32)
    composite = load("composite_with_detector")(IMAGE, 60, extra=still)
    tracker = Tracker(segmenter, [20, 60])
    tracker(IMAGE)
    frame = tracker(IMAGE, flow=(still[..., :2], still[..., 2:]))
    for regions in (composite, *(level.superpixels for level in frame.levels)):
        assert iou(regions.select([(60, 60)]), IS_RED) > 0.95


@pytest.mark.slow
def test_a_large_photo_with_an_object_of_a_few_pixels(segmenter):
    image_rgb = np.array(Image.fromarray(IMAGE).resize((2000, 1200), Image.Resampling.NEAREST))
    is_large = (image_rgb == RED).all(axis=2)
    image_rgb[1000:1010, 1200:1210] = 255
    image_rgb[895:905, 1795:1805] = 0
    regions = segmenter(image_rgb, 60)
    assert regions.reduced_by > 1
    assert iou(regions.select([(600, 600)]), is_large) > 0.95
    assert iou(regions.select([(1005, 1205)]), (image_rgb == 255).all(axis=2)) > 0.9
    assert iou(regions.select([(900, 1800)]), ~image_rgb.any(axis=2)) > 0.9


def test_a_stripe_is_no_object_of_its_own(segmenter):
    image_rgb = IMAGE.repeat(3, axis=0).repeat(3, axis=1)
    is_disc = (image_rgb == RED).all(axis=2)
    image_rgb[is_disc & (np.arange(600) % 4 < 2)] = 255
    assert iou(segmenter(image_rgb, 60).select([(180, 180)]), is_disc) > 0.9


@pytest.mark.parametrize("zoom", [1, pytest.param(4, marks=pytest.mark.slow)])
def test_a_first_click_on_a_highlight_means_the_object(segmenter, zoom):
    image_rgb = IMAGE.repeat(3, axis=0).repeat(3, axis=1)
    is_disc = (image_rgb == RED).all(axis=2)
    image_rgb[179:182, 179:182] = 255
    image_rgb, is_disc = (each.repeat(zoom, axis=0).repeat(zoom, axis=1) for each in (image_rgb, is_disc))
    assert iou(segmenter(image_rgb, 60).select([(180 * zoom, 180 * zoom)]), is_disc) > 0.9


@pytest.mark.slow
@pytest.mark.parametrize("top", [0, 110, 220], ids=["sky", "river", "lake"])
def test_a_first_click_on_a_distant_object_does_not_select_its_background(top):
    image_rgb = grass()[:360, :, None] * [0.4, 0.8, 0.3]
    image_rgb[top : top + 140] = np.random.default_rng(0).normal((90, 140, 210), 2, (140, 512, 3))
    points = [(top + 40 + 15 * idx, 60 + 95 * idx) for idx in range(5)]
    for row, col in points:
        image_rgb[row - 1 : row + 2, col - 1 : col + 2] = RED
    regions = load("fast")(image_rgb.astype(np.uint8), 200)
    assert [regions.select([point]).sum() for point in points] == 5 * [9]


@pytest.mark.slow
@pytest.mark.parametrize("n_sky_rows", [60, 200])
def test_a_first_click_on_a_tiny_object_does_not_select_a_textured_wall(n_sky_rows):
    image_rgb = brick()[:360, :, None] * [1, 0.6, 0.5]
    image_rgb[:n_sky_rows] = 120, 170, 235
    points = [(230 + 20 * idx, 60 + 95 * idx) for idx in range(5)]
    for row, col in points:
        image_rgb[row - 1 : row + 2, col - 1 : col + 2] = 30, 30, 230
    regions = load("fast")(image_rgb.astype(np.uint8), 200)
    assert max(regions.select([point]).mean() for point in points) < 0.05


@pytest.mark.slow
def test_a_second_click_extends_a_highlight_to_a_close_up():
    image_rgb, points = chelsea().copy(), [(110, 170), (240, 260), (200, 100)]
    for row, col in points:
        image_rgb[row - 1 : row + 2, col - 1 : col + 2] = 255
    regions = load("fast")(image_rgb, 200)
    for point in points:
        selector = regions.selector()
        assert selector.add(point).sum() == 9
        assert selector.add((150, 225)).mean() > 0.5


@pytest.mark.parametrize(
    "backdrop", [(255, 255, 255), (0, 200, 40), 120 + COL[..., None] / 2], ids=["white", "green", "graded"]
)
def test_clicks_select_a_backdrop_or_the_object_on_it(backdrop):
    image_rgb = np.where(IS_RED[..., None], chelsea()[100:220, 100:300], backdrop).astype(np.uint8)
    regions = load("fast")(image_rgb, 100)
    assert iou(regions.select([(60, 145)]), ~IS_RED) > 0.95
    assert iou(regions.select([(60, 60)]), IS_RED) > 0.9


@pytest.mark.parametrize("offset", [1, 2, 4])
def test_a_click_at_the_border_changes_little(segmenter, offset):
    regions = segmenter(IMAGE, 60)
    assert iou(regions.select([(60, 60)], [(60, 95 - offset)]), IS_RED) > 0.88
    assert iou(regions.select([(60, 60), (60, 95 + offset)]), IS_RED) > 0.88


def test_not_this_takes_a_part_away(segmenter):
    is_cap = IS_RED & (COL > 68)
    regions = segmenter(np.where(is_cap[..., None], np.uint8((200, 75, 50)), IMAGE), 60)
    assert iou(regions.select([(60, 50)]), IS_RED) > 0.9
    assert iou(regions.select([(60, 50)], [(60, 81)]), IS_RED & ~is_cap) > 0.9


@pytest.mark.slow
def test_three_clicks_cut_out_a_textured_horse(segmenter):
    is_horse = ~horse()
    coat = np.array(Image.fromarray(chelsea()).resize(is_horse.shape[::-1]))
    regions = segmenter(np.where(is_horse[..., None], coat, astronaut()[:328, -400:]), 200)
    _, ious, _ = click_and_score(regions, is_horse)
    assert ious[0] > 0.75
    assert ious[2] > 0.9


def test_neighbours_of_one_colour_are_parted(segmenter):
    is_either = IS_RED | (np.hypot(ROW - 60, COL - 118) < 28)
    regions = segmenter(np.array([GREEN, RED], np.uint8)[1 * is_either], 60)
    assert iou(regions.select([(60, 55)], [(60, 122)]), IS_RED) > 0.9


def test_known_objects_have_contours(segmenter):
    regions = segmenter(np.full_like(IMAGE, 120), 60, within=IS_RED)
    assert iou(regions.select([(60, 60)]), IS_RED) > 0.95


POINTS = st.lists(st.tuples(st.integers(0, 199), st.integers(0, 255)), min_size=1, max_size=12, unique=True)


@settings(max_examples=25, derandomize=True, deadline=None)
@given(POINTS, st.integers(0, 12))
def test_the_mask_agrees_with_every_click(portrait, points, n_inside):
    mask = portrait.select(points[:n_inside], points[n_inside:])
    assert [mask[point] for point in points] == [idx < n_inside for idx in range(len(points))]


@pytest.mark.slow
@settings(max_examples=15, derandomize=True, deadline=None)
@given(POINTS)
def test_a_click_inside_only_adds(portrait, points):
    assert not (portrait.select(points[:-1]) & ~portrait.select(points)).any()


@pytest.mark.slow
@settings(max_examples=25, derandomize=True, deadline=None)
@given(st.lists(st.tuples(st.integers(50, 75), st.integers(95, 120), st.booleans()), max_size=12))
def test_clicks_only_change_the_mask_in_their_direction_and_can_be_undone(portrait, clicks):
    selector = ObjectSelector(portrait.graph, portrait.image_rgb)
    masks, labels = [selector.mask], {}
    for row, col, is_positive in clicks:
        masks.append(selector.add((row, col), is_positive=is_positive))
        labels[row, col] = is_positive
        assert (masks[-1][masks[-1] != masks[-2]] == is_positive).all()
        assert {point: masks[-1][point] for point in labels} == labels
    assert selector.clicks == tuple(((row, col), is_positive) for row, col, is_positive in clicks)
    for mask in reversed(masks[:-1]):
        np.testing.assert_array_equal(selector.undo(), mask)
    assert not selector.undo().any()
    for (row, col, is_positive), mask in zip(clicks, masks[1:], strict=True):
        np.testing.assert_array_equal(selector.add((row, col), is_positive=is_positive), mask)


def test_a_selector_is_unchanged_by_misuse(segmenter):
    selector = ObjectSelector(segmenter(IMAGE, 60).graph, IMAGE)
    selector.add((60, 60))[:] = False
    selector.mask[:] = False
    with pytest.raises(InputError, match="`point` must be one pair"):
        selector.add([(5, 5), (6, 6)])
    assert iou(selector.add((50, 150)), IS_RED | IS_BLUE) > 0.95
    assert iou(selector.undo(), IS_RED) > 0.95


def test_a_selector_outlives_its_thread_and_can_be_pickled(portrait):
    with ThreadPoolExecutor(1) as pool:
        selector = pool.submit(portrait.selector).result()
    copy, expected = pickle.loads(pickle.dumps(selector)), portrait.select([(65, 108)])
    np.testing.assert_array_equal(selector.add((65, 108)), expected)
    np.testing.assert_array_equal(copy.add((65, 108)), expected)


@pytest.mark.parametrize("labels", [[1], [1, 0], (0, 1), np.ones(2), [True, False], np.array([1, 0, 1])])
def test_point_labels_are_not_taken_for_a_point(portrait, labels):
    with pytest.raises(InputError, match=r"`outside` .* looks like one label per point"):
        portrait.select([(65, 108), (150, 80), (20, 20)][: len(labels)], labels)


@pytest.mark.parametrize(
    ("inside", "outside"),
    [((65, 108), (1, 0)), ([(65, 108), (150, 80)], (0, 0)), ([(65, 108), (150, 80)], [90, 1])],
)
def test_a_plain_pair_is_one_point(portrait, inside, outside):
    expected = portrait.select(np.reshape(inside, (-1, 2)), [outside])
    np.testing.assert_array_equal(portrait.select(inside, outside), expected)


def test_neighbouring_clicks_of_both_kinds(portrait):
    mask = portrait.select([(65, 108)], [(65, 109)])
    assert mask[65, 108:110].tolist() == [True, False]


@pytest.mark.parametrize("shape", [(1, 1), (1, 9), (5, 3)])
def test_tiny_images(segmenter, shape):
    assert segmenter(np.zeros((*shape, 3), np.uint8), 1).select([(0, 0)])[0, 0]


def test_a_mask_and_its_errors(segmenter):
    regions = segmenter(IMAGE, 60, mask=COL < 85)
    assert iou(regions.select([(60, 60)]), IS_RED & (COL < 85)) > 0.95
    assert not regions.select([(60, 84), (5, 84)])[:, 85:].any()
    with pytest.raises(InputError, match=r"`inside` .* \(60, 140\) outside the mask of the image"):
        regions.select([(60, 140)])
    with pytest.raises(InputError, match=r"`outside` .* \(60, 200\) outside the image, which has 120 rows"):
        regions.select([(60, 60)], [(60, 200)])
    with pytest.raises(InputError, match=r"pairs \(row, column\), got the shape \(2, 3\)"):
        regions.select([(60, 60, 1), (5, 5, 0)])
    with pytest.raises(InputError, match="needs region merging"):
        segmenter(IMAGE, 60, connected=False).select([(60, 60)])


def test_focus_is_on_the_object_of_each_point(segmenter):
    plain, focused = (segmenter(IMAGE, 40, focus=points) for points in (None, [(60, 60), (50, 150)]))
    for is_disc in (IS_RED, IS_BLUE):
        assert len(np.unique(focused.labels[is_disc])) > 1.5 * len(np.unique(plain.labels[is_disc]))


@pytest.fixture(scope="module")
def discs(segmenter):
    return segmenter(IMAGE, 60)


def test_clicks_correct_an_initial_mask_and_keep_the_rest(discs):
    is_stripe = (ROW > 105) & (COL % 2 == 0) & (COL < 40)  # No region has this shape.
    initial = (IS_RED & (COL < 60)) | IS_BLUE | is_stripe
    selector = discs.selector(initial)
    np.testing.assert_array_equal(selector.mask, initial)
    grown = selector.add((60, 78))
    assert grown[np.hypot(ROW - 60, COL - 60) < 32].all()  # There is no seam at the end of the initial mask.
    np.testing.assert_array_equal(grown[:, 110:], initial[:, 110:])
    corrected = selector.add((50, 150), is_positive=False)
    assert not corrected[:, 110:].any()
    assert iou(corrected & ~is_stripe, IS_RED) > 0.95
    np.testing.assert_array_equal(corrected[105:], is_stripe[105:])
    np.testing.assert_array_equal(selector.undo(), grown)
    np.testing.assert_array_equal(selector.undo(), initial)
    np.testing.assert_array_equal(selector.add((60, 78)), grown)


def test_a_negative_click_leaves_no_fragment_of_an_inexact_mask(discs):
    selector = discs.selector(IS_RED | np.roll(IS_BLUE, 1, axis=1))
    np.testing.assert_array_equal(selector.add((50, 150), is_positive=False), IS_RED)


def test_a_first_negative_click_removes_the_leak_and_not_the_object(portrait):
    head = portrait.select([(60, 110)])
    row, col = np.indices(head.shape)
    is_leak = (np.hypot(row - 60, col - 150) < 22) & ~head
    mask = portrait.selector(head | is_leak).add((60, 158), is_positive=False)
    assert mask[head].mean() > 0.95
    assert mask[is_leak].mean() < 0.5


def test_forms_of_an_initial_mask(discs):
    for mask in (255 * IS_RED.astype(np.uint8), torch.tensor(IS_RED), IS_RED.tolist()):
        np.testing.assert_array_equal(discs.selector(mask).mask, IS_RED)
    np.testing.assert_array_equal(discs.selector(IS_RED & False).add((60, 60)), discs.select([(60, 60)]))
    for mask, message in (
        (IS_RED.T, r"must have the shape \(120, 200\), got \(200, 120\)"),
        (IS_RED + 2 * IS_BLUE, "binary mask of one object"),
        (0.9 * IS_RED, "binary mask of one object"),
    ):
        with pytest.raises(InputError, match=message):
            discs.selector(mask)


def test_an_initial_mask_ends_at_the_mask_of_the_image(segmenter):
    selector = segmenter(IMAGE, 60, mask=COL < 150).selector(IS_BLUE)
    np.testing.assert_array_equal(selector.mask, IS_BLUE & (COL < 150))


def test_a_negative_click_also_removes_tiny_regions_at_the_rim(segmenter):
    (image_rgb,), (labels,) = make_two_disks(1)
    regions = segmenter(image_rgb, 100)
    selector = regions.selector(binary_dilation(labels == 1, iterations=2) | (labels == 2))
    np.testing.assert_array_equal(selector.add((30, 30), is_positive=False), labels == 2)
