"""Import the files of a clone as modules of the package `ssn_superpixels`.

The files import each other by short names such as `lib` and `model`, which other projects use too. They are
therefore compiled with the name of the package in front of these imports. A wheel contains the result, and a
clone produces it on the fly. A function thus has the same `__module__` in every installation, so any worker
process that has the package can unpickle it. For the scripts of a clone, the short names are aliases.

The build hook runs this file on its own, so it imports only the standard library.
"""

import ast
import re
import sys
from collections.abc import Iterator, Sequence
from contextlib import suppress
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
    *("extract_frames", "propagate_masks", "train_propagation", "train_clicks", "train_head"),
)

_ROOT = Path(__file__).resolve().parents[2]
_SHORT_NAMES = {"lib", "model", "demo", *SCRIPTS}
_BLOCKS = ("body", "orelse", "finalbody", "handlers", "cases")  # the fields of nodes that hold statements


def prefix_imports(source: str, path: str = "<string>") -> str:
    """Put the name of the package in front of the short names that a module imports.

    Text is only inserted, at the positions that the parser gives, so line numbers and strings stay the same.
    """
    lines = source.encode().splitlines(keepends=True)  # Columns count the bytes of UTF-8.
    nodes = _walk_statements(ast.parse(source, path))
    insertions = [each for node in nodes for each in _find_insertions(node, lines)]
    for line, column, text in sorted(insertions, reverse=True):
        lines[line - 1] = lines[line - 1][:column] + text.encode() + lines[line - 1][column:]
    return b"".join(lines).decode()


def _walk_statements(node: ast.AST) -> Iterator[ast.AST]:
    """Yield all statements below a node. Visiting the expressions too would take as long as parsing."""
    for name in _BLOCKS:
        for child in getattr(node, name, ()):
            yield child
            yield from _walk_statements(child)


def _find_insertions(node: Any, lines: Sequence[bytes]) -> Iterator[tuple[int, int, str]]:
    """Yield the line, the column and the text of each insertion that an import needs."""
    if isinstance(node, ast.ImportFrom) and node.level == 0 and _is_short(node.module):
        line, column = node.lineno, node.col_offset + len("from")
        while (rest := lines[line - 1][column:].lstrip()).startswith(b"\\"):  # a continued line
            line, column = line + 1, 0
        yield line, len(lines[line - 1]) - len(rest), f"{PACKAGE}."
    elif isinstance(node, ast.Import):
        for alias in (each for each in node.names if _is_short(each.name)):
            yield alias.lineno, alias.col_offset, f"{PACKAGE}."
            if alias.asname is None:  # The statement no longer binds the short name.
                binding = f"; from {PACKAGE} import {alias.name.partition('.')[0]}"
                yield node.end_lineno or 0, node.end_col_offset or 0, binding


def _is_short(name: object) -> bool:
    return isinstance(name, str) and name.partition(".")[0] in _SHORT_NAMES


def import_from_clone() -> None:
    """Apply `prefix_imports` to all modules of the package that are imported from now on."""
    if not any(isinstance(finder, _PrefixingFinder) for finder in sys.meta_path):
        sys.meta_path.insert(0, _PrefixingFinder())


def allow_short_imports(folder: Path) -> None:
    """Call `import_from_clone` if a file below a folder imports a short name.

    In a wheel, only the files that a user has added do so. Without them, Python uses the installed bytecode.
    """
    for file in folder.rglob("*.py"):
        with suppress(OSError, SyntaxError, ValueError):  # Importing such a file reports the error.
            source = decode_source(file.read_bytes())
            if prefix_imports(source) != source:
                import_from_clone()
                return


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

    # From Python 3.15 on, a further argument holds the name of the module.
    def source_to_code(self, data: bytes, path: str, *_: Any, **__: Any) -> CodeType:  # type: ignore[override]
        return compile(prefix_imports(decode_source(data), path), path, "exec", dont_inherit=True)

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
    return re.sub(r"\.pyc$", ".prefixed.pyc", path)


def _is_our_model(spec: ModuleSpec | None) -> bool:
    if spec is None or spec.origin is None:
        return False
    return Path(spec.origin).resolve() == _ROOT / "model.py"
