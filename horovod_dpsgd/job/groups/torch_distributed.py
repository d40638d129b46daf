"""The learners of a job that torchrun, accelerate or Slurm has started, or of a process group that the script has made.

Collective operations use a process group of gloo's, whatever the script's own uses. Small messages lie in the key-value
store through which process groups are made.

PyTorch's default process group is the script's: where there is one, libraries such as torchmetrics wait for all ranks.
"""

from __future__ import annotations

import logging
import os
import pickle
import socket
import time
import uuid
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from itertools import count
from typing import Any, NoReturn

import torch
from torch import Tensor, distributed

from horovod_dpsgd.job.groups.group import Done, Group, Mailbox, packed
from horovod_dpsgd.job.waiting import UNEQUAL, wait_until
from horovod_dpsgd.pytorch import process_groups

log = logging.getLogger(__name__)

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
    """Learners that meet in a store, under keys that nobody has used before. Making one is collective.

    messages: gloo's connections, or NCCL's. notices: the part of the store that all groups of the job share.
    numbers: for the names of mailboxes and groups, and for tags. All members must take them in the same order.
    """

    def __init__(
        self,
        store: distributed.Store,
        rank: int,
        size: int,
        device: torch.device = Group.device,
        notices: distributed.Store | None = None,
    ) -> None:
        self.rank, self.size, self.device = rank, size, device
        self.messages = process_groups.backend(distributed.PrefixStore("addresses", store), rank, size, device)
        self.numbers = count()
        self._store, self._notices = store, notices or store
        self._default = distributed.group.WORLD
        self.name = f"torch.distributed {torch.__version__}"
        self.host = socket.gethostname()
        self.node = self.host, os.environ.get("GROUP_RANK")  # torchrun's number of the host

    def all_reduce(self, out: Tensor, own: Tensor | None = None, largest: bool = False) -> Done:
        if own is not None:
            out.copy_(own)
        operation = distributed.ReduceOp.MAX if largest else distributed.ReduceOp.SUM
        real = torch.view_as_real(out) if out.is_complex() else out
        return partial(self.completed, self.messages.allreduce(real, operation))

    def broadcast(self, tensor: Tensor, root: int) -> Done:
        as_bytes = tensor.view(-1).view(torch.uint8)  # gloo knows only some types
        return partial(self.completed, self.messages.broadcast(as_bytes, root))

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
        if self._notices.check([ENDED]):
            return RuntimeError(self._notices.get(ENDED).decode())
        return RuntimeError(f"another learner has ended, or cannot be reached any more: {error}")

    def duplicate(self, device: torch.device | None = None) -> TorchGroup:
        if device is not None and device.type == "cuda" and can_use_nccl(self, device):
            return self.among(range(self.size), device)
        return self.among(range(self.size))

    def among(self, ranks: Sequence[int], device: torch.device = Group.device) -> TorchGroup:
        """Return a group of this learner and some others, in this order. Collective: each names its own group."""
        store = distributed.PrefixStore(f"group {next(self.numbers)} of {ranks[0]}", self._store)
        return TorchGroup(store, ranks.index(self.rank), len(ranks), device, self._notices)

    def mailbox(self) -> StoreMailbox:
        return StoreMailbox(distributed.PrefixStore(f"mailbox {next(self.numbers)}", self._store), self.rank)

    def make_default(self) -> None:
        if not distributed.is_initialized():
            has_nccl = torch.cuda.is_available() and distributed.is_nccl_available()
            made = self._store.add(f"default groups of {self.rank}", 1)
            store = distributed.PrefixStore(f"default group {made}", self._store)
            backend = "cpu:gloo,cuda:nccl" if has_nccl else "gloo"
            distributed.init_process_group(backend, store=store, rank=self.rank, world_size=self.size)

    def free(self) -> None:
        del self.messages  # connections close with their last reference

    def abort(self, reason: str) -> NoReturn:
        self._note_end(reason)
        os._exit(1)  # the launcher ends the others. `sys.exit` would wait for them in handlers

    def leave(self) -> None:
        self._note_end(f"learner {self.rank} has ended its script. {UNEQUAL}")

    def _note_end(self, reason: str) -> None:
        with suppress(RuntimeError):  # where learner 0 has the store, and has ended before: nobody waits any more
            self._notices.set(ENDED, reason)

    @property
    def has_ended(self) -> bool:
        return self._default is not None and distributed.group.WORLD is not self._default

    @property
    def is_replaced(self) -> bool:
        return self.has_ended and distributed.is_initialized()


def can_use_nccl(group: Group, device: torch.device | None) -> bool:
    """Return whether each learner has a GPU of its own, which NCCL needs. Collective. device: this learner's, if any.

    Numbers of GPUs do not tell: a launcher may show each process a single one.
    """
    has_gpu = device is not None and distributed.is_nccl_available()
    gpu = (group.node, str(torch.cuda.get_device_properties(device).uuid)) if has_gpu else None
    gpus = group.gather(packed(gpu), lambda done: wait_until(done, lambda: "the others name no GPUs", ARRIVAL_SECONDS))
    return None not in gpus and len(set(gpus)) == group.size


def everyone() -> TorchGroup:
    """Return the learners of the script's process group, or else those that the launcher's environment names.

    Raises StallError if some do not come.
    """
    if distributed.is_initialized():
        store, rank, size = process_groups.default_store(), distributed.get_rank(), distributed.get_world_size()
    else:
        store, rank, size = next(distributed.rendezvous("env://"))
    group = TorchGroup(_meet(distributed.PrefixStore("horovod_dpsgd", store), rank, size), rank, size)
    if not distributed.is_initialized():
        process_groups.on_missing_default(partial(_make_missing_default, group))
    process_groups.forget_addresses()
    return group


def _make_missing_default(group: TorchGroup) -> None:
    """Serve scripts that use the default process group without making it, as released versions allowed."""
    if group.rank == 0:
        log.warning("the script uses torch.distributed without init_process_group(): all ranks make the group now")
    group.make_default()


def _meet(store: distributed.Store, rank: int, size: int) -> distributed.Store:
    """Wait for all learners, as gloo says nothing while it waits. Returns a part of the store that is unused.

    torchrun's store keeps the keys of workers that it has restarted, and its count of restarts can differ between
    hosts. So each learner asks under a random name, and learner 0 answers with its own, which becomes the prefix.
    """
    name = uuid.uuid4().hex
    store.set(f"name of {rank}", name)
    missing = set(range(1, size)) if rank == 0 else {0}

    def describe() -> str:
        return f"learner {rank} waits for learner {', '.join(map(str, sorted(missing)))} to call horovod_dpsgd"

    def answer() -> bool:
        for other in list(missing):
            if store.check([f"{name} has reached {other}"]):
                missing.remove(other)
            elif store.check([f"name of {other}"]):
                store.set(f"answer to {store.get(f'name of {other}').decode()}", name)
        return not missing

    if rank == 0:
        wait_until(answer, describe, ARRIVAL_SECONDS)
        store.set(f"{name} is complete", "")
        return distributed.PrefixStore(name, store)
    wait = partial(wait_until, describe=describe, stall_timeout=ARRIVAL_SECONDS, warn=log.debug)
    wait(lambda: store.check([f"answer to {name}"]))
    prefix = store.get(f"answer to {name}").decode()
    store.set(f"{prefix} has reached {rank}", "")
    wait(lambda: store.check([f"{prefix} is complete"]))
    return distributed.PrefixStore(prefix, store)
