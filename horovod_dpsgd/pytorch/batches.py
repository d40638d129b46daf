"""Count, split and move the samples of a batch, whichever containers hold them."""

import copy
from collections import UserDict
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, TypeAlias

import numpy as np
from torch import Tensor

from horovod_dpsgd.errors import DataError

Batch: TypeAlias = Any
"""A tuple or a dictionary of fields, such as inputs and labels. Dictionaries and named tuples may be nested in it.

A field that is a tensor, an array or a list has the samples along its first dimension. Any other field, such as a
number or a string, describes the whole batch.
"""


def count_samples(batch: Batch) -> int:
    """Return the number of samples in a batch: the length of its first tensor, or else of its first array or list."""
    if batch is None or (isinstance(batch, Mapping | tuple | list) and not batch):
        return 0
    fields = [field for field in _fields(batch) if _has_samples(field)]
    if not fields:
        raise DataError(f"a batch must be a tuple or a dictionary with a tensor or a list, but is {batch!r:.80}")
    tensors = [field for field in fields if isinstance(field, Tensor)]
    return len((tensors or fields)[0])


def split(batch: Batch, parts: int) -> list[Batch]:
    """Split a batch into at most this many parts, as `Tensor.chunk` does: the last one may have fewer samples."""
    samples = count_samples(batch)
    size = -(-samples // parts)
    if size == samples:
        return [batch]
    return [_rows(batch, start, start + size, samples) for start in range(0, samples, size)]


def loss_divisors(parts: Sequence[Batch]) -> list[float]:
    """Return what to divide the mean loss of each part by, so that their sum is the mean over all samples."""
    sizes = [count_samples(part) for part in parts]
    total = sum(sizes)
    return [total / size for size in sizes]


def to_device(batch: Batch, device: str) -> Batch:
    """Copy a batch's tensors to "cpu" or "cuda". From pinned memory, the copy overlaps with the GPU's computation."""

    def moved(value: Any) -> Any:
        if hasattr(value, "to") and not isinstance(value, Mapping):  # also a PackedSequence, which moves only a part
            return value.to(device, non_blocking=True)
        if isinstance(value, Mapping | tuple | list):
            return _mapped(value, moved)
        return value

    return moved(tuple(batch) if isinstance(batch, list) else batch)


def _rows(batch: Batch, start: int, stop: int, samples: int) -> Batch:
    """Return the samples from `start` to `stop` of a batch that has this many `samples`."""

    def cut(field: Any) -> Any:
        if isinstance(field, UserDict):  # a copy of a BatchEncoding would keep the offsets and words of all samples
            return type(field)({key: cut(value) for key, value in field.items()})
        if _is_group(field) or (field is batch and isinstance(field, tuple | list)):
            return _mapped(field, cut)
        if not _has_samples(field):
            return field
        rows, rest = divmod(len(field), samples)  # a flattened tensor has several rows for each sample
        if rest or not rows or (rows > 1 and not isinstance(field, Tensor)):
            raise DataError(
                f"a batch of {samples} samples cannot be split for gradient accumulation, because one of its fields "
                f"has the length {len(field)}: give each field one entry per sample, or override Task.micro_batches"
            )
        return field[start * rows : stop * rows]

    return cut(batch)


def _fields(batch: Batch) -> Iterator[Any]:
    """Yield the fields of a batch, and those of the groups in it. A single tensor is its own field."""
    if not isinstance(batch, Mapping | tuple | list):
        yield batch
        return
    for field in batch.values() if isinstance(batch, Mapping) else batch:
        if _is_group(field):
            yield from _fields(field)
        else:
            yield field


def _is_group(field: Any) -> bool:
    """Return whether a field consists of named fields. A plain tuple inside a batch is a list of samples instead."""
    return isinstance(field, Mapping) or _is_named_tuple(field)


def _is_named_tuple(value: Any) -> bool:
    return isinstance(value, tuple) and hasattr(value, "_fields")


def _has_samples(field: Any) -> bool:
    if isinstance(field, Tensor | np.ndarray):
        return field.ndim > 0
    return isinstance(field, tuple | list)


def _mapped(container: Any, function: Callable[[Any], Any]) -> Any:
    """Return a container of the same kind, with the function applied to each of its values."""
    if isinstance(container, Mapping):
        mapped = copy.copy(container) if isinstance(container, dict | UserDict) else {}
        for key, value in container.items():
            mapped[key] = function(value)
        return mapped
    values = [function(value) for value in container]
    if _is_named_tuple(container):
        return type(container)(*values)
    return tuple(values) if isinstance(container, tuple) else values
