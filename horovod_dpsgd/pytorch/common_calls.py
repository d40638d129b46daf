"""Count the calls in a process group that all its ranks make, so that ranks can compare how far they have come.

A group's sequence number alone does not do that. Gloo's also counts each message between two ranks, including those of
which `monitored_barrier` consists, and NCCL's counts `batch_isend_irecv` in some releases. PyTorch keeps no other
count, and had no hooks for these calls in most releases.
"""

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cache, wraps
from typing import Any
from weakref import WeakKeyDictionary

from torch import distributed

from horovod_dpsgd.pytorch import private, process_groups

# The methods of a process group whose effect on its sequence number may differ between ranks, and what each counts as
COUNTS_AS = {"send": 0, "recv": 0, "recv_anysource": 0, "_start_coalescing": 0, "monitored_barrier": 1}


class _Count:
    """The calls of all ranks in one process group. Its methods take the group, which it must not keep alive."""

    def __init__(self) -> None:
        self._lock = threading.RLock()  # a signal handler may ask too
        self._surplus = 0  # of the sequence number
        self._open_calls = 0
        self._held = 0  # the count during these, which raise the sequence number at any time

    def read(self, group: distributed.ProcessGroup) -> int:
        with self._lock:
            return self._held if self._open_calls else process_groups.sequence_number(group) - self._surplus

    def restart(self, group: distributed.ProcessGroup) -> None:
        self._surplus = process_groups.sequence_number(group)

    @contextmanager
    def counting_as(self, group: distributed.ProcessGroup, calls: int) -> Iterator[None]:
        with self._lock:
            self._held = self.read(group) + calls
            self._open_calls += 1
        try:
            yield
        finally:
            with self._lock:
                self._open_calls -= 1
                self._surplus = process_groups.sequence_number(group) - self._held


_counts = WeakKeyDictionary[distributed.ProcessGroup, _Count]()


def _count(group: distributed.ProcessGroup) -> _Count:
    return _counts.setdefault(group, _Count())


def so_far() -> int:
    """Return the count of the default group. Without `start` it is the sequence number. Any thread may ask."""
    world = process_groups.world()
    return 0 if world is None else _count(world).read(world)


def by_group() -> dict[str, int]:
    """Like `so_far`, for each group that this rank is in. A group has the same name on all its ranks."""
    return {group.group_name: _count(group).read(group) for group in process_groups.script_groups()}


@cache
def start() -> None:
    """Leave out the calls between two ranks from now on. All ranks must call it, between the same collective calls."""
    for name, calls in COUNTS_AS.items():
        method = private(distributed.ProcessGroup, name, "find out which ranks make a call")
        setattr(distributed.ProcessGroup, name, _counted(method, calls))
    for group in process_groups.script_groups():  # the sequence numbers may differ already
        _count(group).restart(group)


def _counted(method: Callable[..., Any], calls: int) -> Callable[..., Any]:
    @wraps(method)
    def counted(group: distributed.ProcessGroup, *args: Any, **kwargs: Any) -> Any:
        if group not in process_groups.script_groups():
            return method(group, *args, **kwargs)
        with _count(group).counting_as(group, calls):
            return method(group, *args, **kwargs)

    return counted
