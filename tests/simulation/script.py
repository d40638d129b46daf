"""The user's script. Its model shows what it was trained on, and the script notes what it observes."""

import math
from dataclasses import dataclass

import torch

import horovod_dpsgd as dpsgd

from .scheduler import now, scheduler, sleep
from .system import current

DECAY = 0.8  # of the quadratic's distance from its minimum, in each step
LOSS, ACCURACY = 3.0, 70.0  # what every learner passes to `mean_of`, so that a mix of the two shows
WRITE_SECONDS = 0.2


class ScriptError(Exception):
    """An error of the script, and not of the library."""


class Model(torch.nn.Module):
    """counts: each batch adds 1 to the entry of its learner's place. distance: the weights of a quadratic loss."""

    def __init__(self, plan):
        super().__init__()
        origin = torch.randn(plan.walking_weights, generator=torch.Generator().manual_seed(0))
        self.walk = torch.nn.Parameter(100 * origin * bool(plan.walking_batches))  # large beside its steps
        self.counts = torch.nn.Parameter(torch.zeros(plan.places))
        self.distance = torch.nn.Parameter(torch.ones(64))

    def set_gradients(self, place, walks):
        self.walk.grad = torch.randn_like(self.walk) if walks else torch.zeros_like(self.walk)
        self.counts.grad = torch.zeros_like(self.counts)
        self.counts.grad[place] = -1
        self.distance.grad = (1 - DECAY) * self.distance.detach()

    def steps_of_training(self, is_compressed):
        if is_compressed:  # its noise has the scale of the counts, and hides the quadratic's last steps
            return float(self.counts.detach().sum())
        return math.log(float(self.distance.detach().abs().max()) + 1e-30, DECAY)


@dataclass
class Block:
    """What a learner has seen in an `averaged()` block.

    run: the job's ID, which is new when all start again.
    step: this learner's. furthest: the highest among the mean's members, which differ after an asynchronous absence.
    """

    run: int
    step: int
    furthest: int
    began_at: float
    process: object
    counts: list[float]
    is_first: bool = False
    written_at: float | None = None


class Script:
    """One process's run of the script.

    fault: "exception", or the seconds of a hang, which the script meets at its next point.
    steps: the time, the job's step, and the steps of training that the weights hold, after each batch.
    """

    def __init__(self, job, disk):
        self._job, self._plan, self._disk, self.process = job, job.plan, disk, current()
        self.fault, self.membership, self.started_at = None, None, now()
        self.steps, self.steps_as_first, self.blocks, self.metrics, self.latest_means = [], [], [], [], []

    def run(self):
        plan, self.membership = self._plan, dpsgd.init().membership
        self.model = model = Model(plan)
        self._optimizer = dpsgd.DecentralizedOptimizer(torch.optim.SGD(model.parameters(), 1), model, **plan.keywords)
        with self._optimizer.checkpointing(self._disk / "job", every=plan.checkpoint_every):
            for interval in self._optimizer.intervals(plan.steps, range(10**6), every=plan.evaluate_every):
                for _ in interval:
                    self._train()
                if plan.evaluates_last_step or self._optimizer.steps_taken < plan.steps:
                    self._evaluate(saves=plan.saves_in_loop)
        if not plan.saves_in_loop:
            self._evaluate(saves=True)
        self._reach("end")

    def _train(self):
        place = dpsgd.rank()
        if not self.steps and self._optimizer.steps_taken:
            self._reach("first batch")
        self._reach("batch")
        sleep(self._job.step_seconds(place) * scheduler.random.uniform(0.8, 1.2))
        self.model.set_gradients(place, walks=len(self.steps) < self._plan.walking_batches)
        self._optimizer.step()
        training = self.model.steps_of_training(is_compressed=self._plan.keywords["compression"] != "none")
        self.steps.append((now(), self._optimizer.steps_taken, training))
        if self._plan.logs_every_step:
            self.latest_means.append(self._optimizer.latest_mean("place", place))
            if self._optimizer.is_first:
                self.steps_as_first.append(self._optimizer.steps_taken)
        if self._plan.logs_mean_loss:
            self.metrics.append((LOSS, dpsgd.init().mean_of(LOSS)))

    def _evaluate(self, saves):
        optimizer = self._optimizer
        is_last = saves and optimizer.steps_taken >= self._plan.steps
        if is_last:
            self._reach("last mean")
        with optimizer.averaged():
            run, step = self.membership.network.status.run_id, optimizer.steps_taken
            furthest = max(member.step for member in self.membership.lifecycle.writer._members)
            block = Block(run, step, furthest, now(), self.process, self.model.counts.tolist())
            self.blocks += [block] * saves
            self._reach("last block" if is_last else "block")
            sleep(self._plan.evaluation_seconds)
            if self._plan.averages_metric:
                self.metrics.append((ACCURACY, dpsgd.init().mean_of(ACCURACY)))
            if saves and optimizer.is_first:
                block.is_first = True
                self._write(block)

    def _write(self, block):
        if self._plan.cannot_save:
            raise ScriptError("the model's folder does not exist")
        self._reach("save")
        sleep(WRITE_SECONDS)
        self._meet_fault()
        block.written_at = now()
        self.process.host.say(f"writes the model of step {block.step}: {block.counts}")

    def _reach(self, point):
        self._job.reach(point)
        self._meet_fault()

    def _meet_fault(self):
        fault, self.fault = self.fault, None
        if fault == "exception":
            # The library ends the job if two writers raise the same error
            raise type(f"PassingError{self.process.pid}", (ScriptError,), {})()
        if fault:
            self._job.note_fault_until(now() + fault)
            sleep(fault)
