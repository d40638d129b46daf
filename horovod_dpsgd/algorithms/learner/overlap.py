"""All-reduce a learner's gradients in buckets while its backward pass still computes, as DDP does for a script.

The training loop does not wrap its model in DDP for that. DDP reorders its buckets after the first step of a process,
so a resumed run would round differently. It also hides the model's attributes from a task, and keeps a second copy of
the gradients.

A parameter that gets no gradient delays the buckets of all earlier layers until the pass has ended. So does
`--compile`, whose gradients arrive all at once.
"""

from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial

import torch
from torch import Tensor, nn

from horovod_dpsgd.algorithms.learner.mean_gradients import gradient_kinds
from horovod_dpsgd.gossip.buckets import grouped
from horovod_dpsgd.job.groups import Done, Group
from horovod_dpsgd.parameters import FlatParameters
from horovod_dpsgd.pytorch import hooks, timeline

BUCKET_BYTES = 25 * 2**20  # DDP's default


class OverlappedMean:
    """Averages the gradients of a backward pass among some GPUs.

    All ranks must start the buckets in the same order, which is the reverse of the parameters'. So a parameter without
    a gradient holds its bucket and the later ones back until the pass has ended.

    Args:
        parameters: In the model's order. All have one dtype, in which their gradients are summed.
        group: The ranks, connected by NCCL.
        wait: Waits for an operation of theirs.
    """

    def __init__(self, parameters: Sequence[Tensor], group: Group, wait: Callable[[Done], None]) -> None:
        self.parameters = parameters
        self._group = group
        self._wait = wait
        backwards = parameters[::-1]
        buckets = grouped(backwards, [p.nbytes for p in backwards], BUCKET_BYTES)
        self._buckets = [FlatParameters(nn.Module(), bucket) for bucket in buckets]

    @contextmanager
    def backward_pass(self) -> Iterator[set[int]]:
        """The block runs one backward pass. Collective.

        Yields:
            A set that afterwards has the ids of the parameters whose gradients are averaged. It lacks those that got
            a further gradient after their bucket had started, as shared weights do under reentrant checkpointing.
        """
        self._waiting = deque((bucket, set(map(id, bucket.parameters))) for bucket in self._buckets)
        self._started: list[tuple[Tensor, Done]] = []
        self._kinds: list[tuple[bool, bool]] = []
        averaged: set[int] = set()
        with ExitStack() as handles:
            for bucket, missing in self._waiting:
                for p in bucket.parameters:
                    handles.enter_context(hooks.after_gradient(p, partial(self._note_gradient, missing, id(p))))
            yield averaged
        while self._waiting:
            self._start_next()
        averaged.update(self._finish())

    def _note_gradient(self, missing: set[int], key: int, _gradient: Tensor) -> None:
        missing.discard(key)
        while self._waiting and not self._waiting[0][1]:
            self._start_next()

    @torch.no_grad()
    def _start_next(self) -> None:
        """Move the next bucket's gradients into one tensor, and start its all-reduce."""
        bucket, _ = self._waiting.popleft()
        self._kinds += gradient_kinds(bucket.parameters, has_own=True)
        flat = bucket.gather([torch.zeros_like(p) if p.grad is None else p.grad.to_dense() for p in bucket.parameters])
        for p in bucket.parameters:
            p.grad = None
        self._started.append((flat, self._group.all_reduce(flat)))

    @torch.no_grad()
    @timeline.section("waiting_for_partners")
    def _finish(self) -> list[int]:
        """Give each parameter its mean gradient, by the rules of `average_gradients`. Return the ids that are done."""
        kinds = torch.tensor(self._kinds, dtype=torch.int32, device="cpu")
        self._wait(self._group.on_host.all_reduce(kinds))
        means = []
        with self._group.in_sequence(self._wait) as finish:
            for bucket, (flat, done) in zip(self._buckets, self._started, strict=True):
                finish(done)
                means += bucket.views(flat.div_(self._group.size))
        self._started = []

        finished = []
        for p, mean, (with_gradient, with_sparse) in zip(self.parameters[::-1], means, kinds.tolist(), strict=True):
            if not with_gradient:
                continue
            if p.grad is None:
                finished.append(id(p))
            else:
                mean += p.grad
            p.grad = mean.to_sparse(1) if with_sparse == with_gradient else mean
        return finished
