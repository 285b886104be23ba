"""Tensors and settings in .safetensors files."""

import sys

import pytest
import torch

from lib.checkpoints.tensors import encode_safetensors, read_safetensors
from lib.runtime.errors import InputError

safetensors_torch = pytest.importorskip("safetensors.torch", reason="needs safetensors")

TENSORS = {
    "weight": torch.arange(24.0).reshape(2, 3, 2, 2).to(memory_format=torch.channels_last),
    "bias": torch.tensor([1.5, -2.0]).bfloat16(),
    "count": torch.tensor(3),
}
SETTINGS = {"model_args": {"n_iter": 7, "sees_position": True}, "scale": 0.1, "sha": "é", "none": None}


def test_what_is_written_is_read_here_and_elsewhere(tmp_path):
    path = tmp_path / "a.safetensors"
    path.write_bytes(encode_safetensors(TENSORS, SETTINGS))
    tensors, settings = read_safetensors(path)
    assert settings == SETTINGS
    for found in (tensors, safetensors_torch.load_file(path)):
        assert found.keys() == TENSORS.keys()
        for name, value in TENSORS.items():
            assert (found[name].dtype, found[name].tolist()) == (value.dtype, value.tolist())


@pytest.mark.parametrize("old", [b"n_iter", b'"0.1"', b"\x00\x00\x80\x3f"])
def test_changed_content_does_not_match_the_checksum(tmp_path, old):
    content = encode_safetensors(TENSORS, SETTINGS)
    at = content.index(old) + 1
    (tmp_path / "a.safetensors").write_bytes(content[:at] + bytes([content[at] ^ 1]) + content[at + 1 :])
    with pytest.raises(ValueError, match="does not match its checksum"):
        read_safetensors(tmp_path / "a.safetensors")


def test_without_the_package(monkeypatch):
    monkeypatch.setitem(sys.modules, "safetensors.torch", None)
    with pytest.raises(InputError, match="another package: pip install safetensors"):
        encode_safetensors(TENSORS, SETTINGS)
