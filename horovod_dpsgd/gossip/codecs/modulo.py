"""The codec of `compression=N`: a share of the weights in each exchange, as modulo codes of four bits.

Partners' weights are close, so their high bits need not be sent (Moniqua: Lu and De Sa 2020, arXiv 2002.11787).
The weights are cut into chunks, and the exchanges take the chunks in turn. For a chunk x, after `extrapolation`:

    y = F(s x)                    random signs s and the unitary FFT make the partners' difference Gaussian
    q = floor(y / h) mod 16       the message. The grid h is a power of two, a little less than that difference
    k = (q' - q) mod 16           read as -7 ... 7
    d = s F^-1(a h k)             a <= 1 is small if k is mostly rounding noise, or has wrapped around

Each learner takes h from the chunk's earlier exchanges, so no round trip is needed to agree on it. A grid grows at once
and shrinks slowly, and partners take over the coarser one. So all learners have nearly the same grids, which suit the
pairs that are furthest apart. If two grids differ, both partners use the resolution of the coarser and the range of the
finer. d depends only on the two messages, so it keeps the mean even where it is wrong. The host never waits for a GPU.

Rounding noise would end the zeros of a pruned model. So in a chunk with zeros, the lowest bit of each code says instead
whether the weight at that place is zero, and d is 0 where both weights are. The other bits are codes on the grid 2h.

Rounding noise is about a tenth of the learners' distance. Each parameter group has its own chunks, so its updates
add no noise to the others. A chunk with a NaN is not averaged, and bfloat16 weights agree only up to their rounding.
Weights that are suddenly far apart approach each other by about a quarter each time that they are sent.

Topologies with several partners divide the budget among them. A message has at least 128 bytes.
"""

from __future__ import annotations

import copy
import hashlib
import logging
import math
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor

from horovod_dpsgd.gossip.codecs import share_order
from horovod_dpsgd.gossip.codecs.chunks import Chunks
from horovod_dpsgd.gossip.codecs.codec import HEADER_BYTES, Codec, Messages
from horovod_dpsgd.gossip.codecs.extrapolation import Extrapolation, copy_past
from horovod_dpsgd.parameters import ALIGNMENT, FlatParameters
from horovod_dpsgd.pytorch.devices import Readback
from horovod_dpsgd.topology import Topology, is_doubling

log = logging.getLogger(__name__)

LEVELS = 16  # of a code
# Weights in a chunk. Short chunks rotate badly, and are only for tiny models
MIN_LENGTH = 64
MAX_LENGTH = 1024
MAX_STRIDE = 15  # beyond it, each weight that is read would cost a whole cache line
CHUNK_HEADER = 5  # bytes: the first rotated weight in float32, and the scale
MIN_SHARES = 3  # to extrapolate, which takes a copy of a share. The topology `doubling` always extrapolates
LARGE_PART = 1 / 8  # of the weights. The pending corrections of more leave a GPU room only for small batches
SIGN_PATTERNS = 61  # a prime, so that a chunk gets other signs in its next turn
# A scale is a byte that stands for 2^(scale / 4 + FINEST). The grid is the next lower power of two
FINEST = -44
FIRST_SCALE = 96
STEPS_PER_DISTANCE = 1.05  # the partners' root mean square difference over the scale. At 3 grid steps codes wrap
FINER_WITH_ZEROS = 0.75  # multiplies the scale: three bits gain more by less rounding than they lose by wrapping
ROUNDING_VARIANCE = 1 / 6  # of k, from rounding both partners' weights
# The mean of (k / levels)^2 up to which no codes wrap around, and from which k is as good as uniform
UNWRAPPED = 0.035
UNIFORM = 0.075
MASKED = -1e9  # and below: attention masks, which would swamp the other weights of their chunk
RUNAWAY = 30  # times the usual distance


class Message(NamedTuple):
    """Views of a message, with a row for each chunk. A probe that is not finite marks a chunk that is left out."""

    probes: Tensor
    scales: Tensor
    codes: Tensor
    has_zeros: Tensor  # a copy of the lowest bit of each probe: 1 if the codes of the chunk mark its zeros

    def to(self, device: torch.device) -> Message:
        return Message(*(part.to(device, non_blocking=True) for part in self))


class ModuloCodec(Codec):
    """Sends at most 1/`ratio` of the weights' float32 size to all partners together, but at least one chunk to each.

    groups: the optimizer's group of each parameter. No chunk spans two, since all its weights get the same noise.
    device: of the weights that the methods get, if it is not that of the parameters.
    has_bounded_updates: whether the optimizer normalizes its updates, as Adam does. Only then are weights extrapolated.
    model_bytes: see `Chunks`.
    is_asynchronous: whether pairs average at their own pace. `doubling` is then treated like any other topology.
    chunks: reads and changes the weights. The codec never touches them in another way.

    Messages may also be in host memory. The device then holds only one batch of their chunks at a time.
    """

    dtype = torch.uint8

    def __init__(
        self,
        parameters: FlatParameters,
        ratio: float,
        topology: Topology,
        groups: Sequence[int],
        device: torch.device | None = None,
        *,
        has_bounded_updates: bool = False,
        model_bytes: int = 0,
        is_asynchronous: bool = False,
    ) -> None:
        graph = topology.graph
        device = device or parameters.device
        partners = max(len(graph.partners(t, rank)) for t in range(graph.period) for rank in range(graph.size))
        weights = sum(p.numel() for p in parameters.parameters)
        budget = 4 * weights / ratio / max(1, partners) - HEADER_BYTES
        budget = max(ALIGNMENT, budget // ALIGNMENT * ALIGNMENT)
        length = min(MAX_LENGTH, max(MIN_LENGTH, 2 ** int(math.log2(budget / 4))))
        stride = min(MAX_STRIDE, round(weights / (2 * budget)) | 1)  # odd: an even one may stay in one column
        self.chunks = Chunks(parameters, groups, length, stride, device, model_bytes)
        self._resize(int(budget // (length // 2 + CHUNK_HEADER)))
        self._full_count = self._count
        self._position: int | None = None  # the first chunk of a share that does not move on
        self._is_interleaved = is_doubling(graph) and not is_asynchronous
        order = share_order.interleaved if self._is_interleaved else share_order.by_period
        self._first_chunk = partial(order, len(self.chunks), self._count, graph.period)
        # From a hash, since random generators may give other numbers on a host with another version of their library
        digest = bytearray(hashlib.shake_128(b"signs").digest(SIGN_PATTERNS * length))
        bits = torch.frombuffer(digest, dtype=torch.uint8).view(SIGN_PATTERNS, length) % 2
        # A copy from the host is complete when it returns, unlike a kernel. So any stream may use these at once
        self._signs = (bits.float() * 2 - 1).to(device)
        self._scales = torch.full((len(self.chunks), 1), FIRST_SCALE, dtype=torch.uint8, device="cpu").to(device)
        shares = len(self.chunks) / self._count
        extrapolates = has_bounded_updates and (shares >= MIN_SHARES or self._is_interleaved)
        self.observed_updates = 2 if extrapolates else 0
        self._extrapolation = Extrapolation(horizon=shares * topology.local_steps)
        self._of_parts: dict[tuple[int | None, int], Extrapolation] = {}  # by their first chunk and their size
        self._runaway = RunawayCheck(interval=max(8, math.ceil(shares)))

    def _resize(self, count: int) -> None:
        self._count = max(1, min(len(self.chunks), count))  # chunks in a message
        self.fraction = self._count / len(self.chunks)  # of the weights that a message holds
        self.numel = -(-self._count * (self.chunks.length // 2 + CHUNK_HEADER) // ALIGNMENT) * ALIGNMENT

    def part(self, position: float, fraction: float) -> ModuloCodec:
        """Return a codec with the same grids, whose share always covers this `fraction` of the weights from `position`.

        Both are relative, so that they mean the same for ranks whose shards have different sizes.
        """
        part = copy.copy(self)
        part._resize(math.ceil(round(fraction * len(self.chunks), 6)))
        part._position = round(position * len(self.chunks))
        unknown = Extrapolation(self._extrapolation.horizon)
        part._extrapolation = self._of_parts.get((part._position, part._count), unknown)
        return part

    def observe(self, exchange: int, updates_before: int, weights: list[Tensor]) -> None:
        self._extrapolation.note(exchange, updates_before, partial(self._read, exchange, weights))

    @contextmanager
    def observing(self, parts: Sequence[ModuloCodec], weights: list[Tensor]) -> Iterator[None]:
        """The block updates the weights. parts: the one that is sent after this update, and the next two.

        A partner that is a little ahead asks for a part one update early, so its update is measured that much sooner.
        """
        self._of_parts = {(part._position, part._count): part._extrapolation for part in parts}
        for updates_before in (1, 2):
            parts[updates_before].observe(0, updates_before, weights)
        yield
        parts[1]._extrapolation.keep_update(parts[1]._read(0, weights))

    def _read(self, exchange: int, weights: list[Tensor], every: int = 1) -> Tensor:
        """Return a copy of every so many weights of each chunk of an exchange."""
        share = torch.empty(self._count, self.chunks.length // every, dtype=torch.float32, device=weights[0].device)
        for batch, rows in self._share(exchange):
            torch.cat([self.chunks.read(weights, run)[:, ::every] for run in self._runs(batch)], out=share[rows])
        return share

    def encode(self, exchange: int, weights: list[Tensor], out: Tensor) -> Tensor:
        for batch, rows in self._share(exchange):
            target = self._parts(out, rows)
            runs = self._runs(batch)
            message = target.to(self._signs.device)
            values = torch.cat([self.chunks.read(weights, run) for run in runs])
            exponents = torch.cat([self._scales[run] for run in runs], out=message.scales) >> 2
            message.codes.copy_(_packed((values == 0).view(torch.uint8)))
            has_zeros = message.codes.amax(1, keepdim=True).clamp_(max=1)
            self._extrapolation.apply(exchange, rows, values, _distance(message.scales))
            values.masked_fill_(values <= MASKED, 0).mul_(self._signs[exchange % SIGN_PATTERNS])
            values = _fourier(values)
            message.probes.copy_(values[:, :1]).view(torch.uint8)[:, :1].bitwise_and_(0xFE).add_(has_zeros)
            # Offsets of a third keep tiny weights away from a step of the grid. These two make all grids nested
            offsets = torch.where(exponents % 2 == 0, LEVELS / 3, 2 * LEVELS / 3)
            codes = values.div_(_grid(exponents)).add_(offsets).floor_().int().to(torch.uint8)
            message.codes.add_(_packed(codes.bitwise_and_(LEVELS - 1 - has_zeros)))
            if out.device != self._signs.device:
                torch._foreach_copy_(target[:3], message[:3])
        return out

    def correct(self, exchange: int, weights: list[Tensor], own: Tensor, others: Messages) -> None:
        for batch, rows in self._share(exchange):
            sent = self._parts(own, rows).to(self._signs.device)
            runs = self._runs(batch)
            scales = []
            sizes = [run.stop - run.start for run in runs]
            for message, share in others:
                received = self._parts(message, rows).to(self._signs.device)
                difference, distance = _compare(_regridded(sent, received), _regridded(received, sent))
                difference = _fourier(difference, inverse=True).mul_(self._signs[exchange % SIGN_PATTERNS])
                zeros = sent.codes & received.codes & (0x11 * (sent.has_zeros & received.has_zeros))  # two codes a byte
                difference.masked_fill_(_unpacked(zeros).view(torch.bool), 0)
                for run, of_run in zip(runs, difference.split(sizes), strict=True):
                    self.chunks.add(weights, run, of_run, share)
                    self._note_correction(run, of_run, share)
                scales.append(_next_scales(torch.maximum(sent.scales, received.scales), distance))
            torch._foreach_copy_([self._scales[run] for run in runs], torch.stack(scales).amax(0).split(sizes))
        self._runaway.note(self._scales, sent.probes)

    def _note_correction(self, run: slice, correction: Tensor, alpha: float) -> None:
        """Tell the extrapolation of a correction. Its chunks may be sent again at once, as all are at N = 7."""
        if not self._is_interleaved or "earlier" not in self._extrapolation.past:
            return
        upcoming, _ = self._extrapolation.past["earlier"]
        row = (run.start - self._first_chunk(upcoming)) % len(self.chunks)
        for first_row in (row, row - len(self.chunks)):  # that share may also begin inside the run
            self._extrapolation.note_correction(first_row, correction, alpha)

    def sample(self, message: Tensor) -> Tensor:
        return message[: 4 * self._count].view(torch.float32)  # the probes

    def out_of_range(self, own: Tensor, other: Tensor) -> tuple[float, float] | None:
        """Return the `part` whose codes have clearly wrapped around, from bytes that begin with the two messages."""
        sent, received = (self._parts(message, slice(None)) for message in (own, other))
        reach = LEVELS / 2 * _grid(torch.minimum(sent.scales, received.scales) >> 2)
        if not (rows := ((received.probes - sent.probes).abs() > reach).nonzero()[:, 0].tolist()):
            return None
        count = len(self.chunks)
        return ((self._position or 0) + rows[0]) % count / count, (rows[-1] + 1 - rows[0]) / count

    def _share(self, exchange: int) -> Iterator[tuple[slice, slice]]:
        """Yield the chunks of an exchange in batches, each with its rows in the message.

        cuFFT keeps a plan in GPU memory for each batch size, so there must be few sizes. A batch therefore continues
        past the last chunk, with the first ones. A share whose size varies is cut into powers of two. These are
        small, because PyTorch also keeps the temporary memory of each size.
        """
        first = self._first_chunk(exchange) if self._position is None else self._position
        is_large_part = self._position is not None and self.fraction > LARGE_PART
        row = 0
        while row < self._count:
            start = (first + row) % len(self.chunks)
            count = min(self._count - row, self.chunks.at_once)
            if (is_large_part or self._count != self._full_count) and not self._signs.is_cpu:
                count = 2 ** int(math.log2(min(count, self.chunks.at_once // 4 or 1)))
            yield slice(start, start + count), slice(row, row + count)
            row += count

    def _runs(self, batch: slice) -> list[slice]:
        """Return the one or two runs of consecutive chunks in a batch."""
        end = len(self.chunks)
        return [batch] if batch.stop <= end else [slice(batch.start, end), slice(0, batch.stop - end)]

    def _parts(self, message: Tensor, rows: slice) -> Message:
        sizes = [4 * self._count, self._count, self.chunks.length // 2 * self._count]
        probes, scales, codes = (part.view(self._count, -1)[rows] for part in message[: sum(sizes)].split(sizes))
        return Message(probes.view(torch.float32), scales, codes, probes[:, :1] & 1)

    def state_dict(self) -> dict[str, Any]:
        past = {"numel": self.numel} | copy_past(self._extrapolation.past, "cpu")
        return {"scales": self._scales.to("cpu", copy=True), "extrapolation": past}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        # What was saved with another model or compression is measured anew
        past = state.get("extrapolation", {})
        self._extrapolation.past = {}
        if "scales" in state and state["scales"].shape == self._scales.shape:
            self._scales.copy_(state["scales"])
            if past.get("numel") == self.numel and self.observed_updates:
                self._extrapolation.past = copy_past(past, self._scales.device)


class RunawayCheck:
    """Warns once if the largest distance far exceeds the usual one, and also the size that the weights had at first.

    interval: the exchanges between two checks. Each judges the numbers of the last, which a GPU has long copied.
    """

    def __init__(self, interval: int) -> None:
        self._interval = interval
        self._exchanges = 0
        self._usual = 0.0
        self._readback: Readback | None = None

    def note(self, scales: Tensor, probes: Tensor) -> None:
        self._exchanges += 1
        if self._exchanges % self._interval:
            return
        if self._readback:
            distance = float(self._readback.result()[0])
            weights = self._readback.result()[1:]
            usual = self._usual or max(distance, float(weights.abs().nanmedian()) / RUNAWAY)
            # The usual distance may grow with the third power of time, as in a warm-up with momentum
            self._usual = max(usual, min(distance, usual * (1 + self._interval / self._exchanges) ** 3))
            if distance > RUNAWAY * usual:
                self._usual = math.inf
                log.warning(
                    "learners are moving apart: with compression, some weights differ by %.2g between partners, "
                    "instead of at most %.2g. Lower the learning rate or the value of compression", distance, usual,
                )  # fmt: skip
        self._readback = Readback(torch.cat([_distance(scales.amax(0, keepdim=True)), probes]))


def _regridded(message: Message, other: Message) -> Message:
    """Put the chunks that hold only zeros on the other's grid, since their codes are known on any.

    Their own grid has shrunk while nobody trained them, and would not reach the first learner that does.
    """
    is_zero = (message.codes & 0x11).amin(1, keepdim=True) == 0x11
    of_zeros = 0x55 + 0x66 * (other.scales >> 2 & 1)  # twice the offset of that grid, with the mark of a zero
    scales = other.scales.where(is_zero, message.scales)
    codes = of_zeros.where(is_zero, message.codes)
    return message._replace(scales=scales, codes=codes)


def _compare(own: Message, other: Message) -> tuple[Tensor, Tensor]:
    """Return the estimate of y' - y, and the distance that each chunk's grid should suit: NaN if it is left out."""
    coarser = torch.maximum(*((message.scales >> 2) + message.has_zeros for message in (own, other)))
    own_shift, other_shift = ((coarser - (message.scales >> 2)).clamp_(max=3) for message in (own, other))
    levels = LEVELS >> torch.maximum(own_shift, other_shift)
    codes = (_unpacked(other.codes) >> other_shift).sub_(_unpacked(own.codes) >> own_shift)
    steps = codes.add_(levels // 2).bitwise_and_(levels - 1).float().sub_(levels // 2)
    variance = steps.square().mean(1, keepdim=True)
    wrapping = torch.where(levels > 2, variance / levels.float().square(), UNIFORM)
    probe = (other.probes - own.probes).abs_()
    above_noise = (1 - ROUNDING_VARIANCE / variance).clamp_(min=0)
    unwrapped = ((UNIFORM - wrapping) / (UNIFORM - UNWRAPPED)).clamp_(0, 1)
    factor = torch.where(probe < math.inf, above_noise * unwrapped * _grid(coarser), 0)
    steps.masked_fill_(steps == levels / -2, 0)  # half the way round has no sign

    distance = (variance - ROUNDING_VARIANCE).clamp_(min=0).sqrt_() * _grid(coarser)
    # Codes that have wrapped around only give a lower bound. The probe gives the magnitude, as after a load. Twice
    # that keeps up with a distance that is still growing, as in a warm-up
    has_wrapped = wrapping > 0.8 * UNIFORM
    distance = torch.where(has_wrapped, 2 * torch.maximum(distance, probe), torch.maximum(distance, probe / 4))
    return steps.mul_(factor), distance * FINER_WITH_ZEROS ** (own.has_zeros | other.has_zeros)


def _next_scales(scales: Tensor, distance: Tensor) -> Tensor:
    """Return the scales that suit the distance, but shrink them by only half a bit, or a tenth of their excess."""
    wanted = (distance / STEPS_PER_DISTANCE).log2_().sub_(FINEST).mul_(4).clamp_(min=0)
    wanted = torch.where(distance < math.inf, wanted, scales)
    least = scales - ((scales - wanted) / 10).clamp_(min=2)
    return torch.maximum(wanted, least).round_().clamp_(max=255).to(torch.uint8)


def _distance(scales: Tensor) -> Tensor:
    return 2 ** (scales / 4 + FINEST)


def _packed(codes: Tensor) -> Tensor:
    return torch.add(*codes.chunk(2, dim=1), alpha=LEVELS)


def _unpacked(codes: Tensor) -> Tensor:
    return torch.cat([codes & (LEVELS - 1), codes >> 4], dim=1)


def _grid(exponents: Tensor) -> Tensor:
    """Return 2^(exponents + FINEST) exactly, from the bits of a float32."""
    return ((exponents.int() + FINEST + 127) << 23).view(torch.float32)


def _fourier(rows: Tensor, inverse: bool = False) -> Tensor:
    """Rotate each row by the unitary FFT, with two neighbouring numbers as one complex number."""
    transform = torch.fft.ifft if inverse else torch.fft.fft
    pairs = torch.view_as_complex(rows.view(len(rows), -1, 2))
    return torch.view_as_real(transform(pairs, norm="ortho")).flatten(1)
