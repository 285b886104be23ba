"""Run each network once per input, while several models segment the same image.

The models of an evaluation often have networks in common, such as the frozen base of a composite. The input
of a boundary detector is also the same at all numbers of superpixels. The models call their networks through
`run_once`, which is a plain call outside a block of `NetworkCache.for_image`.
"""

import hashlib
import time
from collections import defaultdict
from collections.abc import Callable, Hashable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.utils._pytree import tree_leaves

_MAX_BYTES = 2**30  # that are kept for one image; later calls on a very large image are not stored


class _Call(NamedTuple):
    """A call of a network that has returned."""

    inputs: tuple[Any, ...]
    output: Any
    seconds: float


class NetworkCache:
    """Recognizes networks with equal weights. The weights must not change while the cache is in use."""

    def __init__(self) -> None:
        self._checksums: dict[nn.Module, str] = {}

    @contextmanager
    def for_image(self, *, is_shared: bool = True) -> Iterator[ImageOutputs]:
        """Keep the outputs of `run_once` in this block and thread, if several models share the image."""
        outputs = ImageOutputs(self)
        token = _current.set(outputs if is_shared else None)
        try:
            yield outputs
        finally:
            _current.reset(token)

    def identify(self, network: nn.Module) -> str:
        """Return a checksum of the layers, their settings and their weights."""
        if network not in self._checksums:
            digest = hashlib.sha256()
            for layer in network.modules():
                settings = sorted((key, repr(each)) for key, each in vars(layer).items() if key[0] != "_")
                digest.update(repr((id(type(layer)), settings)).encode())
            for weight in (*network.parameters(), *network.buffers()):
                digest.update(weight.detach().cpu().flatten().view(torch.uint8).numpy())
            self._checksums[network] = digest.hexdigest()
        return self._checksums[network]


class ImageOutputs:
    """The outputs of the networks for one image.

    Attributes
    ----------
    saved_seconds : float
        How much longer the calls so far would have taken without the cache.
    """

    def __init__(self, cache: NetworkCache) -> None:
        self.saved_seconds = 0.0
        self._cache, self._n_bytes = cache, 0
        self._calls: dict[Hashable, list[_Call]] = defaultdict(list)

    def run[Output](self, network: Callable[..., Output], inputs: tuple[Any, ...]) -> Output:
        """Return the output of an earlier call with equal weights and inputs, or else call the network."""
        start, device = time.perf_counter(), inputs[0].device
        module: Any = getattr(network, "__self__", network)
        method = getattr(network, "__name__", "forward")
        calls = self._calls[self._cache.identify(module), method, torch.is_autocast_enabled(device.type)]
        known = next((call for call in calls if _are_equal(call.inputs, inputs)), None)
        found = time.perf_counter()
        self.saved_seconds -= found - start
        if known is not None:
            self.saved_seconds += known.seconds
            return known.output

        output = network(*inputs)
        if device.type == "cuda":
            torch.cuda.synchronize(device)  # Otherwise, only the launches would be timed.
        self._n_bytes += sum(
            each.nbytes for each in tree_leaves((inputs, output)) if isinstance(each, Tensor)
        )
        if self._n_bytes <= _MAX_BYTES:
            calls.append(_Call(inputs, output, time.perf_counter() - found))
        return output


_current: ContextVar[ImageOutputs | None] = ContextVar("outputs", default=None)


def run_once[Output](network: Callable[..., Output], *inputs: Any) -> Output:
    """Call a module or one of its methods, unless the output is known. The first input must be a tensor.

    Other models may get the same output, so neither it nor the inputs may be changed in place.
    """
    outputs = None if torch.compiler.is_compiling() else _current.get()
    return network(*inputs) if outputs is None else outputs.run(network, inputs)


def _are_equal(first: Any, second: Any) -> bool:
    """Compare two inputs of a network, which may be tensors, plain values or sequences of them."""
    if type(first) is not type(second):
        return False
    if isinstance(first, Tensor):
        return (first.dtype, first.device) == (second.dtype, second.device) and first.equal(second)
    if isinstance(first, tuple | list):
        return len(first) == len(second) and all(map(_are_equal, first, second, strict=True))
    return bool(first == second)
