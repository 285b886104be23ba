"""Every way to give an image leads to the same input of the networks."""

from unittest.mock import patch

import numpy as np
import pytest
from hypothesis import given, settings, strategies as st
from PIL import Image

from helpers import write_geotiff
from lib.apps.classification.features import FeatureReader
from lib.datasets.folder import FolderDataset
from lib.datasets.sources import Sources, read_inputs
from lib.files.images import DEFAULT_READER
from lib.runtime.defaults import VOID
from lib.segmentation.stages import Stages
from ssn_superpixels import Segmenter

SHAPE = 40, 48
WINDOW = slice(0, 40), slice(0, 48)


def assert_same(pictures):
    for picture in pictures[1:]:
        np.testing.assert_array_equal(picture.array, pictures[0].array)
        np.testing.assert_array_equal(picture.extra, pictures[0].extra)


@pytest.mark.slow
@settings(max_examples=12, deadline=None, derandomize=True)
@given(st.integers(0, 999), st.sampled_from([np.uint8, np.uint16]), st.sampled_from([30, 250]), st.booleans())
def test_invalid_pixels_never_reach_the_networks(tmp_path_factory, seed, dtype, brightest, has_alpha):
    rng, segmenter, white = np.random.default_rng(seed), Segmenter.from_checkpoint(), np.iinfo(dtype).max
    colors, depth = rng.integers(1, brightest, (*SHAPE, 3), dtype), rng.random(SHAPE, np.float32)
    rows, cols = np.indices(SHAPE)
    is_valid, mask = cols >= rng.integers(1, 24), rows >= rng.integers(1, 20)
    whole, masked, classified = [], [], []
    for filling in (0, white):
        root = tmp_path_factory.mktemp("inputs")
        colors[~is_valid], depth[~is_valid] = filling, 1000.0 * filling
        if has_alpha:
            array = np.dstack([colors, dtype(white) * is_valid])
            write_geotiff(root / "a.tif", array, photometric="RGB", alpha="YES")
        else:
            array = np.ma.masked_equal(colors, filling)
            write_geotiff(root / "a.tif", colors, photometric="RGB", nodata=filling)
        (root / "depth").mkdir()
        Image.fromarray(depth).save(root / "depth/a.tif")
        Image.fromarray(np.uint8(rows // 8)).save(root / "a.png")
        dataset = FolderDataset(root, channels={"sources": [str(root / "depth")]})

        for pictures, each in ((whole, None), (masked, mask)):
            sources = Sources(root / "a.tif", mask=each, extra=dataset.extras[0])
            pictures += [segmenter.prepare(read_inputs(way)) for way in (sources, sources.crop(WINDOW))]
            pictures.append(segmenter.prepare(array, mask=each, extra=depth))
        other = array.copy()
        np.ma.getdata(other)[~mask, :3] = filling
        masked.append(segmenter.prepare(other, mask=mask, extra=np.where(mask, depth, filling)))
        with patch.object(Stages, "encode", autospec=True, side_effect=Stages.encode) as encode:
            FeatureReader(segmenter, 8, DEFAULT_READER)(root / "a.tif", dataset.extras[0])
        classified += [encode.call_args.args[1], segmenter.prepare(array, mask=is_valid, extra=depth)]

        np.testing.assert_array_equal(dataset[0].image_rgb, whole[0].array)
        np.testing.assert_array_equal(dataset[0].extra, whole[0].extra)
        np.testing.assert_array_equal(dataset[0].annotations[0] != VOID, is_valid)
    assert_same(whole)
    assert_same(masked)
    assert_same(classified if has_alpha else classified + whole)  # The classifier masks transparent pixels.
