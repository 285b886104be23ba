"""The shared operations give the same results for arrays and tensors."""

import numpy as np
import pytest
import torch

from lib.pipeline.arrays import sum_at


@pytest.mark.parametrize("convert", [np.asarray, torch.from_numpy])
@pytest.mark.parametrize("shape", [(4,), (4, 1)])
def test_sums_of_float32_lose_no_small_values(convert, shape):
    values = np.float32([2**24, 1, 1, 5]).reshape(shape)
    sums = sum_at(convert(np.array([0, 0, 0, 2])), convert(values), 3)
    assert sums.ravel().tolist() == [2**24 + 2, 0, 5]
