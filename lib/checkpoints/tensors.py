"""Tensors with settings in .safetensors files."""

import hashlib
import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from lib.runtime.errors import need

_NEEDED = "safetensors.torch", ".safetensors files need another package: pip install safetensors"
_CHECKSUM = "sha256"  # entry of our metadata: covers the tensors and all other entries


def encode_safetensors(tensors: Mapping[str, Tensor], settings: Mapping[str, Any]) -> bytes:
    """Return the content of a .safetensors file: tensors, and settings as JSON in its metadata."""
    tensors = {name: value.detach().cpu().contiguous() for name, value in tensors.items()}
    texts = {name: json.dumps(value) for name, value in settings.items()}
    return need(*_NEEDED).save(tensors, {"format": "pt", **texts, _CHECKSUM: _content_sha256(tensors, texts)})


def read_safetensors(path: Path) -> tuple[dict[str, Tensor], dict[str, Any]]:
    """Read the tensors and the settings of a .safetensors file; those of other programs have no settings.

    Damaged files raise various errors. Keys of settings that are numbers are read as numbers.
    """
    with need(*_NEEDED).safe_open(path, framework="pt") as file:
        texts = dict(file.metadata() or {})
        # Copies, because the tensors of the file change with it.
        tensors = {name: file.get_tensor(name).clone() for name in file.keys()}  # noqa: SIM118, no dict
    texts.pop("format", None)
    checksum = texts.pop(_CHECKSUM, None)
    if checksum is None:  # notes of another program
        return tensors, {}
    if checksum != _content_sha256(tensors, texts):
        raise ValueError(f"{path} does not match its checksum")
    return tensors, {name: json.loads(text, object_hook=_with_numbers) for name, text in texts.items()}


def _with_numbers(values: dict[str, Any]) -> dict[Any, Any]:
    """Return a dict with numbers in place of keys that JSON made strings."""
    return {int(key) if key.isdecimal() else key: value for key, value in values.items()}


def _content_sha256(tensors: Mapping[str, Tensor], texts: Mapping[str, str]) -> str:
    """Return the SHA-256 over tensors and texts in the order of their names, for files keep no order."""
    digest = hashlib.sha256()
    for name, value in sorted(tensors.items()):
        digest.update(f"{name} {value.dtype} {tuple(value.shape)}\n".encode())
        digest.update(value.reshape(-1).view(torch.uint8).numpy().tobytes())
    digests = [digest.hexdigest(), *(f"{name} {texts[name]}" for name in sorted(texts))]
    return hashlib.sha256("\n".join(digests).encode()).hexdigest()
