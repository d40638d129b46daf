"""Measure a learner's progress for its heartbeats, and report on all learners of the job."""

import logging
import time
from collections import deque
from collections.abc import Iterable
from typing import Any

from horovod_dpsgd.job.elastic.options import Address
from horovod_dpsgd.job.elastic.peer import Peer, Stage, Status
from horovod_dpsgd.system.once import Once

log = logging.getLogger(__name__)

# without an average, after which a learner warns
LONELY_SECONDS = 30.0
LONELY_BATCHES = 20
SHOWN_AFTER = 3.0  # the seconds from which a transfer shows its progress
SHOWN_BYTES = 50_000  # the size from which it does


class TrainingMonitor:
    """Measures how fast a learner trains, and how long ago it has averaged. Warns once if that is long.

    Attributes:
        local_steps: The batches between two averages.
    """

    def __init__(self) -> None:
        self.local_steps = 1
        self._warn_once = Once(log.warning)
        self._seen: deque[tuple[float, int, int]] = deque(maxlen=20)  # the time, step and batches at the latest changes
        self._averaged_at: float | None = None
        self._lonely_since: tuple[float, int] | None = None  # the time and the batches

    def note_average(self) -> None:
        self._averaged_at = time.monotonic()
        self._lonely_since = None

    def measure(self, status: Status, has_partners: bool) -> dict[str, Any]:
        """Return the fields of the status for this heartbeat."""
        now = time.monotonic()
        step = status.step
        seen = self._seen
        counts = status.batches[1:]  # only an asynchronous job has them
        batches = counts[status.place or 0] if counts else step
        if status.stage != Stage.TRAINING:  # its step is about to jump
            seen.clear()
        elif not seen or seen[-1][1:] != (step, batches):
            seen.append((now, step, batches))
        since, first = self._lonely_since = (seen and has_partners and self._lonely_since) or (now, batches)
        is_long = now - since > LONELY_SECONDS and batches - first > LONELY_BATCHES * self.local_steps
        if is_long:
            self._warn_once(
                "learner %d has not averaged for %.0f s and %d batches, although other learners train. If its links "
                'are slow, pass compression="auto". `horovod-dpsgd status` shows all learners',
                status.place,
                now - since,
                batches - first,
            )
        fields: dict[str, Any] = {"speed": None, "batch_speed": 0.0}
        if len(seen) > 1:
            speeds = ((new - old) / (now - seen[0][0]) for old, new in zip(seen[0][1:], (step, batches), strict=True))
            fields = {name: float(f"{speed:.3g}") for name, speed in zip(fields, speeds, strict=True)}
        return fields | {"unaveraged": self._averaged_at and round(now - self._averaged_at)}


class ProgressOfOthers:
    """Measures for how long the other learners of an asynchronous job have been training without a pause.

    They do not wait for a learner that hangs, so this is what tells a hang from a long evaluation on all learners.
    """

    def __init__(self) -> None:
        self._batches = 0
        self._began_at = 0.0
        self._changed_at = 0.0

    def measure(self, others: Iterable[Status], longest_pause: float) -> float:
        """Return the seconds, or 0 if they are pausing. Call it with every heartbeat."""
        now = time.monotonic()
        batches = max((sum(status.batches[1:]) for status in others), default=0)
        if now - self._changed_at > longest_pause:
            self._began_at = now
        if batches != self._batches:
            self._batches = batches
            self._changed_at = now
        return max(0.0, self._changed_at - self._began_at)


class DownloadMonitor:
    """Shows the progress of a long transfer from `peers`.

    Args:
        expected: The bytes of the whole transfer, if it has several messages.
    """

    def __init__(self, what: str, peers: Iterable[Peer], expected: float) -> None:
        self._what = what
        self._expected = expected
        self._before = {peer.link: peer.link.received for peer in peers}
        self._start = time.monotonic()
        self._next_log = SHOWN_AFTER

    def measure(self, place: int | None) -> str | None:
        """Return the progress in words, and log it now and then. None if there is nothing to show yet."""
        seconds = time.monotonic() - self._start
        received = sum(link.received - before for link, before in self._before.items())
        expected = self._expected or sum(link.message_end - before for link, before in self._before.items())
        if seconds < SHOWN_AFTER or expected < SHOWN_BYTES:
            return None
        text = f"{self._what}: {received / 1e6:.1f} of about {max(received, expected) / 1e6:.1f} MB in {seconds:.0f} s"
        if seconds >= self._next_log:
            self._next_log = seconds + max(2 * SHOWN_AFTER, seconds / 2)
            log.warning("learner %s receives %s", place, text)
        return text


def report(statuses: dict[Address, Status], empty_places: list[int]) -> dict[str, Any]:
    """Return what `horovod-dpsgd status --json` prints. docs/commands.md has the schema."""
    all_batches = sum(status.batch_speed for status in statuses.values())
    learners = [
        {
            "place": status.place,
            "host": status.host,
            "address": str(address),
            "stage": Stage(status.stage).name.lower(),
            "step": status.step,
            "steps_per_second": status.speed,
            "batch_share": round(status.batch_speed / all_batches, 3) if all_batches else None,
            "distance": status.distance,
            "seconds_since_average": status.unaveraged,
            "waits_for": status.waits_for,
            "receives": status.receives,
            "waited_seconds": round(status.waited, 1),
            "link_kbits_per_second": [rate or None for rate in status.link_kbits],
        }
        for address, status in sorted(statuses.items(), key=lambda item: (item[1].place is None, item[1].place))
    ]
    return {"learners": learners, "empty_places": empty_places, "checkpoint": newest_checkpoint(*statuses.values())}


def newest_checkpoint(*statuses: Status) -> dict[str, Any] | None:
    return max(filter(None, (status.checkpoint for status in statuses)), key=lambda each: each["time"], default=None)
