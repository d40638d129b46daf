"""The base class of synchronous exchanges: publish a copy of the weights, then mix the partners' copies into the model.

    exchange.publish()    p_j(t) = w_j(t): the copy that others read or receive
    ...                   forward, backward
    exchange.mix()        w_j <- sum_k T_t[j,k] p_k(t) + (w_j - p_j(t)), in place

The difference in brackets holds changes made to the weights after publishing, and the rounding error of compressed
copies. Each learner keeps its own, so mixing preserves the mean of all weights. The difference is usually 0, and mixing
is then eq. 2's sum_k T_t[j,k] w_k(t).

With a delay d > 0 the copies that are mixed at step t are those of step t - d, so that they may travel for d + 1 steps:

    w_j <- w_j + sum_k T_t[j,k] p_k(t-d) - p_j(t-d)
"""

import logging
import math
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from horovod_dpsgd.gossip.blocks import Block, Blocks
from horovod_dpsgd.gossip.codecs.codec import Codec, CopyCodec
from horovod_dpsgd.gossip.on_gpu import SAMPLE, GPUMixer
from horovod_dpsgd.gossip.rounding import Rounding
from horovod_dpsgd.gossip.transports.engine import ProgressEngine
from horovod_dpsgd.gossip.transports.messages import GlooMessages, MPIMessages
from horovod_dpsgd.gossip.transports.staging import Staging
from horovod_dpsgd.job.groups import Done
from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.parameters import FlatParameters, copy_by_dtype
from horovod_dpsgd.pytorch import timeline
from horovod_dpsgd.pytorch.tensors import difference
from horovod_dpsgd.system.once import Once
from horovod_dpsgd.topology import Topology

log = logging.getLogger(__name__)

# Relative to a tensor's largest number. A script that shifts weights and takes the shift back, as sharpness-aware
# minimization does, changes them by so much
ROUNDING = 16 * torch.finfo(torch.float32).eps


class ExchangeTimes(NamedTuple):
    """When a learner has sent its message, has begun to wait for its partners', and has got them."""

    sent: timeline.Moment
    awaited: timeline.Moment
    arrived: timeline.Moment


class Exchange(ABC):
    """An exchange of weights with other learners, once a step. Creating one is collective.

    The parameters keep their memory.

    Args:
        learners: The ranks that exchange weights.
        parameters: The weights.
        topology: Who averages with whom in each step.
        codec: What makes the messages. True stands for copies in bfloat16, and False for exact ones.
        publishes_early: Whether each step ends by publishing for the next, as in the training loop. Nothing may then
            change the weights between `publish` and `mix`.
        delay: The steps between publishing and mixing. Exchanges must be more than this many steps apart.

    Attributes:
        is_unchanged: Whether the weights are known to be the published ones, which spares `mix` a comparison.
        keeps_weights: Whether the next exchange leaves this learner's weights as they are.
        exposed_seconds: The time that the last step has spent copying, waiting and mixing.
        route: How the weights travel, in words.
    """

    route: str
    _engine: ProgressEngine | None = None  # made by `_allocate` if messages need one

    def __init__(
        self,
        learners: Learners,
        parameters: FlatParameters,
        topology: Topology,
        codec: bool | Codec = False,
        publishes_early: bool = False,
        delay: int = 0,
    ) -> None:
        self.learners = learners
        self.parameters = parameters
        self.topology = topology
        self.codec = codec if isinstance(codec, Codec) else CopyCodec(parameters, codec)
        self.publishes_early = publishes_early and not delay
        self.delay = delay
        self._warn_once = Once(log.warning)
        self._blocks = Blocks(parameters)
        self._rounding = Rounding(parameters)
        self._on_device: Tensor | None = None  # the message on the GPU, if it is published in host memory
        self._staging = Staging(parameters.device)
        self._times: list[ExchangeTimes] = []
        self._times_wanted = 0
        self._sent_at: timeline.Moment | None = None  # of a message that is being timed
        self._allocate()
        self._gpu = None if parameters.device.type == "cpu" else GPUMixer(parameters, self.codec.dtype)
        self.restart(0)

    @property
    def compressed(self) -> bool:
        """Whether messages hold less than the weights do."""
        return not self.codec.is_whole or self.codec.dtype.itemsize < self.parameters.dtype.itemsize

    @property
    def messages(self) -> MPIMessages | GlooMessages | None:
        """What carries the weights between nodes in host memory, if anything does."""
        return self._engine.messages if self._engine else None

    def restart(self, step: int) -> None:
        """Start or restart at `step` with the model's current weights. Collective. Call `settle` before."""
        self.codec.start(self.parameters.parameters)
        self.step = step
        self.exposed_seconds = 0.0
        self._publishing_seconds = 0.0
        self.keeps_weights = False
        self.is_unchanged = False
        self._copied_at: int | None = None  # the step for which the weights were copied last
        self._published = step - 1  # the last step whose weights others can read
        self._due = step - 1  # the step that mixes the weights that were published last
        self._transfers: dict[Done, Callable[[], str]] = {}  # that `_start` has begun, each with its stall message

    def is_due(self, step: int) -> bool:
        """Return whether this learner and others mix each other's weights at `step`."""
        return self.topology.exchange(step) is not None

    def publish(self, message: Tensor | None = None) -> None:
        """Let others read the current weights, if an exchange is due. Only the first call in a step has an effect.

        Args:
            message: The result of `in_flight` before a restart, to publish in place of the current weights.
        """
        if self._published == self.step:
            return
        start = time.perf_counter()
        next_due = self._next_unsent()
        if next_due is not None:
            self._due = next_due
            self._copied_at = self.step if message is None else None
            self._own = self._copy_out(message)
            self._start()
            self._sent_at = self._now() if len(self._times) < self._times_wanted else None
        self._published = self.step
        self._publishing_seconds = time.perf_counter() - start

    def _next_unsent(self) -> int | None:
        """Return the step whose message must be sent now, if any. With a delay, it may be a later step."""
        first = max(self.step, self._due + 1)
        for step in range(first, self.step + self.delay + 1):
            if self.is_due(step):
                return step
        return None

    def in_flight(self) -> Tensor | None:
        """Return this learner's message of an earlier step that is still to be mixed, or None."""
        if self.delay and self._due >= self.step and self._copied_at != self.step:
            return self._own
        return None

    def postpone(self) -> None:
        """Send nothing more for this step. If it is mixed later, changes of the weights until then are kept."""
        self._published = self.step
        self._copied_at = None
        self.is_unchanged = False

    def keep_changed_weights(self) -> bool:
        """Return whether the weights were published for this step, and have been changed since by more than rounding.

        This exchange then leaves them as they are. A learning-rate finder restores weights, and so does training that
        goes back after a loss that is not finite. The average would bring back a part of what was discarded.
        """
        if self._copied_at != self.step or not self.codec.is_whole:  # a share of them is too little to compare
            return False
        start = time.perf_counter()
        self.is_unchanged = self._equals_published()
        if not self.is_unchanged:
            are_near = map(_is_near, self.parameters.parameters, self.parameters.views(self._own), strict=True)
            if self._gpu:  # so that the host waits for the GPU only once
                self.keeps_weights = not torch.stack(list(are_near)).all()
            else:
                self.keeps_weights = not all(are_near)
        self._publishing_seconds += time.perf_counter() - start
        return self.keeps_weights

    def mix(self) -> bool:
        """Wait for the others' weights, and mix them into the model's, in place. Returns whether that was due."""
        if self.publishes_early or self._published != self.step:
            self.is_unchanged = True  # nothing can come between publishing and mixing
        self.publish()
        start = time.perf_counter()
        is_due = self.is_due(self.step)
        if is_due:
            with timeline.section("waiting_for_partners"):
                self._wait_and_time()
            if not self.keeps_weights:
                self._mix_arrived()
            self.keeps_weights = False
        self.step += 1
        self.is_unchanged = False
        self._end()
        self._show_weights_to_codec()
        self.exposed_seconds = self._publishing_seconds + time.perf_counter() - start
        return is_due

    def time_next(self, count: int) -> list[ExchangeTimes]:
        """Return a list to which the times of the next `count` exchanges will be appended."""
        self._times = []
        self._times_wanted = count
        return self._times

    def _wait_and_time(self) -> None:
        if self._sent_at is None:
            self._wait_for_others()
            return
        awaited = self._now()
        self._wait_for_others()
        self._times.append(ExchangeTimes(self._sent_at, awaited, self._now()))

    def _now(self) -> timeline.Moment:
        device = self.parameters.device
        return timeline.Moment(torch.cuda.current_stream(device) if device.type == "cuda" else None)

    def _show_weights_to_codec(self) -> None:
        """Let a codec that extrapolates the weights see them before the last updates that precede its next message."""
        for later in range(self.codec.observed_updates):
            due = self.step + later + self.delay
            if self.is_due(due):
                self.codec.observe(self._number(due), later + 1, self.parameters.parameters)

    def _equals_published(self) -> bool:
        return (self._gpu or self.parameters).equal(self._own)

    def _mix_arrived(self) -> None:
        if not self.codec.is_whole:  # the messages are codes, which only the codec can apply
            others = [(message, share) for message, share in self._terms() if message is not self._own]
            self.codec.correct(self._number(self.step), self.parameters.parameters, self._own, others)
        elif self._others_are_finite():
            is_exact = not (self.compressed or self.delay)
            self.is_unchanged = is_exact and (self.is_unchanged or self._equals_published())
            self._mix_copies()

    def _mix_copies(self) -> None:
        """Give the result of `CopyCodec.correct`, but in place, and equal to the bit on partners with equal rows."""
        if self._gpu is None:
            for block in self._blocks.now():
                self._mix_block(block)
            return
        terms = self._terms()
        if not self.publishes_early:
            self._gpu.leave_out_non_finite(self._own, [buffer for buffer, _ in terms if buffer is not self._own])
        if self.is_unchanged:
            self._gpu.assign(terms)
        else:
            self._gpu.add(self._own, terms)

    def _others_are_finite(self) -> bool:
        """Return False, and warn once, if others' weights are not finite: they may go back to good ones.

        In the training loop nobody goes back. A GPU decides by itself, and the host hears of it a step later.
        """
        if self.publishes_early:
            return True
        if self._gpu:
            are_finite = self._gpu.were_finite()
        else:
            are_finite = all(looks_finite(theirs, own) for own, theirs in self._arrived())
        if not are_finite:
            self._warn_once(
                "learner %d, step %d: others have weights that are not finite, which are left out of the average",
                self.learners.rank,
                self.step,
            )
        return are_finite or self._gpu is not None

    def _mix_block(self, block: Block) -> None:
        if self.is_unchanged:
            self._mix_published(block, block.weights)
            return
        # Mix the published copies, and then add back how the weights differ from this learner's copy
        published = as_types_of(block.weights, block.of(self._own))
        if is_finite(self._own[block.start : block.stop]):
            change = torch._foreach_sub(block.weights, published)
            self._mix_published(block, published)
            torch._foreach_add_(block.weights, change)
        else:  # keep the weights whose published values are infinite: inf - inf is NaN
            before = [weights.clone() for weights in block.weights]
            self._mix_published(block, published)
            for weights, old, own in zip(block.weights, before, published, strict=True):
                torch.where(own.isinf(), old, weights + (old - own), out=weights)

    def _rounded_mean(self, mean: Tensor, threshold: float, start: int = 0) -> Tensor:
        """Turn a part of a group's mean into this learner's mixed weights, in place. See `Rounding.round_mean_`."""
        strength = self.topology.strength(self.step)
        if strength != 1:
            mean.mul_(strength).add_(self._own[start : start + len(mean)], alpha=1 - strength)
        return self._rounding.round_mean_(mean, threshold, start)

    def settle(self) -> None:
        """Complete what `publish` started, without using it. Collective."""
        self.publish()  # or the others would wait for this step's weights
        self._finish_transfers()

    def _finish_transfers(self) -> None:
        for done, describe in self._transfers.items():
            self.learners.wait_for(done, describe)

    @abstractmethod
    def bytes_sent(self, step: int, between_nodes: bool = False) -> int:
        """Return the bytes that this learner sends at `step`, or others read from it.

        Args:
            step: The step to count.
            between_nodes: Count only what goes to other nodes.
        """

    def close(self) -> None:
        """Leave the exchange. Collective."""
        self.settle()
        in_flight = self.in_flight()  # a checkpoint may still ask for it
        self._own = torch.empty(0) if in_flight is None else in_flight.clone()
        self._transfers = {}  # they refer to this exchange, whose buffers would wait for the garbage collector
        self._free()
        if self._engine:
            self._engine.close()

    def finish_messages(self) -> None:
        """Complete the messages in flight, before this process ends without `close`. MPI does not allow that."""
        if self._engine:
            self._engine.close()  # if gloo returns to a thread while Python ends, the process aborts

    # For subclasses to define

    def _allocate(self) -> None:
        """Allocate buffers, and what connects the learners. Collective."""
        return None

    @abstractmethod
    def _buffer(self, step: int) -> Tensor:
        """Return the buffer for the message that `step` mixes, once nobody reads its old content."""

    def _copy_out(self, message: Tensor | None) -> Tensor:
        """Write the message to the buffer of the next exchange; return it on the parameters' device."""
        buffer = self._buffer(self._due)
        own = buffer
        if buffer.device != self.parameters.device:  # encode on the GPU, so that only the message reaches the host
            if self._on_device is None:
                self._on_device = torch.zeros_like(buffer, device=self.parameters.device)
            own = self._on_device
        if message is None:
            self.codec.encode(self._number(self._due), self.parameters.parameters, own)
        else:
            own.copy_(message)
        if own is not buffer:
            self._staging.copy_out(own, buffer)
        return own

    @abstractmethod
    def _start(self) -> None:
        """Send the weights that the step `_due` mixes, or tell others that they may read them."""

    @abstractmethod
    def _wait_for_others(self) -> None:
        """Return when the others' weights are available that this step mixes."""

    @abstractmethod
    def _arrived(self) -> Iterable[tuple[Tensor, Tensor]]:
        """Return the flat tensors that `_mix_published` reads, each after the same part of this learner's weights."""

    @abstractmethod
    def _mix_published(self, block: Block, published: list[Tensor]) -> None:
        """Write sum_k T[j,k] p_k into a block's weights. published: the block of p_j, or of the weights if equal."""

    def _terms(self) -> list[tuple[Tensor, float]]:
        """Return the messages to mix, `_own` among them, each with its share. Mixing on a GPU overwrites them."""
        raise NotImplementedError(f"{type(self).__name__} mixes weights on CPUs only")

    def _end(self) -> None:
        """Tell others that this learner has finished reading; `step` is already the next one."""
        return None

    def _free(self) -> None:
        """Release what was allocated. Collective."""
        return None

    def _number(self, step: int) -> int:
        """Return the number of the exchange that takes place at `step`."""
        return self.topology.exchange(step) or 0

    def _here(self) -> str:
        """Return the start of a stall message."""
        return f"learner {self.learners.rank}, step {self.step}"

    def _nothing_from(self, ranks: Iterable[int]) -> str:
        names = " or ".join(f"{k} on {self.learners.hosts[k]}" for k in ranks)
        return f"{self._here()}: nothing new from learner {names}"


def looks_finite(flat: Tensor, reference: Tensor) -> bool:
    """Return whether a sample of the numbers is finite. A gradient that is not finite spoils all weights, or nearly.

    An infinity that `reference` has in the same place is intended, as in a mask, and counts as finite.
    """
    stride = max(1, flat.numel() // SAMPLE)
    sample = flat[::stride]
    if is_finite(sample):
        return True
    is_intended = sample == reference[::stride].to(flat.device)
    return bool((sample.isfinite() | is_intended).all())


def is_finite(tensor: Tensor) -> bool:
    """Return whether all numbers are finite, and so is their sum. That is much faster than `isfinite`."""
    return math.isfinite(tensor.sum())


def _is_near(p: Tensor, published: Tensor) -> Tensor:
    if not p.numel():
        return published.new_ones((), dtype=torch.bool)
    weights = p.detach().to(published)
    return difference(weights, published).abs_().max() <= ROUNDING * weights.abs().nan_to_num_(0, 0).max()


def as_types_of(weights: list[Tensor], pieces: list[Tensor]) -> list[Tensor]:
    """Return the pieces in the dtypes of the weights."""
    return [piece.to(weight.dtype) for weight, piece in zip(weights, pieces, strict=True)]


def mix_into(out: list[Tensor], terms: Sequence[list[Tensor]], coefficients: Sequence[float]) -> None:
    """Write the sum of coefficient x term to `out`, added in the given order. `out` may be one of the terms.

    Each term is a list of tensors with the shapes and dtypes of `out`. A term with coefficient 0 is not read.
    """
    terms = [term for term, coefficient in zip(terms, coefficients, strict=True) if coefficient]
    coefficients = tuple(coefficient for coefficient in coefficients if coefficient)
    if coefficients == (1.0,):
        torch._foreach_copy_(out, terms[0])
        return
    if len(terms) == 2 and coefficients[0] == coefficients[1] == 0.5 and out[0].is_cpu:
        for mixed, one, other in zip(out, *terms, strict=True):
            if is_finite(other):  # this brings it into the cache
                torch.lerp(one, other, 0.5, out=mixed)  # one pass: two reads, one write
            else:  # lerp subtracts, and inf - inf is NaN
                torch.where(other.isinf(), one + other, torch.lerp(one, other, 0.5), out=mixed)
        return
    # At least 32 bits: bfloat16 would be rounded after each term
    wide = [torch.promote_types(mixed.dtype, torch.float32) for mixed in out]

    def widened(term: list[Tensor]) -> list[Tensor]:
        return [part.to(dtype) for part, dtype in zip(term, wide, strict=True)]

    total = torch._foreach_mul(widened(terms[0]), coefficients[0])
    for term, coefficient in zip(terms[1:], coefficients[1:], strict=True):
        torch._foreach_add_(total, widened(term), alpha=coefficient)
    copy_by_dtype(out, list(total))
