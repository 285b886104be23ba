"""Shortcuts that save time in all tests. `--no_shortcuts` turns them off, as in the full suite.

A single test opts out of a shortcut by requesting the fixture in the right column.

======================================================================  ===================
Shortcut                                                                Opt-out
======================================================================  ===================
`torch.load` returns a copy of a checkpoint that it has read before.    `real_loading`
`load_model` returns a copy of a pretrained model that it has built.    `real_loading`
`torch.save` computes no checksums.                                     `real_saving`
`os.fsync` checks its argument, but does not wait for the disk.         `real_saving`
The figures of training and evaluation are empty files.                 `rendered_figures`
The figures of training and evaluation show fewer images.               `all_samples`
The C library keeps freed memory, as it does in the scripts.            only the option
The garbage collector runs less often.                                  only the option
The garbage collector skips the objects of the imported packages.       only the option
The test files with the most expensive fixtures run first.              only the option
======================================================================  ===================
"""

import copy
import gc
import io
import os
from functools import cache, lru_cache

import pytest
import torch

from lib.checkpoints import weights
from lib.evaluation import examples, figures
from lib.runtime.defaults import SHIPPED_WEIGHTS
from lib.runtime.memory import keep_freed_memory
from lib.training import run_folder


def _load(file, **options):
    if not isinstance(file, io.BytesIO) or not options.get("weights_only"):
        return _REAL[torch, "load"](file, **options)
    return _copy_quickly(_load_once(file.getvalue(), **options))


@lru_cache(maxsize=24)
def _load_once(content, **options):
    return _REAL[torch, "load"](io.BytesIO(content), **options)


def _rebuild(path):
    if path not in SHIPPED_WEIGHTS.values():
        return _REAL[weights, "_rebuild"](path)
    return weights.LoadedModel(*map(_copy_quickly, _rebuild_once(path)))


_rebuild_once = cache(weights._rebuild)


def _copy_quickly(value):
    """Copy a checkpoint or a model that shares no weights, several times faster than `deepcopy` does."""
    if value is None or type(value) in (bool, int, float, str):
        return value
    if isinstance(value, dict | set) and not value:  # Each module has a dozen of these for its hooks.
        return value.copy()
    if isinstance(value, dict):
        return type(value)((key, _copy_quickly(each)) for key, each in value.items())
    if isinstance(value, torch.nn.Module):
        module = object.__new__(type(value))
        vars(module).update(_copy_quickly(vars(value)))
        return module
    if type(value) is torch.nn.Parameter:
        return torch.nn.Parameter(value.detach().clone(), value.requires_grad)
    return value.clone() if type(value) is torch.Tensor else copy.deepcopy(value)


# Each table maps a module and one of its names to the replacement.
_LOADING = {(torch, "load"): _load, (weights, "_rebuild"): _rebuild}
_SAVING = {(os, "fsync"): os.fstat}
_DRAWING = {
    (run_folder, "draw_training"): lambda log, path, *_: path.touch(),
    (figures, "save_figure"): lambda figure, path, **options: path.touch(),
    (figures, "plot_curves"): lambda panels, **labels: None,
    (figures, "draw_sheet"): lambda rows, caption: None,
}
_SAMPLES = {(examples, "_N_PER_KIND"): 1, (figures, "_N_SHEET_IMAGES"): 1}
_REPLACEMENTS = _LOADING | _SAVING | _DRAWING | _SAMPLES
_REAL = {target: getattr(*target) for target in _REPLACEMENTS}


def pytest_addoption(parser):
    parser.addoption("--no_shortcuts", action="store_true", help="turn off all that tests/shortcuts.py lists")


def pytest_configure(config):
    if not config.option.no_shortcuts:
        keep_freed_memory()
        gc.set_threshold(50_000)  # With the default of 700 objects, the tests collect garbage for a minute.


def pytest_collection_modifyitems(config, items):
    if not config.option.no_shortcuts:
        # An idle process takes over the last tests of the other one, and would build these fixtures again.
        # The exports take so long that the other process would wait for them at the end.
        first = "test_demo_app.py", "test_adaptation.py", "test_export_model.py", "test_registry.py"
        items.sort(key=lambda item: item.path.name not in first)


@pytest.fixture(scope="session", autouse=True)
def _take_shortcuts(pytestconfig):
    with pytest.MonkeyPatch.context() as patch:
        if not pytestconfig.option.no_shortcuts:
            gc.freeze()
            torch.serialization.set_crc32_options(False)
            for target, replacement in _REPLACEMENTS.items():
                patch.setattr(*target, replacement)
        yield


@pytest.fixture
def real_loading(monkeypatch):
    """Unpickle each checkpoint and build each model from its file in this test."""
    _restore(_LOADING, monkeypatch)


@pytest.fixture
def real_saving(monkeypatch):
    """Compute checksums and wait for the disk in this test."""
    _restore(_SAVING, monkeypatch)
    before = torch.serialization.get_crc32_options()
    torch.serialization.set_crc32_options(True)
    yield
    torch.serialization.set_crc32_options(before)


@pytest.fixture
def all_samples(monkeypatch):
    """Draw figures on the usual numbers of images in this test."""
    _restore(_SAMPLES, monkeypatch)


@pytest.fixture
def rendered_figures(monkeypatch, all_samples):
    """Render the figures of training and evaluation in this test."""
    _restore(_DRAWING, monkeypatch)


def _restore(targets, monkeypatch):
    for target in targets:
        monkeypatch.setattr(*target, _REAL[target])
