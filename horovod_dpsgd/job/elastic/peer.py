"""Represent another learner while the link to it lasts: its status, and the messages to and from it.

A link has two connections. The main one keeps the order of its messages. The other is for urgent messages: on the main
one they would wait behind weights, also in the buffers of the kernel and of tunnels, where nothing can overtake.
"""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Callable, Sequence
from enum import IntEnum
from typing import Any, NamedTuple, get_type_hints

from horovod_dpsgd.job.elastic import background
from horovod_dpsgd.job.elastic.link import Link, Message
from horovod_dpsgd.job.elastic.malformed import decoding, field
from horovod_dpsgd.job.elastic.options import Address


class Stage(IntEnum):
    STARTING = 0  # its script has not reached the first step
    READY = 1  # it waits for the job to begin, or for its state
    JOINING = 2  # it has weights, but is not at the job's step
    TRAINING = 3  # only these learners are waited for
    FINISHED = 4  # its script has ended successfully, and it waits for the job's outcome
    ENDED = 5  # the others disconnect


class WeightState(IntEnum):
    """Whether others may use a learner's weights. `health` has the transitions."""

    GOOD = 0
    OUTDATED = 1  # the job has gone far without them
    DIVERGED = 2  # they are not finite, or have exploded
    ALL_DIVERGED = 3  # they have NaNs, and no learner has better ones


class JobOutcome(IntEnum):
    """How the job has ended. The first learner decides it, and every learner that hears it passes it on."""

    OPEN = 0
    SUCCEEDED = 1
    FAILED = 2  # in a way that a restart would repeat


class Status(NamedTuple):
    """What a learner reports about itself, in every heartbeat.

    Steps, saves and means are agreed on through this one record, and not by messages of their own, because it holds a
    state instead of an event: whoever joins or reconnects needs only the newest, and a lost message needs no repair.

    Attributes:
        born: When it started. If two new learners want the same place, the older one gets it.
        sent: For each kind of swap, the last index for which it has sent all that it ever will (see `swap`).
        waited: The seconds for which it has been waiting for others.
        waits_for: The places of those learners.
        speed, batch_speed: Its recent steps and own batches per second.
        checkpoint: The last one that it knows of, with "step", "path", "host" and "time" in seconds since the epoch.
        batches: In an asynchronous job, how many were trained at each place (see `count`).
        jumped: In such a job, the steps that it skipped after its last batch, to catch up with the job's step.
        link_kbits: In such a job, the kbit/s that its exchanges get with each place; 0 if that is not known.
        compute: The median seconds of its steps, without waiting.
        is_first, weights: See `writer` and `health`.
        claim: Its last mean that lacked some learners, as the numbers of a `writer.Claim`.
        block: To whom it has left the last `averaged()` block, as the numbers of a `writer.Block`.
        saved_stop: The stop of the mean that its group has saved as the final checkpoint.
        record: The name of its `records.Record`.
        writer_error: The step and a checksum of the last exception in writing. The checksum is 0 after a later success.
        run_id: The time at which its group started training. A partition keeps it.
        trained: The number of batches that its state was trained on, by all learners.
        generation: 1 if it has begun the job, or else one more than that of any learner it has joined. 0 until it
            trains.
        is_unlinked: Whether it has waited in vain for a link to some learner. Others then take their places first.
        resumed: The step of its checkpoint, if that was ahead of the job.
        save_at: In a synchronous job, the step at which it asks for a checkpoint.
        saves: In an asynchronous job, how many requests for a checkpoint it has made or heard of (see `count`).
        local_saves: The same for requests that every learner save its own state, in any job.
        receives: The progress of a long transfer, in words.
        distance: The distance from the partner of its last average, relative to the weights.
        unaveraged: The seconds since that average.
        means: The results of the means before the job began.
        offer: Its numbers for the next of them.
        config: How its script is configured, for learners that cannot know; "" if it does not know, None until it says.
        loaded_run: The run that its checkpoint is of (`Progress.run`); 0 if it has none, or one without a name.
        refusal: Why the job does not begin. Every learner that waits for it passes that on, and exits.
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
    batch_speed: float = 0.0
    is_first: bool = False
    weights: int = WeightState.GOOD
    record: str = ""
    resumed: int = 0
    save_at: int = 0
    saves: int = 0
    local_saves: int = 0
    receives: str | None = None
    distance: float | None = None
    unaveraged: int | None = None
    means: Sequence[list[float]] = ()
    offer: list[float] | None = None
    link_kbits: Sequence[int] = ()
    run_id: int = 0
    trained: int = 0
    is_unlinked: bool = False
    generation: int = 0
    outcome: int = JobOutcome.OPEN
    writer_error: Sequence[int] = ()
    config: str | None = None
    jumped: int = 0
    loaded_run: int = 0
    refusal: str = ""
    claim: Sequence[int] = ()
    block: Sequence[int] = ()
    saved_stop: int = -1

    @property
    def trained_to(self) -> int:
        """Its step without `jumped`. The script chose to train its last batch before it knew of those steps."""
        return self.step - self.jumped

    @property
    def has_good_weights(self) -> bool:
        return self.weights == WeightState.GOOD

    @property
    def has_diverged(self) -> bool:
        return self.weights in (WeightState.DIVERGED, WeightState.ALL_DIVERGED)

    def as_json(self, before: Status | None = None) -> dict[str, Any]:
        """Return the fields that differ from `before`, or else from their defaults."""
        known = before or (self._field_defaults.get(name, ...) for name in self._fields)
        return {name: value for name, value, old in zip(self._fields, self, known, strict=True) if value != old}

    @classmethod
    def parse(cls, fields: Any, before: Status | None = None) -> Status:
        """Return a status from its fields, or from those that have changed since `before`.

        Raises Malformed for a status that would make this learner fail later, in another thread.
        """
        with decoding("a status"):
            checked = {name: field(fields, name, STATUS_TYPES[name]) for name in fields if name in STATUS_TYPES}
            status = before._replace(**checked) if before else cls(**checked)
            if status.checkpoint:
                field(status.checkpoint, "time", float)
            return status._replace(stage=Stage(status.stage), waited=float(status.waited))


STATUS_TYPES = get_type_hints(Status)


class Outbox:
    """Sends messages over one connection, in the order in which they were posted."""

    def __init__(self, link: Link, changed: threading.Condition, fail: Callable[[BaseException], None]) -> None:
        self.link = link
        self._changed = changed
        self.posted = self.sent = 0
        self.status: Status | None = None  # the last one that was posted
        self._queue: asyncio.Queue[Message | None] = asyncio.Queue()
        self._sender = background.start(self._send_all(), fail)

    def post(self, message: Message) -> None:
        background.loop().call_soon_threadsafe(self._queue.put_nowait, message)
        self.posted += 1

    async def close(self) -> None:
        self.link.interrupt()
        self._queue.put_nowait(None)
        await asyncio.wait([self._sender])

    async def _send_all(self) -> None:
        while (message := await self._queue.get()) is not None:
            try:
                await self.link.send(message)
            except OSError:
                return self.link.interrupt()  # the receiver reports it
            del message  # its payload may be a whole model
            self.sent += 1
            background.notify_soon(self._changed)


class Peer:
    """A learner that this one has a link to. After a broken link the same learner is a new `Peer`.

    Attributes:
        link: The main connection.
        urgent: The outbox of the other one, which is made a few round trips later.
        inbox: The messages that have come, by their tags. It and `status` are guarded by `changed`.
        last_posted: By a tag's first element, the last such tag that was posted.
    """

    def __init__(self, address: Address, outbox: Outbox, status: Status, changed: threading.Condition) -> None:
        self.address = address
        self.link = outbox.link
        self.status = status
        self.urgent: Outbox | None = None
        self.inbox: dict[tuple[Any, ...], Message] = {}
        self.last_posted: dict[Any, tuple[Any, ...]] = {}
        self.is_lost = False
        self.tables_sent_at = 0.0
        self._outbox = outbox
        self._changed = changed
        self._sent_serial = self._received_serial = 0  # of the newest status in each direction
        self._heard: dict[bool, Status] = {}  # the last status of each connection, by whether it is the urgent one

    def __str__(self) -> str:
        return f"learner {self.status.place} at {self.address}"

    @property
    def trains(self) -> bool:
        return self.status.stage == Stage.TRAINING and not self.is_lost

    def post(self, message: Message) -> int:
        """Send a message in the background, after those before it. Returns its number, for `has_sent`."""
        with self._changed:
            tag = tuple(message.header["tag"])
            self.last_posted[tag[0]] = tag
            self._outbox.post(message)
            return self._outbox.posted

    def post_urgent(self, header: dict[str, Any]) -> None:
        """Send a small message that does not wait for those of `post`. Nothing may depend on its order among them."""
        with self._changed:
            (self.urgent or self._outbox).post(Message(header))

    def has_sent(self, number: int) -> bool:
        """Return whether the payload of a message may be overwritten."""
        return self._outbox.sent >= number or self.is_lost

    def send_status(self, status: Status, with_tables: bool = True) -> None:
        """Send what has changed in this learner's status, over both connections. Call it with `changed` held.

        Args:
            with_tables: Whether to update `batches` and `link_kbits` too, which have an entry for every place.
        """
        if not with_tables and (known := self._outbox.status) and known.run_id == status.run_id:
            status = status._replace(batches=known.batches, link_kbits=known.link_kbits)
        else:
            self.tables_sent_at = time.monotonic()
        self._sent_serial += 1
        for outbox in filter(None, (self.urgent, self._outbox)):
            outbox.post(Message({"status": status.as_json(outbox.status), "serial": self._sent_serial}))
            outbox.status = status

    def hear(self, header: Any, is_urgent: bool) -> None:
        """Apply what the other side's `send_status` has sent.

        `sent` and `stage` say that no tensor follows, so only the main connection changes them. The other fields are
        the newest from either connection, but never of another stage, in which they mean something else.
        """
        status = self._heard[is_urgent] = Status.parse(field(header, "status", dict), self._heard.get(is_urgent))
        serial = field(header, "serial", int)
        sent = self.status.sent if is_urgent else status.sent
        is_same_stage = status.stage == self.status.stage
        is_newer = is_same_stage and serial > self._received_serial
        begins_stage = not is_same_stage and not is_urgent
        if is_newer or begins_stage:
            self.status = status
            self._received_serial = serial
        self.status = self.status._replace(sent=sent)

    async def close(self) -> None:
        if self.urgent:
            self.urgent.link.interrupt()
        await self._outbox.close()
