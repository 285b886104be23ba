"""Objects, counts and scores on shapes for which the right answer is known."""

import numpy as np
import pytest
from PIL import Image

from helpers import make_quadrants
from lib.apps.classification.features import FeatureReader
from lib.apps.classification.forest import class_ious
from lib.apps.classification.objects import CountingRule, f1_score, find_objects, match_objects
from lib.files.images import DEFAULT_READER
from lib.runtime.defaults import VOID
from ssn_superpixels import Segmenter

ROWS, COLS = np.indices((40, 70))
FLAT = np.zeros(ROWS.shape, np.uint8)


def test_objects_are_split_where_they_are_narrow_and_specks_are_left_out():
    mask = (np.hypot(ROWS - 20, COLS - 20) < 13) | (np.hypot(ROWS - 20, COLS - 43) < 13)
    mask[0, :3] = True
    assert find_objects(mask, FLAT, CountingRule())[0].max() == 2
    objects, n_specks = find_objects(mask, FLAT, CountingRule(0.16, min_area=4))
    assert (objects.max(), n_specks) == (2, 1)
    assert {objects[20, 28], objects[20, 35]} == {1, 2}
    np.testing.assert_array_equal(objects > 0, mask & (ROWS > 0))


def test_objects_are_split_along_a_predicted_boundary():
    mask, rule = (abs(ROWS - 20) < 10) & (abs(COLS - 35) < 30), CountingRule(0.16)
    assert find_objects(mask, FLAT, rule)[0].max() == 1
    objects, _ = find_objects(mask, np.uint8(255) * (COLS == 25), rule)
    assert objects.max() == 2
    assert objects[20, 23] != objects[20, 27]


def test_scores_by_hand():
    annotated = np.array([[1, 1, 1, 2, 2, 3, 3, 0, VOID, VOID]])
    predicted = np.array([[1, 1, 0, 2, 2, 2, 2, 0, 3, 3]])
    assert match_objects(predicted, annotated).tolist() == [1, 2, 3]
    assert f1_score(match_objects(predicted, annotated)) == pytest.approx(0.4)
    np.testing.assert_allclose(class_ious(np.array([[6, 1], [3, 4]])), [0.6, 0.5])


def test_the_classifier_gets_the_learned_features(tmp_path):
    image_rgb, segmenter = make_quadrants()[0][:59, :91], Segmenter.from_checkpoint()
    Image.fromarray(image_rgb).save(tmp_path / "a.png")
    expected = segmenter(image_rgb, spixel_size=16, with_features=True).features
    found = FeatureReader(segmenter, 16, DEFAULT_READER)(tmp_path / "a.png").features
    np.testing.assert_allclose(found[:, : expected.shape[1]], expected, rtol=1e-4, atol=1e-3)
