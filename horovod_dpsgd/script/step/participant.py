"""Fit an algorithm's exchange of weights into a user's training loop, which the library does not control."""

from __future__ import annotations

import threading
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Protocol, cast

import torch
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

from horovod_dpsgd.algorithms.adaptable import Adaptable
from horovod_dpsgd.algorithms.base import broadcast_parameters
from horovod_dpsgd.algorithms.decentralized import Decentralized
from horovod_dpsgd.algorithms.dpsgd import DPSGD
from horovod_dpsgd.algorithms.learner import rank_local
from horovod_dpsgd.algorithms.learner.learner_gradients import Phase
from horovod_dpsgd.algorithms.learner.multi_rank import Replicated
from horovod_dpsgd.algorithms.learner.replica import Replica
from horovod_dpsgd.algorithms.ssgd import SSGD
from horovod_dpsgd.job.groups import Group
from horovod_dpsgd.job.whereabouts import Script
from horovod_dpsgd.pytorch import common_calls
from horovod_dpsgd.pytorch.tensors import hidden_from_autograd
from horovod_dpsgd.script.checks import RuntimeChecks
from horovod_dpsgd.script.checks.early_evaluation import EarlyEvaluationCheck
from horovod_dpsgd.script.checks.frozen_base import FrozenBase
from horovod_dpsgd.script.checks.model_hooks import ModelUsage
from horovod_dpsgd.script.choice import Choice, Options
from horovod_dpsgd.script.observer import StepObserver
from horovod_dpsgd.script.state.dcp_callers import StateDictCallers
from horovod_dpsgd.script.state.state_sync import StateSync, broadcast_state, catch_up
from horovod_dpsgd.script.step.clipping import ScaledClipping
from horovod_dpsgd.script.step.edited_weights import EditDetector
from horovod_dpsgd.script.step.late_changes import LateChanges
from horovod_dpsgd.script.step.link_measurement import LinkMeasurement
from horovod_dpsgd.script.step.loaded_weights import WeightLoadDetector
from horovod_dpsgd.script.step.lone_saves import LoneSaves
from horovod_dpsgd.script.step.publishing import PublishTiming
from horovod_dpsgd.script.step.report import Report
from horovod_dpsgd.script.step.skipped_steps import AloneInStep, SkipDetector
from horovod_dpsgd.script.step.uneven_inputs import UnevenInputs
from horovod_dpsgd.system import interrupts, processes

open_in: defaultdict[Group, list[Participant]] = defaultdict(list)  # by job, in the same order on all learners
_steps_in = Counter[Group]()  # that all participants have begun, closed ones too


class StepHooks(Protocol):
    """The hooks of every step, also of one that only averages. `run.TrainingRun` implements and describes them."""

    def prepare_step(self) -> bool: ...
    def begin_step(self) -> None: ...
    def end_step(self) -> None: ...


class Participant:
    """One `DecentralizedOptimizer`'s part in the exchange. Creating one is collective.

    It decides when the weights are published, and keeps the learners in step whatever the script does in between: load
    a state, add parameters, change the weights, skip a step, or run out of batches. A step calls `sync_with_script`,
    `begin_step`, `average_and_update` and `end_step`, in this order.

    Args:
        algorithm: Exchanges the weights, and updates them.
        model: The model as the script calls it, with any wrapper such as DDP.
        choice: Its options.
        is_strict: As the optimizer's `strict`.

    Attributes:
        job: The group of all processes.
        run: Returns the optimizer's hooks, or None once the script has dropped the optimizer (see `lifetime`).
        is_published: Whether the algorithm has begun its current step.
        is_stepping: Whether the script has begun it too.
        shares_parameters: Whether another optimizer also averages some of the parameters. Weights that are published
            early would then be stale.
    """

    def __init__(self, algorithm: Adaptable, model: nn.Module, choice: Choice, is_strict: bool) -> None:
        self.algorithm = algorithm
        self.choice = choice
        self.job = job = choice.job.group
        self.run: Callable[[], StepHooks | None] = lambda: None

        self.usage = ModelUsage(algorithm, model, self._before_training_pass)
        self.frozen_base = FrozenBase()
        self.timing = PublishTiming(algorithm)
        self.skips = SkipDetector(algorithm, is_enabled=self.replica.size == 1 or not processes.is_elastic())
        is_in_training = any(other.state_sync.weights_may_differ for other in self.of_model())
        self.state_sync: StateSync = StateSync(algorithm, is_in_training, choice, self.frozen_base.changed.keys())
        self.uneven_inputs = UnevenInputs(algorithm.learners, partial(_steps_begun, algorithm.model, job))
        self.skips.reports.fetches.append(self.uneven_inputs.fetch)
        self.callers = StateDictCallers(algorithm.learners.fixed_group)

        is_first = not self.of_model()  # of the model's optimizers
        if not is_first:
            self.usage.may_warn = False  # one warning for a model is enough
        inputs = self.uneven_inputs
        arguments = algorithm, self.usage, partial(_exchanged, job), inputs.refuse, inputs.has_idle_peers
        self._make_checks = partial(RuntimeChecks, *arguments, is_first, job.rank, is_strict)
        self.checks = self._make_checks()
        self._early_evaluation = EarlyEvaluationCheck(algorithm, self.usage, is_first)
        self.report = Report(algorithm, choice, is_first)
        self.observers: list[StepObserver] = [*self.checks.observers, ScaledClipping(algorithm)]
        self.observers += [LinkMeasurement(algorithm, choice, self.take_options), self.report]
        self.edit_detector: EditDetector = EditDetector() if is_first else self.of_model()[0].edit_detector
        self.observers.append(self.edit_detector)
        algorithm.on_change_between_steps = self.edit_detector.end_step
        self.lone_saves: LoneSaves | None = None
        if is_first and _are_whole_models_unlike(algorithm):
            self.lone_saves = LoneSaves(algorithm, self.usage, choice.job, self.edit_detector)
            self.observers.append(self.lone_saves)
        if isinstance(algorithm, DPSGD) and (algorithm.settings.outer or algorithm.settings.mixing_delay):
            self.observers.insert(0, WeightLoadDetector(algorithm))  # these keep weights from the start of a round

        self.is_published = False
        self.is_stepping = False
        self.is_closed = False
        self.shares_parameters = False
        self._joined_at = 0  # the step of the last join
        self._thread = threading.current_thread()  # the training thread
        open_in[job].append(self)
        algorithm.learners.whereabouts.of_job.inspect_script = partial(inspect_script, job)
        self.note_new_exchange()

    @property
    def replica(self) -> Replica:
        """The ranks of this learner."""
        return self.algorithm.replica

    # Other options: those of a loaded state or of a running job, or a compression that fits the link

    def take_loaded_options(self) -> None:
        """Continue with the options of the state that rank 0 has loaded, if any. Collective."""
        self.take_options_of_first(self.state_sync.loaded.options)

    def take_options_of_first(self, options: Options | None) -> None:
        """Continue with the options that rank 0 passes, if any. Collective."""
        options = self.algorithm.learners.fixed_group.broadcast(options)
        if options:
            self.take_options(options)

    def take_options(self, options: Options) -> None:
        """Replace the exchange, and if necessary the ranks of this learner. Collective, before weights are mixed."""
        algorithm = self.algorithm
        before = self.choice.current
        if options == before or not isinstance(algorithm, Decentralized):
            return
        self.choice.current = options
        replica = None
        if options.ranks_per_learner != before.ranks_per_learner:
            self.replica.close()
            replica = self.choice.replica(algorithm.optimizer, algorithm.model)

        algorithm.replace_exchange(self.choice.settings((replica or self.replica).counterparts), replica)
        if replica:
            self.usage.note_new_ranks()
            self.state_sync.positions.divide_among(replica.counterparts)
        self._replace_checks()
        for observer in self.observers:
            observer.note_new_options()
        self.note_new_exchange()

    def _replace_checks(self) -> None:
        old = self.checks
        for observer in old.observers:
            observer.close()
            observer.end()
        self.checks = self._make_checks()
        self.checks.partners.rates_may_differ = old.partners.rates_may_differ
        self.observers = [*self.checks.observers, *(each for each in self.observers if each not in old.observers)]

    # Publishing the weights. The earlier that happens, the more of the transfer overlaps with the computation.

    def publish(self) -> None:
        """Let partners read the current weights. Only the first call for a step has an effect."""
        if not self.is_published:
            with interrupts.deferred():  # half a message would block the connection that `averaged()` needs
                self.is_published = True
                self.algorithm.begin_step()
                if self._publishes_codes() and not self.is_stepping:
                    self._late_changes.note_published()

    def _publishes_codes(self) -> bool:
        algorithm = self.algorithm
        return isinstance(algorithm, DPSGD) and not (algorithm.exchange.codec.is_whole or algorithm.mixes_after_update)

    def publish_if_safe(self) -> None:
        """Publish at the script's request, unless it changes its weights afterwards, which would lose the average."""
        if self.is_closed or self.shares_parameters or not self.state_sync.is_reached:
            return
        if self.timing.has_changed_lately() or self.skips.is_ahead():
            return
        self.publish()

    def _publish_early(self) -> None:
        """Publish before `step()`, if the weights are not expected to change until then."""
        if self.is_published or self.shares_parameters or not self.timing.may_publish():
            return
        if not self.state_sync.is_reached or self.algorithm.has_new_parameters() or self.skips.is_ahead():
            return
        with self.algorithm.learners.inside("step()"):
            self.publish()

    def _before_training_pass(self, is_synchronized: bool) -> None:
        """Called by the model's hook before each forward pass in training."""
        has_ddp = isinstance(self.usage.outermost, DistributedDataParallel)
        self.skips.passes.note_forward(has_ddp, is_synchronized)
        self.make_up_for_skips()
        self.timing.note_forward()
        self._publish_early()

    # Between steps the script may have loaded a state, added parameters, or changed the weights.

    def sync_with_script(self) -> bool:
        """Bring the exchange up to date with what the script has done since the last step. Collective.

        Returns:
            Whether this learner has kept its weights. If not, its gradients belong to the old ones.
        """
        self.replica.refresh()
        self.replica.begin_step()
        has_changed = self.timing.observe()  # before the weights may be replaced
        keeps_weights = self.sync_parameters()
        self._handle_changed_weights(has_changed)
        return keeps_weights

    def sync_parameters(self) -> bool:
        """Do the part of `sync_with_script` that may replace this learner's weights, and return the same."""
        run = self.run()
        kept_by_state = run.prepare_step() if run else self.sync_initial_state()
        self.is_stepping = True  # learners without batches learn of it, and take part in what follows
        kept_by_parameters = self.take_new_parameters()
        return kept_by_state and kept_by_parameters

    def sync_initial_state(self) -> bool:
        """Give all learners the same state to start from, if that is due. Return whether this one kept its weights.

        All optimizers of the model do it at once, because a learner without batches does not know whose step is next.
        """
        if self.state_sync.is_reached:
            return True
        kept = [other._sync_own_initial_state() for other in self.of_model() if not other.state_sync.is_reached]
        keeps_weights = all(kept)
        if not keeps_weights and isinstance(self.algorithm, Decentralized):
            self.algorithm.model.zero_grad()  # the other optimizers must not use these gradients either
        return keeps_weights

    def _sync_own_initial_state(self) -> bool:
        # The first call may be in an evaluation under inference mode. Tensors made there cannot be trained.
        with torch.inference_mode(False):
            self.take_loaded_options()
            kept_by_parameters = self.take_new_parameters()  # a loaded state may concern them, too
            self._early_evaluation.compare(self.algorithm.learners)
            self._broadcast_horovods()
            kept_by_state = self.state_sync.reach()
            self.state_sync.saved_weights.begin()
            if self.algorithm.masters.of:  # a loaded state may have replaced the copies
                self.algorithm.take_new_parameters()
        self.note_new_exchange()
        self.timing.begin_trial()
        self._joined_at = self.algorithm.step
        for other in self.of_model():
            other.state_sync.weights_may_differ = True
        return kept_by_state and kept_by_parameters

    def _broadcast_horovods(self) -> None:
        """Broadcast what has turned out to be Horovod's. `reach` would drop gradients that Horovod still needs."""
        were_kept = rank_local.note_horovods(self.algorithm.model)
        if were_kept:
            broadcast_parameters(were_kept, self.algorithm.learners)

    def broadcast_optimizer_state(self, root: int) -> None:
        """Give all ranks the optimizer state of `root`, after any checkpoint that rank 0 has loaded. Collective."""
        self.state_sync.is_reached = False  # during training, the others do not know that rank 0 has loaded a state
        self.sync_initial_state()
        broadcast_state(self.algorithm, root)

    def align_ranks(self) -> None:
        """Resume from loaded states that differ within a learner, with those of its first rank. Collective."""
        if isinstance(self.replica, Replicated) and isinstance(self.algorithm, Decentralized):
            self.sync_initial_state()
            self.replica.copy_from(0, self.algorithm.rescaler)
            broadcast_state(self.algorithm, among=self.replica.gradients.ranks)

    def take_new_parameters(self) -> bool:
        """Exchange parameters that the script has added or unfrozen. Return whether this learner kept its weights."""
        if not self.algorithm.has_new_parameters():
            return True
        keeps_weights = self.algorithm.take_new_parameters()
        self.note_new_exchange()
        return keeps_weights

    def _handle_changed_weights(self, has_changed: bool | None) -> None:
        """Exchange new master copies, and handle weights that have changed since they were published.

        A single change costs one average. After repeated ones (clipping, masks, decay by hand) the weights are
        published later, with the change in them. Adding each change to the average would be unstable: where a script
        overwrites a weight, differences between learners are multiplied by T - I in each step, on a ring by up to -4/3.
        """
        if self.algorithm.may_have_made_masters() and self.algorithm.take_masters():
            self.note_new_exchange()
        self.timing.decide(has_changed)
        if self.algorithm.keep_restored_weights() or self._late_changes.have_happened():
            self.timing.note_change()

    # Steps without an update

    def join(self) -> None:
        """Take the others' steps, with all optimizers of the model, until no learner has batches left. Collective."""
        self.replica.refresh()
        algorithm = self.algorithm
        together = self.of_model()
        if isinstance(algorithm, SSGD) and algorithm.gradients.uneven:
            self.sync_initial_state()
            algorithm.gradients.uneven.__exit__(None, None, None)  # DDP gives all the weights of the last to join
            for other in together:
                catch_up(other.algorithm)
            return

        with ExitStack() as stack:
            for other in together:
                stack.enter_context(other.skips.joined())
            if isinstance(self.replica, Replicated):
                stack.enter_context(self.replica.gradients.joined())
                self._step_with_own_ranks(together)
            self.sync_initial_state()
            for goals in self.uneven_inputs.join():
                due = self._furthest_behind(together, goals)
                # A learner's ranks may learn of the steps of several optimizers in different orders.
                due = self._stepping(Phase.STEP, due.algorithm.optimizer) or due
                due._step_in_join(together)
        for other in together:
            other._joined_at = other.algorithm.step

    @staticmethod
    def _furthest_behind(together: list[Participant], goals: Sequence[int]) -> Participant:
        """Return the participant to step next, given the step that other learners have reached with each of them."""
        fraction_done = {
            participant: participant._fraction_done(goal)
            for participant, goal in zip(together, goals, strict=True)
            if participant.algorithm.step < goal
        }
        return min(fraction_done, key=lambda participant: fraction_done[participant])

    def _step_with_own_ranks(self, together: list[Participant]) -> None:
        """Take the steps of this learner's other ranks until all have joined, and then their optimizer state."""
        while True:
            due = self._stepping(Phase.JOIN)
            if due is None:
                break
            due.sync_initial_state()
            due._step_in_join(together)
        for other in together:
            replica = other.replica
            if isinstance(replica, Replicated) and replica.updated_by is not None:
                broadcast_state(other.algorithm, replica.updated_by, among=replica.gradients.ranks)
                replica.updated_by = None

    def _stepping(self, phase: Phase, proposed: torch.optim.Optimizer | None = None) -> Participant | None:
        """Return the participant whose step the ranks of this learner take next, if it has several."""
        if not isinstance(self.replica, Replicated):
            return None
        status = self.replica.gradients.synchronize(phase, proposed)
        optimizer = self.replica.gradients.optimizer_of(status)
        return next((other for other in open_in[self.job] if other.algorithm.optimizer is optimizer), None)

    def _fraction_done(self, goal: int) -> tuple[float, int]:
        """Return the fraction of the steps to `goal` that is done. Optimizers may step at different rates."""
        taken = self.algorithm.step - self._joined_at
        return (taken + 1) / (goal - self._joined_at), taken

    def _step_in_join(self, together: list[Participant]) -> None:
        """Average for one step of the learners that still have batches."""
        self.skips.note_followed_step()
        if self.algorithm.step == self._joined_at:  # it had no batches: the others do this in step()
            self.take_new_parameters()
        self._handle_changed_weights(self.timing.observe())
        for other in together:  # another learner may wait for them in another order
            if other.state_sync.is_reached and not other.shares_parameters:
                other.publish()
        self.average_only()

    def discard_gradients(self, is_last: bool = False) -> None:
        """Note that no step will use the current gradients, which may mean that the script has skipped one.

        Args:
            is_last: Whether the script takes no more steps.
        """
        if not (self.is_closed or self.is_stepping):
            self.skips.passes.note_discarded()
            self.make_up_for_skips(is_last=is_last, is_urgent=self._partners_need_this_step())

    def _partners_need_this_step(self) -> bool:
        """Return whether the others cannot finish the current step before this learner takes it."""
        algorithm = self.algorithm
        exchanges = algorithm.topology is not None and algorithm.topology.exchange(algorithm.step) is not None
        return exchanges and (algorithm.mixes_after_update or not self.is_published)

    def is_awaited(self) -> bool:
        """Return whether this learner has a partner in the current step, which cannot finish it yet."""
        algorithm = self.algorithm
        if not (isinstance(algorithm, Decentralized) and self._partners_need_this_step()):
            return False
        return bool(algorithm.topology.partners(algorithm.step, algorithm.counterparts.rank))

    def make_up_for_skips(self, *, is_in_step: bool = False, is_urgent: bool = False, is_last: bool = False) -> None:
        """Average, without an update, once for each step that this learner has skipped and others have taken.

        The arguments are those of `SkipDetector.find`.
        """
        if self.is_stepping:
            return  # inside a step, a closure may discard what it likes
        if not self.skips.is_suspected(is_in_step):
            return
        with self.algorithm.learners.inside("step()"):
            while self.skips.find(is_in_step=is_in_step, is_urgent=is_urgent, is_last=is_last):
                # Scripts may call zero_grad() between the next forward pass and its backward pass.
                with hidden_from_autograd(self.algorithm.exchanged()):
                    self.sync_with_script()
                    self.average_only()

    def uncounted_steps(self) -> int:
        """Return how many of the algorithm's steps `steps_taken` leaves out. Call it whenever the script reads that."""
        if threading.current_thread() is self._thread and not self.is_closed:
            self.skips.is_polled = True
            self.make_up_for_skips(is_urgent=True)
        return self.skips.uncounted

    def note_gradients_used(self) -> None:
        """Tell the skip detectors of all optimizers that the script has taken a step with this one."""
        self.skips.end_step()
        for other in open_in[self.job]:
            if other is not self:
                other.skips.passes.note_other_step()

    def average_only(self) -> None:
        """Take a step without an update."""
        self.begin_step()
        self.algorithm.end_step(update=False)
        self.end_step(is_updated=False)

    # A step

    def begin_step(self) -> None:
        """Announce this step to learners without batches, and publish the weights if that is still to be done."""
        self.is_stepping = True
        _steps_in[self.job] += 1
        if isinstance(self.algorithm, DPSGD):
            self.algorithm.learners.whereabouts.steps += 1
        answer_peers(self.job, is_waiting=False)
        run = self.run()
        if run:
            run.begin_step()
        for observer in self.observers:
            observer.begin_step()
        self.publish()

    def average_and_update(self, update: Callable[[], object], has_gradients: bool) -> bool:
        """Average the weights and update them, in the algorithm's order.

        Args:
            update: Steps the wrapped optimizer.
            has_gradients: Whether this rank's gradients are usable. If not, SSGD still updates by those of the others.

        Returns:
            Whether this rank's gradients were used.
        """
        algorithm = self.algorithm
        averages_first = not algorithm.mixes_after_update

        def observed_update() -> None:
            with self.updating(average_follows=not averages_first):
                update()

        if averages_first:
            for observer in self.observers:
                observer.before_average()
        algorithm.update = observed_update
        try:
            with self.skips.watching_partners():
                algorithm.end_step(has_gradients)
        except AloneInStep:  # the partners will not come to this step
            cast(DPSGD, algorithm).postpone_average(has_gradients)
            algorithm.learners.whereabouts.steps -= 1
            _steps_in[self.job] -= 1
        if isinstance(algorithm, Decentralized):
            return algorithm.has_updated
        return has_gradients

    @contextmanager
    def updating(self, average_follows: bool) -> Iterator[None]:
        """Notify the observers around a block in which the optimizer updates the weights."""
        for observer in self.observers:
            observer.before_update()
        yield
        for observer in self.observers:
            observer.after_update()
            if average_follows:
                observer.before_average()

    def end_step(self, is_updated: bool) -> None:
        """Finish a step. Publish the new weights now if the next forward pass will not do it."""
        self.algorithm.masters.write_back(is_updated)
        self.checks.partners.rates_may_differ |= not is_updated  # the script may not step its scheduler either
        for observer in self.observers:
            observer.end_step()
        self.usage.note_step()
        run = self.run()
        if run:
            run.end_step()
        self.is_stepping = False
        self.is_published = False
        if not self.timing.sees_forward:
            self._publish_early()

    def note_new_exchange(self) -> None:
        """Reset what depends on the exchanged parameters. Call it when the algorithm has taken other ones."""
        self.skips.passes.note_new_parameters()
        self._late_changes = LateChanges(self.algorithm.parameters.parameters)
        if _are_whole_models_unlike(self.algorithm):
            self.edit_detector.watch(self.replica.script_optimizer, self.algorithm.model, self.algorithm.exchanged())
        for observer in self.observers:
            observer.note_new_exchange()
        self.is_published = False
        _note_shared_parameters(self.job)

    def of_model(self) -> list[Participant]:
        """Return the participants of all open optimizers of this model, in the same order on all learners."""
        return of_model(self.algorithm.model, self.job)

    def leave(self, together: bool = True) -> None:
        """Leave the exchange.

        Args:
            together: Whether all learners leave, which makes the call collective. False is for the end of a process
                without MPI.
        """
        is_exiting = not together
        self.is_closed = True
        open_in[self.job].remove(self)
        _note_shared_parameters(self.job)
        self.usage.end()
        self.replica.close()
        if self.job.has_ended:  # by hvd.shutdown() or dist.destroy_process_group()
            together = False

        with self.algorithm.learners.inside("close()"):
            if together and self.skips.was_ahead():  # nobody would receive the weights of its next step
                cast(DPSGD, self.algorithm).exchange.postpone()
            self.skips.stop()
            if not self.job.has_ended:
                for observer in self.observers:
                    observer.finish()
            if together:
                # A script that only evaluates is checked here. Another rank may still be evaluating, so wait for it
                self._early_evaluation.compare(self.algorithm.learners.without_timeout())
                self.algorithm.close()
                for part in (self.uneven_inputs, self.timing, self.callers, self.skips.reports):
                    part.close()
                for observer in self.observers:
                    observer.close()
            elif isinstance(self.algorithm, Decentralized) and not self.job.uses_mpi:
                cast(DPSGD, self.algorithm).exchange.finish_messages()
        if self.lone_saves and is_exiting:
            self.lone_saves.wait_for_first()
        for observer in self.observers:
            observer.end()


def _are_whole_models_unlike(algorithm: Adaptable) -> bool:
    """Return whether the ranks of a fixed group have different weights, and each of them a whole model."""
    is_fixed_group = not processes.is_elastic()
    has_several = isinstance(algorithm, Decentralized) and algorithm.counterparts.size > 1
    return is_fixed_group and has_several and not algorithm.replica.is_sharded


def of_model(model: nn.Module, job: Group) -> list[Participant]:
    """Return the open participants whose models have parameters in common with this one."""
    ids = {id(p) for p in model.parameters()}
    return [
        other
        for other in open_in[job]
        if other.algorithm.model is model or any(id(p) in ids for p in other.algorithm.model.parameters())
    ]


def answer_peers(job: Group, is_waiting: bool = True) -> None:
    """Answer learners that have no batches, or ask about a step. Each waits in the mailbox of one optimizer."""
    interrupts.deliver()
    for participant in open_in[job]:
        participant.uneven_inputs.answer_peers(is_waiting)
        if is_waiting:
            participant.skips.answer_peers()


def inspect_script(job: Group) -> Script:
    """Return how far this process's script has come, for learners that wait for it."""
    collectives = common_calls.so_far()
    participants = open_in[job].copy()  # another thread calls this
    skips = [each.skips.possible_skip() for each in participants]
    left_out = [each.skips.left_out() for each in participants]
    spare_steps = sum(not each.is_awaited() for each in participants)
    latest_skip = max(filter(None, skips), default=None)
    latest_left_out = max(filter(None, left_out), default=None)
    return Script(collectives, spare_steps, latest_skip, latest_left_out, _steps_in[job])


def _exchanged(job: Group) -> list[Tensor]:
    return [p for participant in open_in[job] for p in participant.algorithm.exchanged()]


def _steps_begun(model: nn.Module, job: Group) -> list[int]:
    """Return for each optimizer of the model how many steps it has begun, including a current one."""
    return [other.algorithm.step + int(other.is_stepping) for other in of_model(model, job)]


def _note_shared_parameters(job: Group) -> None:
    ids = {participant: {id(p) for p in participant.algorithm.exchanged()} for participant in open_in[job]}
    for participant, own in ids.items():
        participant.shares_parameters = any(own & others for others in ids.values() if others is not own)
