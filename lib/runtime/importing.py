"""Import the files of a clone as modules of the package `ssn_superpixels`.

The files import each other by short names such as `lib` and `model`, which other projects use too. They are
therefore compiled with the name of the package in front of these imports. A wheel contains the result, and a
clone produces it on the fly. A function thus has the same `__module__` in every installation, so any worker
process that has the package can unpickle it. For the scripts of a clone, the short names are aliases.

The build hook runs this file on its own, so it imports only the standard library.
"""

import re
import sys
from collections.abc import Sequence
from importlib import import_module
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from importlib.util import decode_source, find_spec
from pathlib import Path
from types import CodeType, ModuleType
from typing import Any

PACKAGE = "ssn_superpixels"
SCRIPTS = (
    *("segment", "inference_base_model", "inference_optflow_composite_model", "classify_superpixels"),
    *("train_base_model", "train_optflow_composite_model", "train_contours", "choose_settings"),
    *("eval_base_model", "eval_optflow_composite_model", "estimate_optflow", "export_model", "demo_app"),
)

_ROOT = Path(__file__).resolve().parents[2]
_SHORT = rf"(?:lib|model|demo|{'|'.join(SCRIPTS)})(?:\.\w+)*"
_START = r"(?:^|[;:])[ \t]*(?:>>> )?"  # of a statement, also in the examples of docstrings
_SPACE = r"(?:[ \t]|\\\r?\n)"  # within a statement
_FROM = re.compile(rf"(?m){_START}from{_SPACE}+(?={_SHORT}{_SPACE}+import\b)")
_IMPORT = re.compile(rf"(?m)({_START}import{_SPACE})((?:[\w.,]|{_SPACE})+)")
_RELATIVE = r"f?['\"]\.[^,()]*,\s*(?:package\s*=\s*)?"  # a relative name, followed by its package
_CALL = re.compile(rf"import_module\(\s*(?:{_RELATIVE})?f?['\"](?={_SHORT}['\".])")


def prefix_imports(source: str) -> str:
    """Put the name of the package in front of the short names that a module imports."""
    source = _FROM.sub(rf"\g<0>{PACKAGE}.", source)
    source = _CALL.sub(rf"\g<0>{PACKAGE}.", source)
    return _IMPORT.sub(_prefix_statement, source)


def _prefix_statement(match: re.Match[str]) -> str:
    """Rewrite an `import` statement, whose clauses look like "lib.slic" or "model as m"."""
    clauses, bindings = match[2].split(","), ""
    for idx, clause in enumerate(clauses):
        words = re.findall(r"[\w.]+", clause)
        if words and re.fullmatch(_SHORT, words[0]):
            clauses[idx] = clause.replace(words[0], f"{PACKAGE}.{words[0]}", 1)
            if "as" not in words:
                bindings += f"; from {PACKAGE} import {words[0].partition('.')[0]}"
    return f"{match[1]}{','.join(clauses)}{bindings}"


def import_from_clone() -> None:
    """Apply `prefix_imports` to all modules of the package that are imported from now on."""
    if not any(isinstance(finder, _PrefixingFinder) for finder in sys.meta_path):
        sys.meta_path.insert(0, _PrefixingFinder())


def alias_short_names() -> None:
    """Make `lib` and `model` other names for the modules of the package, so that no class exists twice."""
    sys.meta_path.insert(0, _AliasFinder())
    # Python is still running `lib/__init__.py`, and also `model.py` if a program imported that file first.
    # An import returns whatever `sys.modules` contains when the file ends.
    sys.modules["lib"] = import_module(f"{PACKAGE}.lib")
    if _is_our_model(getattr(sys.modules.get("model"), "__spec__", None)):
        sys.modules["model"] = import_module(f"{PACKAGE}.model")


class _PrefixingFinder(MetaPathFinder):
    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        if not fullname.startswith(f"{PACKAGE}."):
            return None
        spec = PathFinder.find_spec(fullname, path)
        if spec is not None and isinstance(spec.loader, SourceFileLoader):
            spec.loader = _PrefixingLoader(fullname, spec.loader.path)
        return spec


class _PrefixingLoader(SourceFileLoader):
    """Compile a file with prefixed imports, and cache its bytecode apart from that of the unchanged file."""

    def source_to_code(self, data: bytes, path: str) -> CodeType:  # type: ignore[override]
        return compile(prefix_imports(decode_source(data)), path, "exec", dont_inherit=True)

    def get_data(self, path: str) -> bytes:
        return super().get_data(_rename_bytecode(path))

    def set_data(self, path: str, data: Any, **options: Any) -> None:
        super().set_data(_rename_bytecode(path), data, **options)


class _AliasFinder(MetaPathFinder, Loader):
    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        if fullname == "model":  # A program may have its own module of this name.
            is_alias = _is_our_model(PathFinder.find_spec(fullname))
        else:
            is_alias = fullname.startswith("lib.") and find_spec(f"{PACKAGE}.{fullname}") is not None
        return ModuleSpec(fullname, self) if is_alias else None

    def exec_module(self, module: ModuleType) -> None:
        sys.modules[module.__name__] = import_module(f"{PACKAGE}.{module.__name__}")


def _rename_bytecode(path: str) -> str:
    return re.sub(r"\.pyc$", ".package.pyc", path)


def _is_our_model(spec: ModuleSpec | None) -> bool:
    if spec is None or spec.origin is None:
        return False
    return Path(spec.origin).resolve() == _ROOT / "model.py"
