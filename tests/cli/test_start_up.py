"""A plain image loads nothing that only other features need."""

import json

import pytest

from programs import REPO_ROOT, run_in_new_interpreter
from scenes import make_scenes, write_scenes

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
    assert not loaded & {"lib.apps", "lib.video", "lib.files.videos", "lib.files.ground_truth"}
    assert not loaded & {"av", "cv2", "dask", "h5py", "matplotlib", "rasterio", "shapely", "sympy"}


SIX_SCRIPTS = """
import importlib, json, sys

for script, *argv in json.loads(sys.argv[1]):
    importlib.import_module(script).main(argv)
print(*(name.removeprefix("ssn_superpixels.") for name in sys.modules))
"""


@pytest.mark.integration
def test_the_six_scripts_of_the_method_load_no_application(bsds_root, davis_root, tmp_path):
    bsds, davis, videos = f"--bsds_root={bsds_root}", f"--davis_root={davis_root}", davis_root / "both.txt"
    short = "--train_iter=1", "--batchsize=1", "--crop_size=32", "--nworkers=0"
    frames = str(davis_root / "DAVIS/JPEGImages/480p/car")
    scenes = write_scenes(tmp_path / "scenes", make_scenes("depth", 3))
    commands = [
        ["train_base_model", bsds, *short, "--choose_settings=False", "--out_dir=base"],
        ["train_optflow_composite_model", f"--data_root={scenes}", f"--extra={scenes}/depth", *short],
        ["eval_base_model", bsds, "--nspix=12"],
        ["eval_optflow_composite_model", davis, f"--davis_split={videos}", "--nspix=12"],
        ["inference_base_model", f"{frames}/00000.jpg", "--nspix=12", "--out=rgb.png"],
        ["inference_optflow_composite_model", f"--video={frames}", "--nspix=12", "--out=flow.mp4"],
    ]
    loaded = run_in_new_interpreter(["-c", SIX_SCRIPTS, json.dumps(commands)], tmp_path, REPO_ROOT)[
        -1
    ].split()
    assert {"lib.training.engine", "lib.evaluation.scoring", "lib.jobs.video_files"} <= set(loaded)
    assert [name for name in loaded if name.startswith("lib.apps")] == []
