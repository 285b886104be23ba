"""Build hook of Hatchling, with which every installation adds only the name `ssn_superpixels`.

A wheel contains the modules inside that package, as `lib/runtime/importing.py` describes. An editable
installation consists of one module, which replaces itself with `ssn_superpixels.py` of the clone.
"""

import os
import runpy
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any
from zipfile import ZipFile

from hatchling.builders.hooks.plugin.interface import BuildHookInterface

PACKAGE = "ssn_superpixels"

# The path is a bytes literal, so the module is ASCII and does not depend on the locale.
_REDIRECT = '''"""Editable installation: replace this module with the one in the clone."""

import os
import sys
from importlib.util import module_from_spec, spec_from_file_location

path = os.fsdecode({path!r})
if not os.path.isfile(path):
    raise ImportError(f"{{path}} is missing; if the clone has moved, run `pip install -e .` in it again")
spec = spec_from_file_location(__name__, path)
sys.modules[__name__] = module_from_spec(spec)
spec.loader.exec_module(sys.modules[__name__])
'''


class PackageHook(BuildHookInterface):
    """Write the modules to a temporary folder, from which Hatchling makes the wheel."""

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        self._temporary = TemporaryDirectory()
        root, folder = Path(self.root), Path(self._temporary.name)
        if version == "editable":
            redirect = folder / f"{PACKAGE}.py"
            redirect.write_text(_REDIRECT.format(path=os.fsencode(root / redirect.name)), encoding="ascii")
            build_data["force_include_editable"][str(redirect)] = redirect.name
        else:
            collect_package(root, folder)
            build_data["force_include"][str(folder)] = PACKAGE

    def finalize(self, version: str, build_data: dict[str, Any], artifact_path: str) -> None:
        self._temporary.cleanup()
        if version == "editable":
            remove_path_file(artifact_path)


def collect_package(root: Path, package: Path) -> None:
    """Copy the modules of a clone to a folder, with the imports that they need in the package."""
    importing = runpy.run_path(str(root / "lib/runtime/importing.py"))
    modules = [root / f"{name}.py" for name in importing["MODULES"]]
    modules += [file for suffix in ("py", "pyi") for file in sorted((root / "lib").rglob(f"*.{suffix}"))]
    copies = {module: package / module.relative_to(root) for module in modules}
    copies[root / f"{PACKAGE}.py"] = package / "__init__.py"
    for module, copy in copies.items():
        source = importing["prefix_imports"](module.read_text(encoding="utf-8"))
        copy.parent.mkdir(parents=True, exist_ok=True)
        copy.write_text(source, encoding="utf-8", newline="\n")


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
