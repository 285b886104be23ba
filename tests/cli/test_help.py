"""Help texts are short, and start with examples that run."""

import importlib
import re
import runpy
import shlex
import shutil
import sys
from argparse import Namespace
from pathlib import Path

import numpy as np
import pytest
from PIL import Image

from helpers import make_quadrants, write_flo, write_video
from lib import cli
from lib.apps.scenes import propagation_clips
from lib.datasets import davis
from lib.optflow.archive import write_flow_archive

SCRIPTS = [path.stem for path in sorted(cli.REPO_ROOT.glob("*.py")) if "cli.run(" in path.read_text()]
BENCHMARKS = [f"benchmarks.benchmark_{name}" for name in ("clicks", "gpu", "methods")]
GENERATORS = ["demo.make_cells", "demo.make_clip", "demo.make_depth", "demo.make_videos"]

# These options are appended to the examples of a script, so that they finish in a moment.
_TRAINING = "--train_iter 1 --batchsize 1 --crop_size 32 --nspix 4 --nworkers 0"
_SPLITS = "--davis_train_split train.txt --davis_val_split videos.txt"
SHORTENED = {
    "train_base_model": _TRAINING,
    "train_optflow_composite_model": f"{_TRAINING} {_SPLITS}",
    "train_contours": "--train_iter 1 --nworkers 0",
    "train_head": "--train_iter 1 --nworkers 0",
    "train_propagation": "--n_clips 1 --train_iter 1",
    "train_clicks": "--n_scenes 2 --train_iter 1",
    "eval_base_model": "--nworkers 0 --limit 1",
    "eval_optflow_composite_model": "--nworkers 0 --davis_split videos.txt --limit 1",
    "benchmarks.benchmark_methods": "--nspix 20 --n_rounds 1",
    "extract_frames": "--first 0 --overwrite",
    "propagate_masks": "--weights flow.pth",
    "classify_superpixels": "--weights base.pth",
    "choose_settings": "--weights base.pth",
}


def read_help(script, monkeypatch, capsys, option="--help", n_columns=1000):
    monkeypatch.setenv("COLUMNS", str(n_columns))
    monkeypatch.setenv("NO_COLOR", "1")
    monkeypatch.setattr(sys, "argv", [script, option])
    with pytest.raises(SystemExit) as caught:
        runpy.run_path(str(cli.REPO_ROOT / f"{script.replace('.', '/')}.py"), run_name="__main__")
    assert caught.value.code == 0
    return capsys.readouterr().out


@pytest.mark.parametrize("script", SCRIPTS + BENCHMARKS + GENERATORS)
def test_help_starts_with_examples(script, monkeypatch, capsys):
    text = read_help(script, monkeypatch, capsys)
    usage, blank, *rest = text.splitlines()
    assert usage.startswith("usage: ")
    assert blank == ""
    assert "examples:" in map(str.lower, rest[:3])
    assert "(default: )" not in text


def test_installed_command_names_only_bundled_files(monkeypatch, capsys):
    text = read_help("segment", monkeypatch, capsys, "--help_all").replace("segment.py", "ssn-superpixels")
    assert re.findall(r"\w+\.(?:py|md)\b|(?<!the bundled )\b(?:demo|trained_models)/", text) == []


@pytest.mark.parametrize(
    "script", [name for name in SCRIPTS if re.search("(base|composite)_model|segment", name)]
)
def test_help_is_short_and_help_all_is_complete(script, monkeypatch, capsys):
    short, complete = (read_help(script, monkeypatch, capsys, each, 80) for each in ("--help", "--help_all"))
    assert len(short.splitlines()) <= 90
    assert "--help_all" in short
    assert len(re.findall(r"^  --\w+", short, re.MULTILINE)) >= 10
    options = vars(importlib.import_module(script).build_parser().parse_args([]))
    assert options.keys() <= set(re.findall(r"^  --(\w+)", complete, re.MULTILINE))


def test_help_gives_the_values_of_the_recipes(monkeypatch, capsys):
    text = read_help("train_optflow_composite_model", monkeypatch, capsys)
    assert "recipes set 6 in cpu, 16 in gpu, 8 in videos, 5 in folder (default: 6)" in text
    assert "12000 in gpu, an automatic value in videos/folder (default: 500000)" in text
    assert "--teacher" not in text
    assert "recipes set fast in cpu/gpu" in read_help("train_base_model", monkeypatch, capsys, "--help_all")


@pytest.fixture
def _example_files(tmp_path, bsds_root, base_weights, monkeypatch):
    """Change to a folder with a tiny version of every file that the examples name."""
    monkeypatch.chdir(tmp_path)
    image_rgb, labels = make_quadrants()
    image, truth = Image.fromarray(image_rgb), Image.fromarray(labels.astype(np.uint8))
    depth = Image.fromarray((1000 + 500 * labels).astype(np.uint16))
    files = {"image.jpg": image, "frame.jpg": image, "depth.png": depth}
    files |= {"images/a.jpg": image, "masks/a.png": truth}
    files |= {"00000.png": truth, "frames/0.jpg": image, "annotations/0.png": truth, "corrected/1.png": truth}
    files |= {"DUTS-TR/DUTS-TR-Image/a.jpg": image, "DUTS-TR/DUTS-TR-Mask/a.png": truth}
    files |= {"COCO_MVal/img/a.jpg": image, "COCO_MVal/gt/a.png": truth}
    for name in "ab":
        files |= {f"data/{name}.jpg": image, f"data/{name}.png": truth, f"depth/{name}.png": depth}
        files |= {f"videos/images/{name}/0.jpg": image, f"videos/masks/{name}/0.png": truth}
        files[f"videos/images/{name}/1.jpg"] = Image.fromarray(np.roll(image_rgb, 1, axis=1))
    Path("optflow").mkdir()
    for split in ("train", "val"):
        video = davis.read_split(split)[0]
        write_flow_archive(Path(f"optflow/optflow_dis_{video}.h5"), np.ones((2, 60, 92, 4)), {})
        for frame in ("00011", "00012"):
            files[f"DAVIS2017/DAVIS/JPEGImages/480p/{video}/{frame}.jpg"] = image
            files[f"DAVIS2017/DAVIS/Annotations/480p/{video}/{frame}.png"] = truth
    Path("train.txt").write_text(davis.read_split("train")[0])
    Path("videos.txt").write_text(video)
    Path("DAVIS2017/DAVIS/ImageSets/480p").mkdir(parents=True)
    for name in ("train.txt", "videos.txt"):  # The built-in splits then have only these videos.
        shutil.copy(name, "DAVIS2017/DAVIS/ImageSets/480p")
    shutil.copy(cli.REPO_ROOT / "trained_models/fast_flow_model.pth", "flow.pth")
    for name, content in files.items():
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        content.save(name)
    for folder in ("raft", "demo"):
        Path(folder).mkdir()
    for name in ("frame.flo", "raft/0.flo"):
        write_flo(Path(name), np.zeros((60, 92, 2)))
    shutil.copy(cli.REPO_ROOT / "demo" / "cat.jpg", "demo")
    write_video(pytest.importorskip("av"), Path("clip.mp4"), [image_rgb] * 2, shape=(60, 92))


@pytest.mark.usefixtures("_example_files", "short_search", "no_verdict", "random_backbone")
@pytest.mark.parametrize(
    "script",
    [
        # tests/scripts/test_export_model.py runs the examples of that script.
        *(pytest.param(name, marks=pytest.mark.integration) for name in SCRIPTS if name != "export_model"),
        *(pytest.param(name, marks=pytest.mark.benchmark) for name in BENCHMARKS),
    ],
)
def test_examples_run(script, monkeypatch):
    module = importlib.import_module(script)
    if script in ("train_propagation", "train_clicks"):
        monkeypatch.setattr(
            propagation_clips, "SETTINGS", propagation_clips.ClipSettings(size=(96, 64), n_crowd=(6, 12))
        )
    for example in module.EXAMPLES:
        argv = shlex.split(example.partition("%(prog)s")[2])
        if not argv:  # demo_app.py then serves its page until it is stopped.
            continue
        module.main([*argv, *SHORTENED.get(script, "").split()])
        for option in {"--out", "--out_dir"}.intersection(argv):
            assert Path(argv[argv.index(option) + 1]).exists()


@pytest.mark.parametrize("script", SCRIPTS)
def test_a_repeated_option_that_takes_a_list_accumulates(script):
    parser = importlib.import_module(script).build_parser()
    for action in parser._actions:
        if action.option_strings and action.nargs in ("+", "*"):
            parsed = Namespace(**{action.dest: action.default})
            for values in (["a"], ["b", "c"]):
                action(parser, parsed, values, action.option_strings[0])
            assert getattr(parsed, action.dest) == ["a", "b", "c"], action.dest
