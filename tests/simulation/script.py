"""The user's script, which notes what it observes."""

import math
from contextlib import nullcontext
from dataclasses import dataclass, field
from typing import NamedTuple

import torch
from torch.utils.data import DataLoader

import horovod_dpsgd as dpsgd

from .model import Model, Reading, make_optimizer, schedule
from .scheduler import now, scheduler, sleep
from .system import current

LOSS, ACCURACY = 3.0, 70.0  # what every learner passes to `mean_of`, so that a mix of the two shows
WRITE_SECONDS = 0.2


class ScriptError(Exception):
    """An error of the script, and not of the library."""


class State(NamedTuple):
    """A learner's state at some time.

    run: the job's ID, which is new when all start again. moments: the sum of the optimizer's state.
    batches: the count by which the library tells which of two states is newer.
    """

    time: float
    run: int
    step: int
    model: Reading
    buffer: float
    moments: float
    batches: int


class Step(NamedTuple):
    """What a learner has seen in a call of `step()`.

    before, after: its states. index: the job's step that it has taken, which is beyond `before` if it has caught up.
    number: that of its batch in the ledger, or None if the update was left out. samples: their positions in the data.
    linked: the learners that were training with it from before the call until after it.
    registered_step, scheduled_step, rate: of the `Witness` and the scheduler, and the factor of the learning rate.
    """

    before: State
    after: State
    index: int
    number: int | None
    samples: list[int]
    linked: list[Script]
    registered_step: int
    scheduled_step: int
    rate: float


@dataclass
class Block:
    """What a learner has seen in an `averaged()` block. means: that of the weights, and any of the buffer."""

    process: object
    before: State
    inside: State
    means: list
    saves: bool
    after: State | None = None
    is_first: bool = False
    written_at: float | None = None

    @property
    def furthest(self):
        """The highest step among the mean's members, which differ after an asynchronous absence."""
        return self.means[-1].furthest


@dataclass
class Witness:
    """A registered object, whose state names the state that its script had when the library asked for it.

    loads: for each time that it was loaded, that state and the script's own.
    """

    script: Script
    given_states: list[State]
    step: int = 0
    loads: list[tuple[State, State]] = field(default_factory=list)

    def state_dict(self):
        self.given_states.append(self.script.state())
        # The tensor is large enough to be compared with the receiver's before it is sent
        return {"number": len(self.given_states) - 1, "step": torch.full((16,), self.step)}

    def load_state_dict(self, state):
        self.step = int(state["step"][0])
        self.loads.append((self.given_states[state["number"]], self.script.state()))


class Script:
    """One process's run of the script.

    fault: how the script ends at its next point, or the seconds for which it hangs there.
    entry: its state at the start of its loop. left_loop_at: when it has finished that.
    """

    def __init__(self, job, disk):
        self._job, self._plan, self.folder, self.process = job, job.plan, disk / "job", current()
        self.fault = self.membership = self.entry = self.diverged_at = self._number = None
        self.started_at, self.left_loop_at, self.divergence = now(), None, None
        self.steps, self.steps_as_first, self.blocks, self.metrics, self.latest_means = [], [], [], [], []
        self.witness = Witness(self, job.history.given_states)

    def __repr__(self):
        return f"process {self.process.pid}"

    def run(self):
        plan, self.membership = self._plan, dpsgd.init().membership
        if plan.agrees_before_training:
            sleep(0.1 * (plan.places - dpsgd.rank()))
            self.config = self.membership.share_config("" if dpsgd.rank() else "of place 0")
            self.early_mean = float(dpsgd.init().mean(torch.tensor(dpsgd.rank())))
        self.model = Model(plan)
        self._wrapped = make_optimizer(self.model, plan.optimizer)
        self._wrapped.register_step_post_hook(self._record_update)
        self._optimizer = optimizer = dpsgd.DecentralizedOptimizer(self._wrapped, self.model, **plan.keywords)
        self._scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, schedule)
        optimizer.register_state(self._scheduler, self.witness)
        with nullcontext() if plan.saves_on_rank_0 else optimizer.checkpointing(self.folder, plan.checkpoint_every):
            self.entry = self.state()
            for interval in self._intervals():
                for samples in interval:
                    self._train(samples)
                if plan.evaluates_last_step or optimizer.steps_taken < plan.steps:
                    self._evaluate(saves=plan.saves_in_loop)
            self.left_loop_at = now()
        if not plan.saves_in_loop:
            self._evaluate(saves=True)
        self._reach("end")

    def _intervals(self):
        """Yield the intervals, each of which yields the samples of a step. A sample is its position in the data."""
        plan, every = self._plan, self._plan.evaluate_every
        if plan.data == "epochs":
            for _, batches in self._optimizer.epochs(plan.steps // every, DataLoader(range(every), collate_fn=list)):
                yield batches
            return
        loader = range(10**6) if plan.data == "stream" else DataLoader(range(10**6), collate_fn=sum)
        for interval in self._optimizer.intervals(plan.steps, loader, every, plan.accumulate, batch_size=1):
            yield (list(batches) if plan.accumulate else [batches] for _, batches in interval)

    def _train(self, samples):
        place, optimizer = dpsgd.rank(), self._optimizer
        if not self.steps and optimizer.steps_taken:
            self._reach("first batch")
        self._reach("batch")
        sleep(self._job.step_seconds(place) * scheduler.random.uniform(0.8, 1.2))
        self.model.set_gradients()
        if self.divergence:
            self._diverge()
        self._step(samples)
        self._scheduler.step()
        self.witness.step = optimizer.steps_taken
        if self._plan.logs_every_step:
            self.latest_means.append(optimizer.latest_mean("place", place))
            if optimizer.is_first:
                self.steps_as_first.append(optimizer.steps_taken)
        if self._plan.logs_mean_loss:
            self.metrics.append((LOSS, dpsgd.init().mean_of(LOSS)))

    def _diverge(self):
        weights = self.model.weights
        tensor = weights.detach() if self.divergence == "overwritten weights" else weights.grad
        tensor.fill_(1e9 if self.divergence == "explosion" else math.nan)
        self.divergence, self.diverged_at = None, now()
        self._job.reach("divergence")

    def _step(self, samples):
        before, self._number = self.state(), None
        peers = [peer for peer in self.membership.network.peers.values() if peer.trains]
        self._optimizer.step()
        after, group = self.state(), self._optimizer.param_groups[-1]
        peers = [peer for peer in peers if peer.trains and peer.status.run_id == after.run]
        step = Step(
            before=before,
            after=after,
            index=self._progress.began_at if self._plan.is_asynchronous else after.step - 1,
            number=self._number,
            samples=samples,
            linked=[self._job.history.script_of(peer.status.born) for peer in peers],
            registered_step=self.witness.step,
            scheduled_step=self._scheduler.last_epoch,
            rate=group["lr"] / group["initial_lr"],
        )
        self.steps.append(step)
        self.process.host.say(f"[{self.process.pid}] step {after.step}: {samples}, {after.model.training:.1f} trained")

    def _record_update(self, *_arguments):
        self._number = self._job.history.note_update(self)
        self.model.record(self._number, walks=len(self.steps) < self._plan.walking_batches)

    def _evaluate(self, saves):
        optimizer = self._optimizer
        is_last = saves and optimizer.steps_taken >= self._plan.steps
        if is_last:
            self._reach("last mean")
        before = self.state()
        with optimizer.averaged():
            means = [mean for mean in self._job.history.means if mean.script is self and mean.time >= before.time]
            self.blocks.append(block := Block(self.process, before, self.state(), means, saves))
            self._reach("last block" if is_last else "block")
            sleep(self._plan.evaluation_seconds)
            if self._plan.averages_metric:
                self.metrics.append((ACCURACY, dpsgd.init().mean_of(ACCURACY)))
            if saves and (dpsgd.rank() == 0 if self._plan.saves_on_rank_0 else optimizer.is_first):
                block.is_first = True
                self._write(block)
        block.after = self.state()

    def _write(self, block):
        if self._plan.cannot_save:
            raise ScriptError("the model's folder does not exist")
        self._reach("save")
        sleep(WRITE_SECONDS)
        self._meet_fault()
        block.written_at = now()
        self.process.host.say(f"writes the model of step {block.inside.step}")

    # Observing

    @property
    def _progress(self):
        return self._optimizer.participant.state_sync.progress

    def state(self):
        """It reads no `steps_taken`, which would make this learner join the job."""
        run, step = self.membership.network.status.run_id, self._optimizer.participant.state_sync.step
        moments = sum(float(value.double().sum()) for value in self._wrapped.state.get(self.model.weights, {}).values())
        return State(now(), run, step, self.model.read(), float(self.model.buffer), moments, self._progress.batches)

    def is_alive_at(self, time):
        return self.started_at <= time <= (self.process.ended_at or math.inf)

    def has_diverged_by(self, time):
        """The moment itself counts: the clock may stand still until a learner without links has its mean."""
        return (self.diverged_at or math.inf) <= time

    # Faults

    def _reach(self, point):
        self._job.reach(point)
        self._meet_fault()

    def _meet_fault(self):
        fault, self.fault = self.fault, None
        match fault:
            case "exception":
                raise self.passing_error()
            case "sys.exit(1)":
                self.process.exit(1)
            case "SystemExit(1)":  # the library does not see its status
                raise SystemExit(1)
            case int(seconds) | float(seconds):
                self._job.note_fault_until(now() + seconds)
                sleep(seconds)

    def passing_error(self):
        """Return an error of a type of its own, because the library ends the job if two writers raise the same."""
        return type(f"PassingError{self.process.pid}", (ScriptError,), {})()
