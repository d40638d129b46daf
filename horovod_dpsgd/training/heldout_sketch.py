"""Summarize the samples that an evaluation has scored, so that two sets of them can be compared.

Each sample of each numeric field is projected onto a fixed random direction. Unlike a checksum, that tolerates hosts
that round differently. Only the largest projections are kept, so a sketch is small, and depends neither on the order of
the samples nor on how they were sharded.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import numpy as np
import torch
from torch import Tensor

from horovod_dpsgd.job.seeds import generator

KEPT = 256  # projections of a field
ROUNDING = 1e-4  # of a field's largest projection
BLOCK = 2**14  # elements of a sample that are projected at once


@dataclass
class Field:
    """One field of the batches.

    Attributes:
        counts: How many samples have each projection.
        widths: The numbers of elements in a sample. There are several if each batch is padded by itself.
    """

    counts: Counter[float] = field(default_factory=Counter)
    widths: set[int] = field(default_factory=set)

    def update(self, other: Field) -> None:
        largest = sorted((self.counts + other.counts).items())[-KEPT:]
        self.counts = Counter(dict(largest))
        self.widths |= other.widths

    def is_within(self, other: Field) -> bool:
        """Return whether the other has all these samples, as far as it has kept them."""
        own = np.array(list(self.counts))
        others = np.array(list(other.counts))
        if len(others) == KEPT:
            own = own[own >= others.min()]
        distances = np.abs(own[:, None] - others).min(axis=1)
        return bool((distances <= ROUNDING * np.abs(others).max()).all())

    @property
    def sorted_counts(self) -> list[int]:
        return [count for _, count in sorted(self.counts.items())]


@dataclass
class Sketch:
    """The samples of one shard, or of all. `shards` is the number of shards into which the task has divided them."""

    shards: int
    fields: dict[str, Field] = field(default_factory=dict)

    def add(self, batch: Any) -> None:
        added: dict[str, Field] = {}
        for name, values in _numeric_fields(batch, ""):  # a list yields each sample by itself
            rows = values.reshape(len(values), -1)
            part = added.setdefault(name, Field())
            part.counts.update(_projections(rows))
            part.widths.add(rows.shape[1])
        for name, part in added.items():
            self.fields.setdefault(name, Field()).update(part)

    @classmethod
    def merged(cls, shards: Sequence[Sketch]) -> Sketch:
        whole = cls(len(shards))
        for shard in shards:
            for name, part in shard.fields.items():
                whole.fields.setdefault(name, Field()).update(part)
        return whole

    def is_within(self, other: Sketch) -> bool | None:
        """Return whether the other has all these samples, or None if the two have no field to compare.

        The widest field decides. But if that has no sample in common with the other's, the task may have added noise to
        it. Then any other field that agrees is enough.
        """
        pairs = list(self._comparable_fields(other))
        if not pairs:
            return None
        own, others = pairs[0]
        if own.is_within(others):
            return True
        if own.counts.keys() & others.counts.keys():
            return False
        return any(own.is_within(others) and own.sorted_counts == others.sorted_counts for own, others in pairs[1:])

    def _comparable_fields(self, other: Sketch) -> Iterator[tuple[Field, Field]]:
        pairs = [(own, other.fields[name]) for name, own in self.fields.items() if name in other.fields]
        for own, others in sorted(pairs, key=lambda pair: -max(pair[0].widths | pair[1].widths)):
            has_same_padding = self.shards == other.shards or len(own.widths | others.widths) == 1
            if has_same_padding and len(own.counts | others.counts) > 1:
                yield own, others

    def to_json(self) -> dict[str, Any]:
        fields = {name: [list(each.counts.items()), sorted(each.widths)] for name, each in self.fields.items()}
        return {"shards": self.shards, "fields": fields}

    @classmethod
    def from_json(cls, keys: dict[str, Any]) -> Sketch:
        fields = {name: Field(Counter(dict(counts)), set(widths)) for name, (counts, widths) in keys["fields"].items()}
        return cls(keys["shards"], fields)


def overlap(shards: Sequence[Sketch]) -> bool:
    """Return whether shards have more samples in common than duplicates in the data explain."""
    if all(shard == shards[0] for shard in shards):  # a task may give all samples to each rank
        return False
    fields = Sketch.merged(shards).fields
    name = max(fields, key=lambda name: (len(fields[name].counts), max(fields[name].widths)))
    counts = [shard.fields[name].counts for shard in shards if name in shard.fields]
    within = sum(each.total() - len(each) for each in counts)
    between = sum(map(len, counts)) - len(set().union(*counts))
    # One in `len(shards)` duplicates falls into the shard of its original, and DistributedSampler repeats a few samples
    return between >= len(shards) * (1 + 3 * within)


def _numeric_fields(value: Any, name: str) -> Iterator[tuple[str, Tensor]]:
    """Yield the fields of a batch with their names. Texts are left out, since they may be a host's paths."""
    if name and isinstance(value, list) and set(map(type, value)) <= {int, float}:
        value = np.array(value)
    if isinstance(value, np.ndarray) and value.dtype.kind in "biuf":
        value = torch.from_numpy(value.astype(np.float64))
    if isinstance(value, Tensor):
        is_plain = value.layout is torch.strided and not (value.is_complex() or value.is_nested or value.is_quantized)
        if is_plain and value.dim() and value.numel():
            yield name, value.detach()
    elif isinstance(value, Mapping):
        for key, inner in value.items():
            yield from _numeric_fields(inner, f"{name}/{key}")
    elif isinstance(value, list) and name:  # of samples
        for sample in value:
            sample_name = f"{name}[]" if isinstance(sample, list) else name
            for inner_name, inner in _numeric_fields(sample, sample_name):
                yield inner_name, inner.reshape(1, -1)
    elif isinstance(value, tuple | list):
        for index, inner in enumerate(value):
            yield from _numeric_fields(inner, f"{name}/{index}")


def _projections(rows: Tensor) -> list[float]:
    """Draw the direction again for each call, a block at a time: a whole one has twice the bytes of a sample."""
    source = generator("sketch", 0)
    values = torch.zeros(len(rows), dtype=torch.float64, device="cpu")
    for block in rows.split(BLOCK, dim=1):
        direction = torch.rand(block.shape[1], generator=source, dtype=torch.float64, device="cpu") - 0.5
        values += block.cpu().double().nan_to_num(0, 0, 0) @ direction
    return [float(f"{value:.10g}") if math.isfinite(value) else 0.0 for value in values.tolist()]
