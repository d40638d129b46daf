"""Count, split and move the samples of a batch, whichever containers hold them."""

import copy
from collections import UserDict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from typing import Any

import numpy as np
from torch import Tensor

from horovod_dpsgd.errors import DataError

type Batch = Any
"""A tuple or a dictionary of fields, such as inputs and labels. Dictionaries and named tuples may be nested in it.

A field that is a tensor, an array or a list has the samples along its first dimension. Any other field, such as a
number or a string, describes the whole batch. Fields may differ in length, and may be empty.
"""


def collected(batch: Batch) -> Batch:
    """Return the batch, as a tuple if it can only be iterated over, like a generator of tensors."""
    if isinstance(batch, Iterable) and not isinstance(batch, Mapping | tuple | list | Tensor | np.ndarray):
        return tuple(batch)
    return batch


def is_missing(batch: Batch) -> bool:
    """Return whether a batch has no fields at all."""
    return batch is None or (isinstance(batch, Mapping | tuple | list) and not batch)


def count_samples(batch: Batch) -> int:
    """Return the length of a batch's first tensor, or else of its first array or list. Empty ones are skipped."""
    if is_missing(batch):
        return 0
    fields = _sample_fields(batch)
    if not fields:
        if isinstance(batch, Mapping | tuple | list):
            return 1  # only the task knows what its objects hold
        raise DataError(f"a batch must be a tuple or a dictionary, but is {batch!r:.80}")
    tensors = [field for field in fields if isinstance(field, Tensor)]
    return next(filter(None, map(len, tensors + fields)), 0)


def has_common_samples(batch: Batch) -> bool:
    """Return whether every field has an entry for each sample. A flattened tensor may have several rows for each."""
    samples = count_samples(batch)
    for field in _sample_fields(batch):
        is_flattened = isinstance(field, Tensor) and 0 < samples < len(field) and len(field) % samples == 0
        if len(field) != samples and not is_flattened:
            return False
    return True


def split(batch: Batch, parts: int) -> list[Batch]:
    """Split each field of a batch as `Tensor.chunk` does, into at most this many parts. The last may be smaller."""
    if parts == 1:
        return [batch]
    samples = count_samples(batch) if has_common_samples(batch) else None

    def size(field: Any) -> int:
        units = samples or len(field)  # the rows of one sample stay together
        return -(-units // parts) * (len(field) // units)

    counts = {-(-len(field) // size(field)) for field in _sample_fields(batch) if len(field)}
    if len(counts) > 1:  # a short field would be empty in some parts, where its mean is NaN
        return split(batch, min(counts))
    if counts <= {1}:
        return [batch]

    def part(index: int, field: Any) -> Any:
        if isinstance(field, UserDict):  # a copy of a BatchEncoding would keep the offsets and words of all samples
            return type(field)({key: part(index, value) for key, value in field.items()})
        if _is_group(field) or (field is batch and isinstance(field, tuple | list)):
            return _mapped(field, partial(part, index))
        if _has_samples(field) and len(field):
            return field[index * size(field) : (index + 1) * size(field)]
        acts_as_tensor = callable(getattr(field, "chunk", None))
        if acts_as_tensor and not isinstance(field, Tensor):
            return field.chunk(parts)[index]
        return field

    return [part(index, batch) for index in range(counts.pop())]


def are_proportional(parts: Sequence[Batch]) -> bool:
    """Return whether `split` has divided all fields of a batch in the same proportions."""
    for part in parts[1:]:
        for first, field in zip(_sample_fields(parts[0]), _sample_fields(part), strict=True):
            if len(field) * count_samples(parts[0]) != len(first) * count_samples(part):
                return False
    return True


def loss_divisors(parts: Sequence[Batch]) -> list[float]:
    """Return what to divide the mean loss of each part by, so that their sum is the mean over all samples."""
    if len(parts) == 1:  # it may be empty
        return [1]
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


def cloned(batch: Batch) -> Batch:
    """Return a batch with copies of this one's tensors and containers."""
    if isinstance(batch, Tensor):
        return batch.clone()
    if isinstance(batch, Mapping | tuple | list):
        return _mapped(batch, cloned)
    return batch


def _sample_fields(batch: Batch) -> list[Any]:
    return [field for field in _fields(batch) if _has_samples(field)]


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
