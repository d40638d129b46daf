"""Find the compression whose message a link carries within a step, and say what helps if learners keep waiting."""

import logging
import math
from collections.abc import Iterable
from dataclasses import replace
from itertools import pairwise
from statistics import fmean
from typing import NamedTuple

from horovod_dpsgd.algorithms.base import Settings
from horovod_dpsgd.gossip.codecs import signs
from horovod_dpsgd.gossip.codecs.codec import Codec
from horovod_dpsgd.gossip.exchange import Exchange, ExchangeTimes
from horovod_dpsgd.gossip.transports.link_trial import Link
from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.mixing import refusal
from horovod_dpsgd.system import tcp
from horovod_dpsgd.system.once import Once
from horovod_dpsgd.topology import shares_of

log = logging.getLogger(__name__)

WHOLE = 1.0  # no compression
# At 7 the message of any codec holds all weights. Beyond 256, too many steps are lost
LADDER = (7.0, 16.0, 32.0, 64.0, 128.0, 256.0)
LATENCY_SHARE = 1 / 4  # a message that adds less than this to the latency is not worth compressing further
STEPS_PER_DOUBLING = 1.1  # twice the compression takes about so many times the steps (results/many-hosts)

TIMED = 10  # exchanges in a row
TIMED_EVERY = 100  # exchanges
TIMED_AGAIN = 15  # the first exchange of one more turn, since a link may let a first burst pass at once
LONG_WAIT = 0.2  # of the time
MIN_WAIT_SECONDS = 0.05  # in an exchange. A shorter wait may be the scheduler's
MIN_BYTES = 2**17  # of a rank's weights. Less is delayed by the latency alone
DISTANT_SECONDS = tcp.DISTANT_RTT / 1e6  # of a round trip
MAX_LOCAL_STEPS = 8  # that a hint names. Each further one costs loss


class CodingTime(NamedTuple):
    """What a codec adds to a step.

    Attributes:
        seconds: If its message holds all weights.
        mildest: The compression up to which it does. Beyond that, the time falls with the share of the weights.
    """

    seconds: float
    mildest: float

    def at(self, compression: float) -> float:
        return self.seconds * min(1, self.mildest / compression)


FREE = CodingTime(0.0, LADDER[0])


def least_compression(
    link: Link, nbytes: int, seconds: float, mildest: float = LADDER[0], coding: CodingTime = FREE
) -> float:
    """Return the least compression with which `nbytes` of float32 weights cross within `seconds`.

    It is more than that if the codec would take so long that further steps cost less.

    Args:
        mildest: The least that may be returned. Below `LADDER` it sends exact weights, which is worth a short wait,
            and one that is no longer than the codec's time.
    """
    transfer = nbytes / link.bytes_per_second
    available = _left_for_bytes(seconds, link.latency)
    fitting = _round_up(transfer / available)
    if mildest < LADDER[0] and transfer / mildest <= max(available + coding.at(fitting), MIN_WAIT_SECONDS):
        return mildest

    def time_to_loss(compression: float) -> float:
        steps: float = STEPS_PER_DOUBLING ** math.log2(max(compression, coding.mildest))
        return steps * (seconds + coding.at(compression))

    quicker = [rung for rung in LADDER if coding.at(fitting) - coding.at(rung) > MIN_WAIT_SECONDS]
    return min([fitting, *quicker], key=time_to_loss)


def actual_compression(ratio: float, codec: Codec) -> float:
    """Return the compression that `compression=ratio` gives. No message holds more than all weights."""
    return max(ratio, signs.MILDEST if isinstance(codec, signs.SignCodec) else LADDER[0])


def _left_for_bytes(seconds: float, latency: float) -> float:
    return max(seconds - latency, LATENCY_SHARE * latency, 1e-6)


def _round_up(compression: float) -> float:
    return next((rung for rung in LADDER if rung >= compression), LADDER[-1])


class SlowLinkHint:
    """Warns once if all learners keep waiting for their messages. Creating and closing it is collective.

    A straggler makes the others wait too, but does not wait itself. So each learner that waits tells the first one,
    which warns only if it hears from all. Nobody waits for these reports, and they never change an option.

    Args:
        learners: One rank of each learner.
        shares_link: Whether this learner has other ranks, which send at the same time.
    """

    def __init__(self, learners: Learners, shares_link: bool = False) -> None:
        self._learners = learners
        self._shares_link = shares_link
        self._mailbox = learners.mailbox("slow link", {"turn": int})
        self._turn = -1  # the exchange from which on some were last timed
        self._times: list[ExchangeTimes] = []
        self._last_reports: dict[int, int] = {}  # their turns, by learner
        self._hint = ""  # until all learners have reported
        self._warn_once = Once(log.warning)

    @staticmethod
    def can_help(exchange: Exchange, settings: Settings) -> bool:
        """Return whether the weights cross between hosts, with options that allow `compression=N`."""
        is_refused = refusal(replace(settings.mixing, compression=LADDER[0]), exchange.topology.name)
        return exchange.learners.nodes > 1 and not (is_refused or settings.mix_moments)

    def end_step(self, exchange: Exchange, ratio: float | None, overlaps: bool) -> None:
        """Call it after each step.

        Args:
            exchange: The exchange of the weights.
            ratio: Its `Settings.compression_ratio`.
            overlaps: Whether its messages travel during the computation.
        """
        exchanges = exchange.step // exchange.topology.local_steps
        turn = TIMED_AGAIN if TIMED_AGAIN <= exchanges < TIMED_EVERY else exchanges - exchanges % TIMED_EVERY
        if turn != self._turn:
            self._turn = turn
            self._hint = ""
            self._times = exchange.time_next(TIMED)
            self._read_reports()  # or they would pile up at a learner that never waits
        if len(self._times) == TIMED and self._times[-1].arrived.has_passed():
            self._report(self._describe_wait(exchange, ratio, overlaps))
            self._times = []
        if self._hint:
            self._warn_if_all_wait()

    def _describe_wait(self, exchange: Exchange, ratio: float | None, overlaps: bool) -> str:
        """Return the hint for this learner, or "" if it has not waited long."""
        period = _usual(later.arrived.seconds_since(each.arrived) for each, later in pairwise(self._times))
        wait = _usual(each.arrived.seconds_since(each.awaited) for each in self._times)
        hidden = _usual(each.awaited.seconds_since(each.sent) for each in self._times)
        if wait < LONG_WAIT * period:
            return ""

        transfer = hidden + wait
        if self._shares_link and overlaps and exchange.topology.local_steps == 1:
            transfer = period  # the other ranks' messages may arrive later, and this rank then waits for those ranks
        available = hidden if overlaps else period - wait
        of_copies = shares_of(exchange.topology) * 4 / exchange.codec.dtype.itemsize
        present = actual_compression(ratio, exchange.codec) if ratio else of_copies
        round_trip = tcp.round_trip_seconds()
        latency = min(round_trip, transfer)
        whole_seconds = present * (transfer - latency)  # that the bytes of a model in float32 would take

        if round_trip >= DISTANT_SECONDS and latency > (1 - LATENCY_SHARE) * available:
            step_seconds = (period - wait) / exchange.topology.local_steps
            remedy = _against_latency(exchange, latency, step_seconds, whole_seconds, present)
            remedy = f"its round trip takes {round_trip:.2g} s, so {remedy}"
        elif wait >= MIN_WAIT_SECONDS and exchange.parameters.nbytes >= MIN_BYTES:
            remedy = _against_low_rate(whole_seconds / _left_for_bytes(available, latency))
        else:
            return ""
        return f"all learners keep waiting for their link, at least {wait:.2g} s of every {period:.2g} s: {remedy}"

    def _report(self, hint: str) -> None:
        first = self._learners.training()[0]
        if self._learners.rank == first:
            self._hint = hint
        elif hint:
            self._mailbox.send({"turn": self._turn}, first)

    def _read_reports(self) -> None:
        if self._learners.rank == self._learners.training()[0]:
            for sender, report in iter(self._mailbox.receive, None):
                self._last_reports[sender] = report["turn"]

    def _warn_if_all_wait(self) -> None:
        self._read_reports()
        others = self._learners.training()[1:]
        if not others or any(self._last_reports.get(k) != self._turn for k in others):
            return
        if self._learners.whereabouts.of_job.rank == 0:  # each rank of a learner gets here
            self._warn_once("%s", self._hint)
        self._hint = ""

    def close(self) -> None:
        self._mailbox.close()


def _against_low_rate(needed: float) -> str:
    if needed > LADDER[-1]:
        return f"not even compression={LADDER[-1]:g} would fit, so also use a larger batch or local_steps"
    return f"compression={_round_up(needed):g} would fit"


def _against_latency(exchange: Exchange, latency: float, step: float, whole_seconds: float, present: float) -> str:
    """Return the options that give a message several steps to arrive. No compression shortens a latency.

    Args:
        step: The seconds of a step's computation.
        whole_seconds: What the bytes of uncompressed weights would add to the latency.
        present: The exchange's compression.
    """
    wanted = math.ceil(2 * latency / max(step, 1e-6))  # which leaves half of the time to the bytes
    steps = max(min(wanted, MAX_LOCAL_STEPS), exchange.topology.local_steps, 2)
    if steps == exchange.delay + 1:
        return "use a larger batch, or raise both local_steps and mixing_delay"
    options = f"local_steps={steps}, mixing_delay={steps - 1}"
    needed = whole_seconds / _left_for_bytes(steps * step, latency)
    if needed > present:
        options += f", compression={_round_up(needed):g}"
    return f"start a new run with {options}"


def _usual(seconds: Iterable[float]) -> float:
    """Return the mean without the longest time, which may include an evaluation or a checkpoint."""
    return fmean(sorted(seconds)[:-1])
