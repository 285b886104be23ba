"""Installations work where the clone is not importable; versions and requirements agree."""

import importlib.metadata
import json
import pickle
import py_compile
import re
import shlex
import shutil
import subprocess
import sys
import tomllib
import zipfile
from pathlib import Path

import h5py
import numpy as np
import pytest
from PIL import Image

import ssn_superpixels
from helpers import make_quadrants
from lib.runtime.importing import _PrefixingLoader, prefix_imports
from programs import REPO_ROOT, run_in_new_interpreter, run_python
from scenes import make_clip


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    """A folder with the files of the wheel, as pip installs them."""
    folder = tmp_path_factory.mktemp("wheel")
    build = [sys.executable, "-m", "hatchling", "build", "-t", "wheel", "-d", str(folder)]
    subprocess.run(build, cwd=REPO_ROOT, check=True, capture_output=True)
    (wheel,) = folder.glob("*.whl")
    zipfile.ZipFile(wheel).extractall(folder / "site")
    return folder / "site"


@pytest.mark.integration
def test_the_wheel_gives_what_the_checkout_gives(site, tmp_path):
    assert len(list(site.iterdir())) == 2  # the package and its metadata
    image = np.arange(20 * 31 * 3, dtype=np.uint8).reshape(20, 31, 3)
    np.save(tmp_path / "image.npy", image)
    program = """
import json, pkgutil, sys
import numpy as np
import ssn_superpixels
from ssn_superpixels import Segmenter, load_model, shipped_weights, superpixels

loaded = set(sys.modules)
labels = superpixels(np.load("image.npy"), 12)
kinds = [load_model(shipped_weights(name)).kind for name in ("base", "base", "composite")]
for module in pkgutil.walk_packages(ssn_superpixels.__path__, "ssn_superpixels."):
    __import__(module.name)
unwanted = [name for name in ("lib", "model") if name in sys.modules]
unwanted += [name for name in ("av", "h5py", "matplotlib", "rasterio", "tensorboard") if name in loaded]
# Only Python's own loader uses the bytecode that pip compiles.
unwanted += [name for name, each in sys.modules.items() if "Prefixing" in repr(getattr(each, "__spec__", ""))]
print(json.dumps([labels.tolist(), kinds, unwanted]))
"""
    labels, kinds, unwanted = json.loads(run_in_new_interpreter(["-c", program], tmp_path, site)[-1])
    np.testing.assert_array_equal(labels, ssn_superpixels.superpixels(image, 12))
    assert kinds == ["base", "base", "composite"]
    assert unwanted == []


@pytest.mark.integration
def test_installed_command(site, tmp_path):
    (command,) = importlib.metadata.Distribution.at(next(site.glob("*.dist-info"))).entry_points
    assert command.name == "ssn-superpixels"
    program = ["-c", f"from {command.module} import {command.attr}; {command.attr}()"]  # as pip's script
    (tmp_path / "photos").mkdir()
    Image.fromarray(make_quadrants()[0]).save(tmp_path / "photos" / "a.jpg")
    lines = run_python([*program, "photos", "--out", "overlays", "--nspix", "30"], tmp_path, site)
    assert lines[-1].startswith("1 images segmented, 0 skipped, 0 failed")
    assert (tmp_path / "overlays" / "a.png").is_file()
    lines = run_python([*program, "--save_labels", "cat.h5"], tmp_path, site)  # the demo image
    assert "200 superpixels requested, 200 measured" in lines[-1]
    text = " ".join(run_python(["-m", command.module, "--help_all"], tmp_path, site))
    assert {"--base_model_weights", "--comp_model_weights", "--extra", "--optflow_data"} <= set(text.split())


@pytest.mark.integration
def test_the_wheel_writes_supervoxels_and_propagates_a_mask(site, tmp_path):
    frames, masks = make_clip(3)
    (tmp_path / "clip").mkdir()
    for idx, frame in enumerate(frames):
        Image.fromarray(frame).save(tmp_path / f"clip/{idx}.png")
    Image.fromarray(masks[0]).save(tmp_path / "0.png")
    for command in ("segment clip --supervoxels 7 --save_labels a.h5", "propagate_masks clip --labels 0.png"):
        run_python(f"-m ssn_superpixels.{command}".split(), tmp_path, site)
    with h5py.File(tmp_path / "a.h5") as file:
        assert len(np.unique(file["labels"])) == 7
    assert np.mean(np.array(Image.open(tmp_path / "propagated/masks/2.png")) == masks[2]) > 0.99


@pytest.mark.integration
@pytest.mark.release
def test_the_wheel_adapts_evaluates_and_classifies(site, tmp_path):
    def run(command):
        return run_python(f"-m ssn_superpixels.{command}".split(), tmp_path, site)

    assert "classify_superpixels" in " ".join(run("segment --help"))
    assert "-m ssn_superpixels.eval_base_model --bsds_root" in " ".join(run("eval_base_model --help"))
    run("demo.make_cells cells")
    for file in tmp_path.glob("cells/*/0[1-9].*"):
        file.unlink()
    options = "--data_root cells/annotated --train_iter 1 --batchsize 1"
    *log, advice, _ = run(f"train_base_model {options}")
    assert re.search(r"model to .*python.* -m ssn_superpixels\.classify_superpixels", "\n".join(log))
    run_python(shlex.split(advice.rpartition(": ")[2])[1:], tmp_path, site)
    assert (tmp_path / "log/overlays/00.png").is_file()
    options = "--data_root cells/annotated --base_model_weights log/best_model.pth"
    words = " ".join(run(f"eval_base_model {options} --limit 1")).split()
    assert not {"base", "fast"} & set(words)
    assert run(f"classify_superpixels cells/others {options}")[-1].startswith("1 images classified")


@pytest.fixture(scope="module")
def editable(tmp_path_factory):
    """A clone with an edit that prints a line, and a folder with the files of its editable installation."""
    folder = tmp_path_factory.mktemp("editable")
    clone, site = folder / "José's clone", folder / "site"
    skipped = shutil.ignore_patterns(".git", ".venv", ".*cache", "log*", "docs", "tests")
    shutil.copytree(REPO_ROOT, clone, ignore=skipped)
    program = "import hatchling.build; print(hatchling.build.build_editable('..'))"
    (wheel,) = run_in_new_interpreter(["-c", program], clone)
    zipfile.ZipFile(folder / wheel).extractall(site)
    with (clone / "lib/pipeline/merging/merge_cost.py").open("a") as file:
        file.write("print('edited')")
    return site


@pytest.mark.integration
def test_an_editable_installation_adds_one_module(editable):
    (metadata,) = editable.glob("*.dist-info")
    assert {*editable.iterdir()} == {
        metadata,
        editable / "ssn_superpixels.py",
        editable / "ssn_superpixels-stubs",
    }
    assert "class Segmenter" in (editable / "ssn_superpixels-stubs/lib/segmentation/segmenter.pyi").read_text(
        "utf-8"
    )
    assert (editable / "ssn_superpixels.py").read_bytes().isascii()
    assert ".pth" not in (metadata / "RECORD").read_text()


@pytest.mark.integration
def test_an_editable_installation_follows_edits_next_to_modules_of_the_user(editable, tmp_path):
    for name in ("lib", "model", "inference_base_model"):
        (tmp_path / f"{name}.py").write_text("raise SystemExit('This module belongs to the user.')")
    lines = run_python(["-m", "ssn_superpixels.segment", "--nspix=20", "--out=a.png"], tmp_path, editable)
    assert lines.count("edited") == 1
    assert (tmp_path / "a.png").is_file()


@pytest.mark.integration
@pytest.mark.parametrize("installation", ["site", "editable"])
def test_an_installation_unpickles_a_segmenter_of_the_clone(installation, request, tmp_path):
    """A worker of a cluster has the package, but not the import path of the program."""
    segmenter = ssn_superpixels.Segmenter.from_checkpoint(ssn_superpixels.shipped_weights("base"))
    (tmp_path / "task.pickle").write_bytes(pickle.dumps((segmenter, make_quadrants()[0])))
    program = """
import pathlib, pickle
segmenter, image = pickle.loads(pathlib.Path("task.pickle").read_bytes())
print(segmenter(image, 12).n_measured)
"""
    assert run_python(["-c", program], tmp_path, request.getfixturevalue(installation))[-1] == "12"


@pytest.mark.integration
@pytest.mark.parametrize("first", ["lib.slic", "model"])
def test_short_names_are_aliases_in_any_order(first):
    program = f"""
import {first} as first
import model, lib.slic, lib.checkpoints.weights
import ssn_superpixels.model, ssn_superpixels.lib.checkpoints.weights
assert model is ssn_superpixels.model
assert lib.checkpoints.weights is ssn_superpixels.lib.checkpoints.weights
print(first.__name__)
"""
    assert run_python(["-c", program], REPO_ROOT) == [f"ssn_superpixels.{first}"]


@pytest.mark.parametrize(
    "source",
    [
        "import lib.networks.layers\nfound = lib.networks.layers",
        "import os, lib.networks.layers as found  # a comment",
        "import model, lib\nfound = lib.networks.layers",
        "if True: import lib.networks.layers as found",
        "from  lib.networks \\\n import(layers as found)",
        "import os, \\\n    lib.networks.layers as found",
        "import\tlib.networks.layers, \\\n    model\nfound = model.unet",
        "from \\\n    lib.networks import layers as found",
    ],
)
def test_every_form_of_import_works_without_the_short_names(monkeypatch, source):
    for name in ("lib", "lib.networks", "lib.networks.layers", "model"):
        monkeypatch.setitem(sys.modules, name, None)
    exec(prefix_imports(source), names := {})
    assert names["found"].ConvBlock.__module__ == "ssn_superpixels.lib.networks.layers"
    assert prefix_imports(source).count("\n") == source.count("\n")  # Tracebacks show the right lines.
    unrelated = "import library, models\nfrom other import model"
    assert prefix_imports(unrelated) == unrelated


def test_the_loader_accepts_the_further_argument_of_python_3_15():
    code = _PrefixingLoader("a", "a.py").source_to_code(b"from lib.slic import slic", "a.py", "a")
    assert "ssn_superpixels.lib.slic" in code.co_names


def test_strings_and_comments_stay_as_they_are():
    source = 'text = """é: import model\nfrom lib import slic"""; import lib  # import model\n'
    exec(prefixed := prefix_imports(source), names := {})
    assert names["text"] == "é: import model\nfrom lib import slic"
    assert names["lib"].__name__ == "ssn_superpixels.lib"
    assert prefixed.endswith("  # import model\n")


@pytest.mark.integration
def test_a_network_of_the_user_unpickles_in_a_wheel(site, tmp_path):
    networks = shutil.copytree(site, tmp_path / "site") / "ssn_superpixels/lib/networks"
    (networks / "own.py").write_text("from lib.runtime.errors import RunError\nclass Own(RunError): ...")
    program = "import pickle; print(pickle.loads(b'cssn_superpixels.lib.networks.own\\nOwn\\n.').__name__)"
    assert run_in_new_interpreter(["-c", program], tmp_path, "site") == ["Own"]


@pytest.mark.integration
def test_an_editor_finds_the_public_names_and_their_real_files(editable, tmp_path):
    jedi = pytest.importorskip("jedi")
    project = jedi.Project(tmp_path, sys_path=[str(editable)], smart_sys_path=False)
    for name in ssn_superpixels.__all__:
        script = jedi.Script(f"from ssn_superpixels import {name}", project=project)
        found, *_ = script.goto(follow_imports=True)
        assert (found.name, found.type in ("class", "function")) == (name, True)
        real = Path(found.module_path.read_text("utf-8").partition("\n")[0].partition(" is ")[2])
        assert f" {name}" in real.read_text("utf-8")
        assert real.is_relative_to(editable.parent / "José's clone")


@pytest.mark.integration
def test_a_faulty_network_file_stops_no_other_model(site, tmp_path):
    networks = shutil.copytree(site, tmp_path / "site") / "ssn_superpixels/lib/networks"
    (networks / "broken.py").write_text("def (")
    (networks / "own.py").write_text("import lib.networks.layers\nprint('imported')")
    lines = run_python(["-m", "ssn_superpixels.segment"], tmp_path, "site")
    assert "imported" in lines
    assert "warning: lib/networks/broken.py cannot be imported (SyntaxError" in " ".join(lines)


def test_the_bytecode_of_an_unchanged_file_is_not_used(tmp_path):
    """Tools such as `compileall` write bytecode that imports the short names."""
    shutil.copytree(REPO_ROOT / "lib", tmp_path / "lib", ignore=shutil.ignore_patterns("__pycache__"))
    shutil.copy(REPO_ROOT / "ssn_superpixels.py", tmp_path)
    (tmp_path / "lib/own.py").write_text("import lib\n")
    py_compile.compile(str(tmp_path / "lib/own.py"))
    program = "import sys, ssn_superpixels.lib.own; print('lib' in sys.modules)"
    assert run_in_new_interpreter(["-c", program], tmp_path) == ["False"]


@pytest.mark.integration
def test_torch_hub(tmp_path):
    (tmp_path / "lib.py").write_text("")  # The user has a module and a folder with our short names.
    (tmp_path / "model").mkdir()
    (tmp_path / "model/net.py").write_text("")
    program = f"""
import lib, torch
import numpy as np
from concurrent.futures import ProcessPoolExecutor
from multiprocessing import get_context
segmenter = torch.hub.load({str(REPO_ROOT)!r}, "ssn", source="local", weights="base", n_iter=3)
import model.net
image = np.arange(1860, dtype=np.uint8).reshape(20, 31, 3)
with ProcessPoolExecutor(1, get_context("spawn")) as pool:
    in_worker = pool.submit(segmenter, image, 12).result()
print(in_worker.n_measured, np.array_equal(in_worker.labels, segmenter(image, 12).labels))
"""
    assert run_python(["-c", program], tmp_path) == ["12 True"]


def test_a_checkout_needs_what_the_package_needs():
    """So neither replaces a package that the other has installed."""
    project = tomllib.loads((REPO_ROOT / "pyproject.toml").read_text())["project"]
    packaged = {*project["dependencies"]}.union(*project["optional-dependencies"].values())
    files = [(REPO_ROOT / f"requirements{name}.txt").read_text() for name in ("", "-demo", "-dev")]
    needed = [set(re.findall(r"^\w.*", text, re.MULTILINE)) for text in files]
    assert {*project["dependencies"]} <= needed[0] <= packaged <= set().union(*needed)
    assert not [text for text in packaged if not re.fullmatch(r"[\w-]+(\[.*])?>=[\d.]+(; .*)?", text)]


def test_one_version_everywhere():
    cited = re.search(r"^version: (.*)$", (REPO_ROOT / "CITATION.cff").read_text(), re.MULTILINE)[1]
    newest = re.search(r"^## (\d\S+)", (REPO_ROOT / "CHANGELOG.md").read_text(), re.MULTILINE)[1]
    assert cited == newest == ssn_superpixels.__version__


def test_the_workflow_has_the_steps_of_the_ci():
    workflow = (REPO_ROOT / ".github/workflows/tests.yml").read_text()
    commands = r"^(?:\w+_command=')?((?:pip install|python -m pytest|python .ci|ruff|mypy).*?)'?(?: & #.*)?$"
    for command in re.findall(commands, (REPO_ROOT / ".ci/run").read_text(), re.MULTILINE):
        assert f"- run: {command}\n" in workflow
