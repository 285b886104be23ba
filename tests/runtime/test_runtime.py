"""Precision, devices, workers, and paths that do not exist."""

import os
import platform
import signal
import subprocess
import sys
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from unittest.mock import Mock, patch

import pytest
import torch
from torch import backends

from helpers import make_quadrants
from lib import cli
from lib.datasets.loaders import usable_workers
from lib.files.reading import named_errors
from lib.runtime import memory, ranks
from lib.runtime.device import full_precision, resolve_device, resolve_precision
from lib.runtime.errors import InputError, missing_path, need
from lib.runtime.signals import Stop, outlive_signals, stop_flag
from programs import run_python
from ssn_superpixels import Segmenter, shipped_weights

CPU = torch.device("cpu")


def test_full_precision_holds_until_the_last_block_ends():
    before = torch.get_float32_matmul_precision()
    torch.set_float32_matmul_precision("high")
    try:
        first, second = full_precision(CPU), full_precision(CPU)
        first.__enter__()
        second.__enter__()  # in a program, by another thread
        first.__exit__(None, None, None)
        assert torch.get_float32_matmul_precision() == "highest"
        second.__exit__(None, None, None)
        assert torch.get_float32_matmul_precision() == "high"
    finally:
        torch.set_float32_matmul_precision(before)


@pytest.mark.integration
@pytest.mark.skipif(sys.platform != "linux", reason="forks, because PyTorch cannot reset its switches")
def test_full_precision_leaves_no_trace_in_the_switches():
    run_python([Path(__file__).with_name("precision_program.py")], cli.REPO_ROOT, cli.REPO_ROOT)


def test_only_scripts_change_allocator_settings(monkeypatch):
    settings = []
    monkeypatch.setattr(memory, "_mallopt", lambda *setting: settings.append(setting))
    Segmenter.from_checkpoint(shipped_weights("base"))(make_quadrants()[0], 12)
    memory.reserve_heap(2**26)
    assert settings == []
    memory.keep_freed_memory(1000)
    assert settings == [(-4, 0), (-1, 1000)]  # M_MMAP_MAX and M_TRIM_THRESHOLD


@pytest.mark.slow
@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="other allocators are not affected")
def test_reserved_heap_is_reused_until_it_is_released():
    program = """
import numpy as np
from lib.runtime.memory import reserve_heap

def resident_megabytes():
    return int(open("/proc/self/statm").read().split()[1]) * 4096 / 1e6

before = resident_megabytes()
anchor = reserve_heap(2**28)
assert resident_megabytes() - before < 40
np.ones(200_000_000, np.uint8)
assert resident_megabytes() - before > 190
del anchor
assert resident_megabytes() - before < 40
"""
    subprocess.run([sys.executable, "-c", program], cwd=cli.REPO_ROOT, check=True)


@pytest.mark.integration
@pytest.mark.skipif(sys.platform != "linux", reason="other systems keep no freed memory")
def test_a_segmenter_leaves_the_memory_of_other_arrays_alone():
    program = """
import numpy as np
from ssn_superpixels import Segmenter

def held():
    return int(open("/proc/self/statm").read().split()[1]) * 4096 / 1e6

Segmenter.from_checkpoint("none")(np.zeros((40, 60, 3), np.uint8), 12)
before = held()
volume = np.ones(10**8, np.float32)
part = volume[::1000].copy()  # lies behind it
del volume
print(held() - before)
"""
    assert float(run_python(["-c", program], cli.REPO_ROOT)[-1]) < 100  # of 400 MB


def test_device_precision_and_workers():
    assert resolve_device("cpu") == torch.device("cpu")
    assert resolve_device("auto").type == ("cuda" if torch.cuda.is_available() else "cpu")
    for name in ("gpu", "mps:1", f"cuda:{torch.cuda.device_count()}"):
        with pytest.raises(InputError, match=f"`device` {name}"):
            resolve_device(name)
    assert resolve_precision("fp32", torch.device("cpu")) == "fp32"
    assert resolve_precision("auto", torch.device("cpu")) in ("fp32", "bf16")
    assert 1 <= usable_workers(10_000) <= os.cpu_count()


def test_the_ranks_of_a_machine_share_its_cores(monkeypatch):
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: range(8), raising=False)
    monkeypatch.setenv("LOCAL_WORLD_SIZE", "4")
    assert [usable_workers(count) for count in (0, 1, 4)] == [0, 1, 2]


@pytest.mark.parametrize(
    ("function", "reason"),
    [
        ("torch.ones", "CUDA error: no kernel image is available for execution on the device"),
        ("torch.ones", "HIP error: invalid device function"),
        ("torch.cuda.set_device", "CUDA error: out of memory"),
        ("torch.conv2d", "GET was unable to find an engine to execute this computation"),
    ],
)
def test_a_gpu_that_cannot_compute_is_not_used(function, reason, monkeypatch, caplog):
    def fail(*_, **__):
        raise RuntimeError(f"{reason}\nFor debugging consider passing CUDA_LAUNCH_BLOCKING=1")

    for name, answer in {"is_available": True, "device_count": 1, "set_device": None}.items():
        monkeypatch.setattr(torch.cuda, name, lambda *_, answer=answer: answer)
    monkeypatch.setattr(torch, "ones", lambda *shape, device: torch.zeros(shape))
    assert resolve_device("auto") == torch.device("cuda:0")
    monkeypatch.setattr(function, fail)
    assert resolve_device("auto") == torch.device("cpu")
    assert f'("{reason}"), so the CPU is used' in caplog.text
    assert "CUDA_VISIBLE_DEVICES" in caplog.text
    with pytest.raises(InputError, match=f"{reason}.*; use cpu"):
        resolve_device("cuda")


def test_mps_is_accepted_where_it_exists(monkeypatch):
    monkeypatch.setattr(backends.mps, "is_available", lambda: True)
    assert resolve_device("mps") == torch.device("mps", 0)
    monkeypatch.setattr(backends.mps, "is_available", lambda: False)
    with pytest.raises(InputError, match="this machine has 0 MPS devices"):
        resolve_device("mps")


def test_gpu_without_bfloat16(gpu, monkeypatch):
    monkeypatch.setattr(torch.get_device_module(gpu), "is_bf16_supported", lambda including_emulation: False)
    assert resolve_precision("auto", gpu) == "fp32"
    with pytest.raises(InputError, match="does not support bfloat16; use fp32"):
        resolve_precision("bf16", gpu)


def test_pytorch_without_distributed_is_a_single_rank(monkeypatch):
    monkeypatch.setattr(torch.distributed, "is_available", lambda: False)
    monkeypatch.delattr(torch.distributed, "is_initialized")
    assert (ranks.rank(), ranks.n_ranks(), ranks.gather(lambda: 7)) == (0, 1, [7])


@pytest.mark.parametrize(("has_nccl", "expected"), [(True, "cpu:gloo,cuda:nccl"), (False, "gloo")])
def test_ranks_use_nccl_only_if_it_is_built_in(has_nccl, expected, monkeypatch):
    monkeypatch.setenv("TORCHELASTIC_RUN_ID", "1")
    monkeypatch.setattr(ranks, "atexit", Mock())
    join = Mock()
    group = {
        "is_nccl_available": lambda: has_nccl,
        "init_process_group": join,
        "destroy_process_group": Mock(),
    }
    cuda = {"is_available": lambda: True, "device_count": lambda: 1, "set_device": Mock()}
    with patch.multiple(torch.cuda, **cuda), patch.multiple(torch.distributed, **group), ranks.joined_ranks():
        assert join.call_args.args == (expected,)


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
@pytest.mark.posix_signals
def test_signal_waits_until_it_is_polled(number):
    with stop_flag.set_by_signals():
        stop_flag.raise_if_set()
        os.kill(os.getpid(), number)
        with pytest.raises(Stop) as caught:
            stop_flag.raise_if_set()
        assert caught.value.number == number
        with pytest.raises(KeyboardInterrupt):
            os.kill(os.getpid(), signal.SIGINT)  # a second Ctrl-C does not wait
    stop_flag.raise_if_set()  # is for the next block


def test_packages_that_are_missing_or_cannot_load(tmp_path, monkeypatch):
    (tmp_path / "broken_cv.py").write_text("raise ImportError('libGL.so.1: cannot open')")
    (tmp_path / "lonely.py").write_text("import absent_package")
    monkeypatch.syspath_prepend(tmp_path)
    with pytest.raises(InputError, match="^flow needs it: pip install it$"):
        need("absent_package", "flow needs it: pip install it")
    with pytest.raises(InputError, match=r"broken_cv is installed, but cannot be loaded \(.*libGL.*; hint"):
        need("broken_cv", "hint")
    with pytest.raises(InputError, match=r"lonely is installed, .* \(.*No module named 'absent_package'\)"):
        need("lonely", "hint")


def test_a_lack_of_memory_is_no_damage(tmp_path):
    (tmp_path / "photo.png").touch()
    with pytest.raises(MemoryError), named_errors(tmp_path / "photo.png", "image"):
        raise MemoryError


@pytest.mark.posix_signals
def test_signal_interrupts_what_has_nothing_to_save():
    with stop_flag.set_by_signals():
        with pytest.raises(Stop), stop_flag.raises_at_once():
            os.kill(os.getpid(), signal.SIGTERM)
        with pytest.raises(Stop), stop_flag.raises_at_once():
            raise AssertionError("a stop was requested before")


@pytest.mark.posix_signals
def test_second_ctrl_c_in_a_destructor_prints_nothing(monkeypatch):
    class Loader:
        def __del__(self):
            os.kill(os.getpid(), signal.SIGINT)

    reported = []
    monkeypatch.setattr("sys.unraisablehook", reported.append)
    with stop_flag.set_by_signals():
        os.kill(os.getpid(), signal.SIGINT)
        Loader()
    assert reported == []


@pytest.mark.posix_signals
def test_signals_to_all_processes_leave_workers_alone():
    """Clusters signal all processes, and a step of the main process may take minutes more."""
    with ProcessPoolExecutor(1, initializer=outlive_signals) as pool:
        worker = pool.submit(os.getpid).result()
        for name in ("-TERM", "-INT", "-TERM"):
            subprocess.run(["kill", name, str(worker)], check=True)
        assert pool.submit(os.getpid).result() == worker


@pytest.mark.posix_signals
def test_workers_end_with_the_main_process():
    program = """
import os, signal
from concurrent.futures import ProcessPoolExecutor
from lib.runtime.signals import outlive_signals

if __name__ == "__main__":
    pool = ProcessPoolExecutor(1, initializer=outlive_signals)
    print(pool.submit(os.getpid).result(), flush=True)
    os.kill(os.getpid(), signal.SIGKILL)
"""
    ended = subprocess.run(
        [sys.executable, "-c", program], stdout=subprocess.PIPE, cwd=cli.REPO_ROOT, timeout=60
    )
    assert ended.stdout.strip().isdigit()  # the output is at its end when the worker has ended, too


def test_missing_path_names_the_nearest_one(tmp_path):
    (tmp_path / "photos").mkdir()
    (tmp_path / "photos" / "cat.jpg").touch()
    given = tmp_path / "photo" / "cat.jpg"
    message = f"no image file {given}; did you mean {tmp_path / 'photos'}?"
    assert str(missing_path(given, "image file")) == message


def test_a_pretrained_model_is_not_suggested_for_the_checkpoint_of_a_run(tmp_path, monkeypatch):
    def advice(path):
        error = missing_path(path, "checkpoint", tmp_path / "clone" / "models" / "best_model.pth")
        return str(error).partition("did you mean ")[2].removesuffix("?")

    monkeypatch.chdir(tmp_path)
    (tmp_path / "log").mkdir()
    assert advice("log/best_model.pth") == advice("gone/best_model.pth") == ""
    assert (
        advice("best_model.pth") == advice("models/best.pth") == str(tmp_path / "clone/models/best_model.pth")
    )
    (tmp_path / "log" / "last_model.pth").touch()
    assert advice("log/best_model.pth") == os.path.join("log", "last_model.pth")
    monkeypatch.chdir("log")
    assert advice("best_model.pth") == "last_model.pth"
