"""What an asynchronous learner sends over each link, from the measured times of its exchanges.

Links are sorted into tiers of similar speed. Each tier has its own exchange in progress, so that a distant partner does
not hold up the near ones. It also has its own codec, whose grids suit the distance between such partners.
"""

import math
import statistics
import time
from collections import defaultdict, deque
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import Any, cast

from torch import Tensor

from horovod_dpsgd.gossip.codecs.codec import Codec, CopyCodec
from horovod_dpsgd.gossip.codecs.modulo import ModuloCodec
from horovod_dpsgd.job.elastic.malformed import Malformed, field
from horovod_dpsgd.parameters import FlatParameters
from horovod_dpsgd.topology import Topology

TIER_FACTOR = 8  # between the speeds of two tiers
UNMEASURED = -1  # the tier of a link before its first exchange
PROBE_BYTES = 2**18  # more than the burst that a rate limiter usually lets through
MIN_PROBE_BYTES = 2**14
PROBE_SECONDS = 1.0  # that it takes at 2 Mbit/s
# A message has at most this many times the bytes of the largest recent request and answer together, because the rate of
# small messages says little about large ones
GROWTH = 2
HISTORY = 32  # round trips. A message that was too large for a link is remembered this long
ONE_WAY = 0.4  # of a step, for a message: its answer must also arrive in that step, or the next average is skipped
SIZES_PER_OCTAVE = 4  # of the shares that "auto" chooses: on a GPU each size needs a plan for the FFT
SHIFT_EVERY = 4  # passes over the weights, after which the rounds leave out one share
MAX_TIER = 16
MAX_REPEATS = 2  # of an exchange whose grids were too fine
EXACT = "exact"
ROUNDED = "rounded"
SHARE = "share"
SHARE_FIELDS = {"tier": int, "position": float, "fraction": float}


class LinkRate:
    """The speed of a link. latency: the seconds of its quickest round trip."""

    def __init__(self) -> None:
        self.latency = math.inf
        self._trips: deque[tuple[int, float]] = deque(maxlen=HISTORY)
        self._delays: deque[float] = deque(maxlen=HISTORY)  # the round trips of empty probes
        self._codings: deque[tuple[bool, float]] = deque(maxlen=4 * HISTORY)

    def note(self, nbytes: int, seconds: float) -> None:
        """Note a round trip. nbytes: of both directions together."""
        self.latency = min(self.latency, seconds)
        if nbytes:
            self._trips.append((nbytes, seconds))
        else:
            self._delays.append(seconds)

    def note_coding(self, is_share: bool, seconds_per_byte: float) -> None:
        """Note what both hosts have taken to make, copy and apply a message."""
        self._codings.append((is_share, seconds_per_byte))

    @property
    def bytes_per_second(self) -> float | None:
        """The rate that this pair gets, beside the other traffic on its link. None until it is measured."""
        return self._rate(self.latency, 1 / 4) if self._trips else None

    def _rate(self, delay: float, least: float) -> float:
        """Return the mean bytes of the recent round trips over their mean time, from which `delay` is subtracted.

        The delay is uncertain, so at least the fraction `least` of the time counts. Means are used because a single
        message may pass within a rate limiter's burst, and look far faster than the link is.
        """
        nbytes, seconds = map(statistics.fmean, zip(*self._trips, strict=True))
        return nbytes / max(seconds - delay, least * seconds)

    def carried_bytes(self, step: float) -> float:
        """Return the size of a message whose answer arrives within a step of this many seconds, if latency allows it.

        A queue or a busy host delays messages of any size. That looks like a low rate, which would shrink the messages
        without end. Empty probes measure that delay, so the rate is also estimated without it, and half of this second
        estimate is a lower bound.
        """
        if not (shared := self.bytes_per_second):
            return 0
        alone = self._rate(statistics.fmean(self._delays or [0]), 1 / 16)
        return max(shared, alone / 2) * max(ONE_WAY * step, self.latency)

    @property
    def trusted_bytes(self) -> int:
        """The size of a message up to which the measured rate is trusted."""
        return GROWTH * max(self._trips, default=(0,))[0]

    def expected_seconds(self, nbytes: int) -> float:
        """Return the time of a round trip with this many bytes each way; infinity if no rate is trusted for them."""
        if (rate := self.bytes_per_second) is None:
            return PROBE_SECONDS
        return self.latency + 2 * nbytes / rate if nbytes <= self.trusted_bytes else math.inf

    def message_bytes(self, step: float, is_share: bool = True) -> float:
        """Like `carried_bytes`, but the hosts' time for a share, or for a copy, counts as part of the link."""
        carried = self.carried_bytes(step)
        # The least, since a host also pauses for other reasons
        cost = min((seconds for of_share, seconds in self._codings if of_share == is_share), default=0.0)
        return min(carried / (1 + carried * cost / (2 * ONE_WAY * step)), self.trusted_bytes)


class PairCoding:
    """Chooses the codec of each request. The choice travels in its header, from which both partners get the codec.

    make_codec: returns a new codec for `parameters`.
    is_auto: whether an exchange should fit into a step, with exact weights, rounded ones, or a share of that codec's.
    ranks: those of the learner, each of which adds about as much to a message as this one.
    nbytes: this rank's part of the last request. seconds: between two exchanges of the topology.
    urgent_passes: how many more passes over the weights send each share at once, instead of one share per step.
    round: the number of the current exchange, if all learners count these alike.
    """

    def __init__(
        self,
        parameters: FlatParameters,
        make_codec: Callable[[], Codec],
        is_auto: bool,
        topology: Topology,
        rank: int,
        ranks: int = 1,
    ) -> None:
        self._codecs: defaultdict[int, Codec] = defaultdict(make_codec)
        self._used_tiers = {UNMEASURED}
        self._latest = self._codecs[UNMEASURED]  # the codec that was used last
        self._copies = {EXACT: CopyCodec(parameters), ROUNDED: CopyCodec(parameters, is_rounded=True)}
        self.is_auto = is_auto
        self._topology = topology
        self._ranks = ranks
        self.nbytes = self._codecs[UNMEASURED].nbytes
        self._largest = ranks * (parameters.nbytes if is_auto else self.nbytes)
        # "auto" goes on to larger probes if the link is fast. On a slow one a large first probe would take many steps
        self.probe_bytes = min(PROBE_BYTES, self._largest, max(MIN_PROBE_BYTES, ranks * self.nbytes))
        # Learners begin in different places, or simultaneous exchanges between two sites would correct the same weights
        self._positions: defaultdict[int, float] = defaultdict(lambda: rank / topology.size)
        self._requests: defaultdict[int, int] = defaultdict(int)
        self._stepped_at = time.monotonic()
        self._intervals = deque[float](maxlen=15)
        self.seconds = 1e-3
        self.urgent_passes = 0.0
        self.round: int | None = None

    def start(self, weights: list[Tensor]) -> None:
        """See `Codec.start`."""
        for tier in self._used_tiers.copy():
            self._codecs[tier].start(weights)

    def distances(self) -> list[float]:
        """See `Codec.distances`."""
        return self._latest.distances()

    def expect(self, distances: Sequence[float]) -> None:
        """See `Codec.expect`."""
        for tier in self._used_tiers.copy():
            self._codecs[tier].expect(distances)

    def note_step(self) -> None:
        before = self._stepped_at
        self._stepped_at = time.monotonic()
        self._intervals.append(self._stepped_at - before)
        self.seconds = statistics.median_low(self._intervals) * self._topology.local_steps

    def tier(self, link: LinkRate) -> int:
        """Return 0 for a link that carries the largest message in about a step, and more for slower ones."""
        if (rate := link.bytes_per_second) is None:
            return UNMEASURED
        steps = (link.latency + self._largest / rate) / self.seconds
        return min(MAX_TIER, math.ceil(math.log(max(1, steps), TIER_FACTOR)))

    def choose(self, link: LinkRate) -> dict[str, Any]:
        """Return the coding of the next request over this link."""
        tier = self.tier(link)
        codec = self._codecs[tier]
        nbytes = link.message_bytes(self.seconds, is_share=False) / self._ranks
        for kind, copy in self._copies.items():
            if copy.nbytes <= nbytes if self.is_auto else copy.dtype == codec.dtype:
                self.nbytes = copy.nbytes
                return {"kind": kind}
        share = cast(ModuloCodec, codec)
        if tier == 0 and self.round is not None and not self.is_auto:
            self.nbytes = share.nbytes
            return self._of_round(self.round)
        if self.is_auto:
            octaves = math.log2(max(1, link.message_bytes(self.seconds) / self._ranks) / share.nbytes)
            fraction = share.fraction * 2 ** (math.floor(SIZES_PER_OCTAVE * octaves) / SIZES_PER_OCTAVE)
            share = share.part(0, math.floor(fraction * len(share.chunks)) / len(share.chunks))
        cursor = UNMEASURED if self.urgent_passes > 0 else tier  # a new link's tier still changes, and a pass goes on
        coding = {"kind": SHARE, "tier": tier, "position": self._positions[cursor], "fraction": share.fraction}
        self.nbytes = share.nbytes
        self._requests[tier] += 1
        self.urgent_passes -= share.fraction
        if self._requests[tier] % self._topology.graph.period == 0:  # or a share could always go to the same partner
            self._positions[cursor] = (self._positions[cursor] + share.fraction) % 1
        return coding

    def repetition(self, coding: dict[str, Any], own: Tensor, other: Tensor) -> dict[str, Any] | None:
        """Return the coding for the chunks that an exchange could not average, now that both partners' grids fit.

        The small shares of "auto" would come back to them only when the distance has outgrown the grids again.
        """
        if (repeats := coding.get("repeats", 0) + 1) > MAX_REPEATS:
            return None
        part = cast(ModuloCodec, self.codec(coding)).out_of_range(own, other)
        return part and coding | {"position": part[0], "fraction": part[1], "repeats": repeats}

    def state_dict(self) -> dict[int, Any]:
        """Return the grids of each tier, for a learner that joins. It measures the movement of its own weights."""
        states = {tier: self._codecs[tier].state_dict() for tier in sorted(self._used_tiers)}
        for state in states.values():
            state.pop("movement", None)
        return states

    def load_state_dict(self, state: dict[int, Any]) -> None:
        for tier, of_codec in state.items():
            self._use(tier).load_state_dict(of_codec)

    def _of_round(self, number: int) -> dict[str, Any]:
        """Return the share that all pairs with a fast link average in this round, as in a synchronous job."""
        fraction = cast(ModuloCodec, self._codecs[0]).fraction
        turn = number // self._topology.graph.period
        turn += int(turn * fraction / SHIFT_EVERY)  # or a pair that misses every other round could miss half the shares
        return {"kind": SHARE, "tier": 0, "position": turn * fraction % 1, "fraction": fraction}

    def upcoming(self, number: int) -> list[dict[str, Any]]:
        """Return the codings of this round and the next two, if their weights are to be extrapolated."""
        is_extrapolated = self._codecs[0].observed_updates and self._topology.local_steps == 1 and not self.is_auto
        return [self._of_round(number + later) for later in range(3)] if is_extrapolated else []

    def observing(self, codings: list[dict[str, Any]], weights: list[Tensor]) -> AbstractContextManager[None]:
        """The block updates the weights. codings: a result of `upcoming`."""
        parts = [cast(ModuloCodec, self.codec(coding)) for coding in codings]
        return cast(ModuloCodec, self._codecs[0]).observing(parts, weights) if parts else nullcontext()

    def next_probe(self, link: LinkRate) -> int:
        """Return the bytes of a probe that may show that copies fit into a step; 0 if messages will show it themselves.

        Shares take longer to code than copies. On a slow host they would stay too small to measure a fast link.
        """
        if self.is_auto and link.bytes_per_second is None:
            return self.probe_bytes
        copy = self._ranks * self._copies[ROUNDED].nbytes
        is_unknown = self.is_auto and link.trusted_bytes < copy <= link.carried_bytes(self.seconds)
        return link.trusted_bytes if is_unknown and link.message_bytes(self.seconds) < link.trusted_bytes / 2 else 0

    def codec(self, coding: dict[str, Any]) -> Codec:
        """Return the codec of a result of `choose`. Raises Malformed if a partner has sent anything else."""
        if (kind := field(coding, "kind", str)) in self._copies:
            return self._copies[kind]
        tier, position, fraction = (field(coding, *pair) for pair in SHARE_FIELDS.items())
        is_valid = kind == SHARE and UNMEASURED <= tier <= MAX_TIER and 0 <= position <= 1 and 0 < fraction <= 1
        if not (is_valid and isinstance(codec := self._codecs[tier], ModuloCodec)):
            raise Malformed("a message has no valid 'coding'")
        return codec.part(position, fraction)

    def encoder(self, coding: dict[str, Any]) -> Codec:
        """Like `codec`, for a message that is encoded next. No other thread may use the codecs meanwhile."""
        codec = self.codec(coding)
        if not codec.is_whole:
            self._use(coding["tier"])
        return codec

    def _use(self, tier: int) -> Codec:
        """Return a tier's codec. Its first grids are those of the codec that was used last."""
        codec = self._codecs[tier]
        if tier not in self._used_tiers:
            self._used_tiers.add(tier)
            codec.load_state_dict(self._latest.state_dict())
        self._latest = codec
        return codec
