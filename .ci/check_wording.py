"""Check that the help and the comments of the method use the terms of the field."""

import ast
import importlib
import re
import sys
import tokenize
from collections.abc import Iterator
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
METHOD_FILES = "model.py", "lib/*.py", "lib/networks/inputs.py", "lib/pipeline/**/*.py"

NONSTANDARD = (
    r"photos?|calm|contours|shares? of|further channels|sees|people (?:drew|who)|true labels|shipped"
    r"|weight files?|imitates?|than chance|not proven|leads back|reduced|enlarged|specks|slivers|settles?"
    r"|known objects|endings?|opacity|beside|left out|refused|anew|in the mean|on the way"
    r"|colours?|neighbours?"
)
# These words have correct uses in the code, such as the image border and the class `Picture`.
NONSTANDARD_IN_HELP = r"pictures?|borders?|cuts?|merges|inner|the start|scored?|places?|archives?"


def read_prose(path: Path) -> str:
    """Return the comments and docstrings of a file, without the names of parameters."""
    with tokenize.open(path) as file:
        tokens = tokenize.generate_tokens(file.readline)
        texts = [token.string for token in tokens if token.type == tokenize.COMMENT]
    for node in ast.walk(ast.parse(path.read_text("utf-8"))):
        if isinstance(node, ast.Module | ast.ClassDef | ast.FunctionDef):
            texts.append(ast.get_docstring(node) or "")
    return re.sub(r"^[\w, ]+ : ", "", "\n".join(texts), flags=re.MULTILINE)


def find_terms(pattern: str, text: str) -> list[str]:
    """Return the matches of a pattern outside of backticks."""
    prose = " ".join(re.sub(r"`[^`]*`", "", text).split())
    return re.findall(rf"\b({pattern})\b", prose, re.IGNORECASE)


def find_problems() -> Iterator[str]:
    """Yield a line for each problem."""
    for path in (path for pattern in METHOD_FILES for path in sorted(ROOT.glob(pattern))):
        for term in find_terms(NONSTANDARD, read_prose(path)):
            yield f"{path.relative_to(ROOT)}: replace {term!r} by the term of the field"
    for path in sorted(ROOT.glob("*.py")):
        if "cli.run(" in path.read_text("utf-8"):
            text = importlib.import_module(path.stem).build_parser().format_help(shows_all=True)
            for term in find_terms(f"{NONSTANDARD}|{NONSTANDARD_IN_HELP}", text):
                yield f"the help of {path.name}: replace {term!r} by the term of the field"


if __name__ == "__main__":
    sys.path.insert(0, str(ROOT))
    sys.exit("\n".join(find_problems()) or 0)
