"""Decode text files, which Windows programs may write in UTF-16 or in a code page."""

import json
import logging
import re
import unicodedata
from contextlib import suppress
from itertools import islice
from pathlib import Path

from lib.runtime.notices import log_once

logger = logging.getLogger(__name__)

# Western, Simplified Chinese, Central European, Cyrillic, Japanese, Korean, Traditional Chinese, Greek and
# Turkish. Among equally plausible readings, the first one is used.
_CODE_PAGES = ("cp1252", "gb18030", "cp1250", "cp1251", "cp932", "cp949", "cp950", "cp1253", "cp1254")
_NON_ASCII = re.compile(r"[A-Za-z]?[^\x00-\x7f]+[A-Za-z]?")  # with the adjacent letters
_N_EXAMINED = 200  # matches of `_NON_ASCII`
_FREQUENT_CHINESE = range(0xB0, 0xD8)  # the first bytes of level 1 in GB 2312


def decode(content: bytes) -> dict[str, str]:
    """Return the text by its encoding: in Unicode, or else in each valid code page, the likeliest first."""
    unicode, readings = json.detect_encoding(content), {}
    with suppress(UnicodeDecodeError):
        return {unicode: content.decode(unicode)}
    for encoding in _CODE_PAGES:
        with suppress(UnicodeDecodeError):
            readings[encoding] = content.decode(encoding)
    ranked = sorted(readings, key=lambda each: _fraction_garbled(readings[each], each))
    return {each: readings[each] for each in ranked} or {"latin-1": content.decode("latin-1")}


def read_text(path: Path) -> str:
    """Read the likeliest text of a file, and warn if its encoding is a guess."""
    encoding, text = next(iter(decode(path.read_bytes()).items()))
    if not encoding.startswith("utf"):
        message = "%s is not Unicode, and is read as %s; if its names are garbled, save it as UTF-8"
        log_once(logger, ("encoding", path.resolve()), message, path, encoding)
    return text


def _fraction_garbled(text: str, encoding: str) -> float:
    words = [match[0] for match in islice(_NON_ASCII.finditer(text), _N_EXAMINED)]
    return sum(not _is_word(word, encoding) for word in words) / max(len(words), 1)


def _is_word(word: str, encoding: str) -> bool:
    """Return True if some characters around non-ASCII ones could be part of a word in one script."""
    scripts = {unicodedata.name(letter, "?").split()[0] for letter in word}
    if scripts == {"LATIN"}:
        return any(map(str.isascii, word)) and word.isalpha()
    if scripts in ({"CYRILLIC"}, {"GREEK"}):
        return word.islower() or word.istitle() or word.isupper()
    if encoding == "gb18030":
        return all(letter.encode("gb2312", "replace")[0] in _FREQUENT_CHINESE for letter in word)
    return scripts <= {"CJK", "HIRAGANA", "KATAKANA", "KATAKANA-HIRAGANA"} or scripts == {"HANGUL"}


def read_lines(path: Path) -> list[str]:
    """Read the lines of a text that are not blank. Unless it is Unicode, it is encoded as file names are."""
    content = path.read_bytes()
    encoding, text = next(iter(decode(content).items()))
    if not encoding.startswith("utf"):
        text = content.decode("utf-8-sig", errors="surrogateescape")
    return [line.strip() for line in text.splitlines() if line.strip()]
