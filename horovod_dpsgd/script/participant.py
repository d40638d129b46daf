"""An optimizer's part in the exchange, and the list of those that are open.

Leaving is collective, so a participant outlives a `DecentralizedOptimizer` that the script has dropped. It leaves when
all learners make their next optimizer, or at exit.
"""

from __future__ import annotations

import os
import weakref
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from functools import partial
from typing import Any

from torch import nn

from horovod_dpsgd.algorithms.adaptable import Adaptable
from horovod_dpsgd.algorithms.decentralized import Decentralized
from horovod_dpsgd.algorithms.dpsgd import DPSGD
from horovod_dpsgd.gossip import PartnerExchange
from horovod_dpsgd.job.groups import Group
from horovod_dpsgd.job.groups.find import TORCHRUN
from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.job.shutdown import abort
from horovod_dpsgd.pytorch.tensors import hidden_from_autograd
from horovod_dpsgd.script.agreement import Agreement
from horovod_dpsgd.script.callers import Callers
from horovod_dpsgd.script.drift import Drift
from horovod_dpsgd.script.joining import Joining
from horovod_dpsgd.script.lasting import Lasting
from horovod_dpsgd.script.loads import Loads
from horovod_dpsgd.script.mistakes import PartnerCheck, log, warn_about_unaveraged
from horovod_dpsgd.script.publishing import Timing
from horovod_dpsgd.script.skipping import Skips
from horovod_dpsgd.script.usage import Usage
from horovod_dpsgd.system import interrupts
from horovod_dpsgd.system.processes import at_orderly_exit

_open: defaultdict[Group, list[Participant]] = defaultdict(list)  # by job, in the same order on all learners


class Participant:
    """What `owner`, a `DecentralizedOptimizer`, shares with other learners and optimizers. Making one is collective.

    job: all processes. refresh: call it before and after the weights of a sharded model are used.
    is_published: whether the algorithm has begun its current step. is_stepping: whether the script has, too.
    follow: brings the exchange up to date with the script before a step (`changes.follow`).
    shares_parameters: whether another optimizer mixes some of them too, which would outdate an early copy.
    joined_at: the step of the last join.
    """

    def __init__(
        self,
        owner: object,
        algorithm: Adaptable,
        model: nn.Module,
        job: Group,
        refresh: Callable[[], None],
        follow: Callable[[Participant], object],
    ) -> None:
        self.owner = weakref.ref(owner)
        self.algorithm, self.job, self.refresh, self._follow = algorithm, job, refresh, follow
        self.usage = Usage(algorithm, model, self._before_training_pass)
        self.timing = Timing(algorithm)
        self.skips = Skips(algorithm.held_parameters if isinstance(algorithm, DPSGD) else tuple)
        is_in_training = any(other.agreement.weights_may_differ for other in self.of_model())
        self.agreement: Agreement = Agreement(algorithm, is_in_training)
        self.joining = Joining(algorithm.learners, partial(_steps_begun, algorithm.model, job))
        self.callers, self._drift = Callers(algorithm.learners), Drift(algorithm)
        self.check = PartnerCheck(algorithm.optimizer)
        self.is_published = self.is_stepping = self.is_closed = self.shares_parameters = False
        self.joined_at = 0
        self.usage.may_warn &= not self.of_model()  # one warning for a model is enough
        self._drift.is_on &= not self.of_model()
        _open[job].append(self)
        self.note_new_exchange()
        at_orderly_exit(partial(_leave_at_exit, job))

    @property
    def publishes_late(self) -> bool:
        """Whether the weights are published only when `step()` begins."""
        return self.timing.is_late

    @publishes_late.setter
    def publishes_late(self, is_late: bool) -> None:
        self.timing.is_late = is_late

    def publish(self) -> None:
        """Let partners read the current weights. Only the first call for a step has an effect."""
        if not self.is_published:
            with interrupts.deferred():  # half a message would block the connection that `averaged()` needs
                self.is_published = True
                self.algorithm.begin_step()

    def _publish_early(self) -> None:
        may_publish = not (self.is_published or self.shares_parameters) and self.timing.may_publish()
        if may_publish and self.agreement.is_reached and not self.algorithm.has_new_parameters():
            with self.algorithm.learners.inside("step()"):
                self.publish()

    def _before_training_pass(self, is_through_ddp: bool) -> None:
        self.make_up_for_skips()
        self.skips.is_through_ddp = is_through_ddp
        self.timing.note_forward()
        self._publish_early()

    def discard_gradients(self) -> None:
        """Call it when no step will use the current gradients."""
        if not (self.is_closed or self.is_stepping):
            self.skips.note_discarded()
            self.make_up_for_skips()

    def make_up_for_skips(self) -> None:
        """Average, without an update, once for each step that the script has skipped on this learner."""
        if self.is_stepping:  # a closure may discard what it likes
            return
        self.skips.look()
        while self.skips.owed:
            self.skips.owed -= 1
            # Scripts may call zero_grad() between the next forward pass and its backward pass
            with self.algorithm.learners.inside("step()"), hidden_from_autograd(self.algorithm.exchanged()):
                self._follow(self)
                self.average_only()

    def note_gradients_used(self) -> None:
        """Call it when the script has taken a step."""
        self.skips.note_step()
        for other in _open[self.job]:
            if other is not self:
                other.skips.note_other_step()

    def average_only(self) -> None:
        """Take a step without an update."""
        self.begin_step()
        self.algorithm.end_step(update=False)
        self.end_step(is_updated=False)

    def begin_step(self) -> None:
        """Tell learners without batches of this step, and publish the weights if that is still to be done."""
        self.is_stepping = True
        if isinstance(self.algorithm, DPSGD):
            self.algorithm.learners.whereabouts.steps += 1
        attend(self.job)
        if self._loads:
            self._loads.begin_step()
        if self._lasting:
            self._lasting.begin_step()
        self.publish()

    def step_with(self, has_gradients: bool, *args: Any, **kwargs: Any) -> None:
        """Average, and let the optimizer update with these arguments."""
        algorithm = self.algorithm

        def update() -> None:
            with self.updating(algorithm.settings.mix_after_update):
                algorithm.optimizer.step(*args, **kwargs)

        if self._lasting and not algorithm.settings.mix_after_update:
            self._lasting.before_average()
        algorithm.update = update
        algorithm.end_step(has_gradients)

    @contextmanager
    def updating(self, average_follows: bool) -> Iterator[None]:
        """The block lets the optimizer update the weights."""
        with self._lasting.update() if self._lasting else nullcontext():
            yield
        if self._lasting and average_follows:
            self._lasting.before_average()

    def end_step(self, is_updated: bool) -> None:
        """Finish a step. Publish the new weights now if the next forward pass will not do it."""
        algorithm = self.algorithm
        algorithm.masters.write_back(is_updated)
        if self._loads:
            self._loads.end_step()
        if self.usage.steps == 0:
            exchanged = (p for other in _open[self.job] for p in other.algorithm.exchanged())
            warn_about_unaveraged(algorithm.model, exchanged)
            if self.usage.may_warn and self.job.rank == 0 and isinstance(algorithm, Decentralized):
                algorithm.suggest_rescaling()
        if self._drift.is_due():
            self._drift.measure(p for other in _open[self.job] for p in other.algorithm.exchanged())
        self.usage.steps += 1
        if algorithm.topology and algorithm.topology.exchange(algorithm.step - 1) is not None:
            self.check.note_rate()
        self.is_stepping = self.is_published = False
        if not self.timing.sees_forward:
            self._publish_early()

    def note_new_exchange(self) -> None:
        """Call it when the algorithm has taken other parameters."""
        self.skips.note_new_parameters()
        algorithm, settings = self.algorithm, self.algorithm.settings
        self._lasting = Lasting(algorithm, self.joining.refuse) if isinstance(algorithm, Decentralized) else None
        has_rounds = settings.outer or settings.mixing_delay
        self._loads = Loads(algorithm) if has_rounds and isinstance(algorithm, DPSGD) else None
        self.is_published = False
        exchange = self.algorithm.exchange if isinstance(self.algorithm, DPSGD) else None
        if isinstance(exchange, PartnerExchange) and not exchange.compressed:
            exchange.observer = self.check
        _note_shared_parameters(self.job)

    def of_model(self) -> list[Participant]:
        return of_model(self.algorithm.model, self.job)

    def leave(self, together: bool = True) -> None:
        """Leave the exchange. Collective, unless not `together`: that is for the end of a process without MPI."""
        self.is_closed = True
        _open[self.job].remove(self)
        _note_shared_parameters(self.job)
        self.usage.end()
        self.skips.close()
        with self.algorithm.learners.inside("close()"):
            if together and not self.job.has_ended:  # by hvd.shutdown() or dist.destroy_process_group()
                self.algorithm.close()
                for part in (self.joining, self.timing, self.callers, self._drift):
                    part.close()
            elif isinstance(self.algorithm, DPSGD) and not self.job.uses_mpi:
                self.algorithm.exchange.finish_messages()


def of_model(model: nn.Module, job: Group) -> list[Participant]:
    """Return the open participants whose models have parameters in common with this one."""
    ids = {id(p) for p in model.parameters()}
    return [
        other
        for other in _open[job]
        if other.algorithm.model is model or any(id(p) in ids for p in other.algorithm.model.parameters())
    ]


def warn_of_start(job: Learners, model: nn.Module) -> None:
    if job.size == 1 and TORCHRUN in os.environ:
        log.warning("torchrun has started one process, which averages with nobody: give it --nproc-per-node")
    if job.size > 1 and job.rank == 0 and any(other.usage.steps for other in of_model(model, job.group)):
        log.warning(
            "an open DecentralizedOptimizer has trained this model: all learners go on from learner 0's weights. "
            "Call its close() before, to go on from their mean"
        )


def attend(job: Group) -> None:
    """Answer learners without batches, of which each waits for news in the mailbox of one optimizer."""
    interrupts.deliver()
    for participant in _open[job]:
        participant.joining.attend()


def release_dropped(learners: Learners) -> None:
    """Let the participants leave whose optimizers no learner has any more. Collective."""
    participants = list(_open[learners.group])
    everyone = learners.gather([participant.owner() is None for participant in participants])
    for participant, *dropped in zip(participants, *everyone, strict=True):
        if all(dropped):
            participant.leave()


def _steps_begun(model: nn.Module, job: Group) -> list[int]:
    return [other.algorithm.step + other.is_stepping for other in of_model(model, job)]


def _note_shared_parameters(job: Group) -> None:
    ids = {participant: {id(p) for p in participant.algorithm.exchanged()} for participant in _open[job]}
    for participant, own in ids.items():
        participant.shares_parameters = any(own & others for others in ids.values() if others is not own)


def _leave_at_exit(job: Group) -> None:
    for participant in _open[job][::-1]:
        participant.usage.warn_at_exit()
        if job.uses_mpi and isinstance(participant.algorithm, Decentralized):
            exchange = participant.algorithm.exchange
            exchange.learners = exchange.learners.patient()  # another learner may still evaluate or save
        try:
            if job.uses_mpi and not job.has_ended:  # leaving needs equal steps, and the last may have been skipped
                participant.discard_gradients()
            participant.leave(together=job.uses_mpi)
        except Exception as error:  # Python would only print it, and the job would hang in MPI_Finalize
            abort(f"{type(error).__name__} at exit: {error}")
