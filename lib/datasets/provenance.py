"""Record the training data of a checkpoint, and recognize these images in another dataset.

Training data is a set of keys. A key is a short checksum, either of an image file or of the name of a group
of images, such as "BSDS500 val" or "DAVIS bear". A shared checkpoint therefore reveals no file names, and a
renamed or moved image is still recognized.
"""

import hashlib
import logging
from collections.abc import Iterable, Mapping
from functools import cache
from pathlib import Path
from typing import Any

from lib.datasets.base import FileDataset, fingerprint, hold_out
from lib.datasets.davis import read_split
from lib.files.weights import file_sha256, read_checkpoint
from lib.runtime.defaults import DEFAULT_BASE_WEIGHTS, HOLD_OUT_EVERY, SHIPPED_WEIGHTS

logger = logging.getLogger(__name__)

_KEY_LENGTH = 12  # In hexadecimal digits. Two sets of a million images rarely share a key by chance.

# The splits of BSDS500 and the lists of DAVIS videos on which each pretrained model was trained.
_PRETRAINED_ON: dict[str, tuple[list[str], list[str]]] = {
    "fast": (["train", "val"], []),
    "contour": (["train", "val"], []),
    "small": (["train", "val"], []),
    "base": (["train"], []),
    "fast_flow": (["train", "val"], ["davis_train.txt", "davis_val.txt"]),
    "flow": (["train", "val"], ["davis_train.txt"]),
    "contour_composite": (["train", "val"], ["davis_train.txt"]),
    "small_composite": (["train", "val"], ["davis_train.txt"]),
    "composite": (["train"], ["davis_train.txt"]),
}


def inherit_training_data(sources: Iterable[Path | str | None]) -> list[str]:
    """Return the keys of the checkpoints that a run learns from. Entries that are not files are skipped."""
    files = [source for source in sources if source and Path(source).is_file()]
    return sorted({key for file in files for key in _training_keys(read_checkpoint(file))})


def describe_training_data(train_set: Any, inherited: Iterable[str]) -> dict[str, Any]:
    """Return the entries in which a checkpoint records its training data. Only files can be recorded.

    A resumed run needs "ignores_splits", an attribute of `train_set`, to find the same images.
    """
    own = _image_keys(train_set) if isinstance(train_set, FileDataset) else []
    keys = sorted(set(inherited).union(*own))
    return {"training_data": keys, "ignores_splits": getattr(train_set, "ignores_splits", False)}


def warn_of_training_images(checkpoints: Mapping[str, Path | str], dataset: FileDataset, title: str) -> None:
    """Warn for each checkpoint, given by its name in the log, that was trained on images of a dataset."""
    image_keys = _image_keys(dataset)
    for name, path in checkpoints.items():
        checkpoint = read_checkpoint(path)
        trained = _training_keys(checkpoint) | _recover_training_keys(checkpoint, dataset)
        n_seen = sum(not trained.isdisjoint(keys) for keys in image_keys)
        if n_seen:
            text = "%s: %d of %d images belong to the data that %s was trained on; its scores are optimistic"
            logger.warning(text, title, n_seen, len(dataset), name)


def _image_keys(dataset: FileDataset) -> list[set[str]]:
    """Return the keys of each image: the key of its file, and the key of its group if it has one."""
    image_keys = []
    for file in dataset.image_files:
        keys = {file_sha256(file)[:_KEY_LENGTH]}
        if dataset.benchmark:
            keys.add(_group_key(dataset.benchmark, file.parent.name))
        image_keys.append(keys)
    return image_keys


def _group_key(benchmark: str, folder: str) -> str:
    """Return the key of the images in a folder of a benchmark, which is a split or a video."""
    return hashlib.sha256(f"{benchmark} {folder}".encode(errors="surrogateescape")).hexdigest()[:_KEY_LENGTH]


def _training_keys(checkpoint: Mapping[str, Any]) -> set[str]:
    """Return the keys that a checkpoint stores, and the keys of the pretrained layers that it contains.

    The layers identify a pretrained model after it was tuned or exported, or became part of another model.
    """
    keys = set(checkpoint.get("training_data", ()))
    pretrained = _pretrained_layers()
    for checksum in _layer_checksums(checkpoint):
        keys |= pretrained.get(checksum, set())
    return keys


@cache
def _pretrained_layers() -> dict[bytes, set[str]]:
    """Return the training data of each convolution of the pretrained models, by its checksum."""
    layers: dict[bytes, set[str]] = {}
    for name, (bsds_splits, video_lists) in _PRETRAINED_ON.items():
        keys = {_group_key("BSDS500", split) for split in bsds_splits}
        for video_list in video_lists:
            videos = read_split(str(DEFAULT_BASE_WEIGHTS.with_name(video_list)))
            keys |= {_group_key("DAVIS", video) for video in videos}
        for checksum in _layer_checksums(read_checkpoint(SHIPPED_WEIGHTS[name])):
            # A layer that several models share was frozen, so it only saw the data that they have in common.
            layers[checksum] = layers.get(checksum, keys) & keys
    return layers


def _layer_checksums(checkpoint: Mapping[str, Any]) -> list[bytes]:
    """Return a checksum of the weights of each convolution."""
    kernels = [weights.detach().float() for weights in checkpoint["weights"].values() if weights.ndim == 4]
    return [hashlib.sha256(kernel.numpy().tobytes()).digest() for kernel in kernels]


def _recover_training_keys(checkpoint: Mapping[str, Any], dataset: FileDataset) -> set[str]:
    """Return the training images of a checkpoint from before version 1.10, if `dataset` has the same source.

    Such a checkpoint stores only one fingerprint of its whole training set. The fingerprint is compared with
    each training set that the default options would have made from the folder of `dataset`.
    """
    stored = checkpoint.get("image_names_sha256", {}).get("train")
    if stored is None or "training_data" in checkpoint:
        return set()
    whole = dataset.superset or dataset
    candidates = [dataset, whole]
    if len(whole) > 1:
        candidates.append(hold_out(whole, "auto")[0])
        candidates += [hold_out(whole, HOLD_OUT_EVERY, in_blocks=in_blocks)[0] for in_blocks in (True, False)]
    for candidate in candidates:
        if stored == f"names+sizes:{fingerprint(candidate)}":
            return set().union(*_image_keys(candidate))
    return set()
