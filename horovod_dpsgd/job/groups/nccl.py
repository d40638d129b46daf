"""The communication backend for tensors on GPUs: one NCCL communicator, with one GPU for each learner."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, cast

import torch
from torch import Tensor, distributed

from horovod_dpsgd.job.groups.group import Done, Group
from horovod_dpsgd.job.groups.torch_distributed import TorchGroup, can_use_nccl
from horovod_dpsgd.pytorch import process_groups

if TYPE_CHECKING:
    from horovod_dpsgd.job.learners import Learners

AHEAD_SECONDS = 5.0  # by which the host may be ahead of its GPU, before it waits and so notices a stall

_open: list[NcclGroup] = []


class NcclGroup(TorchGroup):
    """NCCL pairs operations by their order alone, and runs those of a communicator one after the other."""

    def __init__(self, parent: Group, store: distributed.Store, device: torch.device, peers: int = 0) -> None:
        """Connect the GPUs of a group's learners. Collective.

        Args:
            peers: With how many this learner will swap tensors.
        """
        notices = parent.notices if isinstance(parent, TorchGroup) else None
        super().__init__(store, parent.rank, parent.size, device, notices, peers)
        self._parent = parent
        self._started: Counter[int] = Counter()  # operations, by each learner that takes part in them
        self._last: distributed.Work | None = None
        self._milestone: tuple[float, Done] | None = None  # when the host passed it, and whether the GPU has
        _open.append(self)

    @property
    def on_host(self) -> Group:
        return self._parent

    def all_reduce(self, out: Tensor, own: Tensor | None = None, largest: bool = False) -> Done:
        self._started.update(range(self.size))
        return super().all_reduce(out, own, largest)

    def broadcast(self, tensor: Tensor, root: int) -> Done:
        self._started.update(range(self.size))
        return super().broadcast(tensor, root)

    def all_gather(self, rows: Tensor) -> Done:
        self._started.update(range(self.size))
        as_bytes = rows.view(torch.uint8)
        return self._track(process_groups.all_gather(self.messages, as_bytes.view(-1), as_bytes[self.rank]))

    def swap(self, message: Tensor, inboxes: dict[int, Tensor]) -> Done:
        """Send `message` to all learners in `inboxes`, and receive theirs there, in one kernel."""
        self._started.update(inboxes.keys())
        with torch.cuda.device(self.device):
            return self._track(process_groups.swap(self.messages, message, inboxes))

    def _track(self, work: distributed.Work) -> Done:
        self._last = work
        return super()._track(work)

    def _is_idle(self) -> bool:
        return self._last is None or self.completed(self._last)

    def wait_on_stream(self) -> None:
        """Let the current stream wait for the last operation. The host does not wait."""
        if self._last:
            self._last.wait()

    @contextmanager
    def in_sequence(self, wait: Callable[[Done], None]) -> Iterator[Callable[[Done], None]]:
        """Only the current stream waits for each operation. The host goes on, so that the GPU has work queued."""
        yield lambda _done: self.wait_on_stream()
        self._last = None  # it would keep its tensor alive
        if self._milestone:
            passed_at, has_gpu_passed = self._milestone
            if time.monotonic() < passed_at + AHEAD_SECONDS:
                return
            wait(has_gpu_passed)
        self._milestone = time.monotonic(), torch.cuda.current_stream(self.device).record_event().query

    def is_paired(self, learners: Learners, what: str) -> bool:
        """Return whether each operation that a learner has started has been started by its partners, too. Collective.

        Otherwise a new collective operation would queue behind one that cannot end.
        """
        everyone = learners.gather(self._started, what)
        return all(everyone[k][j] == count for j, started in enumerate(everyone) for k, count in started.items())

    def close(self, learners: Learners) -> None:
        """Like `free`, but learners may have sent weights for a step that never comes. Collective."""
        if self.is_paired(learners, "the end of the exchange"):
            learners.wait_until(self._is_idle, "the end of the exchange")
            learners.barrier("the end of the exchange")  # in older releases of PyTorch a shutdown aborts
            self.free()
        else:
            self.end("abort")

    def free(self) -> None:
        self.end("shutdown")  # unlike an abort it lets partners receive all that was sent

    def end(self, how: str) -> None:
        """End the communicator by "shutdown" or "abort"."""
        _open.remove(self)
        process_groups.end(self.messages, how)
        super().free()


def takes_nccl(group: Group, device: torch.device) -> bool:
    """Return whether NCCL carries this group's tensors on `device`. Collective."""
    return isinstance(group, TorchGroup) and device.type == "cuda" and can_use_nccl(group, device)


def duplicate_for(group: Group, device: torch.device, otherwise: Group | None = None) -> Group:
    """Return a duplicate of a group that takes tensors on `device`, or else one for host memory. Collective.

    Args:
        otherwise: The group to use for host memory, instead of a new one.
    """
    if takes_nccl(group, device):
        return NcclGroup(group, cast(TorchGroup, group).new_store(0), device)
    return otherwise or group.duplicate()


def borrow(learners: Learners, what: str) -> Group | None:
    """Return an open NCCL group of these learners that can take collective operations now, or None. Collective.

    Another communicator would take some 500 MB on each GPU.
    """
    groups = (group for group in _open if group.on_host is learners.group)
    return next((group for group in groups if group.is_paired(learners, what)), None)
