"""The two inference scripts, from the command line to the files."""

import re
from pathlib import Path

import numpy as np
import pytest
from PIL import Image
from skimage.measure import label

import inference_base_model
import inference_optflow_composite_model
from helpers import fails_with
from lib.cli import REPO_ROOT
from lib.metrics import score_label_maps
from lib.runtime.errors import RunError
from programs import run_python

DEMO = REPO_ROOT / "demo"


@pytest.fixture
def here(tmp_path, monkeypatch, caplog):
    """Work in an empty folder, and keep the log."""
    caplog.set_level("INFO")
    (tmp_path / "here").mkdir()
    monkeypatch.chdir(tmp_path / "here")
    return tmp_path / "here"


def segment(*argv):
    """Return the label map of the demo image."""
    inference_base_model.main(["--device=cpu", "--save_labels=labels.npy", *argv])
    return np.load("labels.npy")


@pytest.mark.integration
def test_the_demo_needs_no_option_and_flow_helps(here):
    script = REPO_ROOT / "inference_optflow_composite_model.py"
    printed = " ".join(run_python([script, "--save_labels=l.npy"], here))
    assert "frame 1: flow to the next and to the previous frame" in printed
    assert "200 superpixels requested, 200 measured" in printed
    assert (here / "results.png").is_file()
    frame = np.asarray(Image.open(DEMO / "clip/00001.jpg"))
    horse = (np.asarray(Image.open(DEMO / "clip_mask.png")) > 0).astype(int)
    alone = segment(f"--image={DEMO / 'clip/00001.jpg'}")
    scores = score_label_maps([alone, np.load("l.npy")], frame, [horse], ["asa"])
    assert scores[1].pairs[0]["asa"] > scores[0].pairs[0]["asa"]


@pytest.mark.slow
def test_options_have_an_effect(here, base_weights, caplog):
    argv = [f"--base_model_weights={base_weights}"]
    plain = segment(*argv, "--profile")
    assert len(np.unique(plain)) == 200
    assert re.search(r"reading .*network .*clustering .*writing \d+ %", caplog.text)
    np.testing.assert_array_equal(plain, segment(*argv))
    for option in (
        "--enforce_connectivity=False",
        "--pos_scale=3",
        "--color_scale=0.1",
        "--nspix=150",
        "--pos_scale_dist=2",
        "--fine_factor=8",
        "--merge_pos_scale=2",
        "--precision=bf16",
    ):
        assert not np.array_equal(plain, segment(*argv, option)), option
    assert len(np.unique(segment(*argv, "--fine_factor=1"))) != 200
    assert len(np.unique(segment(*argv, "--fine_factor=1", "--exact_nspix"))) == 200


def test_a_reduced_image_is_named(here, caplog):
    labels = segment("--nspix=30", "--base_model_weights=none", "--reduce=3")
    assert "30 superpixels requested, 30 measured" in caplog.text
    assert ", reduced by 3, overlay in results.png" in caplog.text
    assert (labels != segment("--nspix=30", "--base_model_weights=none", "--reduce=auto")).any()
    assert caplog.text.count("reduced by") == 1


def test_connectivity(here):
    connected = segment("--base_model_weights=none")
    raw = segment("--base_model_weights=none", "--enforce_connectivity=False")
    assert label(connected + 1, connectivity=1).max() == connected.max() + 1
    assert label(raw + 1, connectivity=1).max() > raw.max() + 1


def test_images_need_no_option(here, caplog):
    alone = segment("--base_model_weights=none", "--nspix=24", f"{DEMO}/clip/00001.jpg")
    assert "clip/00001.jpg: 24 superpixels requested" in caplog.text
    both = [f"{DEMO}/clip/{idx}.jpg" for idx in ("00000", "00001")]
    inference_base_model.main([*both, "--base_model_weights=none", "--nspix=24", "--save_labels=o"])
    np.testing.assert_array_equal(np.load("o/00001.npy"), alone)


@pytest.mark.parametrize(
    ("argv", "expected"),
    [
        ("--image=no.jpg", "no.jpg"),
        ("--image=empty*", "--image empty.*: no file matches"),
        ("--image {demo} --out=o.png", "--out o.png is a single file"),
        ("--image {demo} --out={{name}}.xyz", "--out {{name}}.xyz: "),
        ("--image {demo} --out={demo}", "--out and an input are the same file, {demo}"),
        ("--image {demo} --mask=no", "--mask no: "),
        ("--mask=no.png", "no.png"),
        ("--mask={demo}/clip_mask.png", r"clip_mask.png is 480x320, but the image is 451x300"),
        ("--nspix=0", "argument --nspix"),
        ("--nspix=100000000", "--nspix 100000000 .*135300 pixels"),
        ("--levels 2 30 30", "--levels 2 30 30: .*repeated"),
        ("--levels 2 200000", "--levels 200000 is above the 135300 pixels"),
        ("--levels 2 30 {demo}/cat.jpg", "got '{demo}/cat.jpg'; to segment it, give it before --levels"),
        ("{demo}/cat.jpg --video={demo}/clip", "--video: not allowed with argument IMAGE"),
        ("--levels 2 30 --exact_nspix", "--levels .*--exact_nspix"),
        ("--levels 2 30 --save_labels=l.npy", r"--save_labels l.npy: .*\.h5"),
        ("--save_outlines=o.svg --enforce_connectivity=False", "--save_outlines .*--enforce_connectivity"),
        ("--simplify=1", "--simplify needs --save_outlines"),
        ("--annotation_format=coco", "--annotation_format needs --save_annotations"),
        ("--save_annotations=a.json --annotation_format=cvat", r"--save_annotations a\.json: .* \.zip"),
        ("--save_annotations=a.zip --nspix=256", "--save_annotations .*at most 255 .*not 256; .*COCO"),
        ("--overlay=mean_colors --boundary_color=red", "--boundary_color .*--overlay mean_colors"),
        ("--boundary_color=nocolour", "'nocolour'"),
        ("--fine_factor=1 --merge_pos_scale=3", "--merge_pos_scale .*--fine_factor 1"),
        ("--out=/dev/null/o.png", "--out /dev/null cannot be written to"),
        ("--out=a.png --save_labels=./a.png", "--save_labels and another output are the same file, a.png"),
        ("--save_features=f.npz", "--save_features"),
        ("--focus 100,400", r"--focus has the point \(x, y\) = \(100, 400\) outside .* 451 pixels wide"),
        ("--focus -3,4", r"\(x, y\) = \(-3, 4\) outside"),
        ("--focus 1,2,3", "--focus 1,2,3: expected a path, or a point x,y"),
        ("--focus 250 120", "--focus 250: expected a path, or a point x,y"),
        ("--video=v.mp4 --focus 3,4", "--focus points are for images"),
        ("--extra_weight=2", "--extra_weight needs"),
        ("--temporal", "--temporal needs --video"),
        ("--video=v.mp4 --simplify=1 --save_outlines=o.svg", "--simplify is for images"),
        ("--video=v.mp4 --temporal --fine_factor=1", "--temporal .*--fine_factor 1"),
        ("--compile", "--compile needs a network"),
    ],
)
def test_bad_options(argv, expected, here, capsys):
    argv = ["--base_model_weights=none", *argv.format(demo=DEMO).split()]
    assert re.search(expected.format(demo=DEMO), fails_with(inference_base_model.main, argv, capsys))
    assert list(here.iterdir()) == []


def test_frames_of_several_videos(here, davis_root, optflow_folder, composite_weights, caplog):
    frames = davis_root / "DAVIS/JPEGImages/480p"
    common = [f"--comp_model_weights={composite_weights}", "--nspix=24", "--device=cpu"]
    files = ["--out=o", "--save_labels=l", "--save_flow=f", "--save_features=n", "--batchsize=2"]
    argv = [*common, f"--image={frames}", f"--optflow_data={optflow_folder}", *files]
    assert inference_optflow_composite_model.main(argv).n_done == 4
    names = {f"{video}/0000{idx}" for video in ("car", "dogs") for idx in range(2)}
    for folder in ("o", "l", "f"):
        assert {str(path.relative_to(folder).with_suffix("")) for path in Path(folder).rglob("*.*")} == names
    features = np.load("n/car/00001.npz")
    assert 0 < features["n_base_features"] < len(features["pixel_features"])
    archive = [f"--optflow_data={optflow_folder / 'optflow_gma_car.h5'}", "--optflow_data_fr_idx=1"]
    argv = [*common, f"--image={frames / 'car/00001.jpg'}", *archive, "--save_labels=one.npy"]
    inference_optflow_composite_model.main(argv)
    np.testing.assert_array_equal(np.load("one.npy"), np.load("l/car/00001.npy"))


def test_frame_of_another_size_does_not_stop_the_others(here, davis_root, optflow_folder, composite_weights):
    frames = davis_root / "DAVIS/JPEGImages/480p/car"
    Image.open(frames / "00001.jpg").rotate(90, expand=True).save(frames / "00001.jpg")
    argv = [f"--comp_model_weights={composite_weights}", "--nspix=24", f"--image={frames}"]
    with pytest.raises(RunError, match="1 of the images failed"):
        inference_optflow_composite_model.main([*argv, f"--optflow_data={optflow_folder}"])
    assert [file.name for file in (here / "results").glob("*.png")] == ["00000.png"]


@pytest.mark.parametrize(
    ("argv", "expected"),
    [
        ("--image={frame}", "--optflow_data "),
        ("--image={frame} --optflow_data={flow} --save_labels={flow}", "{flow}"),
        ("--image={frame} --optflow_data=auto --out={next}", "--out and an input are the same file, {next}"),
        ("--image={frame} --optflow_data=auto --out={frame}_o.jpg", "would be a frame of the same video"),
        ("--video={video} --optflow_data={flow} --every=2", "--every 2.*--optflow_data auto"),
        ("--image={frame} --optflow_data={flow} --optflow_data_fr_idx=2", "{flow} .*0 to 1.* 2"),
        ("--save_flow=flow.txt", "--save_flow flow.txt"),
    ],
)
def test_bad_options_of_frames(
    argv, expected, here, davis_root, optflow_folder, base_weights, composite_weights, capsys
):
    video = davis_root / "DAVIS/JPEGImages/480p/car"
    paths = {"video": video, "frame": video / "00000.jpg", "next": video / "00001.jpg", "base": base_weights}
    paths["flow"] = optflow_folder / "optflow_gma_car.h5"
    argv = [f"--comp_model_weights={composite_weights}", *argv.format(**paths).split()]
    error = fails_with(inference_optflow_composite_model.main, argv, capsys)
    assert re.search(expected.format(**paths), error)
    assert list(here.iterdir()) == []
