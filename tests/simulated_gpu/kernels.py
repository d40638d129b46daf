"""`python -m simulated_gpu.kernels SCRIPT ...` runs a script in which operators on simulated GPUs give real results.

A simulated GPU's memory is host memory, so the CPU's operator can compute in it. Each operator first waits for what is
queued on the current stream, as its kernel would. Other streams, such as NCCL's, run on meanwhile.
"""

import ctypes
import runpy
import sys
import threading
from functools import cache
from pathlib import Path

import torch
from torch import Tensor
from torch._subclasses import FakeTensor
from torch.utils._python_dispatch import TorchDispatchMode

from simulated_gpu import lstm, races
from simulated_gpu.arguments import Parameter, mapped, tensor_arguments

aten = torch.ops.aten
CPU = torch.device("cpu")
# These only manage memory, which PyTorch's CUDA code can do
WITHOUT_KERNEL = {aten.empty, aten.empty_strided, aten.empty_like, aten.record_stream, aten.is_pinned}
COPIES = {aten.copy_, aten._to_copy, aten._foreach_copy_}
# The arguments that CUDA's operators accept on the CPU, besides tensors without dimensions that they only read
MAY_BE_ON_CPU = {"lengths", "batch_sizes", "input_lengths", "target_lengths", "scalars"}
INDEXING = {aten.index, aten.index_put, aten.index_put_, aten._index_put_impl_}
drain = ctypes.CDLL(None).simulated_drain
drain.argtypes = [ctypes.c_void_p]


def on_cpu(tensor: Tensor) -> Tensor:
    """Returns a CPU tensor with the memory of a CUDA tensor."""
    storage = tensor.untyped_storage()
    memory = torch._C._construct_storage_from_data_pointer(storage.data_ptr(), CPU, storage.nbytes())
    alias = torch.empty(0, dtype=tensor.dtype, device=CPU)
    return alias.set_(memory, tensor.storage_offset(), tensor.shape, tensor.stride())


@cache
def has_kernel(operator) -> bool:
    is_view = operator.is_view or torch.Tag.inplace_view in operator.tags or operator is aten._unsafe_view.default
    return not (is_view or "c10d" in operator.namespace or operator.overloadpacket in WITHOUT_KERNEL)


def check_devices(operator, arguments: list[tuple[Parameter, Tensor]]) -> None:
    """Raises RuntimeError where CUDA refuses a mix of devices, which the CPU's operator would not notice."""
    for parameter, tensor in arguments:
        if parameter.name in MAY_BE_ON_CPU or (parameter.name == "indices" and operator.overloadpacket in INDEXING):
            continue
        if tensor.is_cpu and (tensor.dim() or parameter.is_written):
            raise RuntimeError(f"Expected all tensors to be on the same device: {parameter.name} of {operator}")


class ComputeOnCPU(TorchDispatchMode):
    def __torch_dispatch__(self, operator, types, args=(), kwargs=None):
        kwargs = kwargs or {}
        if FakeTensor in types or torch._guards.active_fake_mode():  # DTensor works out shapes with these
            return operator(*args, **kwargs)
        if any(kind not in (Tensor, torch.nn.Parameter) for kind in types):
            return NotImplemented  # a DTensor comes back with its local tensors
        if not has_kernel(operator):
            return operator(*args, **kwargs)
        arguments = tensor_arguments(operator, args, kwargs)
        gpu = next((tensor.device for _, tensor in arguments if tensor.is_cuda), None)
        device = kwargs.get("device") or gpu or CPU  # of the result
        if not gpu and device.type != "cuda":
            return operator(*args, **kwargs)
        if operator is aten._foreach_copy_.default:
            destinations, sources = ({t.dtype for t in tensors} for tensors in args[:2])
            assert len(destinations) == 1 or len(sources) > 1, "up to PyTorch 2.10 this writes all in the first dtype"
        if gpu and operator.overloadpacket not in COPIES:
            check_devices(operator, arguments)
        originals = {}

        def argument(value):
            if isinstance(value, torch.device):
                return CPU if value.type == "cuda" else value
            if isinstance(value, torch.Generator) and value.device.type == "cuda":
                value.set_offset(value.get_offset() + 4)  # as a kernel does, so that the next one draws other numbers
                return torch.Generator().manual_seed(hash((value.initial_seed(), value.get_offset())))
            if not isinstance(value, Tensor):
                return value
            alias = on_cpu(value) if value.is_cuda else value
            originals[id(alias)] = value
            return alias

        def result(value):
            if id(value) in originals:
                return originals[id(value)]
            if not isinstance(value, Tensor) or device.type != "cuda":
                return value
            copy = torch.empty_like(value, device=device)
            on_cpu(copy).copy_(value)
            return copy

        drain(torch._C._cuda_getCurrentRawStream(torch.cuda.current_device()))
        cpu_args, cpu_kwargs = mapped(argument, args), {name: mapped(argument, kwargs[name]) for name in kwargs}
        results = mapped(result, lstm.OPERATORS.get(operator, operator)(*cpu_args, **cpu_kwargs))
        races.check(operator, args, kwargs, results)
        return results


def run_computing(thread, run=threading.Thread.run):
    with ComputeOnCPU():  # each thread has its own modes
        run(thread)


if __name__ == "__main__":
    # Otherwise PyTorch chooses operators that exist for GPUs only
    torch.backends.cudnn.enabled = False
    torch.backends.cuda.enable_flash_sdp(False)
    torch.backends.cuda.enable_mem_efficient_sdp(False)
    torch.backends.cuda.enable_cudnn_sdp(False)
    ctypes.c_bool.in_dll(ctypes.CDLL(None), "simulated_has_values").value = True
    ComputeOnCPU().__enter__()  # for good: exit handlers compute, too
    threading.Thread.run = run_computing
    # Started by its path, this file would hide the package `kernels`, which transformers imports
    sys.path[:] = [path for path in sys.path if Path(path).resolve() != Path(__file__).resolve().parent]
    del sys.argv[0]
    if sys.argv[0] == "-m":
        del sys.argv[0]
        names = runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
    else:
        sys.path.insert(0, str(Path(sys.argv[0]).resolve().parent))
        names = runpy.run_path(sys.argv[0], run_name="__main__")
