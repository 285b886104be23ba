"""Help texts start with examples that run. They and the comments of the method use the terms of the field."""

import ast
import importlib
import re
import runpy
import shlex
import shutil
import sys
import tokenize
from pathlib import Path

import numpy as np
import pytest
import torch
from PIL import Image

from helpers import make_quadrants, write_flo, write_video
from lib import cli
from lib.datasets import davis
from lib.optflow.archive import write_flow_archive

SCRIPTS = [path.stem for path in sorted(cli.REPO_ROOT.glob("*.py")) if "cli.run(" in path.read_text()]
SCRIPTS += [f"benchmarks.benchmark_{name}" for name in ("clicks", "gpu", "methods", "video")]
GENERATORS = ["demo.make_clip", "demo.make_depth"]

METHOD_PATTERNS = "model.py", "lib/*.py", "lib/*processing/*.py", "lib/encoding/*.py"
METHOD_FILES = [path for pattern in METHOD_PATTERNS for path in sorted(cli.REPO_ROOT.glob(pattern))]

_NONSTANDARD = (
    r"photos?|calm|contours|shares? of|further channels|sees|people (?:drew|who)|true labels|shipped"
    r"|weight files?|imitates?|than chance|not proven|leads back|reduced|enlarged|specks|slivers|settles?"
    r"|known objects|endings?|opacity|beside|left out|refused|anew|in the mean|on the way"
)
# These words have correct uses in the code, such as the image border and the class `Picture`.
_AMBIGUOUS = r"pictures?|borders?|cuts?|merges|inner|the start|scored?|places?|archives?"
NONSTANDARD_IN_COMMENTS = re.compile(rf"\b({_NONSTANDARD}|colours?|neighbours?)\b", re.IGNORECASE)
NONSTANDARD_TERMS = re.compile(rf"\b({_NONSTANDARD}|{_AMBIGUOUS})\b", re.IGNORECASE)

# These options are appended to the examples of a script, so that they finish in a moment.
_TRAINING = "--train_iter 1 --batchsize 1 --crop_size 32 --nspix 4 --nworkers 0"
SHORTENED = {
    "train_base_model": _TRAINING,
    "train_optflow_composite_model": f"{_TRAINING} --boundary_crops 1",
    "train_contours": "--train_iter 1 --nworkers 0",
    "eval_base_model": "--nworkers 0 --limit 1",
    "eval_optflow_composite_model": "--nworkers 0 --davis_split videos.txt --limit 1",
    "benchmarks.benchmark_methods": "--nspix 20 --n_rounds 1",
    "choose_settings": "--weights base.pth",
    "export_model": "--weights base.pth",
}


def read_help(script, monkeypatch, capsys):
    monkeypatch.setenv("COLUMNS", "1000")
    monkeypatch.setenv("NO_COLOR", "1")
    monkeypatch.setattr(sys, "argv", [script, "--help"])
    with pytest.raises(SystemExit) as caught:
        runpy.run_path(str(cli.REPO_ROOT / f"{script.replace('.', '/')}.py"), run_name="__main__")
    assert caught.value.code == 0
    return capsys.readouterr().out


@pytest.mark.parametrize("script", SCRIPTS + GENERATORS)
def test_help_starts_with_examples_and_uses_standard_terms(script, monkeypatch, capsys):
    text = read_help(script, monkeypatch, capsys)
    usage, blank, *rest = text.splitlines()
    assert usage.startswith("usage: ")
    assert blank == ""
    assert "examples:" in map(str.lower, rest[:3])
    assert "(default: )" not in text
    assert NONSTANDARD_TERMS.findall(re.sub(r"`\w+`", "", text)) == []


def read_prose(path):
    """Return the comments and docstrings of a file, without code in backticks and parameter names."""
    with tokenize.open(path) as file:
        tokens = tokenize.generate_tokens(file.readline)
        texts = [token.string for token in tokens if token.type == tokenize.COMMENT]
    for node in ast.walk(ast.parse(path.read_text("utf-8"))):
        if isinstance(node, ast.Module | ast.ClassDef | ast.FunctionDef):
            texts.append(ast.get_docstring(node) or "")
    prose = re.sub(r"`[^`]*`|^[\w, ]+ : ", "", "\n".join(texts), flags=re.MULTILINE)
    return " ".join(prose.split())


def test_comments_of_the_method_use_standard_terms():
    found = {path.name: NONSTANDARD_IN_COMMENTS.findall(read_prose(path)) for path in METHOD_FILES}
    assert {"slic.py", "merge_cost.py", "encoder.py"} <= found.keys()
    assert {name: terms for name, terms in found.items() if terms} == {}


def test_installed_command_names_only_bundled_files(monkeypatch, capsys):
    text = read_help("segment", monkeypatch, capsys).replace("segment.py", "ssn-superpixels")
    assert re.findall(r"\w+\.(?:py|md)\b|(?<!the bundled )\b(?:demo|trained_models)/", text) == []


def test_main_options_come_first(monkeypatch, capsys):
    text = read_help("train_optflow_composite_model", monkeypatch, capsys)
    options = re.findall(r"^  (--\w+)", text, re.MULTILINE)
    assert options[:2] == ["--davis2017_root", "--davis_optflow_folder"]
    assert len(options) == len(set(options))


def test_help_gives_the_values_of_the_recipes(monkeypatch, capsys):
    text = read_help("train_optflow_composite_model", monkeypatch, capsys)
    assert "recipes set 5 in cpu/folder (--data_root), 16 in gpu (default: 6)" in text
    assert "12000 in gpu, an automatic value in folder (--data_root) (default: 500000)" in text
    assert "--teacher" not in text
    assert "recipes set contour in cpu/gpu" in read_help("train_base_model", monkeypatch, capsys)


@pytest.fixture
def _example_files(tmp_path, bsds_root, base_weights, monkeypatch):
    """Change to a folder with a tiny version of every file that the examples name."""
    monkeypatch.chdir(tmp_path)
    image_rgb, labels = make_quadrants()
    image, truth = Image.fromarray(image_rgb), Image.fromarray(labels.astype(np.uint8))
    depth = Image.fromarray((1000 + 500 * labels).astype(np.uint16))
    files = {"image.jpg": image, "frame.jpg": image, "depth.png": depth}
    files |= {"images/a.jpg": image, "masks/a.png": truth}
    for name in "ab":
        files |= {f"data/{name}.jpg": image, f"data/{name}.png": truth, f"depth/{name}.png": depth}
    Path("optflow").mkdir()
    for split in ("train", "val"):
        video = davis.read_split(split)[0]
        write_flow_archive(Path(f"optflow/optflow_dis_{video}.h5"), np.ones((2, 60, 92, 4)), {})
        for frame in ("00011", "00012"):
            files[f"DAVIS2017/DAVIS/JPEGImages/480p/{video}/{frame}.jpg"] = image
            files[f"DAVIS2017/DAVIS/Annotations/480p/{video}/{frame}.png"] = truth
    Path("videos.txt").write_text(video)
    for name, content in files.items():
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        content.save(name)
    for folder in ("raft", "demo"):
        Path(folder).mkdir()
    for name in ("frame.flo", "raft/0.flo"):
        write_flo(Path(name), np.zeros((60, 92, 2)))
    shutil.copy(cli.REPO_ROOT / "demo" / "cat.jpg", "demo")
    write_video(pytest.importorskip("av"), Path("clip.mp4"), [image_rgb] * 2, shape=(60, 92))


@pytest.mark.slow
@pytest.mark.usefixtures("_example_files", "short_search")
@pytest.mark.parametrize(
    "script",
    [  # The export examples trace every model, and tests/scripts covers the same formats.
        pytest.param(script, marks=pytest.mark.integration) if script == "export_model" else script
        for script in SCRIPTS
    ],
)
def test_examples_run(script, monkeypatch):
    module = importlib.import_module(script)
    if script == "benchmarks.benchmark_gpu":
        monkeypatch.setattr(module, "FRAME", (60, 92))
        monkeypatch.setattr(module, "N_REPEATS", 1)
    for example in module.EXAMPLES:
        argv = shlex.split(example.partition("%(prog)s")[2])
        # Without options, demo_app.py serves its page until it is stopped. PyTorch 2.6 cannot export ONNX.
        if not argv or ("small.onnx" in argv and torch.__version__ < "2.7"):
            continue
        module.main([*argv, *SHORTENED.get(script, "").split()])
        for option in {"--out", "--out_dir"}.intersection(argv):
            assert Path(argv[argv.index(option) + 1]).exists()
