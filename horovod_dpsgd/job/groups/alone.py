"""The communication backend of a job with one learner, which needs neither MPI nor torch.distributed."""

from __future__ import annotations

import os
import socket
from collections.abc import Sequence
from typing import Any, NoReturn

from torch import Tensor

from horovod_dpsgd.job.groups.group import Done, Group, Mailbox


class NoMail(Mailbox):
    def send(self, thing: Any, rank: int) -> None:
        raise ValueError(f"there is no rank {rank}")

    def receive(self) -> None:
        return None


class Alone(Group):
    name = "none: one learner"
    rank = 0
    size = 1
    node = 0
    has_ended = False

    def __init__(self) -> None:
        self.host = socket.gethostname()

    def all_reduce(self, out: Tensor, own: Tensor | None = None, largest: bool = False) -> Done:
        if own is not None:
            out.copy_(own)
        return lambda: True

    def broadcast(self, tensor: Tensor, root: int) -> Done:
        return lambda: True

    def all_to_all(self, out: Tensor, own: Tensor) -> Done:
        return self.all_reduce(out, own)

    def among(self, ranks: Sequence[int]) -> Alone:
        return self

    def mailbox(self) -> NoMail:
        return NoMail()

    def abort(self, reason: str) -> NoReturn:
        os._exit(1)
