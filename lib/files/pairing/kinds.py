"""The words in the names of files and folders that say what kind of file it is, and not what it shows.

When labels or extra channels are paired with images, the words for images and for their own kind are ignored.
"""

import re
from functools import lru_cache
from unicodedata import normalize

Words = tuple[str, ...]

WORD = re.compile(r"[^\W\d_]+|\d+(?:\.\d+)?")

# The names of the splits of a dataset, which share no files.
PARTS = {"train": "train", "training": "train", "test": "test", "testing": "test"}
PARTS |= dict.fromkeys(("val", "valid", "validation"), "val")


VIDEO_SUFFIXES = (
    *(".3gp", ".avi", ".flv", ".m2ts", ".m4v", ".mkv", ".mov", ".mp4", ".mpeg", ".mpg", ".mts", ".ogv"),
    *(".ts", ".vob", ".webm", ".wmv"),
)
IMAGE_WORDS = {
    "image",
    "images",
    "img",
    "img_dir",
    "imgs",
    "jpegimages",
    "leftimg8bit",
    "photo",
    "photos",
    "rgb",
}

_FRAME = "|".join([*sorted(IMAGE_WORDS, reverse=True), "colou?r", "frames?", "input"])
_DEPTH = "depths?|depthmap|disp|disparity"
_CHANNEL = f"{_DEPTH}|thermal|infrared|ir|nir"
_FLOW = "flow|pred|fwd?|bwd?|forward|backward|inv"
_ANN = r"(?<![^/\\])anno?s?(?:_dir)?(?![^/\\])"  # only as a whole name, because Ann may be a person
_LABEL = f"masks?|labels?|annotations?|{_ANN}|gt|ground_?truth|seg|segmentation(?:class|object)?"


def _whole_word(*kinds: str) -> re.Pattern[str]:
    return re.compile(rf"(?<![a-z])(?:{'|'.join(kinds)})(?![a-z])", re.IGNORECASE)


FRAME_WORD, DEPTH_WORD, CHANNEL_WORD = _whole_word(_FRAME), _whole_word(_DEPTH), _whole_word(_CHANNEL)
FRAME_OR_LABEL_WORD = _whole_word(_FRAME, _LABEL)
FRAME_OR_EXTRA_WORD = _whole_word(_FRAME, _CHANNEL, _FLOW)
VIDEO_WORD = _whole_word("vid(?:eo)?|clip|movie|seq(?:uence)?|scene|shot|take|cam(?:era)?", _FRAME, _LABEL)
KIND_WORD = _whole_word(_FRAME, _CHANNEL, _FLOW, _LABEL)
# This also matches parts of words, as in "gtFine_labelIds", so it only suggests ground truth.
LABEL_WORD = re.compile(
    rf"(?i)mask|label|annot|{_ANN}|truth|segment|(?<![a-z])(gt|seg)(?![a-z])|(1st|2nd)_manual"
)


def without_kinds(name: str, words: re.Pattern[str] = KIND_WORD) -> str:
    """Return a name without some of these words, such as "hall" for "hall_mask"."""
    return words.sub("", name).strip("._ -")


@lru_cache(maxsize=10_000)
def spell(name: str, kinds: re.Pattern[str] = FRAME_OR_LABEL_WORD) -> Words:
    """Return the words and numbers in a name or path in lower case, without the words for some kinds."""
    words = WORD.findall(kinds.sub(" ", normalize("NFC", name)).lower())
    return tuple(PARTS.get(word, word) for word in words)


def words_of(name: str, kinds: re.Pattern[str] = FRAME_OR_LABEL_WORD) -> Words:
    """Return the result of `spell` without leading zeros."""
    return tuple(word.lstrip("0") or "0" for word in spell(name, kinds))
