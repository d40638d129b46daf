"""The messages of an asynchronous learner of several ranks: those of its ranks, one after the other.

The leader's background thread talks to other learners. Each follower has a thread that codes its own part for it.
"""

import itertools
import threading
import weakref
from collections.abc import Callable
from typing import Any, NamedTuple

import torch
from torch import Tensor

from horovod_dpsgd.gossip.async_pairs.pair_protocol import Header, Sent
from horovod_dpsgd.job.elastic.ranks import Pipes, Ranks

ENDED = (EOFError, BrokenPipeError)  # of a pipe. If a rank has died, the launcher ends the others


class Encode(NamedTuple):
    """Make a message, and keep it under `key`. forgotten: the keys of messages that are no longer needed."""

    key: int
    header: Header
    forgotten: list[int]


class Correct(NamedTuple):
    key: int
    payload: Tensor
    share: float


class LearnerMessages:
    """A process has one, which outlasts its exchanges.

    encode_own: returns this rank's message for a request, or None. Set it on every rank.
    """

    encode_own: Callable[[Header], Sent | None]

    def __init__(self, ranks: Ranks) -> None:
        self._pipes = ranks.background
        self._followers = ranks.size - 1
        self._keys = itertools.count()
        self._forgotten = list[int]()
        self.encode_own = lambda _: None
        self.busy = threading.Lock()
        self.failure: Exception | None = None
        if not ranks.is_leader:
            threading.Thread(target=self._serve, args=[self._pipes], name="horovod_dpsgd-coding", daemon=True).start()

    def encode(self, header: Header) -> Sent | None:
        """On the leader: return the learner's message, or None unless all its ranks give one."""
        if not self._followers:
            return self.encode_own(header)
        key = next(self._keys)
        forgotten = [self._forgotten.pop() for _ in range(len(self._forgotten))]
        commands = [Encode(key, header, forgotten)] * self._followers
        own, others = self._together(commands, lambda: self.encode_own(header))
        if own is None or any(payload is None for payload in others):
            self._forgotten.append(key)
            return None
        sizes = [len(own.payload), *map(len, others)]
        correct_own = own.correct

        def correct(payload: Tensor, share: float) -> None:
            first, *parts = payload.split(sizes)
            self._together([Correct(key, part, share) for part in parts], lambda: correct_own(first, share))

        weakref.finalize(correct, self._forgotten.append, key)
        return Sent(torch.cat([own.payload, *others]), correct)

    def _together(self, commands: list[Any], work: Callable[[], Any]) -> tuple[Any, list[Any]]:
        """Return the result of `work`, and those of the followers' commands."""
        try:
            self._pipes.send(commands)
            return work(), self._pipes.receive()
        except ENDED:
            return None, []

    def _serve(self, pipes: Pipes) -> None:
        kept: dict[int, Callable[[Tensor, float], None]] = {}
        try:
            while True:
                (command,) = pipes.receive()
                with self.busy:
                    result = self._carry_out(command, kept)
                pipes.send([result])
                del command, result  # they may hold a whole model
        except ENDED:
            return

    def _carry_out(self, command: Encode | Correct, kept: dict[int, Callable[[Tensor, float], None]]) -> Tensor | None:
        try:
            if isinstance(command, Correct):
                kept.pop(command.key)(command.payload, command.share)
                return None
            for key in command.forgotten:
                kept.pop(key, None)
            if sent := self.encode_own(command.header):
                kept[command.key] = sent.correct
                return sent.payload
        except Exception as error:  # the training thread raises it
            self.failure = error
        return None
