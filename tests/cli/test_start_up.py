"""A plain image loads nothing that only other features need."""

import pytest

from programs import REPO_ROOT, run_in_new_interpreter

PROGRAM = """
import sys
import segment
from ssn_superpixels import Segmenter, superpixels

segment.main([])
print(*(name.removeprefix("ssn_superpixels.") for name in sys.modules))
"""


@pytest.mark.slow
def test_a_plain_image_loads_no_clicks_videos_outlines_or_hdf5(tmp_path):
    loaded = set(run_in_new_interpreter(["-c", PROGRAM], tmp_path, REPO_ROOT)[-1].split())
    assert (tmp_path / "results.png").is_file()
    assert "lib.segmentation.segmenter" in loaded
    assert not loaded & {"lib.apps.clicks", "lib.video", "lib.files.videos", "lib.files.ground_truth"}
    assert not loaded & {"av", "cv2", "dask", "h5py", "matplotlib", "rasterio", "shapely"}
