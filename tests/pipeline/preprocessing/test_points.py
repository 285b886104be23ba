"""Validation of pixel coordinates."""

import numpy as np
import pytest
import torch

from lib.pipeline.preprocessing.points import check_points
from lib.runtime.errors import InputError

SHAPE = (20, 31, 3)


@pytest.mark.parametrize(
    "points",
    [(19, 30), [19, 30], [(19.9, 30.2)], np.uint8([[19, 30]]), torch.tensor([19.0, 30], requires_grad=True)],
)
def test_forms_of_one_point(points):
    checked = check_points(points, SHAPE, parameter="focus")
    assert (checked.tolist(), checked.dtype) == ([[19, 30]], np.int64)


@pytest.mark.parametrize("points", [(), [], np.zeros((0, 2))])
def test_no_points(points):
    assert check_points(points, SHAPE, parameter="focus").shape == (0, 2)


@pytest.mark.parametrize(
    ("points", "message"),
    [
        ([1, 2, 3, 4], r"must be pairs \(row, column\), got the shape \(4,\)"),
        ([(1, 2, 1), (3, 4, 0)], r"got the shape \(2, 3\)"),
        (np.ones((2, 2, 2)), r"got the shape \(2, 2, 2\)"),
        ([(1, 2), (3,)], r"got \[\(1, 2\), \(3,\)\]"),
        ([(1, np.nan)], r"finite numbers, got \[\(1, nan\)\]"),
        ([(1, None)], "finite numbers"),
        ([("1", "2")], "finite numbers"),
        ([True, False], "finite numbers"),
        ("1,2", "finite numbers, got '1,2'"),
        (5, "finite numbers, got 5"),
        ([(1, 2), (-1, 2)], r"\(row, column\) = \(-1, 2\) outside the image, which has 20 rows and 31 col"),
        ((5, 31), "31 columns$"),
        ((30, 5), r"\(30, 5\) .* swapped"),
        ([(0.5, 0.25), (1, 0)], r"must be in pixels, but \(row, column\) = \(0.5, 0.25\) looks normalized"),
        (torch.tensor([-0.5, 0.25]), "must be in pixels"),
    ],
)
def test_invalid_points(points, message):
    with pytest.raises(InputError, match=f"^`focus` .*{message}"):
        check_points(points, SHAPE, parameter="focus")


def test_points_in_the_first_pixels():
    assert check_points([(0.0, 1.0)], SHAPE, parameter="focus").tolist() == [[0, 1]]
    assert check_points([(0.5, 0.5), (7.5, 9)], SHAPE, parameter="focus").tolist() == [[0, 0], [7, 9]]


def test_points_as_x_and_y():
    assert check_points([(30, 5)], SHAPE, parameter="focus", order="xy").tolist() == [[5, 30]]
    with pytest.raises(InputError, match=r"\(x, y\) = \(5, 30\) .* 31 pixels wide and 20 pixels high"):
        check_points([(5, 30)], SHAPE, parameter="focus", order="xy")
