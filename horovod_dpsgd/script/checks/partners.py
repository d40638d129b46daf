"""Compare a learner with its partners, to find those that train on the same batches or at other learning rates."""

import math
from bisect import bisect
from collections import Counter, deque
from collections.abc import Callable
from typing import Any

from torch import Tensor

from horovod_dpsgd.algorithms.adaptable import Adaptable
from horovod_dpsgd.algorithms.decentralized import Decentralized
from horovod_dpsgd.algorithms.moving import fingerprints
from horovod_dpsgd.gossip import PartnerExchange
from horovod_dpsgd.job.elastic.health import survey
from horovod_dpsgd.script.observer import StepObserver
from horovod_dpsgd.script.state.frozen_weights import is_plain
from horovod_dpsgd.script.warnings import log

EQUAL_UPDATES = 3  # after which weights must be equal: Adam's first update has only the signs of the gradient
UNEQUAL_STEPS = 3  # for which learning rates must differ: schedulers of several learners may be a step apart
HARMLESS_DIFFERENCE = 0.01  # of two learning rates, as from a schedule by the clock. It only gets a warning
REPORT_EVERY = 10  # steps between two reports. Each of the first steps has one
REPORT = {"step": int, "rate": float, "checksums": list[int]}
KEPT = 1024  # the most steps and reports that are remembered


class PartnerCheck(StepObserver):
    """Finds weights that are equal after an update, and unequal learning rates. The exchange calls `weights`, `rates`.

    Args:
        refuse: Ends the job because of unequal rates. Without it they get a warning.

    Attributes:
        rate: What partners are told: the learning rate, with a minus sign if `rates_may_differ`.
        rates_may_differ: Whether this learner has left out an update, after an overflow, a skip or its last batch.
    """

    def __init__(self, algorithm: Adaptable, refuse: Callable[[str], None] | None = None) -> None:
        self._algorithm = algorithm
        self._optimizer = algorithm.optimizer
        self._refuse = refuse
        self.rate = 0.0
        # Checksums of the messages that were equal to a partner's, and of the weights at those times. Rounded messages
        # can stay the same while the weights change, and a share of the weights differs even if they do not
        self._equal: tuple[set[object], set[object]] = set(), set()
        self._weights_checked = self.has_named_batches = self.has_named_rates = self.rates_may_differ = False
        self._last_rates: tuple[float, float, int] | None = None  # this learner's, a partner's, and the partner's rank
        self._steps_apart = 0
        self._apart = Counter[int]()  # by learner, the successive comparisons in which its rate was another

    def note_new_exchange(self) -> None:
        exchange = getattr(self._algorithm, "exchange", None)
        if isinstance(exchange, PartnerExchange):
            exchange.observer = self

    def end_step(self) -> None:
        topology = self._algorithm.topology
        if topology and topology.exchange(self._algorithm.step - 1) is not None:
            self.note_rate()

    def note_rate(self) -> None:
        """Note the rate of an update. A scheduler may change it before one learner publishes, and after another has."""
        rate = float(self._optimizer.param_groups[0].get("lr") or 0.0)  # None if the optimizer chooses it itself
        self.rate = -rate if self.rates_may_differ else rate

    def weights(self, weights: Tensor, partner: int, partner_weights: Tensor) -> None:
        """Warn if weights are still equal after an update: then the learners train on the same batches."""
        if self._algorithm.learners.rank != 0:  # with `ranks_per_learner`, all ranks of learner 0 get here
            return
        if self._weights_checked or self._optimizer.param_groups[0].get("lr") == 0:  # a warm-up may begin with 0
            return
        tensors = [weights, partner_weights, *filter(is_plain, self._algorithm.parameters.parameters)]
        own, partners, *of_weights = fingerprints(tensors).tolist()  # the host waits for a GPU only once
        if own != partners:
            self._weights_checked = True
            return
        self._equal[0].add(own)
        self._equal[1].add(tuple(of_weights))
        if min(map(len, self._equal)) > EQUAL_UPDATES:
            self.warn_about_batches(0, partner, "weights after an update")

    def warn_about_batches(self, one: int, other: int, what: str) -> None:
        self._weights_checked = True
        if self.has_named_batches:
            return
        self.has_named_batches = True
        log.warning(
            "learners %d and %d have equal %s: they train on the same batches. Give each its own (DistributedSampler "
            "with rank=horovod_dpsgd.rank(), or another seed)",
            one,
            other,
            what,
        )

    def rates(self, partner: int, partner_rate: float) -> None:
        """Notice if the learning rates of this learner and its partners keep differing.

        A partner may have the rate of the next step already. So the rates of a step are compared one step later, when
        this learner's next rate is known too.
        """
        last_rates = self._last_rates
        self._last_rates = (self.rate, partner_rate, partner)
        if last_rates is None:
            return
        rate, partner_rate, partner = last_rates
        is_equal = abs(partner_rate) in (abs(rate), abs(self.rate))
        self._steps_apart = 0 if is_equal else self._steps_apart + 1
        self._apart[partner] = 0 if is_equal else self._apart[partner] + 1  # it may be the only one of few partners
        if UNEQUAL_STEPS in (self._steps_apart, self._apart[partner]):
            self._note_unequal_rates(rate, partner, partner_rate, may_warn=self._algorithm.learners.rank == 0)

    def _note_unequal_rates(self, rate: float, partner: int, partner_rate: float, may_warn: bool = True) -> None:
        is_excused = self.rates_may_differ or math.copysign(1, partner_rate) < 0
        is_harmless = math.isclose(rate, partner_rate, rel_tol=HARMLESS_DIFFERENCE)
        problem = (
            f"the learning rate is {abs(rate):g} on learner {self._algorithm.replica.counterparts.rank} and "
            f"{abs(partner_rate):g} on learner {partner}: give schedulers that follow the loss its mean over learners "
            "(horovod_dpsgd.init().mean_of(loss))"
        )
        if self._refuse and not (is_excused or is_harmless):
            self._refuse(f"{problem}. If the rates are meant to differ, pass strict=False")
        if may_warn and not self.has_named_rates:
            self.has_named_rates = True
            log.warning(problem)


class ReportedPartnerCheck(PartnerCheck):
    """The same warnings where no learner sees another's weights of the same step, as in asynchronous training.

    All learners report to the first: their learning rate at some steps, and checksums of their first two gradients.
    These are taken at the common initial weights, so they are equal if the batches are. Nobody waits for a report.
    """

    def __init__(self, algorithm: Decentralized, refuse: Callable[[str], None] | None = None) -> None:
        super().__init__(algorithm, refuse)
        self._learners = algorithm.counterparts
        self._is_enabled = algorithm.replica.rank == 0
        self._mailbox = self._learners.mailbox("report", REPORT)
        self._steps = 0
        self._in_flight = 0
        self._checksums: list[int] = []
        self._owners: dict[int, int] = {}  # the first learner that has reported each checksum
        self._history = deque[tuple[int, float]](maxlen=KEPT)  # this learner's steps and learning rates
        self._reports = deque[tuple[int, dict[str, Any]]](maxlen=KEPT)  # that are still to be compared, with senders

    def begin_step(self) -> None:
        if not self._is_enabled:
            return
        step = self._algorithm.step
        rank = self._learners.rank
        self._steps += 1
        self.note_rate()
        while self._history and self._history[-1][0] > step:  # the script has loaded an earlier state
            self._history.pop()
        self._history.append((step, abs(self.rate)))
        if self._steps <= 2:
            gradients = [p.grad for p in self._algorithm.parameters.parameters if type(p.grad) is Tensor]
            gradients = [gradient.to_dense() for gradient in gradients]
            found = survey(gradients)
            if found.largest and not found.nan:  # zeros, and the NaNs of an overflow, are equal for any batches
                self._checksums.append(hash(tuple(fingerprints(gradients).tolist())))
        if self._steps > REPORT_EVERY and self._steps % REPORT_EVERY:
            return
        report = {"step": step, "rate": self.rate, "checksums": self._checksums.copy()}
        first = self._learners.training()[0]
        if first == rank:
            self._reports.append((rank, report))
            self._compare()
        else:
            self._mailbox.send(report, first)
            self._in_flight += 1

    def _compare(self) -> None:
        for message in iter(self._mailbox.receive, None):
            self._reports.append(message)
            self._in_flight -= 1
        history = list(self._history)
        for sender, report in [self._reports.popleft() for _ in range(len(self._reports))]:
            for value in report["checksums"]:
                if self._owners.setdefault(value, sender) != sender:
                    self.warn_about_batches(self._owners[value], sender, "gradients")
            # A learner of an elastic job skips steps, so the rate is compared with those just before and after
            start = bisect(history, (report["step"],))
            end = bisect(history, (report["step"] + 1,))
            if end == len(history):
                self._reports.append((sender, report))
            elif start:
                rates = [rate for _, rate in history[start - 1 : end + 1]]
                is_equal = 0.999 * min(rates) <= abs(report["rate"]) <= 1.001 * max(rates)
                self._apart[sender] = 0 if is_equal else self._apart[sender] + 1
                if self._apart[sender] == UNEQUAL_STEPS:
                    self._note_unequal_rates(rates[1], sender, report["rate"])

    def close(self) -> None:
        self._refuse = None  # the training is over
        if self._learners.group.uses_mpi:  # MPI might deliver a report that is left over to a later mailbox
            self._in_flight = sum(self._learners.gather(self._in_flight))
            if self._learners.rank == 0:
                self._learners.wait_until(self._has_all_reports, "the last reports of learning rates")
        self._mailbox.close()

    def _has_all_reports(self) -> bool:
        self._compare()
        return not self._in_flight
