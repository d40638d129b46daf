"""The learners of a job that torchrun, accelerate or Slurm has started, or of a process group that the script has made.

Collective operations use a process group of gloo's, whatever the script's own uses. Small messages lie in the key-value
store through which process groups are made.
"""

from __future__ import annotations

import logging
import os
import pickle
import socket
import time
from collections.abc import Sequence
from contextlib import suppress
from datetime import timedelta
from functools import partial
from itertools import count
from typing import Any, NoReturn

import torch
from torch import Tensor, distributed
from torch.distributed.distributed_c10d import _get_default_store

from horovod_dpsgd.job.groups.group import Done, Group, Mailbox
from horovod_dpsgd.job.waiting import wait_until

log = logging.getLogger(__name__)

# Time limits are this library's own: a connection on which gloo has once given up is lost for good
PATIENCE = timedelta(days=14)
ARRIVAL_SECONDS = 1800.0  # the time for all learners to arrive; PyTorch's own limit is the same
LOOK_EVERY = 0.01  # seconds between looks into the store, which other learners ask too
ENDING_SECONDS = 5.0  # in which a launcher ends all learners when one has failed
ENDED = "ended"  # the store's key for who has ended last, and why


class StoreMailbox(Mailbox):
    """Messages in the store, numbered by receiver."""

    def __init__(self, store: distributed.Store, rank: int) -> None:
        self._store, self._rank = store, rank
        self._received = 0
        self._next_look = 0.0

    def send(self, thing: Any, rank: int) -> None:
        number = self._store.add(f"{rank}", 1)
        self._store.set(f"{rank}/{number}", pickle.dumps((self._rank, thing)).hex())

    def receive(self) -> tuple[int, Any] | None:
        key = f"{self._rank}/{self._received + 1}"
        if time.perf_counter() < self._next_look:
            return None
        if not self._store.check([key]):
            self._next_look = time.perf_counter() + LOOK_EVERY
            return None
        message: tuple[int, Any] = pickle.loads(bytes.fromhex(self._store.get(key).decode()))
        self._store.delete_key(key)
        self._received += 1
        return message

    def close(self) -> None:
        """The store goes on serving others."""


class TorchGroup(Group):
    """Learners of PyTorch's default process group: all of them, or some.

    messages: a process group of this library's own. ranks: those that its members have in the default group.
    everyone: the first of all these groups, which has all processes; None in that group itself.
    mailboxes: numbers for the names of mailboxes. Every process must make groups and mailboxes in the same order.
    """

    def __init__(
        self,
        messages: distributed.ProcessGroup,
        ranks: tuple[int, ...],
        store: distributed.Store,
        mailboxes: count[int],
        device: torch.device = Group.device,
        everyone: TorchGroup | None = None,
    ) -> None:
        self.messages, self.ranks, self.device = messages, ranks, device
        self._store, self._mailboxes = store, mailboxes
        self._everyone = everyone or self
        self._default = distributed.group.WORLD
        self.name = f"torch.distributed {torch.__version__}"
        self.rank, self.size = messages.rank(), messages.size()
        self.host = socket.gethostname()
        self.node = self.host, os.environ.get("GROUP_RANK")  # torchrun's number of the host

    def all_reduce(self, out: Tensor, own: Tensor | None = None, largest: bool = False) -> Done:
        if own is not None:
            out.copy_(own)
        operation = distributed.ReduceOp.MAX if largest else distributed.ReduceOp.SUM
        return partial(self.completed, distributed.all_reduce(out, operation, self.messages, async_op=True))

    def broadcast(self, tensor: Tensor, root: int) -> Done:
        return partial(self.completed, distributed.broadcast(tensor, self.ranks[root], self.messages, async_op=True))

    def completed(self, work: distributed.Work) -> bool:
        """Return whether an operation is complete. Raises RuntimeError if a learner that takes part in it has ended."""
        if not work.is_completed():
            return False
        try:
            work.wait()
        except RuntimeError as error:
            raise self.lost(error) from error
        return True

    def lost(self, error: RuntimeError) -> RuntimeError:
        """Return the error to raise when the connection to a learner is lost.

        A launcher ends all learners if one has failed. So wait for that: then only the one that has failed says why.
        """
        time.sleep(ENDING_SECONDS)
        if self._store.check([ENDED]):
            return RuntimeError(self._store.get(ENDED).decode())
        return RuntimeError(f"another learner has ended, or cannot be reached any more: {error}")

    def duplicate(self, device: torch.device | None = None) -> TorchGroup:
        if device is not None and device.type == "cuda" and self._have_own_gpus(device):
            return self.among(self.ranks, device)
        return self.among(self.ranks)

    def among(self, ranks: tuple[int, ...], device: torch.device = Group.device) -> TorchGroup:
        """Return a group of this process and some others.

        Collective, for all processes: each names its own group, since PyTorch wants each group to be made by all.
        """
        wanted: list[tuple[int, ...]] = [()] * self._everyone.size
        distributed.all_gather_object(wanted, ranks, self._everyone.messages)
        backend = "nccl" if device.type == "cuda" else "gloo"
        groups = {members: _new_group(members, backend) for members in sorted(set(wanted))}
        return TorchGroup(groups[ranks], ranks, self._store, self._mailboxes, device, self._everyone)

    def _have_own_gpus(self, device: torch.device) -> bool:
        """Return whether each learner has a GPU of its own, which NCCL needs. Collective."""
        everyone: list[object] = [None] * self.size
        gpu = self.node, str(torch.cuda.get_device_properties(device).uuid)
        distributed.all_gather_object(everyone, gpu, self.messages)
        return distributed.is_nccl_available() and len(set(everyone)) == self.size

    def mailbox(self) -> StoreMailbox:
        name = f"mailbox {next(self._mailboxes)} of {self.ranks[0]}"
        return StoreMailbox(distributed.PrefixStore(name, self._store), self.rank)

    def free(self) -> None:
        distributed.destroy_process_group(self.messages)

    def abort(self, reason: str) -> NoReturn:
        self._store.set(ENDED, reason)
        os._exit(1)  # the launcher ends the others. `sys.exit` would wait for them in handlers

    def leave(self) -> None:
        if not self.has_ended:
            with suppress(RuntimeError):  # where learner 0 has the store, and has ended before: nobody waits any more
                self._store.set(ENDED, f"learner {self.rank} has ended its script")

    @property
    def has_ended(self) -> bool:
        return distributed.group.WORLD is not self._default

    @property
    def is_replaced(self) -> bool:
        return self.has_ended and distributed.is_initialized()


def _new_group(ranks: Sequence[int], backend: str) -> distributed.ProcessGroup:
    made: distributed.ProcessGroup = distributed.new_group(list(ranks), PATIENCE, backend)
    return made


def everyone() -> TorchGroup:
    """Return the learners of the default process group. Make one as the launcher's environment says, if there is none.

    Raises StallError if some do not come.
    """
    if not distributed.is_initialized():
        has_nccl = torch.cuda.is_available() and distributed.is_nccl_available()
        distributed.init_process_group("cpu:gloo,cuda:nccl" if has_nccl else "gloo")
    store = distributed.PrefixStore("horovod_dpsgd", _get_default_store())
    rank, size = distributed.get_rank(), distributed.get_world_size()
    _wait_for_all(store, rank, size)
    return TorchGroup(_new_group(range(size), "gloo"), tuple(range(size)), store, count())


def _wait_for_all(store: distributed.Store, rank: int, size: int) -> None:
    """Wait for all learners here, because making a process group says nothing while it waits."""
    store.set(f"here {rank}", "")

    def missing() -> list[int]:
        return [other for other in range(size) if not store.check([f"here {other}"])]

    def describe() -> str:
        return f"learner {rank} waits for learner {', '.join(map(str, missing()))} to call horovod_dpsgd"

    everyone = [f"here {other}" for other in range(size)]
    wait_until(lambda: store.check(everyone), describe, ARRIVAL_SECONDS, warn=log.warning if rank == 0 else log.debug)
