"""Copy a model's parameters into one flat buffer, and back.

The parameters keep their memory. The flat buffer holds copies of all of them in one tensor: to send them, to let other
learners read them, or to compute with a model's weights as one vector.
"""

import ctypes
import functools
import zlib
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from itertools import accumulate, compress

import torch
from torch import Tensor, nn

ALIGNMENT = 64  # bytes: a cache line, and enough for every vector unit
MIN_SCRATCH = 2**20  # elements: more launches would save no memory to speak of
RUNNING_STATISTICS = ("running_mean", "running_var")  # names of buffers

# torch.equal compares one number at a time, which takes longer than the mixing of the same weights
memcmp = ctypes.CDLL(None).memcmp
memcmp.argtypes = ctypes.c_void_p, ctypes.c_void_p, ctypes.c_size_t


class FlatParameters:
    """The layout of a model's trainable parameters in a flat buffer.

    Tied parameters appear once, frozen ones not at all. A parameter keeps its strides (channels-last, transposed).
    Raises ValueError if there are no parameters, if any is complex or integer, and if they are on several devices.

    Args:
        these: The parameters to include, by default the model's trainable ones. They need not be the model's.

    Attributes:
        numel: Elements of the flat buffer. Each parameter is padded to whole cache lines, with zeros.
        dtype: The type of the flat buffer. It can hold every parameter exactly: float32 if some are float32 and others
            bfloat16.
        strides: The strides of each parameter in the flat buffer. Dimensions of size 1 have stride 1, so equal orders
            compare equal.
    """

    def __init__(self, model: nn.Module, these: Iterable[Tensor] | None = None) -> None:
        self.parameters = list((p for p in model.parameters() if p.requires_grad) if these is None else these)
        if not self.parameters:
            raise ValueError("there are no trainable parameters")
        names = {id(p): name for name, p in model.named_parameters()}
        self.names = [names.get(id(p), f"{i} (not of the model)") for i, p in enumerate(self.parameters)]
        self.device = self.parameters[0].device
        for name, p in self.named().items():
            if not p.is_floating_point() or p.device != self.device:
                raise ValueError(
                    f"parameter {name} is {p.dtype} on {p.device}: all must be floating-point numbers, and on one "
                    f"device (the first is on {self.device})"
                )
        self.dtype = functools.reduce(torch.promote_types, {p.dtype for p in self.parameters})
        aligned = ALIGNMENT // self.dtype.itemsize
        sizes = (-(-p.numel() // aligned) * aligned for p in self.parameters)
        *self.offsets, self.numel = accumulate(sizes, initial=0)
        # Dense, also for a parameter with gaps. Views need all strides, since PyTorch infers memory formats from them
        dense = [torch.empty_like(p, device="meta") for p in self.parameters]
        self._view_strides = [t.stride() for t in dense]
        self.strides = [tuple(t.stride(i) if size > 1 else 1 for i, size in enumerate(t.shape)) for t in dense]

    def named(self) -> dict[str, Tensor]:
        return dict(zip(self.names, self.parameters, strict=True))

    @property
    def nbytes(self) -> int:
        return self.numel * self.dtype.itemsize

    def views(self, flat: Tensor) -> list[Tensor]:
        """Return a view of `flat` [numel] for each parameter, with its shape and strides."""
        return [
            flat.as_strided(p.shape, strides, flat.storage_offset() + offset)
            for p, strides, offset in zip(self.parameters, self._view_strides, self.offsets, strict=True)
        ]

    def zeros(self) -> Tensor:
        """Return a new flat buffer [numel] on the parameters' device."""
        return torch.zeros(self.numel, dtype=self.dtype, device=self.device)

    def gather(self, tensors: list[Tensor] | None = None, out: Tensor | None = None) -> Tensor:
        """Copy the parameters to a flat buffer [numel], and return it.

        Args:
            tensors: Copy these instead, one for each parameter (gradients, for instance).
            out: The buffer to use, of any floating-point dtype. Its padding is not written.
        """
        flat = self.zeros() if out is None else out
        with torch.no_grad():
            torch._foreach_copy_(self.views(flat), tensors or self.parameters)
        return flat

    def equal(self, flat: Tensor) -> bool:
        """Return whether `flat` [numel] holds the parameters, rounded to its dtype."""
        places = zip(self.parameters, self._view_strides, self.offsets, strict=True)
        return all(_equal(p, flat, strides, offset) for p, strides, offset in places)

    def scatter(self, flat: Tensor) -> None:
        """Copy `flat` [numel] to the parameters, in place."""
        with torch.no_grad():
            copy_by_dtype(self.parameters, self.views(flat))

    def point_to(self, views: list[Tensor]) -> None:
        """Make the parameters use the memory of `views`, without copying."""
        for p, view in zip(self.parameters, views, strict=True):
            p.data = view

    @contextmanager
    def holding(self, flat: Tensor) -> Iterator[None]:
        """Inside the block the parameters are views of `flat` [numel]; afterwards they have their old memory."""
        before = [p.data for p in self.parameters]
        self.point_to(self.views(flat))
        try:
            yield
        finally:
            self.point_to(before)


def copy_by_dtype(destinations: list[Tensor], sources: list[Tensor]) -> None:
    """Like `_foreach_copy_`, which launches a kernel for each tensor unless all destinations have one dtype."""
    dtypes = [t.dtype for t in destinations]
    for dtype in set(dtypes):
        chosen = [each is dtype for each in dtypes]
        torch._foreach_copy_(list(compress(destinations, chosen)), list(compress(sources, chosen)))


def _equal(p: Tensor, flat: Tensor, strides: tuple[int, ...], offset: int) -> bool:
    """Compare a parameter with its place in a flat buffer. Usually that needs no view, which would take longer."""
    if p.dtype != flat.dtype or not (p.is_cpu and flat.is_cpu):
        p = p.detach().to(flat)
    is_plain = type(p) in (Tensor, nn.Parameter) and p.is_cpu
    if is_plain and p.stride() == strides and offset + p.numel() <= flat.numel():
        return bool(memcmp(p.data_ptr(), flat.data_ptr() + offset * flat.itemsize, p.nbytes) == 0)
    return torch.equal(p.detach(), flat.as_strided(p.shape, strides, flat.storage_offset() + offset))


def scratch_elements(nbytes: int, dtype: torch.dtype) -> int:
    """Return the size of a temporary buffer on a GPU: just over a fifth of the `nbytes` of weights."""
    return max(MIN_SCRATCH, nbytes // 5 // dtype.itemsize + ALIGNMENT)


def running_statistics(model: nn.Module) -> list[Tensor]:
    """Return the running means and variances of BatchNorm and similar layers, which are averaged like the weights.

    Other buffers are not: the mean of several unit vectors (spectral norm) or masks (pruning) is not one itself.
    """
    named = (buffer for module in model.modules() for buffer in module.named_buffers(recurse=False))
    return [b for name, b in named if name in RUNNING_STATISTICS and b.is_floating_point()]


def checksum(tensors: Iterable[Tensor]) -> int:
    """Return a checksum of the values of all tensors. It copies them, as `numpy()` makes a storage unresizable."""
    crc = 0
    for t in tensors:
        host = t.detach().to("cpu", copy=True, memory_format=torch.contiguous_format)
        crc = zlib.crc32(host.view(-1).view(torch.uint8).numpy().data, crc)
    return crc
