"""Build hook of Hatchling: puts `lib`, `model.py` and the command into one package, `ssn_superpixels`.

In the checkout, scripts import `lib` and `model`, which lie beside them. Installed, such common names would
collide with other packages. So a wheel has them inside the package. Imports of them begin with
`ssn_superpixels.` there; nothing else in the files changes.
"""

import re
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface

PACKAGE = "ssn_superpixels"

# Modules beside `lib`; `segment` is the command `ssn-superpixels`.
MODULES = ("model", "inference_base_model", "inference_optflow_composite_model", "segment")

# Imports from these modules, also in examples of docstrings, and of `lib` itself.
_IMPORT = re.compile(rf"^(\s*(?:>>> )?from )(?=(?:lib|{'|'.join(MODULES)})(?:\.\w+)* import )", re.MULTILINE)
_IMPORT_LIB = re.compile("^(?=import lib$)", re.MULTILINE)


class PackageHook(BuildHookInterface):
    """Collect the package in a temporary folder, from which Hatchling makes the wheel."""

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        self._temporary = TemporaryDirectory()
        if version != "editable":  # An editable installation runs the files of the clone.
            collect_package(Path(self.root), Path(self._temporary.name))
            build_data["force_include"][self._temporary.name] = PACKAGE

    def finalize(self, version: str, build_data: dict[str, Any], artifact_path: str) -> None:
        self._temporary.cleanup()


def collect_package(root: Path, package: Path) -> None:
    """Copy the modules of a checkout to a folder, with the imports that they need in the package."""
    modules = [root / f"{name}.py" for name in MODULES]
    modules += [file for suffix in ("py", "pyi") for file in sorted((root / "lib").rglob(f"*.{suffix}"))]
    copies = {module: package / module.relative_to(root) for module in modules}
    copies[root / f"{PACKAGE}.py"] = package / "__init__.py"
    for module, copy in copies.items():
        copy.parent.mkdir(parents=True, exist_ok=True)
        copy.write_text(prefix_imports(module.read_text(encoding="utf-8")), encoding="utf-8", newline="\n")


def prefix_imports(source: str) -> str:
    """Put the package's name before its modules where one imports from another."""
    return _IMPORT_LIB.sub(f"from {PACKAGE} ", _IMPORT.sub(rf"\1{PACKAGE}.", source))
