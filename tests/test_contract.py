"""Everything in contract.txt still exists. New names, optional arguments and options break nothing."""

import argparse
import inspect
import pkgutil
import re
import runpy
import sys
from pathlib import Path

import pytest

from programs import REPO_ROOT

TEXT = Path(__file__).with_name("contract.txt").read_text("utf-8")
ENTRIES = re.findall(r"^\w.*", TEXT.replace("\n    ", " "), re.MULTILINE)
SCRIPTS = dict(entry.split(": ") for entry in ENTRIES if ": " in entry)
NAMES = dict(entry.partition("(")[::2] for entry in ENTRIES if ": " not in entry)


def check_arguments(function, promised):
    """Raise a TypeError unless a function takes every call that the promised arguments allow."""
    signature = inspect.signature(function)
    positional = re.findall(r"\w+", promised.partition("*")[0])
    if list(signature.bind_partial(*positional).arguments) != positional:
        raise TypeError(f"the first arguments must be {positional}")
    for pattern in (r"\w+", r"\w+\b(?!=)"):  # all arguments, and only the required ones
        signature.bind(**dict.fromkeys(re.findall(pattern, promised)))


@pytest.mark.parametrize("path", NAMES)
def test_promised_name(path):
    parent, _, name = path.rpartition(".")
    owner = pkgutil.resolve_name(parent)
    assert hasattr(owner, name) or name in getattr(owner, "__dataclass_fields__", ())
    if NAMES[path]:
        check_arguments(getattr(owner, name), NAMES[path])


@pytest.mark.parametrize("script", SCRIPTS)
def test_promised_options(script, monkeypatch):
    options = set()

    def list_options(parser, *_):
        options.update(parser._option_string_actions)
        raise SystemExit

    monkeypatch.setattr(argparse.ArgumentParser, "parse_known_args", list_options)
    monkeypatch.setattr("lib.cli.run", lambda main: main())
    monkeypatch.setattr("lib.runtime.memory.keep_freed_memory", lambda: None)
    monkeypatch.setattr(sys, "argv", [script])
    with pytest.raises(SystemExit):
        runpy.run_path(str(REPO_ROOT / script), run_name="__main__")
    assert set(SCRIPTS[script].split()) - options == set()


@pytest.mark.parametrize(
    "changed",
    [
        lambda a, b=0: None,
        lambda a, b, *, c=0: None,
        lambda a, *, b=0, c=0: None,
        lambda a, new=0, b=0, *, c=0: None,
        lambda a, b=0, *, c=0, new: None,
    ],
)
def test_only_optional_additions_pass(changed):
    check_arguments(lambda a, b=0, new=0, *, c=0, other=0: None, "a, b=, *, c=")
    with pytest.raises(TypeError):
        check_arguments(changed, "a, b=, *, c=")
