"""Build hook of Hatchling, with which every installation adds only the name `ssn_superpixels`.

A wheel contains the modules inside that package, as `lib/runtime/importing.py` describes. An editable
installation consists of one module, which replaces itself with `ssn_superpixels.py` of the clone. Type
checkers and editors cannot follow that, so they get a copy of the package as stubs.
"""

import os
import re
import runpy
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any
from zipfile import ZipFile

from hatchling.builders.hooks.plugin.interface import BuildHookInterface

PACKAGE = "ssn_superpixels"


class PackageHook(BuildHookInterface):
    """Write the modules to a temporary folder, from which Hatchling makes the wheel."""

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        self._temporary = TemporaryDirectory()
        root, folder = Path(self.root), Path(self._temporary.name)
        if version == "editable":
            write_redirect(root, folder / f"{PACKAGE}.py")
            collect_package(root, folder / f"{PACKAGE}-stubs", as_stubs=True)
            build_data["force_include_editable"] |= {str(path): path.name for path in folder.iterdir()}
        else:
            collect_package(root, folder)
            (folder / "py.typed").touch()
            build_data["force_include"][str(folder)] = PACKAGE

    def finalize(self, version: str, build_data: dict[str, Any], artifact_path: str) -> None:
        self._temporary.cleanup()
        if version == "editable":
            remove_path_file(artifact_path)


def write_redirect(root: Path, to: Path) -> None:
    """Write the module of an editable installation. A bytes literal makes it independent of the locale."""
    line = f"path = os.fsdecode({os.fsencode(root / to.name)!r})"
    source = (root / ".ci/redirect" / to.name).read_text(encoding="ascii")
    to.write_text(re.sub(r"(?m)^path = .*", lambda _: line, source), encoding="ascii")


def collect_package(root: Path, package: Path, *, as_stubs: bool = False) -> None:
    """Copy the modules of a clone to a folder, with the imports that they need in the package."""
    importing = runpy.run_path(str(root / "lib/runtime/importing.py"))
    modules = [root / f"{name}.py" for name in ("model", *importing["SCRIPTS"])]
    modules += sorted((root / "demo").glob("*.py"))
    modules += [file for suffix in ("py", "pyi") for file in sorted((root / "lib").rglob(f"*.{suffix}"))]
    copies = {module: package / module.relative_to(root) for module in modules}
    copies[root / f"{PACKAGE}.py"] = package / "__init__.py"
    for module, copy in copies.items():
        source = importing["prefix_imports"](module.read_text(encoding="utf-8"))
        copy.parent.mkdir(parents=True, exist_ok=True)
        if as_stubs:
            copy = copy.with_suffix(".pyi")  # An existing stub comes later, and wins.
            source = f"# Python does not run this copy for editors. The real file is {module}\n{source}"
        copy.write_text(source, encoding="utf-8", errors="backslashreplace", newline="\n")


def remove_path_file(wheel: str) -> None:
    """Remove the .pth file that would put the clone on the import path. Hatchling always writes one."""
    with ZipFile(wheel) as archive:
        members = [(member, archive.read(member)) for member in archive.infolist()]
    with ZipFile(wheel, "w") as archive:
        for member, content in members:
            if member.filename.endswith("/RECORD"):
                content = b"".join(line for line in content.splitlines(keepends=True) if b".pth," not in line)
            if not member.filename.endswith(".pth"):
                archive.writestr(member, content)
