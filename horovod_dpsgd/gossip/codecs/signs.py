"""The codec of `compression=N` for few partners: one bit for each weight, its side of an anchor that both hold.

Four bits remove nearly all of a pair's difference, but one bit already removes two thirds of its variance. So the same
bytes mix faster if they go to more weights. The weights are cut into chunks, which the exchanges take in turn. Small
tensors come more often (see `classes`). For a chunk x with the anchor a:

    y = x - a                     each partner sends the signs of y, and its size: the mean of |y|
    l = (size + size') / 2        the same number for both
    where the signs agree         both are on one side of a, which moves towards them by about l
    where they differ             x and x' move towards each other by l sin^2(pi f / 2) / f. f: the fraction that differ

The correction depends only on the two messages, so it keeps the mean whatever the anchors hold. If both partners have
moved alike, few signs differ, and the correction is small. So a poor anchor only delays the averaging. Weights that are
equal in both have equal signs: zeros, masks and frozen rows stay exact. Zeros and masks do not count in the size or in
f, so the rest of a pruned chunk is averaged at full speed. Other frozen weights do count, and slow that down.

A message has a checksum of each chunk's anchor. Where two differ, or a weight is not finite, the chunk is not averaged,
and both partners set its anchor to zero. It finds the weights again within some twenty exchanges. So learners that have
missed an exchange, have another partner or have loaded a state without anchors need no agreement. Nor does the host
ever wait for a GPU.

With an optimizer like Adam, y also holds the next updates (see `_predict_`).
"""

import math
import zlib
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.linalg import vector_norm

from horovod_dpsgd.gossip.blocks import BLOCK_ELEMENTS
from horovod_dpsgd.gossip.codecs import bits, classes, share_order
from horovod_dpsgd.gossip.codecs.chunks import Chunks
from horovod_dpsgd.gossip.codecs.codec import Codec, Messages, message_bytes
from horovod_dpsgd.gossip.codecs.runaway import RunawayCheck
from horovod_dpsgd.parameters import ALIGNMENT, FlatParameters
from horovod_dpsgd.pytorch.devices import empty_mask
from horovod_dpsgd.topology import Doubling, Exponential, Topology

LENGTH = 256  # weights in a chunk
# The signs, a header, and the number of zeros. A header is the size in bfloat16, with the checksum at its end
CHUNK_BYTES = LENGTH // 8 + 2 + 1
CHECK_BITS = 0b11111
CHECK_MODULI = (31, 29, 27, 25)  # in turn, so that anchors whose checksums are equal by chance do not stay unnoticed
MILDEST = 4 * LENGTH / CHUNK_BYTES  # the compression from which down a message holds all weights

# Anchors are in float16, except those of tensors up to so many weights. A norm's weights are near 1 and hardly move
SMALL = 2**14
# The y up to which the sign is negative. The weights of dead filters differ by less, and must not be woken. It lies
# between two numbers of float16, and is also the least size, so that such anchors can move
THRESHOLD = 2.5 * 2**-24
MASKED = -5e3  # and below: attention masks, which start at -1e4. An anchor could neither hold nor follow them
GAIN = 1.25  # of the correction with bounded updates, which makes up for its delay. SGD would oscillate
MAX_AHEAD = 2  # updates that are predicted
LARGEST_CODE = 126  # of `_Past`: int8 has room for the rounding of its unit
LEAST_UNIT = 1e-12  # the squares of smaller numbers may vanish from a norm
TEMPORARIES = 2.75  # times a batch's size in float32 on a GPU, with the numbers of all chunks
STATE_KEYS = frozenset({"layout", "anchors", "have_anchors_moved", "past"})


def suits(topology: Topology) -> bool:
    """Return whether each learner has a few partners that take turns, and so can keep an anchor for each."""
    return topology.size == 2 or (topology.size > 2 and type(topology.graph) in (Doubling, Exponential))


def count_anchors(topology: Topology) -> int:
    """Return the number of anchors that a learner keeps for each weight, if the topology `suits`."""
    return 1 if topology.size == 2 else topology.graph.period


def without_anchors(state: dict[str, Any]) -> dict[str, Any]:
    """Return a state without what this codec has saved in it, at any depth. It then starts anew from the weights."""
    dropped = STATE_KEYS if state.keys() >= STATE_KEYS else ()
    kept = {key: value for key, value in state.items() if key not in dropped}
    return kept | {key: without_anchors(value) for key, value in kept.items() if type(value) is dict}


class _Batch(NamedTuple):
    """Consecutive rows of a message, which share their kernel launches.

    Attributes:
        rows: Their place in the message.
        runs: Their chunks.
        anchors: A view of the pair's anchors for each run.
    """

    rows: slice
    runs: list[slice]
    anchors: list[Tensor]

    def by_run(self, *tensors: Tensor) -> Iterator[tuple[Tensor, ...]]:
        """Yield each run's anchors, with its part of tensors that have the batch's rows."""
        sizes = [run.stop - run.start for run in self.runs]
        return zip(self.anchors, *(tensor.split_with_sizes(sizes) for tensor in tensors), strict=True)


class _Message(NamedTuple):
    """Views of a message: the packed signs [chunks, LENGTH / 8], and each chunk's header and number of zeros."""

    signs: Tensor
    headers: Tensor
    zeros: Tensor


class _Past(NamedTuple):
    """The x - a of an exchange's chunks before the last update, as `codes` in int8 times each chunk's unit."""

    exchange: int
    codes: Tensor
    units: Tensor


class SignCodec(Codec):
    """Sends at most 1/`ratio` of the weights' float32 size, but at least one chunk of each class.

    It takes the arguments of `ModuloCodec`, and a topology that `suits`.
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
        whole_sizes: Sequence[int] = (),
    ) -> None:
        self._device = device or parameters.device
        sizes = [p.numel() for p in parameters.parameters]
        tensors = classes.Tensors(sizes, list(whole_sizes or sizes), list(groups))
        budget = message_bytes(sum(sizes), ratio) // CHUNK_BYTES
        self._classes = classes.divide(tensors, LENGTH, budget, apart_up_to=SMALL)
        scratch_bytes = int((model_bytes or parameters.nbytes) / TEMPORARIES)
        self._chunks = Chunks(parameters, classes.parts_of(self._classes), LENGTH, self._device, scratch_bytes)
        # These operators are so simple that on a CPU their calls would count in smaller batches
        self._at_once = BLOCK_ELEMENTS // LENGTH if self._device.type == "cpu" else self._chunks.at_once
        self._count = sum(each.sent for each in self._classes)  # chunks in a message
        self.numel = math.ceil(self._count * CHUNK_BYTES / ALIGNMENT) * ALIGNMENT
        self.observed_updates = int(has_bounded_updates)
        self._period = topology.graph.period
        partners = count_anchors(topology)
        self.layout = zlib.crc32(repr(("signs", partners, sizes, self._classes)).encode())

        self._anchors = []  # [partners, chunks, LENGTH] for each class
        for each in self._classes:
            is_small = tensors.whole_sizes[each.groups[0][0]] <= SMALL
            dtype = torch.float32 if is_small else torch.float16
            self._anchors.append(torch.zeros(partners, each.chunks, LENGTH, dtype=dtype, device=self._device))
        self._have_anchors_moved = False
        self._past: _Past | None = None
        # A GPU's time goes into moving bytes, and y needs few digits. A CPU has a batch in its cache
        self._offset_dtype = torch.float32 if self._device.type == "cpu" else torch.bfloat16
        self._gains = _gains(GAIN if has_bounded_updates else 1).to(self._device)
        self._runaway = RunawayCheck(interval=max(8, math.ceil(len(self._chunks) / self._count)))

    def start(self, weights: list[Tensor]) -> None:
        """Take the weights as the anchors before the first exchange. Later on, partners' weights differ."""
        self._past = None
        if self._have_anchors_moved:
            return
        first = 0
        for anchors in self._anchors:
            for part in anchors.split(self._at_once, dim=1):
                part.copy_(self._read(weights, slice(first, first + part.shape[1])))
                first += part.shape[1]

    def observe(self, exchange: int, updates_before: int, weights: list[Tensor]) -> None:
        self._past = None  # frees its memory first
        codes = torch.empty(self._count, LENGTH, dtype=torch.int8, device=self._device)
        units = torch.empty(self._count, 1, dtype=self._offset_dtype, device=self._device)
        for batch in self._batches(exchange):
            # Masks stay in, which saves a pass. Their chunks get such large units that nothing is predicted
            offsets = self._minus_anchors(self._chunks.read(weights, *batch.runs), batch)
            unit = vector_norm(offsets, dim=1, keepdim=True, out=units[batch.rows])
            unit.div_(LARGEST_CODE).clamp_(min=LEAST_UNIT)
            codes[batch.rows] = offsets.div_(unit, rounding_mode="trunc")
            del offsets  # before the next batch is read
        self._past = _Past(exchange, codes, units)

    def encode(self, exchange: int, weights: list[Tensor], out: Tensor) -> Tensor:
        message = self._parts(out)
        lengths, nonzero = torch.empty(2, self._count, dtype=self._offset_dtype, device=self._device)
        sums = torch.empty(self._count, dtype=torch.int64, device=self._device)
        for batch in self._batches(exchange):
            rows = batch.rows
            _summarize(*self._offsets(exchange, weights, batch), message.signs[rows], lengths[rows], nonzero[rows])
            for anchors, of_run in batch.by_run(sums[rows]):
                torch.sum(anchors.view(torch.int64), 1, out=of_run)
        checks = sums.remainder_(CHECK_MODULI[exchange // self._period % len(CHECK_MODULI)])
        sizes = lengths.div_(nonzero.clamp_(min=1)).clamp_(min=THRESHOLD).bfloat16()
        torch.bitwise_or(sizes.view(torch.int16).bitwise_and_(~CHECK_BITS), checks.short(), out=message.headers)
        message.zeros.copy_(LENGTH - nonzero)
        return out

    def _offsets(self, exchange: int, weights: list[Tensor], batch: _Batch) -> tuple[Tensor, Tensor]:
        """Return y, and 1 for each weight that is not zero."""
        values = self._read(weights, *batch.runs)
        is_nonzero = _is_nonzero(values, self._offset_dtype)
        offsets = self._minus_anchors(values, batch)
        del values
        if self._past and self._past.exchange == exchange:
            _predict_(offsets, is_nonzero, self._past.codes[batch.rows], self._past.units[batch.rows])
        return offsets, is_nonzero

    def _minus_anchors(self, values: Tensor, batch: _Batch) -> Tensor:
        """Return x - a, which may take the place of x."""
        offsets = values if values.dtype == self._offset_dtype else torch.empty_like(values, dtype=self._offset_dtype)
        for anchors, of_run, out in batch.by_run(values, offsets):
            torch.sub(of_run, anchors, out=out)
        return offsets

    def correct(self, exchange: int, weights: list[Tensor], own: Tensor, others: Messages) -> None:
        if not others:
            return
        ((other, share),) = others
        sent = self._parts(own)
        received = self._parts(other)
        lengths, is_kept = self._lengths(sent, received)
        for batch in self._batches(exchange):
            rows = batch.rows
            pairs = bits.Pairs(sent.signs[rows], received.signs[rows])
            self._chunks.add(weights, pairs.differences() * lengths[rows, :1], *batch.runs, alpha=2 * share)
            for anchors, sides, length, keeps in batch.by_run(pairs.agreements(), lengths[rows, 1:], is_kept[rows]):
                anchors.addcmul_(sides, length)
                anchors.view(torch.int64).mul_(keeps)  # as integers, so that a NaN becomes zero too
        self._have_anchors_moved = True
        self._runaway.note(lambda: (lengths[:, 0].amax(), self._read(weights, _first_chunk(batch.runs[-1]))))

    def _lengths(self, sent: _Message, received: _Message) -> tuple[Tensor, Tensor]:
        """Return how far each chunk's weights and its anchor move, [chunks, 2], and 0 if that is lost, [chunks, 1]."""
        sizes = sent.headers.view(torch.bfloat16).float().add_(received.headers.view(torch.bfloat16)).div_(2)
        is_kept = (((sent.headers ^ received.headers) & CHECK_BITS) == 0) & (sizes < torch.inf)
        nonzero = LENGTH - torch.minimum(sent.zeros, received.zeros).int()
        differing = bits.count_differences(sent.signs, received.signs)
        places = differing.mul_(LENGTH).floor_divide_(nonzero).clamp_(max=LENGTH)
        lengths = self._gains.index_select(0, places).mul_(sizes.where(is_kept, 0)[:, None])
        return lengths, is_kept.long()[:, None]

    def _batches(self, exchange: int) -> Iterator[_Batch]:
        """Yield the chunks of an exchange, in the order of its message."""
        at_once = self._at_once
        batch = _Batch(slice(0, min(at_once, self._count)), [], [])
        row = 0
        for run, anchors in self._runs(exchange):
            first = run.start
            while first < run.stop:
                count = min(run.stop - first, batch.rows.stop - row)
                batch.runs.append(slice(first, first + count))
                batch.anchors.append(anchors.narrow(0, first - run.start, count))
                first += count
                row += count
                if row == batch.rows.stop:
                    yield batch
                    batch = _Batch(slice(row, min(row + at_once, self._count)), [], [])

    def _runs(self, exchange: int) -> Iterator[tuple[slice, Tensor]]:
        """Yield the runs of chunks that an exchange sends, each with a view of the pair's anchors."""
        by_class = share_order.runs(self._classes, share_order.interleaved, self._period, exchange)
        start = 0  # of the class
        for runs, of_class in zip(by_class, self._anchors, strict=True):
            partners, chunks, _ = of_class.shape
            for run in runs:
                yield run, of_class[exchange % partners, run.start - start : run.stop - start]
            start += chunks

    def _read(self, weights: list[Tensor], *runs: slice) -> Tensor:
        """Return a copy of the chunks in which masks are zeros."""
        return torch.threshold_(self._chunks.read(weights, *runs), MASKED, 0)

    def _parts(self, message: Tensor) -> _Message:
        sizes = [self._count * LENGTH // 8, 2 * self._count, self._count]
        signs, headers, zeros = message[: sum(sizes)].split(sizes)
        return _Message(signs.view(self._count, -1), headers.view(torch.int16), zeros)

    def state_dict(self) -> dict[str, Any]:
        """The tensors are in lists, since a mean of several states averages those in dictionaries."""
        state = super().state_dict()
        state["anchors"] = [anchors.to("cpu", copy=True) for anchors in self._anchors]
        state["have_anchors_moved"] = self._have_anchors_moved
        state["past"] = list(_copied(self._past, "cpu", torch.float32)) if self._past else []
        return state

    def load_state_dict(self, state: dict[str, Any]) -> None:
        if self.wrote(state):
            for anchors, saved in zip(self._anchors, state["anchors"], strict=True):
                anchors.copy_(saved)
            self._have_anchors_moved = state["have_anchors_moved"]
            self._past = _copied(_Past(*state["past"]), self._device, self._offset_dtype) if state["past"] else None


def _first_chunk(run: slice) -> slice:
    return slice(run.start, run.start + 1)


def _is_nonzero(values: Tensor, dtype: torch.dtype) -> Tensor:
    """Return 1 where |values| > THRESHOLD, and else 0. The gradient of `hardshrink` is that, in one pass."""
    ones = values.new_ones(()).expand_as(values)
    out = torch.empty_like(values, dtype=dtype)
    torch.ops.aten.hardshrink_backward(ones, values, THRESHOLD, grad_input=out)
    return out


def _summarize(offsets: Tensor, is_nonzero: Tensor, signs: Tensor, lengths: Tensor, nonzero: Tensor) -> None:
    """Write each chunk's packed signs, the sum of its nonzero weights' |y|, and their count."""
    bits.pack(torch.gt(offsets, THRESHOLD, out=empty_mask(offsets)).bool(), signs)
    vector_norm(offsets.mul_(is_nonzero), 1, dim=1, out=lengths)
    torch.sum(is_nonzero, 1, out=nonzero)


def _predict_(offsets: Tensor, is_nonzero: Tensor, codes: Tensor, units: Tensor) -> None:
    """Add up to MAX_AHEAD times the last update to each chunk of x - a, in place.

    Momentum goes on pushing partners apart, while the message travels and afterwards. But where the loss is sharply
    curved, updates change their sign, and predicting them would feed that oscillation. So a chunk is predicted only as
    far as its update continues the way that it has come from its anchor.

    Args:
        codes: As in `_Past`.
        units: The same.
    """
    before = codes.to(offsets.dtype)
    # Weights that are equal in both partners must get equal signs. So the update of a frozen one is rounded as its past
    # was, to exactly zero, and that of one which has just been pruned is left out
    update = offsets.div(units, rounding_mode="trunc").sub_(before).mul_(is_nonzero)
    along = before.mul_(update).sum(1, keepdim=True).div_(vector_norm(update, dim=1, keepdim=True).square_())
    ahead = along.clamp_(0, 1).mul_(units).nan_to_num_(0, 0)
    offsets.addcmul_(update, ahead, value=MAX_AHEAD)


def _gains(of_weights: float) -> Tensor:
    """Return how many sizes the weights and the anchor move, [LENGTH + 1, 2], in the row f x LENGTH.

    If both y are Gaussian, their correlation is cos(pi f), and the first is their expected distance from their mean.
    Few differing signs mean that the pair has left its anchor behind, which then takes longer steps. Partners must
    get the same numbers on any processor, so these are rounded far beyond the error of a sine.
    """
    gains = [[0.0, 1.7]]
    for count in range(1, LENGTH + 1):
        fraction = count / LENGTH
        distance = round(math.sin(math.pi / 2 * fraction) ** 2 / fraction, 5)
        gains.append([of_weights * distance, max(1, 1.7 - 4 * fraction)])
    return torch.tensor(gains, dtype=torch.float32, device="cpu")


def _copied(past: _Past, device: torch.device | str, dtype: torch.dtype) -> _Past:
    return _Past(past.exchange, past.codes.to(device, copy=True), past.units.to(device, dtype, copy=True))
