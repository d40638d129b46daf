"""Keep a learner's links to all others: exchange heartbeats and messages, and wait for them."""

import asyncio
import itertools
import logging
import math
import os
import secrets
import time
from collections import Counter, deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import Any

from torch import Tensor

from horovod_dpsgd.job.elastic import background
from horovod_dpsgd.job.elastic.events import EventLog
from horovod_dpsgd.job.elastic.handshake import Handshake
from horovod_dpsgd.job.elastic.link import Link, Message, new_bytes
from horovod_dpsgd.job.elastic.malformed import Malformed, field
from horovod_dpsgd.job.elastic.mesh import Discovery
from horovod_dpsgd.job.elastic.monitoring import (
    DownloadMonitor,
    ProgressOfOthers,
    TrainingMonitor,
    newest_checkpoint,
    report,
)
from horovod_dpsgd.job.elastic.options import Address, Options
from horovod_dpsgd.job.elastic.peer import JobOutcome, Outbox, Peer, Stage, Status
from horovod_dpsgd.job.elastic.timeouts import HEARTBEAT, RECONNECTION, WARM_UP, Tolerances
from horovod_dpsgd.job.waiting import FIRST_WARNING, StallError

log = logging.getLogger(__name__)

HEARTBEAT_PEERS = 8  # with more peers than this, heartbeats become less frequent in proportion
SEARCHERS = 8  # learners that connect to the rendezvous in one heartbeat, on average: in a large job not all need to
EMPTY_WARNING_SECONDS = 60.0  # seconds after which empty places are reported


class Network(Discovery):
    """This learner's links. The network's thread keeps them up until `leave` or `close`.

    Attributes:
        has_reunited: Whether a link to a learner that trains was made while this one trained.
        found_ahead: The learners of its run that were far ahead when a link to them was made while this one trained.
            Maps their start times to its own step then. An asynchronous learner clears it when it has a share of their
            weights.
        was_suspended: Whether this process was paused for so long that others may have dropped it.
        suspended_at: Its step when that last happened.
        parted_at: Its step when it last lost a learner that had trained.
        saving_what: Which checkpoint this learner's means are for; empty if they are the script's.
        handlers: By a tag's first element, a function that gets such messages instead of the peer's inbox. It runs on
            the network's thread with `changed` held, so it may post an answer but must not wait. It reads the header
            with `malformed.field`, whose exception ends the link. Any other exception is raised in the training thread.
        spare: Receive buffers for reuse. Receiving into new memory would cost a page fault for every page.
        stall_timeout: Seconds for which this learner may keep others waiting, or wait for its quorum (0: forever).
        next_run_id: While this learner fetches the state of another run, that run's ID; otherwise 0.
    """

    def __init__(self, options: Options) -> None:
        super().__init__(options)
        self.has_reunited = self.was_suspended = False
        self.found_ahead: dict[int, int] = {}
        self.saving_what = ""
        self.parted_at = 0
        self._awake_at = time.clock_gettime(time.CLOCK_BOOTTIME)
        self.suspended_at = -math.inf
        self.handlers: dict[str, Callable[[Peer, Message], None]] = {}
        self.spare: deque[Tensor] = deque(maxlen=2)
        self.stall_timeout = 0.0
        self._is_busy = False
        self.events = EventLog(options.job)
        self.next_run_id = 0
        self.tolerances = Tolerances()
        self._others_progress = ProgressOfOthers()
        self._failure: BaseException | None = None
        self._last_active = time.monotonic()
        self._empty_since = time.monotonic()
        self._late: Callable[[], Iterable[Peer]] = tuple
        self.monitor = TrainingMonitor()
        self._download: DownloadMonitor | None = None
        self._launchers = set[Handshake]()  # see `_report_end`
        self._lost_at = -math.inf  # when the link to a learner that had trained last broke
        self._reset: set[Address] = set()  # the learners just lost by a closed connection, and not by silence
        self._lost_steps: Counter[int] = Counter()  # by run ID, the highest step of such a learner
        background.loop().call_soon_threadsafe(self._start)

    def training(self) -> dict[int, Peer]:
        """Return the other learners that train with this one, by place. Of two at one place the older counts."""
        with self.changed:
            run_id = self.next_run_id or self.status.run_id or self.best_run_id()
            peers = [peer for peer in self.peers.values() if peer.trains and peer.status.run_id == run_id]
            peers.sort(key=lambda peer: -peer.status.born)
            return {peer.status.place: peer for peer in peers if peer.status.place is not None}

    def best_run_id(self, margin: int = 0) -> int:
        """Return the ID of the run with the most training, or of the oldest within `margin` batches of it."""
        with self.changed:
            statuses = [peer.status for peer in self.peers.values() if peer.trains]
            if self.status.run_id:
                statuses = [self.status, *(status for status in statuses if status.has_good_weights)]
        most = max((status.trained for status in statuses), default=0)
        return min((status.run_id for status in statuses if status.trained + margin >= most), default=0)

    def furthest_step(self) -> int:
        """Return the highest step that this run is known to have reached, also on learners that are lost since."""
        steps = [peer.status.step for peer in self.training().values()]
        return max(self.status.step, self._lost_steps[self.status.run_id], *steps)

    def has_trained_apart(self, step: int) -> bool:
        """Return whether this learner, now at `step`, has kept training since it lost a learner or was suspended."""
        return step > max(self.suspended_at + self.tolerances.absence, self.parted_at + 1)

    def has_missed_steps(self) -> bool:
        """In an asynchronous job, return whether this learner has stood still, and has then found others far ahead."""
        return bool(self.found_ahead) and not self.has_trained_apart(self.status.step)

    def may_reconnect(self) -> bool:
        """Return whether a learner was lost so recently that its connections may only have been reset."""
        return time.monotonic() < self._lost_at + RECONNECTION

    def set_status(self, **changes: Any) -> None:
        """Change this learner's status. Others receive it with the next heartbeat."""
        with self.changed:
            self.status = self.status._replace(**changes)

    def note(self, **changes: Any) -> None:
        """Like `set_status`, but it also shows that the script does not hang."""
        self._raise_failure()
        self.set_status(**changes)
        self._last_active = time.monotonic()

    def note_average(self, distance: float) -> None:
        self.set_status(distance=float(f"{distance:.2g}") if math.isfinite(distance) else None)
        self.monitor.note_average()

    def note_awake(self) -> None:
        with self.changed:
            self._raise_failure()
            before = self._awake_at
            self._awake_at = time.clock_gettime(time.CLOCK_BOOTTIME)  # it counts hibernation
            if self._awake_at - before > self.options.silence - (1 + self._heartbeat_period()) * HEARTBEAT:
                self.was_suspended, self.suspended_at = True, self.status.step

    def announce(self, **changes: Any) -> None:
        """Change this learner's status, and tell the others at once."""
        with self.changed:
            self.note(**changes)
            self._send_status(*self.peers.values())

    def release(self, peer: Peer, tag: tuple[Any, ...]) -> None:
        """If `peer` waits at an index that this learner has passed without it, tell it before the next heartbeat."""
        passed = self.status.sent.get(tag[0])
        if passed and list(tag[1:]) <= passed and peer.last_posted.get(tag[0]) != tag:
            self._send_status(peer)

    def wait_for(
        self,
        done: Callable[[], object],
        describe: Callable[[], str],
        timeout: float = 0,
        late: Callable[[], Iterable[Peer]] = tuple,
    ) -> None:
        """Sleep until `done()`. Warn with `describe()` after 10 s, 20 s, ...; raise StallError after `timeout`.

        Args:
            late: Returns the learners that are waited for, which `horovod-dpsgd status` shows.
        """
        start = time.monotonic()
        next_warning = FIRST_WARNING
        with self.changed:
            self._late = late
            while not done():
                waited = time.monotonic() - start
                if 0 < timeout <= waited:
                    raise StallError(f"{describe()}; gave up after {waited:.0f} s")
                if waited >= next_warning:
                    log.warning("%s; waiting for %.0f s", describe(), waited, extra={"event": "waiting"})
                    next_warning *= 2
                self.note(waited=waited)
                self.changed.wait(HEARTBEAT)
            self._late = tuple
            self.note(waited=0.0)

    @contextmanager
    def busy(self) -> Iterator[None]:
        """Inside the block this learner may keep others waiting for any time."""
        was_busy = self._is_busy
        self._is_busy = True
        try:
            yield
        finally:
            self._last_active = time.monotonic()
            self._is_busy = was_busy

    @contextmanager
    def saving(self, is_final: bool = False) -> Iterator[None]:
        self.saving_what = "final" if is_final else "periodic"
        try:
            yield
        finally:
            self.saving_what = ""

    @contextmanager
    def downloading(self, what: str, peers: Iterable[Peer], expected: float = 0) -> Iterator[None]:
        """Show the progress of the block's transfer in the log and in the status. See `DownloadMonitor`."""
        self._download = DownloadMonitor(what, peers, expected)
        try:
            yield
        finally:
            self._download = None

    def in_worker(self, work: Callable[[], None]) -> None:
        """Do a handler's slow work on another thread, in the order of these calls, and then notify `changed`."""

        def run() -> None:
            try:
                work()
            except Exception as error:
                background.loop().call_soon_threadsafe(self._fail, error)
            with self.changed:
                self.changed.notify_all()

        background.ordered_jobs().put(run)

    def leave(self) -> None:
        """Announce the script's end. Return when the others have disconnected, and so have read all messages."""
        self.announce(stage=Stage.ENDED)
        waiting = f"learner {self.status.place} sends its last messages"
        self.wait_for(lambda: not (self.peers or self._launchers), lambda: waiting)
        self.close()

    def close(self) -> None:
        """Stop listening and break all links. To learners that are still linked this is a death."""
        background.loop().call_soon_threadsafe(self._stop)

    def _send_status(self, *peers: Peer) -> None:
        for peer in peers:
            peer.send_status(self.status)

    def _raise_failure(self) -> None:
        if self._failure:
            raise self._failure

    # What the network's thread does

    def _start(self) -> None:
        self._serve(self._listener)
        self._services = [background.start(work, self._fail) for work in (self._beat(), self._follow_address())]

    def _fail(self, error: BaseException) -> None:
        """Keep the exception for the training thread, and break all links: the others continue as after a death."""
        with self.changed:
            if not self._failure:
                log.error("learner %s fails on the network's thread", self.status.place, exc_info=error)
                self._failure = error
                self._stop()
                self.changed.notify_all()

    def _stop(self) -> None:
        self._stop_listening()
        for service in self._services:
            service.cancel()
        with self.changed:
            self.set_status(stage=Stage.ENDED)
            for peer in self.peers.values():
                peer.link.interrupt()

    async def _beat(self) -> None:
        for beat in itertools.count():  # pragma: no branch
            with self.changed:
                self.note_awake()
                self.set_status(waits_for=[peer.status.place for peer in self._late()])
                self.set_status(**self.monitor.measure(self.status, has_partners=bool(self.training())))
                download = self._download
                self.set_status(receives=download and download.measure(self.status.place))
                if beat % self._heartbeat_period() == 0:
                    self._send_heartbeats()
                self._drop_silent()
                self._end_if_hung()
                if self.status.stage != Stage.ENDED:
                    self._listen_for_rendezvous()
                    self._discover_peers()
                    self._warn_of_absent()
            await asyncio.sleep(HEARTBEAT)

    def _send_heartbeats(self) -> None:
        """Send the per-place tables to only a few peers, in turn, or the bytes would grow with the square of them."""
        for number, peer in enumerate(sorted(self.peers.values(), key=lambda peer: peer.tables_sent_at)):
            peer.send_status(self.status, with_tables=number < HEARTBEAT_PEERS)

    def _heartbeat_period(self) -> int:
        """Return the time between heartbeats in units of HEARTBEAT. At least three must fit into `silence`."""
        longest = int(self.options.silence / HEARTBEAT / 3)
        return max(1, min(math.ceil(len(self.peers) / HEARTBEAT_PEERS), longest))

    def _drop_silent(self) -> None:
        for peer in self.peers.values():
            for link in (peer.link, peer.urgent.link) if peer.urgent else (peer.link,):
                # Counted, and not read from a clock, which also runs while this process is stopped
                if link.silent >= self.options.silence:
                    peer.link.interrupt(f"silent for {link.silent:g} s")
                link.silent += HEARTBEAT

    def _discover_peers(self) -> None:
        there = {self.status.place, *self.training()}
        is_complete = self.status.stage == Stage.TRAINING and len(there) == self.options.places
        answers = [self.answers.get(address) for address in self.options.meet]
        is_listed = any(isinstance(answer, set) and self.address in answer for answer in answers)
        wants_place = self.status.place is None and not (is_listed or self.pending()) and bool(self._empty_places())
        known = len(self.peers) + len(self.pending()) + 1
        is_searching = secrets.randbelow(known * self._heartbeat_period()) < SEARCHERS
        self._reset = self._reset - self.peers.keys() if self.may_reconnect() else set()
        if wants_place or (not is_complete and is_searching):
            # A suspended learner keeps its host's rendezvous port, and does not answer there for the others
            unlisted = {address for address in self._reset if self._rendezvous_of(address) in self._asking}
            self._ask_all({*self._rendezvous_addresses, *self._absent_hosts(), *unlisted})

    def _empty_places(self) -> list[int]:
        taken = {self.status.place, *(peer.status.place for peer in self.peers.values())}
        return [place for place in range(self.options.places) if place not in taken]

    def _warn_of_absent(self) -> None:
        """Warn of hosts that have never answered, and of places that stay empty. Only the lowest place does."""
        empty = self._empty_places()
        if not empty:
            self._unanswered.clear()
        if not empty or self.status.stage != Stage.TRAINING:
            self._empty_since = time.monotonic()
        elif all(place > (self.status.place or 0) for place in self.training()):
            waited = time.monotonic() - self._empty_since
            for address in self._unanswered if waited > FIRST_WARNING else ():
                self._warn_once(
                    ("unanswered", address),
                    f"{address} of --meet has never answered ({self.answers.get(address, 'no answer')}), and places "
                    f"{empty} are empty. If learners run there, they train as a separate job",
                )
            if waited > EMPTY_WARNING_SECONDS:
                message = f"places {empty} stay empty. A DistributedSampler gives their share of the data to nobody"
                self._warn_once(self._empty_since, message)

    def _report(self) -> dict[str, Any]:
        statuses = {self.address: self.status} | {peer.address: peer.status for peer in self.peers.values()}
        return report(statuses, self._empty_places())

    async def _report_end(self, launcher: Handshake) -> None:
        self._launchers.add(launcher)
        try:
            has_left = False
            while not has_left:
                await asyncio.sleep(HEARTBEAT)
                has_left = self.status.stage == Stage.ENDED
                news = {"has_ended": self.status.outcome == JobOutcome.SUCCEEDED}
                await asyncio.wait_for(launcher.send(news), self.options.silence)
        except TimeoutError:
            log.debug("a launcher has stopped reading its heartbeats")
        finally:
            self._launchers.remove(launcher)
            background.notify_soon(self.changed)

    def _end_if_hung(self) -> None:
        """End this process if its script hangs. Its heartbeats would keep the others waiting forever."""
        own = self.status
        others = [peer.status for peer in self.training().values()]
        limit = 0.0 if self._is_busy else self.stall_timeout
        trained = self._others_progress.measure(others, longest_pause=limit / 2)
        idle = time.monotonic() - self._last_active
        if not 0 < limit < idle:
            return
        waited = max((status.waited for status in [*others, *self._finished_ahead()]), default=0.0)
        if own.stage == Stage.JOINING and own.outcome == JobOutcome.SUCCEEDED:
            reason = "the job has ended during its first batch"
            status = 0
        elif own.stage == Stage.JOINING and idle > WARM_UP * self.stall_timeout:
            reason = f"its first batch has taken {idle:.0f} s"
            status = 1
        elif own.stage == Stage.TRAINING and waited > self.stall_timeout:
            reason = f"others have waited {waited:.0f} s for it"
            status = 1
        elif own.stage == Stage.TRAINING and trained > self.stall_timeout:
            reason = f"others have trained {idle:.0f} s without it"
            status = 1
        else:
            return
        log.error("learner %d ends: %s (stall_timeout)", own.place, reason, extra={"event": "hung"})
        os._exit(status)

    def _finished_ahead(self) -> list[Status]:
        """Return the learners that have finished at a later step, and wait for this one.

        Those at the same step do not count, because a script has no time limit after its last step.
        """
        statuses = (peer.status for peer in self.peers.values() if not self.status.is_first)
        return [status for status in statuses if status.stage == Stage.FINISHED and status.step > self.status.step]

    async def _keep(self, peer: Peer) -> None:
        """Receive a learner's messages until it ends or is lost."""
        with self.changed:
            if peer.address in self.peers:  # the other side has found that link broken
                self.peers[peer.address].link.interrupt()
            self.peers[peer.address] = peer
            if self.status.stage == Stage.TRAINING:
                self._note_reunion(peer)
            self._adopt_news(peer.status)
            self._send_status(peer)
            self.changed.notify_all()
        try:
            error = await self._receive_all(peer, peer.link)
            if error and peer.trains and self.status.stage == Stage.TRAINING:
                log.warning("learner %d, step %d: %s is lost: %s", self.status.place, self.status.step, peer, error)
            if error and peer.trains and self.status.stage < Stage.FINISHED:
                lost = {"lost_rank": peer.status.place, "lost_host": peer.status.host, "reason": str(error)}
                self.events.write("lost", self.status, **lost)
        finally:
            await peer.close()
            with self.changed:
                if peer.status.stage in (Stage.TRAINING, Stage.FINISHED):
                    self._lost_at, self.parted_at = time.monotonic(), self.status.step
                    self._lost_steps |= Counter({peer.status.run_id: peer.status.step})
                    if peer.link.silent < self.options.silence:
                        self._reset.add(peer.address)
                peer.is_lost = True
                self._remember_hosts([self._rendezvous_of(peer.address)])
                if self.peers.get(peer.address) is peer:
                    del self.peers[peer.address]
                peer.link.used.set()
                self.changed.notify_all()

    def _note_reunion(self, peer: Peer) -> None:
        own = self.status
        self.has_reunited |= peer.trains
        if peer.status.run_id == own.run_id and peer.status.step > own.step + self.tolerances.absence:
            self.found_ahead.setdefault(peer.status.born, own.step)

    async def _keep_urgent(self, peer: Peer, link: Link) -> None:
        if self.peers.get(peer.address) is not peer:
            return
        peer.urgent = Outbox(link, self.changed, self._fail)
        # If it is only closed, the main connection may still hold the peer's last messages. Silence ends the link then
        error = await self._receive_all(peer, link)
        if isinstance(error, Malformed):
            peer.link.interrupt(str(error))
        await peer.urgent.close()

    async def _receive_all(self, peer: Peer, link: Link) -> OSError | None:
        """Return the error that broke the connection, if the peer or the network caused it."""
        while peer.status.stage != Stage.ENDED and not peer.is_lost:
            try:
                message = await link.receive(self._allocate)
            except OSError as error:
                return error.with_traceback(None)  # its frames hold a payload
            try:
                self._dispatch(peer, message, is_urgent=link is not peer.link)
            except Malformed as error:
                return error
            except Exception as error:
                self._fail(error)  # before the training thread can see a lost peer
            del message  # its payload may be a whole model
        return None

    def _dispatch(self, peer: Peer, message: Message, is_urgent: bool) -> None:
        with self.changed:
            is_status = isinstance(message.header, dict) and "tag" not in message.header
            tag = () if is_status else tuple(field(message.header, "tag", list[str | float | None]))
            if tag and tag[0] in self.handlers:
                self.handlers[tag[0]](peer, message)
            elif tag:
                if tag[0] in self.status.sent:
                    field({"index": list(tag[1:])}, "index", list[int])
                self.release(peer, tag)
                peer.inbox[tag] = message
            else:
                trained = peer.trains
                before = peer.status
                peer.hear(message.header, is_urgent)
                if peer.status == before:  # the second copy, which need not wake anybody
                    return
                self._adopt_news(peer.status)
                if peer.status.saves > self.status.saves:  # acknowledged here, since the script may be in a long batch
                    self.set_status(saves=peer.status.saves)
                    self._send_status(*self.peers.values())
                elif peer.trains and not trained:
                    self._send_status(peer)  # so that it knows which indices not to wait for
        background.notify_soon(self.changed)

    def _adopt_news(self, other: Status) -> None:
        """Copy what concerns the whole job into this learner's status, so that it outlives the learner it is from."""
        own = self.status
        self.set_status(
            checkpoint=newest_checkpoint(own, other),
            local_saves=max(own.local_saves, other.local_saves),
            outcome=own.outcome or other.outcome,
            writer_error=max(own.writer_error, other.writer_error, key=list),
        )
        if other.refusal and max(own.stage, other.stage) <= Stage.READY:  # it never ends a job that has begun
            self.set_status(refusal=other.refusal)

    def _allocate(self, size: int) -> Tensor:
        with self.changed:
            return self.spare.pop() if self.spare and len(self.spare[-1]) == size else new_bytes(size)
