"""Imports follow the map in CONTRIBUTING.md."""

import ast
import re
from graphlib import CycleError, TopologicalSorter
from importlib.util import resolve_name

import pytest

from programs import REPO_ROOT

EXEMPT = {
    # `Superpixels.overlay` is a convenience of the result, and loads the drawing code when it is called.
    ("lib.segmentation.result", "lib.outputs.drawing"),
    # An evaluation records the version, which the build reads from that file.
    ("lib.evaluation.record", "ssn_superpixels"),
}
# These modules of the core import an application, but only when the feature is used.
ENTRY_POINTS = {
    ("lib.segmentation.result", "lib.apps.clicks.selector"),  # `select` and `selector`
    ("lib.segmentation.stages", "lib.apps.clicks.focus"),  # `focus` with points
    ("lib.jobs.image_files", "lib.apps.large_images.grid"),  # --spixel_size may need tiles
    ("lib.jobs.image_files", "lib.apps.large_images.image_files"),
    ("lib.jobs.video_files", "lib.apps.video_masks.linking"),  # --supervoxels
}


def read_layers():
    """Return the position of each name in the map. Names that are joined by "with" share one."""
    section = (REPO_ROOT / "CONTRIBUTING.md").read_text("utf-8").split("## Map")[1].split("\n## ")[0]
    layers = ",".join(re.findall(r"^\| (`.*?) \|", section, re.MULTILINE)).split(",")
    return {name: idx for idx, layer in enumerate(layers) for name in re.findall(r"`(\w+)`", layer)}


def top_name(module):
    return module.removeprefix("ssn_superpixels.").removeprefix("lib.").partition(".")[0]


def find_backward_imports(graph):
    """Return the pairs of a module and a later one that it imports. The scripts and the demo come last."""
    layers = read_layers()
    layers = dict.fromkeys(map(top_name, graph), len(layers)) | layers
    return {
        (module, other)
        for module, imported in graph.items()
        for other in imported
        if other.removeprefix("ssn_superpixels.") in graph
        and layers[top_name(other)] > layers[top_name(module)]
    }


@pytest.fixture(scope="module")
def graph():
    return import_graph(REPO_ROOT)


def import_graph(root):
    """Map each module of lib/, demo/ and the root folder to the modules that it imports.

    Imports in functions and under TYPE_CHECKING count too.
    """
    imports = {}
    for path in [*root.glob("*.py"), *root.glob("demo/*.py"), *root.glob("lib/**/*.py")]:
        name = ".".join(path.relative_to(root).with_suffix("").parts)
        package, module = name.rpartition(".")[0], name.removesuffix(".__init__")
        pairs = imports.setdefault(module, [])
        for node in ast.walk(ast.parse(path.read_text("utf-8"))):
            if isinstance(node, ast.Import):
                pairs += [(alias.name, alias.name) for alias in node.names]
            elif isinstance(node, ast.ImportFrom):
                source = resolve_name("." * node.level + (node.module or ""), package)
                pairs += [(f"{source}.{alias.name}", source) for alias in node.names]
    # `from a import b` imports the module a.b if it exists, and otherwise a name from the module a.
    return {
        module: {submodule if submodule in imports else source for submodule, source in pairs}
        for module, pairs in imports.items()
    }


def find_cycle(graph):
    try:
        TopologicalSorter(graph).prepare()
    except CycleError as error:
        return error.args[1]
    return []


@pytest.mark.slow
def test_imports_form_no_cycle(graph):
    assert "lib.slic" in graph["model"]
    assert find_cycle(graph) == []


@pytest.mark.parametrize(
    "code",
    ["import lib.a", "def f():\n    from lib import a", "if TYPE_CHECKING:\n    from .a import A"],
)
def test_indirect_cycles_are_found(tmp_path, code):
    (tmp_path / "lib").mkdir()
    (tmp_path / "lib/a.py").write_text("from lib.b import B")
    (tmp_path / "lib/b.py").write_text(code)
    assert set(find_cycle(import_graph(tmp_path))) == {"lib.a", "lib.b"}


def test_the_map_lists_every_package_and_module(graph):
    names = {top_name(module) for module in graph if module.startswith("lib")}
    assert read_layers().keys() == names | {"model", "ssn_superpixels"}


def test_imports_follow_the_map(graph):
    assert find_backward_imports(graph) == EXEMPT | ENTRY_POINTS
    assert len(ENTRY_POINTS) <= 6


@pytest.mark.parametrize(
    ("module", "code", "imported"),
    [
        ("lib.slic", "import lib.training", "lib.training"),
        ("lib.slic", "def f():\n    from lib import training", "lib.training"),
        ("lib.slic", "import lib", "lib"),
        ("lib.slic", "import segment", "segment"),
        ("lib.networks", "if TYPE_CHECKING:\n    from model import SSNModel", "model"),
        ("model", "from lib.pipeline import Plan", "lib.pipeline"),
    ],
)
def test_a_backward_import_is_found(tmp_path, module, code, imported):
    (tmp_path / "lib").mkdir()
    for name, text in ((module, code), (imported, "")):
        (tmp_path / f"{name.replace('.', '/')}.py").write_text(text)
    assert find_backward_imports(import_graph(tmp_path)) == {(module, imported)}
