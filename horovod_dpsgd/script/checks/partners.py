"""Compare learner 0 with its partners, to find learners that train on the same batches or at other learning rates."""

from __future__ import annotations

import torch
from torch import Tensor

from horovod_dpsgd.algorithms.base import Algorithm
from horovod_dpsgd.gossip import PartnerExchange
from horovod_dpsgd.parameters import checksum
from horovod_dpsgd.script.observer import StepObserver
from horovod_dpsgd.script.warnings import log

EQUAL_UPDATES = 3  # after which weights must be equal: Adam's first update has only the signs of the gradient
UNEQUAL_STEPS = 3  # for which learning rates must differ: schedulers of several learners may be a step apart


class PartnerCheck(StepObserver):
    """Warns if weights are equal after an update, or learning rates differ. The exchange calls `weights`, `rates`."""

    def __init__(self, algorithm: Algorithm) -> None:
        self._algorithm, self._optimizer = algorithm, algorithm.optimizer
        self.rate = 0.0
        # Checksums of the messages that were equal to a partner's, and of the weights at those times. Rounded messages
        # can stay the same while the weights change, and a share of the weights differs even if they do not
        self._equal: tuple[set[int], set[int]] = set(), set()
        self._weights_checked = self.rates_may_differ = False
        self._last_rates: tuple[float, float, int] | None = None  # learner 0's, a partner's, and the partner's rank
        self._steps_apart = 0

    def note_new_exchange(self) -> None:
        if isinstance(exchange := getattr(self._algorithm, "exchange", None), PartnerExchange):
            exchange.observer = self

    def end_step(self) -> None:
        topology = self._algorithm.topology
        if topology and topology.exchange(self._algorithm.step - 1) is not None:
            self.note_rate()

    def note_rate(self) -> None:
        """Note the rate of an update. A scheduler may change it before one learner publishes, and after another has."""
        self.rate = float(self._optimizer.param_groups[0].get("lr") or 0.0)  # None if the optimizer chooses it itself

    def weights(self, weights: Tensor, partner: int, partner_weights: Tensor) -> None:
        """Warn if weights are still equal after an update: then the learners train on the same batches."""
        if self._weights_checked or self._optimizer.param_groups[0].get("lr") == 0:  # a warm-up may begin with 0
            return
        if not all(map(torch.equal, weights.chunk(8), partner_weights.chunk(8))):  # a GPU needs a byte for each number
            self._weights_checked = True
            return
        self._equal[0].add(checksum([weights]))
        self._equal[1].add(checksum(self._algorithm.parameters.parameters))
        if min(map(len, self._equal)) > EQUAL_UPDATES:
            self._weights_checked = True
            log.warning(
                "learners 0 and %d have equal weights after an update: they train on the same batches. Give each its "
                "own (DistributedSampler with rank=horovod_dpsgd.rank(), or another seed)",
                partner,
            )

    def rates(self, partner: int, partner_rate: float) -> None:
        """Warn if the learning rates of learner 0 and its partners keep differing.

        A partner may have the rate of the next step already. So the rates of a step are compared one step later, when
        learner 0's next rate is known too.
        """
        last_rates, self._last_rates = self._last_rates, (self.rate, partner_rate, partner)
        if last_rates is None:
            return
        rate, partner_rate, partner = last_rates
        self._steps_apart = self._steps_apart + 1 if partner_rate not in (rate, self.rate) else 0
        if self._steps_apart == UNEQUAL_STEPS and not self.rates_may_differ:
            self.rates_may_differ = True
            log.warning(
                "the learning rate is %g on learner 0 and %g on learner %d: give schedulers that follow the loss its "
                "mean over learners (horovod_dpsgd.init().mean_of(loss))",
                rate, partner_rate, partner,
            )  # fmt: skip
