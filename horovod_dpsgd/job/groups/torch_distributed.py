"""The communication backend for jobs of torchrun, accelerate or Slurm, and for a script's own process group.

Collective operations use a process group of gloo's, whatever the script's own uses. Small messages use the key-value
store through which process groups are made.

PyTorch's default process group is the script's. A script that makes none gets one when it needs it (`default_group`).
"""

from __future__ import annotations

import logging
import os
import pickle
import socket
import threading
import time
import uuid
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from datetime import timedelta
from functools import partial
from itertools import count
from typing import Any, NoReturn

import torch
from torch import Tensor, distributed

from horovod_dpsgd.job.groups.group import Done, Group, Mailbox, packed
from horovod_dpsgd.job.waiting import UNEQUAL, wait_until
from horovod_dpsgd.pytorch import default_group, process_groups
from horovod_dpsgd.pytorch.devices import gpu_name
from horovod_dpsgd.system import network

log = logging.getLogger(__name__)

RENDEZVOUS_TIMEOUT = 1800.0  # the time for all learners to arrive; PyTorch's own limit is the same
POLL_INTERVAL = 0.01  # seconds between polls of the store, which all learners share
PAUSE_PER_POLL = 4  # times its duration. A poll of a distant store may outlast the wait in which it is made
SWAP_SECONDS = 2.0  # for which a thread looks for a partner's message. A later one is fetched when it is needed
ENDING_SECONDS = 5.0  # in which a launcher ends all learners when one has failed
MAX_ANNOUNCEMENTS = 4  # that the store keeps of each learner
ANNOUNCED = 2**32  # what an announcement adds to the count of messages, so that one read shows both kinds
ENDED = "ended"  # the store's key for who has ended last, and why


class StoreMailbox(Mailbox):
    """Messages in the store, numbered by receiver. Announcements are written once, under the sender's rank."""

    def __init__(self, store: distributed.Store, rank: int, size: int) -> None:
        self._store = store
        self.port = process_groups.port_of(store)
        self._rank = rank
        self._received = self._count = 0
        self._next_poll = 0.0
        self._next_aside = 0.0  # the same for a learner that waits for something else
        self._polling = threading.Lock()
        self._announced: deque[tuple[int, Any]] = deque(maxlen=MAX_ANNOUNCEMENTS)  # with their numbers
        self._last_of = dict.fromkeys(range(size), 0)  # the number of the last announcement received, by sender
        self._news: deque[tuple[int, Any]] = deque()
        self._swapping: threading.Thread | None = None
        self._is_swap_over = threading.Event()
        store.set(f"from {rank}", pickle.dumps([]).hex())

    def announce(self, thing: Any, ranks: Iterable[int]) -> None:
        self._last_of[self._rank] += 1
        self._announced.append((self._last_of[self._rank], thing))
        self._use_store(lambda: self._publish(f"from {self._rank}", self._announced, ANNOUNCED))

    def send(self, thing: Any, rank: int) -> None:
        self._use_store(lambda: self._publish(f"{rank}/{self._store.add(f'{rank}', 1)}", (self._rank, thing), 1))

    def swap(self, messages: Sequence[tuple[Any, int]]) -> None:
        """A thread does it, since that takes eight round trips to the store."""
        self._end_swap()
        self._is_swap_over.clear()
        self._swapping = threading.Thread(target=self._swap, args=[messages, self._received], name="horovod_dpsgd-swap")
        self._swapping.start()

    def _swap(self, messages: Sequence[tuple[Any, int]], received: int) -> None:
        super().swap(messages)
        end = time.perf_counter() + SWAP_SECONDS
        while self._received == received and not self.is_lost and time.perf_counter() < end:
            if self._is_swap_over.wait(POLL_INTERVAL):
                return
            self.fetch()

    def _end_swap(self) -> None:
        if self._swapping:
            self._is_swap_over.set()
            self._swapping.join()

    def close(self) -> None:
        self._end_swap()

    def receive(self) -> tuple[int, Any] | None:
        if not self._news and time.perf_counter() >= self._next_poll:
            self.fetch()
            self._next_poll = 0.0 if self._news else time.perf_counter() + POLL_INTERVAL
        return self._news.popleft() if self._news else None

    def arrived(self, is_waiting: bool) -> list[tuple[int, Any]]:
        if is_waiting and time.perf_counter() >= self._next_aside:
            self.fetch()
        return [self._news.popleft() for _ in range(len(self._news))]

    def fetch(self) -> None:
        with self._polling:
            start = time.perf_counter()
            self._use_store(self._poll)
            end = time.perf_counter()
            self._next_aside = end + max(POLL_INTERVAL, PAUSE_PER_POLL * (end - start))

    def refresh(self) -> None:
        self._next_poll = self._next_aside = 0.0

    def _use_store(self, work: Callable[[], None]) -> None:
        """Rank 0 may host the store, and end after its last step while others still have to finish theirs."""
        try:
            if not self.is_lost:
                work()
        except distributed.DistNetworkError:
            self.is_lost = True

    def _publish(self, key: str, thing: Any, count: int) -> None:
        self._store.set(key, pickle.dumps(thing).hex())
        self._store.add("count", count)

    def _poll(self) -> None:
        before = self._count
        self._count = self._store.add("count", 0)
        if before // ANNOUNCED != self._count // ANNOUNCED:
            self._read_announcements()
        while before != self._count and self._store.check([key := f"{self._rank}/{self._received + 1}"]):
            self._news.append(pickle.loads(bytes.fromhex(self._store.get(key).decode())))
            self._store.delete_key(key)
            self._received += 1

    def _read_announcements(self) -> None:
        for rank, data in enumerate(self._store.multi_get([f"from {rank}" for rank in self._last_of])):
            for number, thing in pickle.loads(bytes.fromhex(data.decode())):
                if number > self._last_of[rank]:
                    self._last_of[rank] = number
                    self._news.append((rank, thing))


class TorchGroup(Group):
    """Learners that rendezvous in a store, under keys that nobody has used before. Making one is collective.

    Args:
        notices: The part of the store that all groups of the job share.
        peers: See `process_groups.backend`.

    Attributes:
        messages: Gloo's connections, or NCCL's.
        numbers: For the names of mailboxes and groups, and for tags. All members must take them in the same order.
    """

    def __init__(
        self,
        store: distributed.Store,
        rank: int,
        size: int,
        device: torch.device = Group.device,
        notices: distributed.Store | None = None,
        peers: int = 0,
    ) -> None:
        self.rank = rank
        self.size = size
        self.device = device
        self.messages = process_groups.backend(distributed.PrefixStore("addresses", store), rank, size, device, peers)
        self.numbers = count()
        self._store = store
        self.notices = notices or store
        self._default = distributed.group.WORLD
        self.name = f"torch.distributed {torch.__version__}"
        self.host = socket.gethostname()
        self.node = self.host, os.environ.get("GROUP_RANK")  # torchrun's number of the host

    def all_reduce(self, out: Tensor, own: Tensor | None = None, largest: bool = False) -> Done:
        if own is not None:
            out.copy_(own)
        operation = distributed.ReduceOp.MAX if largest else distributed.ReduceOp.SUM
        real = torch.view_as_real(out) if out.is_complex() else out
        return self._track(self.messages.allreduce(real, operation))

    def broadcast(self, tensor: Tensor, root: int) -> Done:
        as_bytes = tensor.view(-1).view(torch.uint8)  # gloo knows only some types
        return self._track(self.messages.broadcast(as_bytes, root))

    def all_to_all(self, out: Tensor, own: Tensor) -> Done:
        work = self.messages.alltoall_base(out.view(torch.uint8), own.view(torch.uint8), [], [])
        return self._track(work)

    def _track(self, work: distributed.Work) -> Done:
        return partial(self.completed, work)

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
        # A launcher stops all learners if one has failed. Wait for that, so that only the failed one prints an error
        time.sleep(ENDING_SECONDS)
        with suppress(distributed.DistNetworkError):  # the store may have ended with rank 0
            if self.notices.check([ENDED]):
                return RuntimeError(self.notices.get(ENDED).decode())
        return RuntimeError(f"another rank has ended, or cannot be reached any more: {error}")

    def among(self, ranks: Sequence[int]) -> TorchGroup:
        return TorchGroup(self.new_store(ranks[0]), ranks.index(self.rank), len(ranks), notices=self.notices)

    def new_store(self, first: int) -> distributed.Store:
        """Return an unused part of the store, for a new group whose lowest rank is `first`. Collective."""
        return distributed.PrefixStore(f"group {next(self.numbers)} of {first}", self._store)

    def mailbox(self) -> StoreMailbox:
        return self._mailbox_in(self._store)

    def background_mailbox(self) -> StoreMailbox:
        # A connection to the store serves one call at a time, and the script's may be waiting for a key
        return self._mailbox_in(self._store.clone())

    def _mailbox_in(self, store: distributed.Store) -> StoreMailbox:
        return StoreMailbox(distributed.PrefixStore(f"mailbox {next(self.numbers)}", store), self.rank, self.size)

    def make_default(self, timeout: timedelta | None = None) -> None:
        if not distributed.is_initialized():
            made = self._store.add(f"default groups of {self.rank}", 1)
            store = distributed.PrefixStore(f"default group {made}", self._store)
            backend = "cpu:gloo,cuda:nccl" if self._have_own_gpus(store) else "gloo"
            distributed.init_process_group(backend, store=store, rank=self.rank, world_size=self.size, timeout=timeout)

    def _have_own_gpus(self, store: distributed.Store) -> bool:
        """Return whether each learner can take a GPU of its own, by its local rank. Waits for all of them.

        It uses the store alone: a script may ask for the default group while others are in a call of this library.
        """
        gpus = torch.cuda.device_count() if distributed.is_nccl_available() and torch.cuda.is_available() else 0
        gpu = gpu_name(int(os.environ.get("LOCAL_RANK", self.rank)) % gpus) if gpus else None
        if gpu is None or store.add(f"users of {self.node} {gpu}", 1) > 1:
            store.set("no NCCL", "")
        store.add("arrived", 1)
        line = f"rank {self.rank} uses PyTorch's default process group, and waits for all others to use it, too"
        wait_until(lambda: store.add("arrived", 0) == self.size, lambda: line, RENDEZVOUS_TIMEOUT)
        return not store.check(["no NCCL"])

    def free(self) -> None:
        del self.messages  # connections close with their last reference

    def abort(self, reason: str) -> NoReturn:
        noting = threading.Thread(target=self._note_end, args=[reason], daemon=True)
        noting.start()
        noting.join(ENDING_SECONDS)  # the store's host may be frozen
        os._exit(1)  # the launcher ends the others. `sys.exit` would wait for them in handlers

    def leave(self) -> None:
        self._note_end(f"rank {self.rank} has ended its script. {UNEQUAL}")

    def _note_end(self, reason: str) -> None:
        with suppress(RuntimeError):  # where learner 0 has the store, and has ended before: nobody waits any more
            self.notices.set(ENDED, reason)

    @property
    def has_ended(self) -> bool:
        return self._default is not None and distributed.group.WORLD is not self._default

    @property
    def is_replaced(self) -> bool:
        return self.has_ended and distributed.is_initialized()


def can_use_nccl(group: Group, device: torch.device | None) -> bool:
    """Return whether each learner has a GPU of its own, which NCCL needs. Collective.

    Counting GPUs is not enough: a launcher may show each process a single one.

    Args:
        device: This learner's GPU, if any.
    """
    gpu = None
    if device is not None and distributed.is_nccl_available():
        gpu = group.node, gpu_name(device.index)
    line = "the other ranks have not reported their GPUs"
    gpus = group.gather(packed(gpu), lambda done: wait_until(done, lambda: line, RENDEZVOUS_TIMEOUT))
    return None not in gpus and len(set(gpus)) == group.size


def everyone() -> TorchGroup:
    """Return the learners of the script's process group, or else those that the launcher's environment names.

    Raises StallError if some do not come.
    """
    if distributed.is_initialized():
        store = process_groups.default_store()
        rank = distributed.get_rank()
        size = distributed.get_world_size()
    else:
        store, rank, size = next(distributed.rendezvous("env://"))
    store = distributed.PrefixStore("horovod_dpsgd", store)
    address = network.address_towards(os.environ.get("MASTER_ADDR", "localhost"))
    if address:
        store.set("an address", address)
    unused = _rendezvous(store, rank, size)
    # On the first host MASTER_ADDR may itself be a name of the loopback device
    if address or store.check(["an address"]):
        network.choose_interface_for_gloo(address or store.get("an address").decode())
    group = TorchGroup(unused, rank, size)
    if not distributed.is_initialized():
        default_group.promise(group.make_default, rank, size)
    process_groups.forget_addresses()
    return group


def _rendezvous(store: distributed.Store, rank: int, size: int) -> distributed.Store:
    """Wait for all learners, as gloo logs nothing while it waits. Returns a part of the store that is unused.

    torchrun's store keeps the keys of workers that it has restarted, and its count of restarts can differ between
    hosts. So each learner asks under a random name, and learner 0 answers with its own, which becomes the prefix.
    """
    name = uuid.uuid4().hex
    store.set(f"name of {rank}", name)
    missing = set(range(1, size)) if rank == 0 else {0}

    def describe() -> str:
        return f"rank {rank} waits for rank {', '.join(map(str, sorted(missing)))} to call horovod_dpsgd"

    def answer() -> bool:
        for other in list(missing):
            if store.check([f"{name} has reached {other}"]):
                missing.remove(other)
            elif store.check([f"name of {other}"]):
                store.set(f"answer to {store.get(f'name of {other}').decode()}", name)
        return not missing

    if rank == 0:
        wait_until(answer, describe, RENDEZVOUS_TIMEOUT)
        store.set(f"{name} is complete", "")
        return distributed.PrefixStore(name, store)
    wait = partial(wait_until, describe=describe, stall_timeout=RENDEZVOUS_TIMEOUT, warn=log.debug)
    wait(lambda: store.check([f"answer to {name}"]))
    prefix = store.get(f"answer to {name}").decode()
    store.set(f"{prefix} has reached {rank}", "")
    wait(lambda: store.check([f"{prefix} is complete"]))
    return distributed.PrefixStore(prefix, store)
