"""Borders of superpixels settle where contours are known, in all that a user can ask for."""

import numpy as np
import pytest
import torch
from PIL import Image
from skimage.data import astronaut
from skimage.measure import label
from skimage.segmentation import slic

from built_models import weights_of
from lib.metrics import score_label_maps
from lib.pipeline.merging.merge_tree import merge_graph
from lib.pipeline.merging.refinement import settle_borders
from lib.pipeline.plan import choose_factor
from lib.pipeline.regions.connectivity import find_components
from lib.pipeline.regions.region_graph import Columns, build_region_graph
from lib.video.tracking import Tracker
from ssn_superpixels import Segmenter, shipped_weights

COLUMNS = Columns(position=slice(1, 3))
PHOTO = np.asarray(Image.fromarray(astronaut()).resize((240, 180)))
ROW, COL = np.indices(PHOTO.shape[:2])
DISC = np.hypot(ROW - 60, COL - 110) < 45


@pytest.fixture(scope="module")
def segmenter():
    return Segmenter.from_checkpoint(weights_of("base_with_detector"))


def score(labels, metric, image_rgb=PHOTO):
    return score_label_maps([labels], image_rgb, [], [metric])[0].spixels[metric]


def is_in_whole_pieces(labels, n_spixels):
    n_found = label(labels, background=-1, connectivity=1).max()
    return len(np.unique(labels[labels >= 0])) == n_found == n_spixels


def settle_two_halves(contours, features=None):
    """Settle a border that runs in steps of 4 pixels around column 20."""
    leaves = (np.arange(40) >= 18 + 4 * (np.arange(32)[:, None] // 4 % 2)).astype(np.int32)
    features = torch.zeros(3, 32, 40) if features is None else features
    graph = build_region_graph(leaves, features.movedim(0, -1), contours)
    return leaves, settle_borders(graph._replace(columns=COLUMNS), np.arange(2, dtype=np.int32))


def test_a_border_becomes_straight_unless_something_holds_it():
    nothing = np.zeros((32, 40), np.float32)
    before, after = settle_two_halves(nothing)
    n_sides = [np.count_nonzero(np.diff(each, axis=0)) for each in (before, after)]
    assert n_sides == [28, 0]
    _, held = settle_two_halves(nothing + 1)
    np.testing.assert_array_equal(held, before)
    colors = torch.from_numpy(np.stack([100.0 * before, nothing, nothing])).float()
    _, held = settle_two_halves(nothing, colors)
    np.testing.assert_array_equal(held, before)


@pytest.mark.parametrize("seed", range(10))
def test_regions_stay_in_one_piece(seed):
    rng = np.random.default_rng(seed)
    leaves = find_components(rng.integers(0, 4, (40, 50))).leaves
    graph = build_region_graph(leaves, torch.zeros(40, 50, 3), rng.random(leaves.shape, np.float32) / 5)
    regions = merge_graph(graph).region_of_leaf(12)
    settled = regions[settle_borders(graph._replace(columns=COLUMNS), regions)]
    assert (settled != regions[leaves]).mean() > 0.02
    assert is_in_whole_pieces(settled, 12)


def test_superpixels_are_as_regular_as_those_of_slic(segmenter):
    labels = segmenter(PHOTO, 100).labels
    assert is_in_whole_pieces(labels, 100)
    restless = Segmenter.from_checkpoint(shipped_weights("base"))(PHOTO, 100).labels
    regular = slic(PHOTO, 100, compactness=20, start_label=0)
    assert score(labels, "src") > 1.15 * score(restless, "src")
    assert score(labels, "src") > 0.95 * score(regular, "src")


def test_levels_nest_with_the_settled_one(segmenter):
    regions = segmenter(PHOTO, 100)
    levels = [regions.at(n_spixels).labels for n_spixels in (5, 30, 100, 150)]
    np.testing.assert_array_equal(levels[2], regions.labels)
    for coarse, fine, n_fine in zip(levels, levels[1:], (30, 100, 150), strict=False):
        assert is_in_whole_pieces(fine, n_fine)
        assert len(np.unique(np.stack([coarse, fine]).reshape(2, -1), axis=1).T) == n_fine


def test_finer_levels_of_a_reduced_photo_have_no_specks():
    segmenter = Segmenter.from_checkpoint(weights_of("base_with_detector"), reduce=3)
    regions = segmenter(np.asarray(Image.fromarray(PHOTO).resize((720, 540))), 60)
    assert regions.reduced_by == 3
    finer = regions.at(100)
    assert is_in_whole_pieces(finer.labels, 100)
    assert finer.sizes.min() > 100


@pytest.mark.slow
@pytest.mark.parametrize("size", [1, 8])  # the larger photo is reduced
def test_objects_and_masks_stay_exact(segmenter, size):
    photo, disc = (each.repeat(size, axis=0).repeat(size, axis=1) for each in (PHOTO, DISC))
    regions = segmenter(photo, 40, within=disc)
    assert regions.reduced_by == (1 if size == 1 else 3)
    assert is_in_whole_pieces(regions.labels, 40)
    assert regions.objects.min() == 0
    assert regions.sizes.min() > 20 * size**2  # no slivers
    labels = segmenter(photo, 40, mask=disc).labels
    np.testing.assert_array_equal(labels >= 0, disc)
    assert is_in_whole_pieces(labels, 40)


def test_tracks_have_settled_borders(segmenter):
    tracker, still = Tracker(segmenter, [20, 60]), np.zeros((*DISC.shape, 2), np.float32)
    frames = [tracker(PHOTO, flow=flow) for flow in (None, (still, still))]
    alone = segmenter(PHOTO, 60).labels
    for frame in frames:
        coarse, fine = (level.superpixels.labels for level in frame.levels)
        assert is_in_whole_pieces(fine, 60)
        assert len(np.unique(np.stack([coarse, fine]).reshape(2, -1), axis=1).T) == 60
        assert score(fine, "src") > 0.9 * score(alone, "src")
    assert (frames[0].levels[1].labels == frames[1].levels[1].labels).mean() > 0.9


@pytest.mark.slow
@pytest.mark.parametrize("options", [{}, {"mask": DISC}, {"within": DISC}, {"connected": False}])
def test_a_soft_assignment_changes_nothing(segmenter, options):
    soft = segmenter(PHOTO, 60, with_soft_assignment=True, **options)
    np.testing.assert_array_equal(soft.labels, segmenter(PHOTO, 60, **options).labels)
    assert soft.soft_assignment.labels().shape == (1, 180, 240)


@pytest.mark.parametrize("width", [3, 5, 7, 10])
def test_small_superpixels_are_better_than_those_of_slic(segmenter, width):
    small = np.asarray(Image.fromarray(PHOTO).resize((96, 72), Image.Resampling.BOX))
    n_spixels = small[..., 0].size // width**2
    maps = [segmenter(small, n_spixels).labels, slic(small, n_spixels, compactness=20, start_label=0)]
    ours, others = (score(labels, "explained_variation", small) for labels in maps)
    assert ours > others


@pytest.mark.slow
def test_photos_of_many_pixels_are_halved(segmenter):
    shape = 1230, 1640
    picture = segmenter.prepare(np.zeros((*shape, 3), np.uint8))
    assert segmenter.encode(picture, 500).factor == 2  # superpixels are 64 pixels wide
    assert choose_factor(segmenter.model, shape, 41) == 1
