"""The checks for mistakes that would silently give a worse model. Those of each step are `StepObserver`s."""

from collections.abc import Callable, Iterable

from torch import Tensor

from horovod_dpsgd.algorithms.adaptable import Adaptable
from horovod_dpsgd.algorithms.decentralized import Decentralized
from horovod_dpsgd.gossip import PartnerExchange
from horovod_dpsgd.script.checks.drift import DriftCheck
from horovod_dpsgd.script.checks.erased_averages import ErasedAverageCheck
from horovod_dpsgd.script.checks.gathered_features import GatheredFeaturesCheck
from horovod_dpsgd.script.checks.model_hooks import ModelUsage
from horovod_dpsgd.script.checks.partners import PartnerCheck, ReportedPartnerCheck
from horovod_dpsgd.script.checks.unaveraged import UnaveragedCheck
from horovod_dpsgd.script.checks.unlike_data import UnlikeDataCheck, can_check
from horovod_dpsgd.script.observer import StepObserver
from horovod_dpsgd.script.warnings import log
from horovod_dpsgd.system import processes


class RuntimeChecks:
    """The checks of one optimizer, with its current options. Creating one is collective.

    Args:
        exchanged: Returns the parameters of all optimizers.
        refuse: Raises ValueError with a message, on all learners.
        has_idle_peers: Returns whether other learners have run out of batches.
        is_first: Whether the model has no other optimizer yet. Only the first warns about the model as a whole.
        job_rank: The rank among all processes. With a sharded model, each group of replicas has a learner 0.
        is_strict: As the optimizer's `strict`.
    """

    def __init__(
        self,
        algorithm: Adaptable,
        usage: ModelUsage,
        exchanged: Callable[[], Iterable[Tensor]],
        refuse: Callable[[str], None],
        has_idle_peers: Callable[[], bool],
        is_first: bool,
        job_rank: int,
        is_strict: bool,
    ) -> None:
        is_fixed_group = not processes.is_elastic()
        # Schedulers of asynchronous and elastic learners are at different steps
        refuse_rates = refuse if is_strict and is_fixed_group and not algorithm.asynchronous else None
        if isinstance(algorithm, Decentralized) and not isinstance(algorithm.exchange, PartnerExchange):
            self.partners: PartnerCheck = ReportedPartnerCheck(algorithm, refuse_rates)
        else:
            self.partners = PartnerCheck(algorithm, refuse_rates)
        self.unaveraged = UnaveragedCheck(algorithm, exchanged)
        self.observers: list[StepObserver] = [AfterFirstStep(self.unaveraged.find_unexchanged)]
        if not isinstance(algorithm, Decentralized):
            return

        self.observers += [self.partners, ErasedAverageCheck(algorithm, refuse)]
        self.observers.append(DriftCheck(algorithm, exchanged, is_first))
        is_watcher = is_first and job_rank == algorithm.replica.rank == algorithm.counterparts.rank == 0
        if is_watcher and can_check(algorithm):
            self.observers.append(UnlikeDataCheck(algorithm, has_idle_peers))
        if is_watcher and is_fixed_group and algorithm.counterparts.size > 1 and not algorithm.replica.is_sharded:
            self.observers.append(GatheredFeaturesCheck(algorithm, usage, refuse if is_strict else log.warning))


class AfterFirstStep(StepObserver):
    """Calls `check` once, when the parameters have had gradients and an elastic learner has joined its job."""

    def __init__(self, check: Callable[[], None]) -> None:
        self._check = check
        self._is_due = True

    def end_step(self) -> None:
        if self._is_due:
            self._is_due = False
            self._check()
