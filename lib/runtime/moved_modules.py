"""Modules that examples of earlier versions import; programs written for them go on working."""

import importlib
import sys
from collections.abc import Callable, Sequence
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any

_PACKAGE = __name__.removesuffix(".runtime.moved_modules")

_MOVED = {
    "checkpoint": "checkpoints.weights",
    "connectivity": "postprocessing.connectivity",
    "contours": "legacy_stages.fragments",
    "datasets.segmented_image": "datasets.base",
    "defaults": "runtime.defaults",
    "descriptors": "encoding.descriptors",
    "encoding.boundaries": "legacy.names",
    "evaluation.run": "evaluation.evaluate",
    "evaluation.scoring": "metrics",
    "files.weights": "checkpoints.weights",
    "images": "files.images",
    "inference.geo": "outputs.geopackage",
    "inference.out_of_core": "legacy.names",
    "inputs": "preprocessing.network_input",
    "legacy.boundary_network": "checkpoints.legacy.boundary_network",
    "legacy.composite": "checkpoints.legacy.composite",
    "legacy.crops": "training.legacy.crops",
    "legacy.encoder": "legacy_stages.encoder",
    "legacy.rank_descriptors": "legacy_stages.rank_descriptors",
    "legacy.stages": "legacy_stages.stages",
    "legacy.tasks": "training.legacy.tasks",
    "memory": "runtime.memory",
    "merging": "postprocessing.merge_tree",
    "places": "pairing.places",
    "recipe": "training",
    "settling": "postprocessing.refinement",
    "training_run": "training",
    "video.graph": "video_objects.graph",
    "video.linking": "video_objects.linking",
    "video.propagator": "propagation.propagator",
    "weights": "checkpoints.weights",
}
# Names that went to another module than the rest of theirs.
_SPLIT_OFF = {
    "contours": {"find_contours": "legacy.names"},
    "files.geotiff": dict.fromkeys(["GeoImage", "read_each_band", "read_geotiff"], "legacy.geo"),
    "outputs.geopackage": {"to_polygon_layer": "legacy.geo"},
    "training": {"run_training": "legacy.training"},
    "merging": {"build_region_graph": "postprocessing.region_graph"},
}
_RENAMED = {"load_base_model": "load_model", "load_composite_model": "load_model"}


def forward_moved_names(module: str) -> Callable[[str], Any]:
    """Return a `__getattr__` for a module that still exists, which imports its former names on demand."""

    def find(name: str) -> Any:
        if home := _SPLIT_OFF[module.removeprefix(f"{_PACKAGE}.")].get(name):
            return getattr(importlib.import_module(f"{_PACKAGE}.{home}"), name)
        raise AttributeError(f"module {module!r} has no attribute {name!r}")

    return find


class _EarlierModules(MetaPathFinder, Loader):
    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        is_moved = fullname.removeprefix(f"{_PACKAGE}.") in _MOVED and fullname.startswith(_PACKAGE)
        return ModuleSpec(fullname, self) if is_moved else None

    def exec_module(self, module: ModuleType) -> None:
        old_name = module.__name__.removeprefix(f"{_PACKAGE}.")
        moved: Any = importlib.import_module(f"{_PACKAGE}.{_MOVED[old_name]}")
        for name, new_name in _RENAMED.items():
            if new_name in vars(moved):
                setattr(moved, name, getattr(moved, new_name))
        for name, home in _SPLIT_OFF.get(old_name, {}).items():
            setattr(moved, name, getattr(importlib.import_module(f"{_PACKAGE}.{home}"), name))
        sys.modules[module.__name__] = moved  # so that a program can also set its names


sys.meta_path.append(_EarlierModules())  # asked last, so that it never hides a module
