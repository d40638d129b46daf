"""The codec of `compression=N` for changing partners: a share of the weights, as modulo codes of four bits.

Partners' weights are close, so their high bits need not be sent (Moniqua: Lu and De Sa 2020, arXiv 2002.11787).
The weights are cut into chunks, and the exchanges take the chunks in turn. For a chunk x, after `extrapolation`:

    y = F(s x)                    random signs s and the unitary FFT make the partners' difference Gaussian
    q = floor(y / h) mod 16       the message. The grid h is a power of two, a little less than that difference
    k = (q' - q) mod 16           read as -7 ... 7
    d = s F^-1(a h k)             a <= 1 is small if k is mostly rounding noise, or has wrapped around

Each learner takes h from the chunk's earlier exchanges, so no round trip is needed to agree on it. A grid grows at once
and shrinks slowly, and partners take over the coarser one. So all learners have nearly the same grids, which suit the
pairs that are furthest apart. A chunk that has moved further than usual, as all have before their first exchange, gets
a wider grid for one message (see `movement`). If two grids differ, both partners use the resolution of the coarser and
the range of the finer. d depends only on the two messages, so it keeps the mean even where it is wrong. The host never
waits for a GPU.

Small tensors are averaged more often (see `classes`), except by asynchronous learners.

Rounding noise would end the zeros of a pruned model, and wake the dead filters of a pretrained one. So in a chunk with
weights far below the grid, the lowest bit of each code says instead whether the weight at that place is such a zero,
and d is 0 where both weights are. The other bits are codes on the grid 2h.

Rounding noise is about a tenth of the learners' distance. Each parameter group has its own chunks, so its updates
add no noise to the others. A chunk with a NaN is not averaged, and bfloat16 weights agree only up to their rounding.
Weights that are suddenly far apart approach each other by about a quarter each time that they are sent.

Topologies with several partners divide the budget among them. A message has at least 128 bytes.
"""

from __future__ import annotations

import copy
import hashlib
import math
import zlib
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from itertools import chain
from typing import Any

import numpy as np
import torch
from torch import Tensor

from horovod_dpsgd.gossip.codecs import classes, grids, share_order
from horovod_dpsgd.gossip.codecs.chunks import Chunks
from horovod_dpsgd.gossip.codecs.codec import Codec, Messages, message_bytes
from horovod_dpsgd.gossip.codecs.extrapolation import Extrapolation, copy_past
from horovod_dpsgd.gossip.codecs.grids import distance_of, grid_of
from horovod_dpsgd.gossip.codecs.message import LEVELS, WIDENED, Message, compare, dead_marks, packed, unpacked
from horovod_dpsgd.gossip.codecs.movement import MASKED, Movement
from horovod_dpsgd.gossip.codecs.runaway import RunawayCheck
from horovod_dpsgd.parameters import ALIGNMENT, FlatParameters
from horovod_dpsgd.topology import Topology, is_doubling

# Weights in a chunk. Short chunks rotate badly, and are only for tiny models
MIN_LENGTH = 64
MAX_LENGTH = 1024
CHUNK_HEADER = 5  # bytes: the first rotated weight in float32, and the scale
MIN_SHARES = 3  # to extrapolate, which takes a copy of a share. The topology `doubling` always extrapolates
LARGE_PART = 1 / 8  # of the weights. The pending corrections of more leave a GPU room only for small batches
SIGN_PATTERNS = 61  # a prime, so that a chunk gets other signs in its next turn
USUAL_MOVEMENT = 4  # times the squared distance, for a chunk whose grid is known, but not its movement


class ModuloCodec(Codec):
    """Sends at most 1/`ratio` of the weights' float32 size to all partners together, but at least one chunk to each.

    groups, whole_sizes: see `classes.Tensors`. By default the tensors are whole parameters.
    device: of the weights that the methods get, if it is not that of the parameters.
    has_bounded_updates: whether the optimizer normalizes its updates, as Adam does. Only then are weights extrapolated.
    model_bytes: see `Chunks`.
    is_asynchronous: whether pairs average at their own pace. `doubling` is then treated like any other topology, and
        all tensors are averaged equally often, as `part` needs.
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
        whole_sizes: Sequence[int] = (),
    ) -> None:
        graph = topology.graph
        device = device or parameters.device
        partners = max(len(graph.partners(t, rank)) for t in range(graph.period) for rank in range(graph.size))
        self._sizes = [p.numel() for p in parameters.parameters]
        budget = message_bytes(sum(self._sizes), ratio, max(1, partners))
        length = min(MAX_LENGTH, max(MIN_LENGTH, 2 ** int(math.log2(budget / 4))))
        whole_sizes = [1] * len(self._sizes) if is_asynchronous else whole_sizes or self._sizes
        tensors = classes.Tensors(self._sizes, list(whole_sizes), list(groups))
        self._classes = classes.divide(tensors, length, max(1, budget // (length // 2 + CHUNK_HEADER)))
        self.layout = zlib.crc32(repr(("modulo", self._sizes, self._classes)).encode())
        self.chunks = Chunks(parameters, classes.parts_of(self._classes), length, device, model_bytes)
        self._topology = topology
        self._is_interleaved = is_doubling(graph) and not is_asynchronous
        self._position: int | None = None  # the first chunk of a share that does not move on
        # From a hash, since random generators may give other numbers on a host with another version of their library
        digest = bytearray(hashlib.shake_128(b"signs").digest(SIGN_PATTERNS * length))
        bits = torch.frombuffer(digest, dtype=torch.uint8).view(SIGN_PATTERNS, length) % 2
        # A copy from the host is complete when it returns, unlike a kernel. So any stream may use these at once
        self._signs = (bits.float() * 2 - 1).to(device)
        self._scales = grids.first_scales(len(self.chunks), device)
        self._movement = Movement(len(self.chunks), self._signs[0])
        self._extrapolation = Extrapolation(self._horizons())
        self._resize(sum(each.sent for each in self._classes))
        self._full_count = self._count
        interval = len(self.chunks) / self._count
        extrapolates = has_bounded_updates and (interval >= MIN_SHARES or self._is_interleaved)
        self.observed_updates = 2 if extrapolates else 0
        self._of_parts: dict[tuple[int | None, int], Extrapolation] = {}  # by their first chunk and their size
        self._runaway = RunawayCheck(interval=max(8, math.ceil(interval)))

    def _horizons(self) -> float | Tensor:
        """Return the steps between two averages of a weight: one number, or a column with a row for each sent chunk."""
        horizons = [each.interval * self._topology.local_steps for each in self._classes]
        if len(horizons) == 1:
            return horizons[0]
        by_row = np.repeat(horizons, [each.sent for each in self._classes])
        return torch.from_numpy(by_row).float()[:, None].to(self._signs.device)

    def start(self, weights: list[Tensor]) -> None:
        batch = min(self.chunks.at_once, self._full_count)  # so that it takes no more memory than a message does
        for first in range(0, len(self.chunks), batch):
            run = slice(first, min(first + batch, len(self.chunks)))
            self._movement.start(run, self.chunks.read(weights, run))

    def distances(self) -> list[float]:
        """Return a weighted mean over each tensor's chunks, in which the most distant ones count most.

        A chunk that has not been exchanged yet has a distance near 0, and would make a plain mean too small.
        """
        measured = grids.measured_squares(self._scales)
        squares = (measured + self._movement.growth(measured)).cpu().double().numpy()
        weighted, total = np.zeros((2, len(self._sizes)))
        for index, run in self.chunks.spans():
            weighted[index] += np.square(squares[run]).sum()
            total[index] += squares[run].sum()
        return [math.sqrt(a / b) if 0 < b < math.inf else 0.0 for a, b in zip(weighted, total, strict=True)]

    def expect(self, distances: Sequence[float]) -> None:
        squares = np.zeros((len(self.chunks), 1))
        for index, run in self.chunks.spans():
            squares[run] = squares[run].clip(min=distances[index] ** 2)
        self._scales.fill_(grids.FIRST_SCALE)
        self._movement.assume(growth=torch.from_numpy(squares).float(), usual=0)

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
        for runs, rows in self._share(exchange):
            torch.cat([self.chunks.read(weights, run)[:, ::every] for run in runs], out=share[rows])
        return share

    def encode(self, exchange: int, weights: list[Tensor], out: Tensor) -> Tensor:
        if not self._movement.is_started:
            self.start(weights)
        for runs, rows in self._share(exchange):
            target = self._parts(out, rows)
            message = target.to(self._signs.device)
            values = torch.cat([self.chunks.read(weights, run) for run in runs])
            measured = torch.cat([self._scales[run] for run in runs])
            distance = distance_of(measured)
            squares = distance.square()
            widened = grids.widened(squares, self._movement.note(runs, values, squares))
            exponents = message.scales.copy_(widened) >> 2
            grid = grid_of(exponents)
            message.codes.copy_(packed(dead_marks(values, grid)))
            has_zeros = message.codes.amax(1, keepdim=True).clamp_(max=1)
            # Not the wider scales: large updates must not raise the limit of their own prediction
            self._extrapolation.apply(exchange, rows, values, distance)
            torch.threshold_(values, MASKED, 0).mul_(self._signs[exchange % SIGN_PATTERNS])
            values = _fourier(values)
            lowest_byte = message.probes.copy_(values[:, :1]).view(torch.uint8)[:, :1]
            lowest_byte.bitwise_and_(0xFE - WIDENED).add_(has_zeros)
            lowest_byte.add_(message.scales > measured, alpha=WIDENED)
            # Offsets of a third keep tiny weights away from a step of the grid. These two make all grids nested
            offsets = torch.where(exponents % 2 == 0, LEVELS / 3, 2 * LEVELS / 3)
            codes = values.div_(grid).add_(offsets).floor_().int().to(torch.uint8)
            message.codes.add_(packed(codes.bitwise_and_(LEVELS - 1 - has_zeros)))
            if out.device != self._signs.device:
                torch._foreach_copy_(target[:3], message[:3])
        return out

    def correct(self, exchange: int, weights: list[Tensor], own: Tensor, others: Messages) -> None:
        upcoming = self._upcoming_runs()
        for runs, rows in self._share(exchange):
            sent = self._parts(own, rows).to(self._signs.device)
            measured = torch.cat([self._scales[run] for run in runs])
            scales = []
            sizes = [run.stop - run.start for run in runs]
            for message, share in others:
                received = self._parts(message, rows).to(self._signs.device)
                difference, distance = compare(sent, received)
                difference = _fourier(difference, inverse=True).mul_(self._signs[exchange % SIGN_PATTERNS])
                zeros = sent.codes & received.codes & (0x11 * (sent.has_zeros & received.has_zeros))  # two codes a byte
                difference.masked_fill_(unpacked(zeros).view(torch.bool), 0)
                for run, of_run in zip(runs, difference.split(sizes), strict=True):
                    self.chunks.add(weights, of_run, run, alpha=share)
                    self._note_correction(upcoming, run, of_run, share)
                # Neither partner keeps a widened grid, which is far too coarse if both have moved alike
                is_guess = (sent.scales > measured) | received.is_widened
                before = torch.where(is_guess, measured, torch.maximum(sent.scales, received.scales))
                scales.append(grids.next_scales(before, distance))
            torch._foreach_copy_([self._scales[run] for run in runs], torch.stack(scales).amax(0).split(sizes))
            self._movement.end_interval(runs)
        self._runaway.note(lambda: (distance_of(self._scales.amax()), sent.probes))

    def _upcoming_runs(self) -> list[slice]:
        """Return the share whose updates are being observed, if it may hold chunks that are corrected now."""
        may_repeat = self._is_interleaved or len(self._classes) > 1  # as all chunks do at N = 7, or in the first class
        if not may_repeat or "earlier" not in self._extrapolation.past:
            return []
        return self._runs(self._extrapolation.past["earlier"][0])

    def _note_correction(self, upcoming: list[slice], run: slice, correction: Tensor, alpha: float) -> None:
        """Tell the extrapolation of the part of a correction that lies in the `upcoming` runs."""
        row = 0
        for other in upcoming:
            start = max(run.start, other.start)
            stop = min(run.stop, other.stop)
            if start < stop:
                overlap = correction[start - run.start : stop - run.start]
                self._extrapolation.note_correction(row + start - other.start, overlap, alpha)
            row += other.stop - other.start

    def sample(self, message: Tensor) -> Tensor:
        return message[: 4 * self._count].view(torch.float32)  # the probes

    def out_of_range(self, own: Tensor, other: Tensor) -> tuple[float, float] | None:
        """Return the `part` whose codes have clearly wrapped around, from bytes that begin with the two messages."""
        sent, received = (self._parts(message, slice(None)) for message in (own, other))
        reach = LEVELS / 2 * grid_of(torch.minimum(sent.scales, received.scales) >> 2)
        if not (rows := ((received.probes - sent.probes).abs() > reach).nonzero()[:, 0].tolist()):
            return None
        count = len(self.chunks)
        return ((self._position or 0) + rows[0]) % count / count, (rows[-1] + 1 - rows[0]) / count

    def _runs(self, exchange: int) -> list[slice]:
        """Return the chunks of an exchange in the order of its message: one or two runs from each class."""
        if self._position is not None:
            return share_order.wrapped(self._position, self._count, 0, len(self.chunks))
        order = share_order.interleaved if self._is_interleaved else share_order.by_period
        by_class = share_order.runs(self._classes, order, self._topology.graph.period, exchange)
        return list(chain.from_iterable(by_class))

    def _share(self, exchange: int) -> Iterator[tuple[list[slice], slice]]:
        """Yield the chunks of an exchange in batches: the runs of each, and its rows in the message.

        cuFFT keeps a plan in GPU memory for each batch size, so there must be few sizes. A batch therefore continues
        past the end of a run, with the next one. A share whose size varies is cut into powers of two. These are
        small, because PyTorch also keeps the temporary memory of each size.
        """
        is_large_part = self._position is not None and self.fraction > LARGE_PART
        runs = self._runs(exchange)
        row = 0
        while row < self._count:
            count = min(self._count - row, self.chunks.at_once)
            if (is_large_part or self._count != self._full_count) and not self._signs.is_cpu:
                count = 2 ** int(math.log2(min(count, self.chunks.at_once // 4 or 1)))
            batch, runs = share_order.split(runs, count)
            yield batch, slice(row, row + count)
            row += count

    def _parts(self, message: Tensor, rows: slice) -> Message:
        sizes = [4 * self._count, self._count, self.chunks.length // 2 * self._count]
        probes, scales, codes = (part.view(self._count, -1)[rows] for part in message[: sum(sizes)].split(sizes))
        return Message(probes.view(torch.float32), scales, codes, probes[:, :1] & 1)

    def state_dict(self) -> dict[str, Any]:
        state = super().state_dict() | self._movement.state_dict()
        state["scales"] = self._scales.to("cpu", copy=True)
        state["extrapolation"] = copy_past(self._extrapolation.past, "cpu")
        state["distances"] = self.distances()
        return state

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Of a state with another layout, only the distances are used."""
        self._extrapolation.past = {}
        if not self.wrote(state):
            if "scales" in state:
                self.expect(self._distances_in(state))
            return
        self._scales.copy_(state["scales"])
        if "movement" in state:
            self._movement.load_state_dict(state)
        else:  # a learner that joins gets the grids of another, but not its movement
            self._movement.assume(growth=0, usual=USUAL_MOVEMENT * grids.measured_squares(self._scales))
        if self.observed_updates:
            self._extrapolation.past = copy_past(state.get("extrapolation", {}), self._scales.device)

    def _distances_in(self, state: dict[str, Any]) -> list[float]:
        """Return each tensor's distance in a state, or that of its typical chunk for all if its tensors are others."""
        distances: list[float] = state["distances"]
        if len(distances) == len(self._sizes):
            return distances
        return [float(grids.measured_squares(state["scales"]).median().sqrt())] * len(self._sizes)


def _fourier(rows: Tensor, inverse: bool = False) -> Tensor:
    """Rotate each row by the unitary FFT, with two neighbouring numbers as one complex number."""
    transform = torch.fft.ifft if inverse else torch.fft.fft
    pairs = torch.view_as_complex(rows.view(len(rows), -1, 2))
    return torch.view_as_real(transform(pairs, norm="ortho")).flatten(1)
