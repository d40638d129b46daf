"""Finds GPU memory that two streams use without a wait in between, at least one of them to write.

Kernels end at once on the stand-in, so values would not show that. Freed memory keeps its history, which also reveals a
missing `record_stream`. The accesses of NCCL are not seen.
"""

import ctypes
import threading
from collections import defaultdict

import torch
from torch import Tensor

from simulated_gpu.arguments import parameters, tensor_arguments, tensors

runtime, lock = ctypes.CDLL(None), threading.Lock()
WAITS_FOR_VALUES = {torch.Tag.data_dependent_output, torch.Tag.dynamic_output_shape}
# By storage, by stream, and then by range of bytes and whether it wrote: the last kernel's number and operator
accesses = defaultdict(lambda: defaultdict(dict))


def check(operator, args, kwargs, result) -> None:
    """Notes a kernel on the current stream. Raises AssertionError if it races with an earlier one."""
    named = {parameter.name: value for parameter, value in zip(parameters(operator), args, strict=False)} | kwargs
    used = [(tensor, each.is_written) for each, tensor in tensor_arguments(operator, args, kwargs) if tensor.numel()]
    used += [(tensor, True) for tensor in tensors(result) if tensor.numel()]
    on_gpu = [(tensor, writes) for tensor, writes in used if tensor.is_cuda]
    if not on_gpu:
        return
    stream = torch._C._cuda_getCurrentRawStream(on_gpu[0][0].get_device())
    with lock:
        number = runtime.simulated_next_kernel(ctypes.c_void_p(stream))
        for tensor, writes in on_gpu:
            access(tensor, writes, stream, number, operator)
    is_blocking_copy = "copy" in operator.name() and len(on_gpu) < len(used) and not named.get("non_blocking")
    if is_blocking_copy or WAITS_FOR_VALUES.intersection(operator.tags):
        runtime.simulated_host_follows(ctypes.c_void_p(stream))


def access(tensor: Tensor, writes: bool, stream: int, number: int, operator) -> None:
    span = 1 + sum((size - 1) * stride for size, stride in zip(tensor.shape, tensor.stride(), strict=True))
    start, stop = tensor.data_ptr(), tensor.data_ptr() + span * tensor.itemsize
    history = accesses[tensor.untyped_storage().data_ptr()]
    for other in history.keys() - {stream}:
        for (low, high, wrote), (earlier, name) in history[other].items():
            if (writes or wrote) and max(start, low) < min(stop, high):
                awaited = runtime.simulated_awaited_kernel(ctypes.c_void_p(stream), ctypes.c_void_p(other))
                assert earlier <= awaited, f"{operator} races with {name} in another stream"
    history[stream][start, stop, writes] = number, operator
