"""Another learner, for as long as the link to it lasts: what it says of itself, and the messages to and from it."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Sequence
from enum import IntEnum
from typing import Any, NamedTuple

from horovod_dpsgd.job.elastic import background
from horovod_dpsgd.job.elastic.handshake import BROKEN
from horovod_dpsgd.job.elastic.link import Link, Message
from horovod_dpsgd.job.elastic.options import Address


class Stage(IntEnum):
    STARTING = 0  # its script has not come to the first step
    READY = 1  # it waits for the job to begin, or for its state
    JOINING = 2  # it has weights, but is not at the job's step
    TRAINING = 3  # only these learners are waited for
    ENDED = 4  # the others hang up
    FINISHED = 5  # before ENDED: its script has ended well, and it waits for those of the others


class Status(NamedTuple):
    """What a learner says of itself, in every heartbeat.

    born: when it started. Of two learners that want one place the older has it.
    sent: for each kind of swap, the last turn for which it has sent all that it ever will (see `swap`).
    waited: the seconds for which it has been waiting for others.
    waits_for: the places of those learners. speed: its recent steps per second.
    checkpoint: the last one that it knows of, as {"step": ..., "path": ..., "time": seconds since the epoch}.
    batches: in an asynchronous job, how many were trained at each place (see `count`).
    link_kbits: in such a job, the kbit/s that its exchanges get with each place; 0 if that is not known.
    compute: the median seconds of its steps, without waiting.
    is_first, is_healthy: see `standing` and `health`. record: the file in which the command notes its exit status.
    resumed: the step of its checkpoint, if that was ahead of the job. save_at: the step at which it asks for one.
    means: the results of the means before the job began. offer: its numbers for the next of them.
    """

    born: int
    sent: dict[str, list[int]]
    place: int | None = None
    stage: int = Stage.STARTING
    step: int = 0
    waited: float = 0.0
    checkpoint: dict[str, Any] | None = None
    batches: Sequence[int] = ()
    compute: float = 0.0
    host: str = ""
    waits_for: Sequence[int | None] = ()
    speed: float | None = None
    is_first: bool = False
    is_healthy: bool = True
    record: str = ""
    resumed: int = 0
    save_at: int = 0
    means: Sequence[list[float]] = ()
    offer: list[float] | None = None
    link_kbits: Sequence[int] = ()

    @classmethod
    def parse(cls, fields: Any) -> Status:
        """Raises TypeError or ValueError for a status that would make this learner fail later, in another thread."""
        status = cls(*fields)
        sent = {kind: list(turn) for kind, turn in status.sent.items()}
        turns = [number for turn in sent.values() for number in turn]
        place = 0 if status.place is None else status.place
        if not all(type(number) is int for number in (status.born, status.step, place, *turns)):
            raise ValueError("a status is malformed")
        return status._replace(sent=sent, stage=Stage(status.stage), waited=float(status.waited))


class Peer:
    """A learner that this one has a link to. After a broken link the same learner is a new `Peer`.

    inbox: the messages that have come, by their tags. It and `status` are guarded by `changed`.
    last_posted: by the first word of a tag, the last such tag that was posted.
    """

    def __init__(self, address: Address, link: Link, status: Status, changed: threading.Condition) -> None:
        self.address, self.link, self.status = address, link, status
        self.inbox: dict[tuple[Any, ...], Message] = {}
        self.last_posted: dict[Any, tuple[Any, ...]] = {}
        self.is_lost = False
        self._changed = changed
        self._posted = self._sent = 0
        self._outbox: asyncio.Queue[Message | None] = asyncio.Queue()
        self._sender = background.start(self._send_all())

    def __str__(self) -> str:
        return f"learner {self.status.place} at {self.address}"

    @property
    def trains(self) -> bool:
        return self.status.stage == Stage.TRAINING and not self.is_lost

    def post(self, message: Message) -> int:
        """Send a message in the background, after those before it. Returns its number, for `has_sent`."""
        with self._changed:
            if tag := message.header.get("tag"):
                self.last_posted[tag[0]] = tuple(tag)
            background.loop().call_soon_threadsafe(self._outbox.put_nowait, message)
            self._posted += 1
            return self._posted

    def has_sent(self, number: int) -> bool:
        """Return whether the payload of a message may be overwritten."""
        return self._sent >= number or self.is_lost

    async def close(self) -> None:
        self.link.interrupt()
        self._outbox.put_nowait(None)
        await self._sender

    async def _send_all(self) -> None:
        while (message := await self._outbox.get()) is not None:
            try:
                await self.link.send(message)
            except BROKEN as error:
                self.link.interrupt(None if isinstance(error, OSError) else repr(error))  # the receiver reports it
                return
            del message  # its payload may be a whole model
            self._sent += 1
            background.notify_soon(self._changed)
