"""Make a learner part of an elastic job: it takes a place, and then the state of a learner that trains.

If nobody trains, the learner with the newest checkpoint begins the job, unless the checkpoints are of different
experiments. If one comes later with a checkpoint that is ahead of the job, all resume from that. Otherwise the job's
step is the median of its learners' steps.
After a network partition, learners behind that step fetch a state like new ones, and those ahead of it wait. So no
learner's step decreases, and one that continued alone does not make the others skip steps.

Learners that begin the job without having found its survivors form another *run*, with its own ID. Two runs never
average: the learners of the one with less training take over the other's state, like new ones.
"""

import itertools
import logging
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from horovod_dpsgd.errors import MachineError, ModelError
from horovod_dpsgd.job.elastic import records
from horovod_dpsgd.job.elastic.count import BatchCount
from horovod_dpsgd.job.elastic.health import Health
from horovod_dpsgd.job.elastic.lifecycle import LeftOver, Lifecycle
from horovod_dpsgd.job.elastic.link import Message
from horovod_dpsgd.job.elastic.network import Network
from horovod_dpsgd.job.elastic.options import CUT_OFF, Address, Options
from horovod_dpsgd.job.elastic.peer import Peer, Stage, Status, WeightState
from horovod_dpsgd.job.elastic.state import pack, unpack
from horovod_dpsgd.job.elastic.swap import MEAN, WEIGHTS, advance
from horovod_dpsgd.job.elastic.timeouts import DISCOVERY_SECONDS, REUNION
from horovod_dpsgd.job.learners import STALL_TIMEOUT
from horovod_dpsgd.system.checkpoint_choice import Held, mixed_runs
from horovod_dpsgd.terminal.command_line import BAD_INPUT

log = logging.getLogger(__name__)

# Tags
REQUEST = ("request",)
REPLY = ("reply",)
EARLY_NUMBERS = 1024  # in all means before the job begins. Every heartbeat carries them, for later learners


class PlaceTaken(MachineError):
    """Another learner has a better claim to this one's place."""


class Membership:
    """This learner's part in a job. Where it waits to join, it exits with status 0 if the job has ended.

    Raises StallError if the others cannot be found, and MachineError if the place that was asked for is taken.

    Attributes:
        mean_index: Returns the index before the means that follow a step (see `MeanIndex`).
        averaged_with: The places that counted in the last mean of the weights.
    """

    def __init__(self, network: Network) -> None:
        self.network = network
        self._started = time.monotonic()
        self.lifecycle = Lifecycle(network)
        self.health = Health(network)
        self.count = BatchCount(network)
        self.probes = self.lifecycle.probes
        self._request_numbers = itertools.count()
        self.averaged_with: list[int] = []
        self._last_resume = 0  # the highest step from which another learner has resumed, even if it is lost since
        self.mean_index: Callable[[int], list[int]] = lambda step: [step]
        self.place = self._take_place()
        network.events.job = self.options.job

    @property
    def options(self) -> Options:
        return self.network.options

    @property
    def should_log(self) -> bool:
        """Whether this learner prints the job's warnings. To write a result, call `lifecycle.is_first()` instead."""
        return self.network.status.is_first

    def _note_joined(self) -> None:
        self.network.record.set(records.FOUND_JOB)
        self.network.note(record=self.network.record.name)

    # A place

    def _take_place(self) -> int:
        """Find the others, and take the place that was asked for, or wait for a free one."""
        place = self.options.place
        with self.network.changed:
            self._wait_while(self._why_not_admitted, STALL_TIMEOUT)
            if place is None:
                self._wait_while(self._why_no_place)
                place = sorted(self._free_places())[self._count_choosing_earlier()]
            elif place not in self._free_places():
                raise MachineError(f"place {place} is taken by a running learner: give each its own DPSGD_PLACE")
            self.network.announce(place=place)
        return place

    def check_place(self) -> None:
        """Raise PlaceTaken if this learner must give up its place, which looked free during a partition.

        A learner that has the job's state keeps its place against one that has none. Otherwise the older one does.
        """

        def claim(status: Status) -> tuple[bool, int]:
            return status.stage < Stage.JOINING, status.born

        own = self.network.status
        for other in (other for other in self._others() if other.place == own.place):
            if own.run_id and other.run_id not in (0, own.run_id):
                if self.lifecycle.better_run_id() == other.run_id:
                    raise PlaceTaken(f"a learner with more training has place {own.place}, too: start this one again")
            elif claim(other) < claim(own):
                raise PlaceTaken(f"another learner has place {own.place}, too: start this one again")

    def _others(self) -> list[Status]:
        with self.network.changed:
            return [peer.status for peer in self.network.peers.values()]

    def _free_places(self) -> set[int]:
        return set(range(self.options.places)) - {other.place for other in self._others()}

    def _listed(self) -> set[Address]:
        return {address for answer in self.network.answers.values() if isinstance(answer, set) for address in answer}

    def _unreachable(self) -> set[Address]:
        return self._listed() - {self.network.address, *self.network.peers}

    def _why_not_admitted(self) -> str | None:
        """Like `_why_not_connected`, but it lets younger learners pass if this one cannot get all of its links."""
        if self.network.other_experiment:  # beside that job, this host would train alone
            log.error("%s", self.network.other_experiment)
            raise LeftOver(BAD_INPUT)
        is_unlinked = time.monotonic() > self._started + self.options.silence and bool(self._unreachable())
        if is_unlinked and not self.network.status.is_unlinked and self.network.training():
            self.network.announce(is_unlinked=True)
        return self._why_not_connected()

    def _why_not_connected(self) -> str | None:
        network = self.network
        missing = self._unreachable()
        if missing:
            if network.is_shaking_hands():
                return f"it is connecting to {len(missing)} more learners"
            return (
                f"no connection with the learner at {min(missing)}, in either direction. Unless it has failed, one "
                "of the two hosts must accept connections: open its --ports in the firewall, publish them with "
                "--advertise, or use a VPN"
            )
        answers = {address: network.answers.get(address, "no answer") for address in self.options.meet}
        if network.training() and self._listed():
            return None
        if not any(isinstance(answer, set) for answer in answers.values()):
            return "; ".join(f"cannot reach the rendezvous at {at}: {answer}" for at, answer in answers.items())
        if len(network.peers) + 1 < self.options.places and time.monotonic() < self._started + DISCOVERY_SECONDS:
            return "a job may be running"
        return None

    def _count_choosing_earlier(self) -> int:
        """Return how many learners have yet to choose a place, and choose before this one."""
        own = self.network.status
        choosing = [other for other in self._others() if other.place is None]
        return sum((other.is_unlinked, other.born) < (own.is_unlinked, own.born) for other in choosing)

    def _why_no_place(self) -> str | None:
        if not self._free_places():
            return f"all {self.options.places} places are taken"
        # Once all learners know each other, each can tell which places the older ones will take
        is_complete = len(self._others()) + 1 == self.options.places
        if self._count_choosing_earlier() and not is_complete:
            return "an older learner chooses its place first"
        if len(self._others()) + 1 < self.options.places:  # else none is unknown
            lists = [answer for at in self.options.meet if isinstance(answer := self.network.answers.get(at), set)]
            # If the job has found this learner, and not the reverse, its members are on no list
            awaits_members = bool(self.network.training()) and not self.network.status.is_unlinked
            if (awaits_members or not lists) and (pending := self.network.pending()):
                return f"the learner at {min(pending)} has not reported its place yet"
            # Of two learners that start together, the one that a rendezvous lists later is then told of the other
            if any(self.network.address not in each for each in lists):
                return "the rendezvous does not list this learner yet"
        return self._why_not_connected()

    # The job's state

    def share_config(self, own: str) -> str:
        """Publish and return the script's configuration. If it is empty, return another learner's, if one has any."""

        def known() -> str:
            return own or next((other.config for other in self._others() if other.config), "")

        def why_wait() -> str | None:
            return None if known() or self.network.training() else self._why_configs_are_missing()

        with self.network.changed:
            self.network.announce(config=own)
            self._wait_while(why_wait)
            return known()

    def configs_of_job(self) -> list[str]:
        """Return the configurations of the learners that train, or else of those that the job will begin with."""
        is_back = self.lifecycle.earlier_size() > 0  # the others may never come, which `wait_for_job` finds out
        with self.network.changed:
            self._wait_while(lambda: None if is_back or self.network.training() else self._why_configs_are_missing())
            statuses = [peer.status for peer in self.network.training().values()] or self._placed()
            return [status.config for status in statuses if status.config]

    def _why_configs_are_missing(self) -> str | None:
        late = [status.place for status in self._placed() if status.config is None]
        if late:
            return f"learner {late[0]} has not read its configuration"
        return self._why_too_few() or self._why_not_connected()

    def early_mean(self, numbers: list[float]) -> list[float]:
        """Return a mean before the job has begun. The lowest place computes it; later learners get the same result."""
        network = self.network
        means = list(self.network.status.means)
        if sum(map(len, [*means, numbers])) > EARLY_NUMBERS:
            raise MachineError(f"before it has begun, an elastic job averages at most {EARLY_NUMBERS} numbers in all")

        def results() -> list[list[float]]:
            return [other.means[len(means)] for other in self._others() if len(other.means) > len(means)]

        def contributors() -> list[Status]:
            return [status for status in self._placed() if status.stage == Stage.STARTING]

        def why_not_known() -> str | None:
            if results():
                return None
            for status in contributors():
                if status.offer is None or len(status.means) < len(means) or (status.place or 0) < self.place:
                    return f"learner {status.place} has not contributed to a mean"
            return None if network.training() else self._why_too_few() or self._why_not_connected()

        with network.changed:
            network.announce(offer=numbers)
            self._wait_while(why_not_known)
            offers = results()[:1] or [status.offer or [] for status in contributors()]
            if any(len(offer) != len(numbers) for offer in offers):
                raise MachineError("learners average tensors of different sizes: all must make the same calls")
            mean = [sum(column) / len(offers) for column in zip(*offers, strict=True)]
            network.announce(offer=None, means=[*means, mean])
        return mean

    def wait_for_job(self, step: int, run: int = 0) -> bool:
        """Return True when a state can be fetched, or False if this learner is to begin.

        Args:
            step, run: Those of this learner's checkpoint. See `Status.loaded_run`.
        """
        self._note_joined()
        self.network.announce(stage=Stage.READY, step=step, run_id=0, loaded_run=run)
        earlier_size = self.lifecycle.earlier_size()
        since = time.monotonic()

        def why_wait() -> str | None:
            if self.network.training():
                return self._why_not_fetch()
            return self._why_not_begin_again(earlier_size, since) or self._why_not_begin()

        with self.network.changed:
            self._wait_while(why_wait)
            is_running = bool(self.network.training())
            if not is_running:
                self._require_one_run()
            self.network.note(run_id=self.network.best_run_id() if is_running else time.time_ns())
        if not is_running and self.lifecycle.is_replacement():
            log.warning("learner %d finds no running job, and begins it again at step %d", self.place, step)
        return is_running

    def _require_one_run(self) -> None:
        """Refuse all learners if their checkpoints are of different runs. The longer one need not be the user's."""
        hosts = [""] * self.options.places
        held = []
        for status in self._placed():
            place = status.place or 0
            hosts[place] = status.host
            if status.step:
                held.append(Held(place, Path(), status.step, str(status.loaded_run or ""), age=(status.trained,)))
        runs = mixed_runs(sorted(held, key=lambda each: each.disk), hosts)
        if runs:
            self.lifecycle.refuse_job(
                f"the learners' checkpoints are of different runs ({runs}): move the folder away on the hosts whose "
                "run you do not want"
            )

    def _placed(self) -> list[Status]:
        return [status for status in (self.network.status, *self._others()) if status.place is not None]

    def _why_too_few(self) -> str | None:
        expected = int(self.network.record.latest(records.MIN_LEARNERS) or self.options.min_learners)
        least = max(expected, self.options.quorum)
        there = len(self._placed())
        return f"the job begins with {least} learners, and has {there}" if there < least else None

    def _parent(self) -> Peer | None:
        """Return the nearest learner above this one in a binary tree of the places, along which states spread."""
        with self.network.changed:
            peers = [peer for peer in self.network.peers.values() if peer.status.stage in (Stage.READY, Stage.TRAINING)]
        by_place = {peer.status.place: peer for peer in peers}
        place = self.place
        while place:
            place = (place - 1) // 2
            if place in by_place:
                return by_place[place]
        return None

    def _why_not_fetch(self) -> str | None:
        if not self.donors():
            return "no learner has good weights"
        parent = self._parent()
        return f"{parent} gets the state first" if parent and not parent.trains else None

    def _why_not_begin_again(self, earlier_size: int, since: float) -> str | None:
        """A replacement that finds nobody cannot tell a job that has died from one that has ended and saved its model.

        Without a checkpoint it would train a new one from step 0, and overwrite that. If all are back, none has ended.
        """
        placed = self._placed()
        if len(placed) >= earlier_size or any(status.step for status in placed):
            return None
        reason = f"{len(placed)} of the job's {earlier_size} learners are back, and none has a checkpoint"
        if time.monotonic() < since + REUNION * self.options.silence:
            return reason
        log.error("learner %d does not begin the job again, since it may have ended: %s", self.place, reason)
        raise LeftOver(CUT_OFF)

    def _why_not_begin(self) -> str | None:
        self.check_place()
        reason = self._why_too_few()
        if reason:
            return reason
        placed = self._placed()
        late = [status.place for status in placed if status.stage != Stage.READY]
        if late:
            return f"learner {late[0]} has not reached its first step"
        first = min(placed, key=lambda status: (-status.step, status.place))
        return self._why_not_connected() if first is self.network.status else f"learner {first.place} begins the job"

    def begin_job(self, step: int) -> None:
        """Train from this learner's own state. The others fetch it."""
        self.count.restart(step)
        self.network.note(generation=self.network.status.generation or 1)
        self._train_from(step)

    def wait_for_request(self) -> bool:
        """Return False as soon as all ready learners have the initial state, so that they start together."""

        def have_all() -> bool:
            return all(other.stage != Stage.READY for other in self._others())

        self.network.wait_for(lambda: have_all() or self._asking(), lambda: "others take over the first weights")
        return not have_all()

    def resume_job(self, step: int) -> None:
        """Train from a checkpoint that is ahead of the job. The others fetch this learner's state."""
        log.warning("learner %d has a checkpoint that is ahead of the job: all resume from step %d", self.place, step)
        self.network.note(resumed=step, generation=self._generation())
        self.begin_job(step)

    def fall_back(self) -> bool:
        """Return whether this learner is to accept its bad weights, because nobody can give it good ones.

        If all have diverged, that is the job's result. Outdated weights are as good as a checkpoint of their own step,
        so they begin a new run there, unless another learner has a later checkpoint. That run is never averaged with
        the old one. If the first learner has finished, its result stands. In any other case this learner exits.
        """
        network = self.network
        lifecycle = self.lifecycle
        with network.changed:
            own = network.status
            if own.has_good_weights or self.wait_for_donors():
                return False
            self._exit_if_ended()
            lifecycle.note_finished()
            if lifecycle.has_first_finished():
                return False
            if lifecycle.have_all_diverged():
                return True
            has_jumped = own.step > self.health.outdated_since + network.tolerances.absence
            checkpoints = [self._last_resume, *(other.step for other in self._others() if other.stage == Stage.READY)]
            if own.has_diverged or has_jumped or max(checkpoints) > own.step:
                lifecycle.exit_to_resume()
            log.warning("learner %d finds no newer weights, and begins the job again at step %d", self.place, own.step)
            network.note(run_id=time.time_ns(), resumed=0)
            self.begin_job(own.step)
            return True

    def _resumed(self) -> int:
        return max((peer.status.resumed for peer in self.network.training().values()), default=0)

    def is_superseded(self) -> bool:
        """Return whether another learner has resumed from a checkpoint that is ahead of this one.

        It also notes that checkpoint's step for `fall_back`.
        """
        resumed = self._resumed()
        self._last_resume = max(self._last_resume, resumed)
        return resumed > self.network.status.step

    def follow_better_run(self) -> bool:
        """Return whether learners of another run have trained more. They are the donors until the next step."""
        self.network.next_run_id = self.lifecycle.better_run_id()
        if self.network.next_run_id:
            log.warning("learner %d has found learners with more training: it takes their state", self.place)
        return bool(self.network.next_run_id)

    def note_state_taken(self) -> None:
        """Call it before loading a whole state. The batch counts of the previous run no longer apply."""
        if self.network.next_run_id:
            self.network.note(run_id=self.network.next_run_id, batches=(), resumed=0, generation=0)

    def begin_step(self, step: int) -> None:
        """Take part in `step`, and no more in the means before it."""
        with self.network.changed:
            self.network.next_run_id = 0
            advance(self.network, MEAN, self.mean_index(step + 1))
            if self.network.status.stage != Stage.TRAINING:
                self._train_from(step)
            self.network.note(step=step)

    def _train_from(self, step: int) -> None:
        advance(self.network, WEIGHTS, [step - 1])
        advance(self.network, MEAN, self.mean_index(step))
        self.network.announce(stage=Stage.TRAINING, step=step, generation=self._generation())
        self.network.events.write("joined", self.network.status)

    def _generation(self) -> int:
        return self.network.status.generation or 1 + max((other.generation for other in self._others()), default=0)

    def is_behind(self, lag: int) -> bool:
        """Return whether this learner has just reconnected to others, and the job is more than `lag` steps ahead."""
        network = self.network
        with network.changed:
            if not network.has_reunited:
                return False
            network.has_reunited = False
            # Joining learners count too. Otherwise the result would depend on which learner notices first
            related = [status for status in self._placed() if status.run_id == network.status.run_id]
            steps = sorted(status.step for status in related if status.stage >= Stage.JOINING)
            return steps[len(steps) // 2] > network.status.step + lag

    def _is_donor(self, peer: Peer) -> bool:
        """A new learner also joins a job that has diverged as a whole, which may need it for its quorum."""
        is_job_state = peer.status.weights == WeightState.ALL_DIVERGED and self.network.status.stage == Stage.READY
        return peer.status.has_good_weights or is_job_state

    def donors(self) -> list[Peer]:
        """Return the learners to fetch a state from, the best first: those at the job's step."""
        peers = sorted(filter(self._is_donor, self.network.training().values()), key=lambda peer: peer.status.step)
        if not peers:
            return []
        peers = [peer for peer in peers if peer.status.step >= self._resumed()] or peers
        median = peers[len(peers) // 2]
        parent = self._parent()
        best = parent if parent and parent in peers and parent.status.step == median.status.step else median
        # A straggler would answer late
        quick = [peer for peer in peers if peer is not best and 2 * peer.status.batch_speed > best.status.batch_speed]
        spread = self.network.tolerances.donor_spread
        return [best, *(peer for peer in quick if abs(peer.status.step - best.status.step) <= spread)]

    def wait_for_donors(self) -> list[Peer]:
        """Like `donors`, but if the last of them was just lost, first give it the time to reconnect.

        Otherwise a connection reset would look like the job's death.
        """
        donors = self.donors()
        if donors:
            return donors
        network = self.network
        network.wait_for(lambda: self.donors() or not network.may_reconnect(), lambda: "a learner may reconnect")
        return self.donors()

    def would_arrive(self, nbytes: int, steps: int) -> bool:
        """Return whether fetching this many bytes would take at most so many steps of the job."""
        return self.probes.would_arrive(nbytes, self.donors()[:1], steps)

    def fetch(self, part: str, most: int = 1, **details: Any) -> list[Any]:
        """Return the replies of at `most` so many `donors`; none if there are none, or they wait for this learner.

        Raises ModelError if the job has a state that cannot be sent.

        Args:
            details: More entries of the request.
        """
        while (donors := self.wait_for_donors()[:most]) and not any(map(self._is_awaited_by, donors)):
            replies = self._ask(donors, {"part": part} | details)
            problems = [reply.header["problem"] for reply in replies if "problem" in reply.header]
            if problems:
                raise ModelError(f"learner {self.place} cannot join the job: {problems[0]}")
            if len(replies) == len(donors):
                return [unpack(Message(reply.header["state"], reply.payload)) for reply in replies]
        if self.network.status.stage != Stage.TRAINING:
            self._exit_if_ended()
        return []

    def _is_awaited_by(self, peer: Peer) -> bool:
        """A learner that waits in a mean answers no request."""
        return self.network.status.stage == Stage.TRAINING and self.place in peer.status.waits_for

    def _ask(self, peers: list[Peer], request: dict[str, Any]) -> list[Message]:
        number = next(self._request_numbers)
        network = self.network

        def late() -> list[Peer]:  # a reply with another number is to a request that was given up
            return [peer for peer in peers if REPLY not in peer.inbox or peer.inbox[REPLY].header["number"] != number]

        def is_over() -> bool:
            self.lifecycle.exit_if_signaled()
            # If this learner has taken the donor's place, the donor waits for a quorum and never replies
            self.check_place()
            donors = list(filter(self._is_donor, network.training().values()))
            return not late() or any(peer not in donors or self._is_awaited_by(peer) for peer in late())

        with network.changed, network.downloading("the job's state", peers):
            for index, peer in enumerate(peers):
                of_peer = request | {"donor": index, "donors": len(peers)}
                peer.post(Message({"tag": REQUEST, "number": number, "request": of_peer}))
            network.wait_for(is_over, lambda: f"no state yet from {late()[0]}", late=late)
            return [peer.inbox.pop(REPLY) for peer in peers if peer not in late()]

    def requests(self) -> list[dict[str, Any]]:
        """Return the different calls of `fetch` that other learners wait in."""
        with self.network.changed:
            requests = [peer.inbox[REQUEST].header["request"] for peer in self._asking()]
        return [request for index, request in enumerate(requests) if request not in requests[:index]]

    def hand_over(self, request: dict[str, Any], state: Any) -> None:
        """Start to send `state` to all learners that have made this request."""
        try:
            packed = pack(state)
            reply = Message({"state": packed.header}, packed.payload, is_bulk=request.get("is_reduced", False))
        except TypeError as error:  # the learner that asks fails, and not the one that holds the training
            reply = Message({"problem": str(error)})
        with self.network.changed:
            for peer in self._asking():
                if peer.inbox[REQUEST].header["request"] == request:
                    number = peer.inbox.pop(REQUEST).header["number"]
                    peer.post(reply._replace(header=reply.header | {"tag": REPLY, "number": number}))

    def _asking(self) -> list[Peer]:
        with self.network.changed:
            return [peer for peer in self.network.peers.values() if REQUEST in peer.inbox]

    def _wait_while(self, reason: Callable[[], str | None], timeout: float = 0) -> None:
        def is_over() -> bool:
            self._exit_if_ended()
            return reason() is None

        self.network.wait_for(is_over, lambda: f"the learner at {self.network.address}: {reason()}", timeout)

    def _exit_if_ended(self) -> None:
        self.lifecycle.exit_if_job_failed()
        if self.lifecycle.is_done() and not self.network.training():
            self._note_joined()
            log.warning("the job has ended before the learner at %s could join it", self.network.address)
            raise LeftOver(0)
