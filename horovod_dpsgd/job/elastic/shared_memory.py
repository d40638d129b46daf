"""All-reduce and broadcast among the ranks of an elastic learner, through shared memory.

The ranks are on one host. gloo would connect them by TCP, through threads that cost as much as a small model's backward
pass, and waiting for it means polling. Here each rank writes to its own slot and sleeps on a pipe, until the leader has
put the result into slot 0. So all ranks get the same bits, and the pipes order the accesses to the memory.
"""

import mmap
import os
from collections.abc import Iterator, Sequence
from functools import partial
from typing import NoReturn

import numpy as np
import torch
from torch import Tensor

from horovod_dpsgd.job.elastic.ranks import Pipes, connected
from horovod_dpsgd.job.groups.group import Done, Group, Mailbox
from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.system import memory_files

SLOT_BYTES = 2**22  # larger tensors take several rounds


class SharedMemoryGroup(Group):
    """The group of `ranks`, with a faster `all_reduce` and `broadcast`. Creating one is collective.

    One of these two must be done before the next one starts. Everything else is left to the group of `ranks`.
    """

    def __init__(self, ranks: Learners) -> None:
        self._group = group = ranks.group
        self.rank = group.rank
        self.size = group.size
        self.name = group.name
        self.host = group.host
        self.node = group.node
        with open(memory_files.create("horovod_dpsgd"), "rb") as own:
            with open(ranks.broadcast(memory_files.path_of(own.fileno())), "r+b") as leaders:
                os.ftruncate(leaders.fileno(), self.size * SLOT_BYTES)
                self._slots = np.frombuffer(mmap.mmap(leaders.fileno(), 0), np.uint8).reshape(self.size, SLOT_BYTES)
            self._pipes = Pipes(ranks)  # after its barrier the leader may close the file

    def all_reduce(self, out: Tensor, own: Tensor | None = None, largest: bool = False) -> Done:
        if own is not None:
            out.copy_(own)
        return partial(next, self._reduce(out.numpy(), range(self.size), np.maximum if largest else np.add), True)

    def broadcast(self, tensor: Tensor, root: int) -> Done:
        as_bytes = tensor.view(-1).view(torch.uint8).numpy()  # NumPy has no bfloat16
        return partial(next, self._reduce(as_bytes, [root], np.add), True)

    def _reduce(self, values: np.ndarray, sources: Sequence[int], combine: np.ufunc) -> Iterator[bool]:
        """Overwrite `values` with the combination of those of the ranks `sources`. Yields False while it waits."""
        flat = values.reshape(-1)
        length = SLOT_BYTES // values.itemsize
        pipes = self._pipes
        for start in range(0, len(flat), length):
            piece = flat[start : start + length]
            slots = self._slots.view(piece.dtype)[:, : len(piece)]
            if pipes.is_leader:
                yield from self._receive()  # the followers have read the last result, too
                slots[0] = slots[sources[0]] if sources[0] else piece
                with np.errstate(all="ignore"):  # gradients may overflow, as under GradScaler
                    for rank in sources[1:]:
                        combine(slots[0], slots[rank], out=slots[0])
                connected(self._group, pipes.send, [None] * (self.size - 1))
            else:
                if self.rank in sources:
                    slots[self.rank] = piece
                connected(self._group, pipes.send, [None])
                yield from self._receive()
            piece[:] = slots[0]

    def _receive(self) -> Iterator[bool]:
        while not self._pipes.are_ready():
            yield False
        connected(self._group, self._pipes.receive)

    def all_to_all(self, out: Tensor, own: Tensor) -> Done:
        return self._group.all_to_all(out, own)

    def among(self, ranks: Sequence[int]) -> Group:
        return self._group.among(ranks)

    def mailbox(self) -> Mailbox:
        return self._group.mailbox()

    def abort(self, reason: str) -> NoReturn:
        self._group.abort(reason)

    @property
    def has_ended(self) -> bool:
        return self._group.has_ended
