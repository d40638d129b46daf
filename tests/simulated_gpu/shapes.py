"""Runs operators that need one of NVIDIA's libraries for their shapes only. That suffices to count memory."""

import torch
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_map

NEED_A_LIBRARY = (
    "convolution", "mm", "addmm", "bmm", "baddbmm", "topk", "cumsum", "_fft", "embedding_dense", "_scaled_dot_product",
)  # fmt: skip


class WithoutLibraries(TorchDispatchMode):
    """The simulator lacks cuBLAS, cuFFT and cuDNN, so the meta device supplies the shapes of their results."""

    def __torch_dispatch__(self, operator, types, args=(), kwargs=None):
        if operator.__name__.startswith(NEED_A_LIBRARY) and args[0].is_cuda:
            torch.zeros((), device="cuda")  # counts as the library's launch
            return blank(operator(*blank(args, "meta"), **blank(kwargs or {}, "meta")), "cuda")
        if operator is torch.ops.aten.index.Tensor and getattr(args[1][0], "dtype", None) is torch.bool:
            return args[0].flatten(0, args[1][0].dim() - 1).clone()  # the mask has no values, so it selects all
        return operator(*args, **(kwargs or {}))


def blank(values, device):
    return tree_map(lambda value: torch.empty_like(value, device=device) if torch.is_tensor(value) else value, values)
