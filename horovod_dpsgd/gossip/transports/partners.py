"""What exchanges with the few partners of a topology have in common, whatever brings the weights."""

import ctypes
import platform
from collections.abc import Iterable
from functools import cached_property
from typing import Protocol

import torch
from torch import Tensor

from horovod_dpsgd.gossip.blocks import Block, Blocks
from horovod_dpsgd.gossip.codecs.codec import HEADER_BYTES
from horovod_dpsgd.gossip.exchange import Exchange, as_types_of, mix_into
from horovod_dpsgd.parameters import scratch_elements

# C's name of the flag that the processor raises at inf - inf. NumPy's warnings come from it too. 0: not known
FE_INVALID = {"x86_64": 1, "aarch64": 1}.get(platform.machine(), 0)

_libm = ctypes.CDLL(None)  # Python and PyTorch have loaded it


class Observer(Protocol):
    """Compares learner 0 with its partners, to find common mistakes.

    Attributes:
        rate: This learner's learning rate, which partners can read.
    """

    rate: float

    def weights(self, weights: Tensor, partner: int, partner_weights: Tensor) -> None: ...

    def rates(self, partner: int, partner_rate: float) -> None: ...


class PartnerExchange(Exchange):
    """An exchange in which a learner gets the weights of each partner.

    Attributes:
        observer: Is given the partners' weights and learning rates on learner 0.
    """

    observer: Observer | None = None
    _row: dict[int, float]  # this learner's row of the mixing matrix of this step, without zeros
    _partner_weights: dict[int, Tensor]  # the partners' messages, without their headers

    def bytes_sent(self, step: int, between_nodes: bool = False) -> int:
        """Return the size of a message, once for each partner."""
        partners = self.topology.partners(step, self.learners.rank)
        counted = self.learners.on_other_nodes(partners) if between_nodes else partners
        return len(counted) * self.codec.nbytes

    def is_due(self, step: int) -> bool:
        return bool(self.topology.partners(step, self.learners.rank))

    @property
    def _size_with_header(self) -> int:
        return self.codec.numel + HEADER_BYTES // self.codec.dtype.itemsize

    def _write_rate(self, message: Tensor) -> None:
        if self.observer is not None:
            _rate_in(message).value = self.observer.rate

    def _observe(self, messages: dict[int, Tensor]) -> None:
        """Show the observer the partners' weights, and the learning rates in their messages."""
        if self.observer is not None:
            for k, partner_weights in self._partner_weights.items():
                self.observer.weights(self._own, k, partner_weights)
                self.observer.rates(k, _rate_in(messages[k]).value)

    def _arrived(self) -> Iterable[tuple[Tensor, Tensor]]:
        return ((self._own, weights) for weights in self._partner_weights.values())

    def _terms(self) -> list[tuple[Tensor, float]]:
        # Copies from host memory are freed after this step
        buffers = self._partner_weights | {self.learners.rank: self._own}
        self._partner_weights = {}
        return [(buffers[k], self._row[k]) for k in sorted(buffers)]

    def _mix_copies(self) -> None:
        """With 16-bit weights, add a rounded change for each partner, which that one subtracts."""
        if not self._rounding.is_needed:
            return super()._mix_copies()
        others = self._partner_weights
        rank = self.learners.rank
        blocks = self._blocks
        is_in_place = bool(self._gpu) and len(others) == 1 and self.codec.dtype == self.parameters.dtype
        if self._gpu:
            blocks = self._gpu_blocks[is_in_place]
            self._partner_weights = {}  # as in `_terms`
            if not self.publishes_early:
                self._gpu.leave_out_non_finite(self._own, list(others.values()))
        for block in blocks.now():
            for k in sorted(others):
                own = self._own[block.start : block.stop]
                other = others[k][block.start : block.stop]
                change = self._rounding.change(own, other, self._row[k], rank < k, block.start, is_in_place)
                torch._foreach_add_(block.weights, as_types_of(block.weights, block.split(change)))

    @cached_property
    def _gpu_blocks(self) -> dict[bool, Blocks]:
        """By whether changes are computed in place. One block takes the fewest kernels, and small ones less memory."""
        whole = self.parameters.numel
        small = scratch_elements(self.parameters.nbytes // 3, self.parameters.dtype)
        return {True: Blocks(self.parameters, whole), False: Blocks(self.parameters, small)}

    def _mix_published(self, block: Block, published: list[Tensor]) -> None:
        terms = {k: as_types_of(published, block.of(weights)) for k, weights in self._partner_weights.items()}
        terms[self.learners.rank] = published
        ranks = sorted(terms)  # a fixed order of summation, so that learners with equal rows get bitwise equal weights
        shares = [self._row[k] for k in ranks]
        is_mean_of_two_in_place = published is block.weights and shares == [0.5, 0.5]
        # Each thread has its own floating-point flags, and only this one's can be read
        if is_mean_of_two_in_place and FE_INVALID and torch.get_num_threads() == 1:
            if _halve_if_finite(block.weights, terms[ranks[0]], terms[ranks[1]]):
                return
            terms[self.learners.rank] = as_types_of(published, block.of(self._own))  # the weights may be spoiled
        mix_into(block.weights, [terms[k] for k in ranks], shares)


def _halve_if_finite(out: list[Tensor], ones: list[Tensor], others: list[Tensor]) -> bool:
    """Try to average as `mix_into` does, without its pass that looks for infinities; return whether `out` is right.

    lerp turns two equal infinities, as in attention masks, into NaN. The processor's flag shows inf - inf for free.
    Every portable way takes a second pass, since PyTorch has no kernel for (a + b) / 2, and looking for infinities
    costs 1.5 % of a short step. If the flag is raised, or cannot be read, `mix_into` does the work.
    """
    for mixed, one, other in zip(out, ones, others, strict=True):
        _libm.feclearexcept(FE_INVALID)
        torch.lerp(one, other, 0.5, out=mixed)
        if _libm.fetestexcept(FE_INVALID):
            return False
    return True


def _rate_in(message: Tensor) -> ctypes.c_double:
    """Return the last 8 bytes of a message in host memory. Indexing the tensor would add 0.1 ms to a step."""
    return ctypes.c_double.from_address(message.data_ptr() + message.nbytes - 8)
