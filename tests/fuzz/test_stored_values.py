"""A file with impossible content is refused by its name where it is read, and no other file changes."""

import errno
import io
import json
import math
import shutil
import struct
import zlib
from contextlib import suppress
from functools import reduce
from operator import getitem

import numpy as np
import pytest
import torch
from hypothesis import given, settings, strategies as st
from PIL import Image
from scipy.io import savemat

import eval_base_model
import inference_base_model
import segment
import train_base_model
from helpers import fails_with, make_quadrants
from lib.checkpoints.weights import read_checkpoint, save_checkpoint
from lib.datasets.bsds import BSDSDataset
from lib.files import hdf5
from lib.runtime.errors import InputError, RunError
from ssn_superpixels import Segmenter

IMAGE_RGB, _ = make_quadrants()
OTHER_VALUES = [None, -3, 0, 2.5, -1.0, math.nan, "text", [], [1], {}, True]


@pytest.fixture(scope="module")
def finished(written_bsds, tmp_path_factory):
    folder = tmp_path_factory.mktemp("finished") / "log"
    options = (
        "--train_iter=2 --batchsize=2 --crop_size=48 --nspix=6 --val_nspix=12 --nworkers=0 --n_mid_channels=4"
    )
    train_base_model.main(
        [*options.split(), "--recipe=original", f"--bsds_root={written_bsds}", f"--out_dir={folder}"]
    )
    return folder


@pytest.fixture(scope="module")
def evaluated(written_bsds, tmp_path_factory):
    """The options and the folder of a finished evaluation."""
    folder = tmp_path_factory.mktemp("evaluated")
    options = [f"--bsds_root={written_bsds}", "--base_model_weights=none", "--nspix=6", "--nworkers=0"]
    eval_base_model.main([*options, f"--out_dir={folder}"])
    return options, folder


@pytest.fixture
def image(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Image.fromarray(IMAGE_RGB).save("a.jpg")
    return "a.jpg"


def change(path, keys, value):
    checkpoint = read_checkpoint(path)
    reduce(getitem, keys[:-1], checkpoint)[keys[-1]] = value
    save_checkpoint(checkpoint, path)


def list_settings(entries, keys=()):
    for name, value in entries.items():
        if name not in ("weights", "last_weights"):
            yield (*keys, name)
            if isinstance(value, dict):
                yield from list_settings(value, (*keys, name))


def read_files(folder):
    return {file: file.read_bytes() for file in folder.rglob("*") if file.is_file()}


def resuming(folder):
    return [f"--resume={folder / 'last_model.pth'}", "--train_iter=3"]


@pytest.mark.slow
@settings(max_examples=40, deadline=None, derandomize=True)
@given(st.data(), st.sampled_from(OTHER_VALUES))
def test_any_changed_setting_works_or_is_refused(finished, tmp_path_factory, data, value):
    folder = shutil.copytree(finished, tmp_path_factory.mktemp("run") / "log")
    path = folder / "last_model.pth"
    change(path, data.draw(st.sampled_from(list(list_settings(read_checkpoint(path))))), value)
    before = read_files(folder)
    with suppress(InputError):
        assert Segmenter.from_checkpoint(path)(IMAGE_RGB, 12).labels.min() == 0
    try:
        train_base_model.main(resuming(folder))
    except InputError:
        assert read_files(folder) == before
    else:
        assert read_checkpoint(path)["step"] == 3


@pytest.mark.parametrize("suffix", [".pth", ".safetensors"])
@pytest.mark.parametrize(
    ("keys", "value"),
    [
        (("weights", "feature_extract.output_conv.0.bias"), torch.full((4,), math.nan)),
        (("weights", "feature_extract.output_conv.0.bias"), torch.full((4,), math.inf)),
        (("model_args", "n_iter"), 0),
        (("model_args", "n_iter"), 2.5),
        (("input_args", "pos_scale"), None),
        (("input_args", "pos_scale"), -1),
    ],
)
def test_a_damaged_model_starts_no_run(base_weights, written_bsds, tmp_path, capsys, keys, value, suffix):
    path = base_weights.with_suffix(suffix)
    save_checkpoint(read_checkpoint(base_weights), path)
    change(path, keys, value)
    argv = [f"--bsds_root={written_bsds}", f"--init_weights={path}", f"--out_dir={tmp_path / 'log'}"]
    error = fails_with(train_base_model.main, [*argv, "--train_iter=1"], capsys)
    assert path.name in error
    assert keys[-1] in error
    assert not (tmp_path / "log").exists()


@pytest.mark.slow
@pytest.mark.parametrize(("name", "value"), [("step", -3), ("validated_step", None), ("validated_step", 9)])
def test_a_damaged_counter_leaves_the_run_unchanged(finished, tmp_path, capsys, name, value):
    folder = shutil.copytree(finished, tmp_path / "log")
    change(folder / "last_model.pth", [name], value)
    before = read_files(folder)
    assert "last_model.pth is damaged" in fails_with(train_base_model.main, resuming(folder), capsys)
    assert read_files(folder) == before


@pytest.mark.slow
def test_damaged_log_lines_are_skipped(finished, tmp_path, caplog):
    log = shutil.copytree(finished, tmp_path / "log") / "log.jsonl"
    log.write_bytes(b'\xff\xfe\x00\n[1]\n{"loss": 1}\n{"step": 1, "loss": "x"}\n' + log.read_bytes())
    train_base_model.main(resuming(log.parent))
    assert "log.jsonl has 4 damaged lines" in caplog.text
    assert {json.loads(line)["step"] for line in log.read_text().splitlines()} == {2, 3}


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("run.json", "[1]"),
        ("run.json", '{"data": 1}'),
        ("scores.jsonl", "[1]\n"),
        ("scores.jsonl", '{"dataset": "BSDS500 test", "image": "a"}\n'),
        ("scores.jsonl", '{"dataset": "BSDS500 test", "seconds": 1}\n'),
    ],
)
def test_a_damaged_evaluation_is_not_resumed(evaluated, tmp_path, capsys, name, text):
    options, folder = evaluated
    argv = [*options, f"--out_dir={shutil.copytree(folder, tmp_path, dirs_exist_ok=True)}"]
    (tmp_path / name).write_text(text)
    before = read_files(tmp_path)
    capsys.readouterr()
    assert name in fails_with(eval_base_model.main, [*argv, "--resume"], capsys)
    assert read_files(tmp_path) == before


def write_oversized(path, side, layout=(8, 0), n_bytes=0):
    """Write a PNG file of one pixel whose header states another size, bit depth and color type."""
    buffer = io.BytesIO()
    Image.new("L", (1, 1)).save(buffer, "PNG")
    header, content = b"IHDR" + struct.pack(">II5B", side, side, *layout, 0, 0, 0), buffer.getvalue()
    path.write_bytes(
        content[:12] + header + struct.pack(">I", zlib.crc32(header)) + content[33:] + bytes(n_bytes)
    )


@pytest.mark.parametrize("option", ["mask", "within", "focus", "extra"])
@pytest.mark.parametrize(("side", "n_bytes"), [(100_000, 0), (20_000, 10**6)])
def test_an_oversized_header_is_not_decoded(image, tmp_path, capsys, option, side, n_bytes):
    write_oversized(tmp_path / "huge.png", side, n_bytes=n_bytes)
    error = fails_with(inference_base_model.main, [image, f"--{option}=huge.png"], capsys)
    assert f"huge.png states {side}x{side} pixels" in error


def test_an_oversized_flow_file_is_not_decoded(image, tmp_path, capsys):
    write_oversized(tmp_path / "flow.png", 100_000, layout=(16, 2))
    assert "flow.png states 100000x100000" in fails_with(segment.main, [image, "--flow=flow.png"], capsys)


@pytest.mark.parametrize("label", [math.nan, 2**40, 1.5])
def test_labels_are_checked_before_they_are_cast(bsds_root, label):
    dataset = BSDSDataset(bsds_root, "test")
    cells = np.array([[{"Segmentation": np.full(dataset[0].annotations[0].shape, label)}]])
    savemat(dataset.label_files[0][0], {"groundTruth": cells})
    with pytest.raises(InputError, match=r"\.mat has NaN, huge or non-integer labels"):
        dataset[0]


def test_a_full_disk_is_reported_with_the_name_of_the_output(image, monkeypatch):
    monkeypatch.setattr(hdf5._EnduringFile, "_error", OSError(errno.ENOSPC, "No space left on device"))
    with pytest.raises(RunError, match=r"cannot write labels\.h5 \(No space"):
        inference_base_model.main([image, "--save_labels=labels.h5"])
