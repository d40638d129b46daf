"""Keep what a framework's hooks change while the model holds the mean: pruning, a reset layer, a counter.

`averaged()` undoes such changes. That suits a block that the user has written, but hooks do not know that they run in
one, and under DistributedDataParallel their changes last.
"""

from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager

import torch
from torch import Tensor, nn

from horovod_dpsgd.algorithms.moving import fingerprint
from horovod_dpsgd.parameters import checksum
from horovod_dpsgd.script import schedule_free
from horovod_dpsgd.script.optimizer import DecentralizedOptimizer


@contextmanager
def kept(averaged: AbstractContextManager[None], optimizers: Sequence[DecentralizedOptimizer]) -> Iterator[None]:
    """Enter `averaged`. Afterwards only the tensors that the block has not changed get their old values back."""
    models = nn.ModuleList(optimizer.algorithm.model for optimizer in optimizers)
    with averaged:
        before = {t: _summary(t) for t in {*models.parameters(), *models.buffers(), *held_by(optimizers)}}
        yield
        # A hook that calls train() of a schedule-free optimizer moves all weights, which `averaged` repeats on exit
        moved = set(held_by([each for each in optimizers if schedule_free.is_training(each.optimizer)]))
        changed = [(t, t.detach().clone()) for t in before.keys() - moved if _summary(t) != before[t]]
        buffers = [(module, dict(module._buffers)) for module in models.modules()]
    for optimizer in optimizers:
        optimizer.participant.frozen_base.changed.clear()
    for module, named in buffers:
        module._buffers.clear()
        module._buffers.update(named)
    for t, value in changed:
        t.data = t.data.copy_(value) if _form(t) == _form(value) else value


def held_by(optimizers: Sequence[DecentralizedOptimizer]) -> list[Tensor]:
    return [p for optimizer in optimizers for p in optimizer.algorithm.held_parameters()]


def _form(t: Tensor) -> tuple[object, ...]:
    return t.shape, t.dtype, t.device


def _summary(t: Tensor) -> tuple[object, ...]:
    """Return something that changes with the tensor. A frozen base may be large, and gets the quicker, weaker check."""
    if type(t.data) is not Tensor or t.layout != torch.strided or t.is_meta or t.is_quantized:
        return _form(t)
    return _form(t), fingerprint(t) if isinstance(t, nn.Parameter) and not t.requires_grad else checksum([t])
