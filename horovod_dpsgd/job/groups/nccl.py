"""A group whose tensors are on GPUs, one for each learner: one communicator of NCCL's."""

from __future__ import annotations

from collections import Counter
from functools import partial
from typing import TYPE_CHECKING, cast

import torch
from torch import Tensor

from horovod_dpsgd.job.groups.group import Done, Group
from horovod_dpsgd.job.groups.torch_distributed import TorchGroup, can_use_nccl
from horovod_dpsgd.pytorch import process_groups

if TYPE_CHECKING:
    from horovod_dpsgd.job.learners import Learners


class NcclGroup(TorchGroup):
    """NCCL pairs operations by their order alone, and runs those of a communicator one after the other."""

    def __init__(self, parent: TorchGroup, device: torch.device, peers: int = 0) -> None:
        """Connect the GPUs of a group's learners. Collective. peers: with how many this learner will swap tensors."""
        super().__init__(parent.new_store(0), parent.rank, parent.size, device, parent.notices, peers)
        self._parent = parent
        self._started: Counter[int] = Counter()  # operations, by each learner that takes part in them
        self._last: Done = lambda: True
        parent.on_gpus.append(self)

    @property
    def on_host(self) -> Group:
        return self._parent

    def all_reduce(self, out: Tensor, own: Tensor | None = None, largest: bool = False) -> Done:
        self._started.update(range(self.size))
        self._last = super().all_reduce(out, own, largest)
        return self._last

    def swap(self, message: Tensor, inboxes: dict[int, Tensor]) -> Done:
        """Send `message` to all learners in `inboxes`, and receive theirs there, in one kernel."""
        self._started.update(inboxes.keys())
        with torch.cuda.device(self.device):
            self._last = partial(self.completed, process_groups.swap(self.messages, message, inboxes))
        return self._last

    def is_paired(self, learners: Learners, what: str) -> bool:
        """Return whether each operation that a learner has started has been started by its partners, too. Collective.

        Otherwise a new collective operation would queue behind one that cannot end.
        """
        everyone = learners.gather(self._started, what)
        return all(everyone[k][j] == count for j, started in enumerate(everyone) for k, count in started.items())

    def close(self, learners: Learners) -> None:
        """Like `free`, but learners may have sent weights for a step that never comes. Collective."""
        if self.is_paired(learners, "the end of the exchange"):
            learners.wait_until(self._last, "the end of the exchange")
            learners.barrier("the end of the exchange")  # in older releases of PyTorch a shutdown aborts
            self.free()
        else:
            self._end("abort")

    def free(self) -> None:
        self._end("shutdown")  # unlike an abort it lets partners receive all that was sent

    def _end(self, how: str) -> None:
        self._parent.on_gpus.remove(self)
        process_groups.end(self.messages, how)
        super().free()


def takes_nccl(group: Group, device: torch.device) -> bool:
    """Return whether NCCL carries this group's tensors on `device`. Collective."""
    return isinstance(group, TorchGroup) and device.type == "cuda" and can_use_nccl(group, device)


def duplicate_for(group: Group, device: torch.device, otherwise: Group | None = None) -> Group:
    """Return a duplicate of a group that takes tensors on `device`, or else one for host memory. Collective.

    otherwise: the group to use for host memory, instead of a new one.
    """
    return NcclGroup(cast(TorchGroup, group), device) if takes_nccl(group, device) else otherwise or group.duplicate()


def borrow(learners: Learners, what: str) -> Group | None:
    """Return an open NCCL group of these learners that can take collective operations now, or None. Collective.

    Another communicator would take some 500 MB on each GPU.
    """
    groups = cast("list[NcclGroup]", learners.group.on_gpus if isinstance(learners.group, TorchGroup) else [])
    return next((group for group in groups if group.is_paired(learners, what)), None)
