"""What computations run on: the device, its number formats and memory, and the time that they take."""

import logging
import math
import os
import platform
import re
import tempfile
import threading
import time
from collections.abc import Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.backends import cuda, cudnn, mkldnn, mps

from lib.runtime.errors import InputError
from lib.runtime.ranks import local_rank, n_ranks

logger = logging.getLogger(__name__)

_CPU_FLAGS = r"\b(avx512_bf16|amx_bf16|bf16)\b"  # of x86, x86 and Arm, in /proc/cpuinfo

_MAPPED_BYTES = 2**32  # a tensor of this size lies in a temporary file

_CPU = torch.device("cpu")

_lock = threading.Lock()  # of all settings and watches
_n_blocks = 0  # open blocks of `full_precision`, in all threads
_callers = ExitStack()  # restores the settings of the caller, in reverse order

# PyTorch has a tree of `fp32_precision` switches, in which "none" inherits the value of the parent.
# Parents come first here. The parent of the oneDNN switches has no attribute of its own that can be set.
_ONEDNN = type(mkldnn.conv)("mkldnn", "all")
_SWITCHES: list[Any] = [torch.backends, cudnn, _ONEDNN, cuda.matmul, mkldnn.matmul, mkldnn.conv]


def is_discrete_gpu(device: torch.device | str) -> bool:
    """Return True if the backend of a device has the interface of `torch.cuda`, unlike the CPU and MPS."""
    return hasattr(getattr(torch, torch.device(device).type, None), "get_device_name")


def count_free_bytes(device: torch.device) -> int:
    """Return the memory of a discrete GPU that new tensors can use, including the cache of PyTorch."""
    backend = torch.get_device_module(device)
    return (
        backend.mem_get_info(device)[0] + backend.memory_reserved(device) - backend.memory_allocated(device)
    )


def resolve_precision(name: str, device: torch.device) -> str:
    """Resolve "auto" to "bf16" on a device with bfloat16 instructions, else to "fp32".

    On a CPU without such instructions, "bf16" works several times slower than "fp32"; a warning is logged. A
    GPU without them raises an InputError.
    """
    if is_discrete_gpu(device):
        backend = torch.get_device_module(device)
        with backend.device(device):
            is_native = backend.is_bf16_supported(including_emulation=False)
        if name == "bf16" and not is_native:
            gpu = backend.get_device_name(device)
            raise InputError(f"bf16: {gpu} does not support bfloat16; use fp32", parameter="precision")
    else:
        cpu_info = Path("/proc/cpuinfo").read_text() if platform.system() == "Linux" else ""
        is_native = re.search(_CPU_FLAGS, cpu_info) is not None
    if name == "auto":
        return "bf16" if is_native else "fp32"
    if name == "bf16" and not is_native and device.type == "cpu":
        logger.warning(
            "`precision` bf16: this CPU does not support bfloat16 natively, so fp32 is several times faster"
        )
    return name


def without_autocast(device: torch.device) -> AbstractContextManager[Any]:
    """Switch autocast off in a block. Unlike `torch.autocast`, this accepts the meta device."""
    return nullcontext() if device.type == "meta" else torch.autocast(device.type, enabled=False)


@contextmanager
def full_precision(device: torch.device) -> Iterator[None]:
    """Keep all bits of float32 in convolutions and matrix products of a block, whatever the caller allows.

    By default cuDNN rounds the input of convolutions to the 11 bits of TF32, too few for positions. Callers
    may allow the same, or bfloat16, in matrix products, and autocast. The settings belong to the process: the
    first open block of all threads overrides them, and the last one to end restores them exactly. Benchmark
    mode of cuDNN is off too, as images differ in size. On a CPU with default settings, nothing is overridden.
    While `torch.compile` traces the block, only autocast is switched off.
    """
    global _n_blocks
    if torch.compiler.is_compiling():
        with without_autocast(device):
            yield
        return
    with _lock:
        is_default = mkldnn.matmul.fp32_precision == mkldnn.conv.fp32_precision == "none"
        overrides = _n_blocks > 0 or device.type != "cpu" or not is_default
        if overrides and _n_blocks == 0:
            _override_precision()
        _n_blocks += overrides
    try:
        with without_autocast(device):
            yield
    finally:
        with _lock:
            _n_blocks -= overrides
            if _n_blocks == 0:
                _callers.close()


@contextmanager
def network_inference(device: torch.device = _CPU) -> Iterator[None]:
    """Run networks in `full_precision` and without gradients."""
    with torch.no_grad(), full_precision(device):
        yield


def _override_precision() -> None:
    """Switch to full float32 precision until `_callers` is closed."""

    def override(owner: Any, name: str, value: str | bool) -> None:
        _callers.callback(setattr, owner, name, getattr(owner, name))
        setattr(owner, name, value)

    # Once its parents are "none", a switch reports its own value. Restoring an inherited value instead would
    # detach the switch from its parents.
    for switch in _SWITCHES:
        override(switch, "fp32_precision", "none")
    _callers.callback(torch.set_float32_matmul_precision, torch.get_float32_matmul_precision())
    torch.set_float32_matmul_precision("highest")  # PyTorch raises an error if its two interfaces disagree
    override(cudnn, "benchmark", False)
    cudnn.fp32_precision = "ieee"
    if cudnn.conv.fp32_precision != "ieee":  # its default follows the parent, and could not be written back
        override(cudnn.conv, "fp32_precision", "ieee")


def resolve_device(name: str) -> torch.device:
    """Resolve auto, cpu, mps or cuda[:N] to an available device, and make it the current device.

    Raises an InputError if `name` is not one of the choices, or the device is not available.
    """
    is_automatic = name == "auto"
    if is_automatic:
        name = "cuda" if torch.cuda.is_available() else "cpu"
    if not re.fullmatch(r"cpu|mps(:0)?|cuda(:\d+)?", name):
        raise InputError(f"{name}: expected auto, cpu, mps or cuda[:N]", parameter="device")
    device = torch.device(name)
    if device.type == "cpu":
        return device
    n_devices = torch.cuda.device_count() if device.type == "cuda" else int(mps.is_available())
    idx, needed = device.index or 0, ""
    if n_ranks() > 1:
        if device.index is not None:
            raise InputError(f"{name}: each rank needs its own device; use cuda", parameter="device")
        idx, needed = local_rank(), f", and each of {n_ranks()} ranks needs one"
    if idx >= n_devices:
        found = f"{n_devices} {device.type.upper()} devices"
        raise InputError(f"{name}: this machine has {found}{needed}", parameter="device")
    if device.type == "cuda":
        try:  # CUDA is also "available" if the GPU is busy, or if PyTorch or cuDNN has no kernels for it.
            torch.cuda.set_device(idx)
            ones = torch.ones(8, 8, 3, 3, device=device)
            torch.conv2d(ones, ones).sum().item()
        except (RuntimeError, torch.cuda.DeferredCudaCallError) as error:
            reason = str(error).strip().partition("\n")[0]
            problem = f'PyTorch {torch.__version__} cannot compute on the GPU ("{reason}")'
            if not is_automatic:
                raise InputError(f"{name}: {problem}; use cpu", parameter="device") from error
            # The optimizers of PyTorch query a visible GPU even if all weights are on the CPU.
            advice = "if the error returns, hide the GPU with CUDA_VISIBLE_DEVICES=-1"
            logger.warning("%s, so the CPU is used; %s", problem, advice)
            return torch.device("cpu")
    return torch.device(device.type, idx)


def to_device(values: np.ndarray | Tensor, device: torch.device | str) -> Tensor:
    """Return values on a device; the host waits for a copy to a GPU only if the values are pinned."""
    tensor = values if isinstance(values, Tensor) else torch.as_tensor(values, device="cpu")
    # `torch.compile` cannot trace `pin_memory`.
    if not torch.compiler.is_compiling() and is_discrete_gpu(device) and tensor.device.type == "cpu":
        if tensor.is_pinned():  # `pin_memory` would not copy it, and its owner may overwrite it at once.
            return tensor.to(device)
        if 0 in tensor.stride():  # The result of `expand` cannot be pinned.
            tensor = tensor.contiguous()
        return tensor.pin_memory().to(device, non_blocking=True)
    return tensor.to(device)


def allocate(shape: tuple[int, ...], device: torch.device, *, folder: Path | None = None) -> Tensor:
    """Return an empty float32 tensor; on a CPU, one of 4 GB, or with a `folder`, is in a temporary file.

    The file is gone with the tensor. Raises an InputError if the disk is too small.
    """
    n_bytes = 4 * math.prod(shape)
    if device.type != "cpu" or (folder is None and n_bytes < _MAPPED_BYTES):
        return torch.empty(shape, dtype=torch.float32, device=device)
    with tempfile.TemporaryFile(dir=folder) as file:
        try:
            if hasattr(os, "posix_fallocate"):  # a disk that is full later would end the process
                os.posix_fallocate(file.fileno(), 0, n_bytes)
        except OSError as error:
            size, place = f"{n_bytes / 1e9:.1f} GB", folder or tempfile.gettempdir()
            text = f"the image needs a temporary file of {size} in {place}: {error.strerror}"
            raise InputError(text) from error
        return torch.from_numpy(np.memmap(file, np.float32, "r+", shape=shape))


@dataclass
class Stopwatch:
    """Sum of seconds per stage of a computation; stages may run in several threads.

    A GPU is synchronized at the end of stages that use it.
    """

    device: torch.device | None = None
    seconds: dict[str, float] = field(default_factory=dict)

    @contextmanager
    def stage(self, name: str, *, on_device: bool = False) -> Iterator[None]:
        """Add the time of a block to a stage; `on_device` marks a block that computes on the device."""
        start = time.perf_counter()
        try:
            yield
        finally:
            if on_device and self.device and (is_discrete_gpu(self.device) or self.device.type == "mps"):
                torch.accelerator.synchronize(self.device)
            with _lock:
                self.seconds[name] = self.seconds.get(name, 0.0) + time.perf_counter() - start

    def __str__(self) -> str:
        total = sum(self.seconds.values())
        shares = [f"{name} {100 * part / total:.0f} % ({part:.2f} s)" for name, part in self.seconds.items()]
        return ", ".join(shares)


def describe_argument(values: object) -> str:
    """Describe a rejected argument for an error message."""
    if isinstance(values, Tensor):
        return f"{values.dtype} of shape {tuple(values.shape)}"
    return type(values).__name__
