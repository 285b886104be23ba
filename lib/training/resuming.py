"""What may change when a run is resumed."""

from collections.abc import Callable, Mapping
from dataclasses import fields
from pathlib import Path
from typing import Any

from lib.runtime.defaults import SHIPPED_WEIGHTS
from lib.runtime.errors import InputError
from lib.training.recipe import RunSettings

# With a new number of steps or a new rate, the learning rate continues on the curve of the new schedule.
LOGGED_CHANGES = ("batch_size", "learning_rate", "n_workers", "n_steps")
# These paths may have moved if the training images are the same, but none can be added or removed.
MOVED_DATA = ("bsds_root", "data_root", "detector", "extra", "flow", "labels", "teacher", "val_data_root")
MOVED_DAVIS = ("davis_root", "davis_optflow_folder")
_CHANGES_THE_SCORE = ("ignore_background", "val_n_spixels")

# These are fields of `Recipe` and `RunSettings`, and options of the scripts that have no field.
MAY_CHANGE = frozenset(
    {
        *(*LOGGED_CHANGES, *MOVED_DAVIS),
        *(field.name for field in fields(RunSettings) if field.name not in _CHANGES_THE_SCORE),
        *("davis_split", "device", "eval_on_davis", "resume"),
        "background",  # A run may ask for it after images were added.
        "hold_out",  # It has no effect, because a run keeps its validation images.
    }
)


def find_contradiction(
    ours: Mapping[str, Any], stored: Mapping[str, Any], rename: Callable[[str], str] = str
) -> str | None:
    """Return the first setting that differs from the stored one but may not change, or None.

    `rename` converts the name of a field to its key in the two mappings.
    """
    free = set(map(rename, MAY_CHANGE))
    for name, value in ours.items():
        expected = stored.get(name, value)
        is_same_file = isinstance(value, Path) and value.resolve() == Path(str(expected)).resolve()
        is_same_file |= isinstance(value, str | Path) and str(value) == find_pretrained(expected)
        is_in_both = value is not None and str(expected) != "None"  # train_contours.py stores text.
        may_have_moved = name in MOVED_DATA and is_in_both
        if value != expected and not (name in free or is_same_file or may_have_moved):
            return name
    return None


def find_pretrained(stored: Any) -> Any:
    """Return the pretrained model that a stored option names in any installation, or else that option."""
    own = (path for path in SHIPPED_WEIGHTS.values() if path.parts[-2:] == Path(str(stored)).parts[-2:])
    return next(map(str, own), stored)


def check_resumed(
    ours: Mapping[str, Any], stored: Mapping[str, Any], resume: Path, rename: Callable[[str], str] = str
) -> None:
    """Raise an InputError if `find_contradiction` finds a setting that the checkpoint `resume` rules out."""
    if name := find_contradiction(ours, stored, rename):
        text = f"{ours[name]} contradicts {stored[name]} in `resume` {resume}"
        raise InputError(f"{text}; omit the option to resume that run", parameter=name)


def check_moved_data(
    options: Mapping[str, Any], fingerprint: str | None, checkpoint: Mapping[str, Any], out_dir: Path
) -> None:
    """Raise an InputError if a run names other paths than its checkpoint, and has other training images."""
    is_moved = any(str(options.get(name)) != str(checkpoint["options"].get(name)) for name in MOVED_DATA)
    if is_moved and checkpoint.get("image_names_sha256", {}).get("train", fingerprint) != fingerprint:
        text = f"{out_dir} contains a run on other images; choose another folder"
        raise InputError(text, parameter="out_dir")
