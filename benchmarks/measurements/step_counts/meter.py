"""Count launches, waits, bytes and CPU time on a simulated GPU, for each part of a step."""

import ctypes
import math
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from torch import Tensor
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

SECTOR_BYTES = 32  # a GPU reads no less, however far apart the elements are
ONLY_WRITE_THEIR_FIRST = {"copy_", "_foreach_copy_", "fill_", "zero_", "_foreach_zero_"}
ONLY_TAKE_A_SHAPE = {"zeros_like", "ones_like", "full_like", "new_zeros", "new_ones", "new_full"}


class Meter:
    """Reads the simulator's counters whenever a part begins or ends.

    Attributes:
        costs: For each part, what it has cost without the parts that it calls.
    """

    def __init__(self) -> None:
        self.costs: defaultdict[str, Counter[str]] = defaultdict(Counter)
        self._parts = ["outside"]
        self._launches = ctypes.c_long.in_dll(ctypes.CDLL(None), "simulated_launches")
        self._waits = ctypes.c_long.in_dll(ctypes.CDLL(None), "simulated_long_waits")
        self._last = self._read()

    def _read(self) -> Counter[str]:
        return Counter(launches=self._launches.value, waits=self._waits.value, nanoseconds=time.thread_time_ns())

    def _book(self) -> None:
        now = self._read()
        self.costs[self._parts[-1]] += now - self._last
        self._last = now

    @contextmanager
    def part(self, name: str) -> Iterator[None]:
        self._book()
        self._parts.append(name)
        yield
        self._book()
        self._parts.pop()

    def watch(self, name: str, owner: object, *functions: str) -> None:
        """Book the calls of a class's or a module's functions to a part."""
        for function in functions:
            setattr(owner, function, self.part(name)(getattr(owner, function)))

    def run_counting_bytes(self, operator: Callable[..., Any], args: Any, kwargs: dict[str, Any]) -> Any:
        launches = self._launches.value
        result = operator(*args, **kwargs)
        if self._launches.value > launches:  # views and allocations move nothing
            self.costs[self._parts[-1]]["bytes"] += _moved_bytes(operator.__name__.split(".")[0], args, result)
        return result


class CountingBytes(TorchDispatchMode):
    """Inside the block the meter counts the bytes that kernels read and write. That slows the host down."""

    def __init__(self, meter: Meter) -> None:
        super().__init__()
        self._meter = meter

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        return self._meter.run_counting_bytes(func, args, kwargs or {})


def _moved_bytes(operator: str, args: Any, result: Any) -> int:
    read = args[1:] if operator in ONLY_WRITE_THEIR_FIRST | ONLY_TAKE_A_SHAPE else args
    written = args[0] if result is None else result  # in-place operators on lists return nothing
    tensors = [leaf for leaf in tree_leaves([read, written]) if isinstance(leaf, Tensor) and leaf.is_cuda]
    return sum(map(_touched_bytes, tensors))


def _touched_bytes(tensor: Tensor) -> int:
    axes = [(size, stride) for size, stride in zip(tensor.shape, tensor.stride(), strict=True) if size != 1 and stride]
    spacing = min((stride for _, stride in axes), default=1) * tensor.itemsize
    return math.prod(size for size, _ in axes) * min(spacing, SECTOR_BYTES)
