"""The interface between the training loop and a kind of job."""

from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import Any, NamedTuple, cast

import torch
from torch import Tensor, nn

from horovod_dpsgd.algorithms import Algorithm
from horovod_dpsgd.errors import DataError
from horovod_dpsgd.gossip.transports.network_trial import NetworkInUse
from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.pytorch import timeline
from horovod_dpsgd.pytorch.batches import Batch, to_device
from horovod_dpsgd.training.evaluation import Advance, Heldout, evaluate_alone, evaluate_together
from horovod_dpsgd.training.micro_batches import MicroBatches
from horovod_dpsgd.training.run_state import RunState
from horovod_dpsgd.training.same_heldout import Sketches
from horovod_dpsgd.training.task import Part, Sampler

StepBatches = tuple[int, list[Batch]]  # the job's step, and this rank's micro-batches of it
Interval = Iterator[StepBatches]
_END = object()  # of a task's batches. None would be mistaken for a batch that has lost all its samples


class Due(NamedTuple):
    """What the loop has to do after an interval."""

    log: bool
    evaluation: bool


class Interrupted(Exception):
    """A signal, whose name is the message, has asked the run to end. A checkpoint has been saved."""


class Coordinator(ABC):
    """Supplies the training loop with batches, reductions and storage. Creating one, and its methods, are collective.

    Attributes:
        network: The model as it is called in training, which may be compiled or wrapped.
        resume_remark: What the user should know about the state that the run has resumed from.
        network_in_use: What carries the weights between hosts, if that is known.
        must_fit_to_link: Whether `fit_to_link` has to be called before the next `begin_step`.
    """

    algorithm: Algorithm
    optimizer: torch.optim.Optimizer
    resume_remark = ""
    network_in_use: NetworkInUse | None = None
    must_fit_to_link = False

    def __init__(self, state: RunState) -> None:
        self.state = state
        self.recipe = state.recipe
        self.task = state.task
        self.learners = state.learners
        self.network = cast(nn.Module, torch.compile(state.model)) if self.recipe.compile else state.model

    @abstractmethod
    def running(self) -> AbstractContextManager[None]:
        """Inside the block the run is resumed and its log is open. From then on any call may raise `Interrupted`."""

    def close(self) -> None:  # noqa: B027 (optional)
        """End the communication."""

    # Batches and steps

    @abstractmethod
    def intervals(self) -> Iterator[Interval]:
        """Yield the rest of the run in intervals, which end where something may have to be logged, scored or saved."""

    @abstractmethod
    def end_interval(self) -> Due:
        """Call it after each interval. Afterwards `state.step` is up to date."""

    def fit_to_link(self, step_seconds: float, is_warmed_up: bool) -> None:  # noqa: B027 (optional)
        """Choose the compression for the link between the hosts, given the time of a step's passes.

        Args:
            is_warmed_up: False if later steps may be far shorter than the one that was timed.
        """

    def begin_step(self) -> None:  # noqa: B027 (optional)
        """Start the step's communication, unless the forward pass does."""

    def count_passes(self, micro_batches: int) -> int:
        """Return how many forward and backward passes this rank must take in a step with so many micro-batches."""
        return micro_batches

    @abstractmethod
    def micro_batch(self, is_last: bool) -> AbstractContextManager[None]:
        """Return the context of one forward and backward pass of a step."""

    def last_backward(self) -> AbstractContextManager[None]:
        """Return the context of the last `backward()` of a step."""
        return nullcontext()

    @abstractmethod
    def end_step(self) -> None:
        """Clip the gradients, finish the communication, and update the weights."""

    def _batches(self, parts: Iterable[Part]) -> Iterator[StepBatches]:
        """Yield the step and the micro-batches, on the device, of each of these parts of global batches."""
        recipe = self.recipe
        sampler = Sampler(self.task.samples, recipe.batch_size, self.learners.size, recipe.seed, self.task.order)
        steps: deque[int] = deque()  # a task may ask for batches ahead of their use

        def indices() -> Iterator[Tensor]:
            for part in parts:
                steps.append(part.step)
                yield sampler.indices(part)

        cutter = MicroBatches(self.task)
        batches = iter(self.task.train_batches(indices()))
        while True:
            with timeline.section("waiting_for_data"):
                batch = next(batches, _END)
                if batch is _END:
                    break
                step = steps.popleft()
                # On the host, where looking at the batch's values does not wait for a GPU
                on_host = cutter.cut(batch, recipe.accumulate)
                micro_batches = [to_device(part, recipe.device) for part in on_host]
            yield step, micro_batches
        if steps:
            raise DataError(f"train_batches has skipped {len(steps)} step(s): yield a batch for each tensor of indices")

    # Reductions

    @abstractmethod
    def take_losses(self) -> tuple[Sequence[int], list[float], dict[str, float]]:
        """Return the steps since the last call, their training losses, and their median times."""

    @abstractmethod
    def has_diverged(self) -> bool:
        """Return whether the learners agree that the run has diverged."""

    @abstractmethod
    def averaged(self) -> AbstractContextManager[None]:
        """Inside the block the model holds the mean of the learners' weights."""

    def before_first_step(self) -> AbstractContextManager[Learners]:
        """Return the context of long work before the first step. It yields the ranks that can share that work."""
        return nullcontext(self.learners)

    def evaluate(self, part: str, advance: Advance, sketches: Sketches) -> Heldout:
        """Evaluate the model on a part of the task's data, of which each rank of the job takes a shard."""
        return self.evaluate_on(self.learners, part, advance, sketches)

    def evaluate_on(self, ranks: Learners, part: str, advance: Advance, sketches: Sketches = None) -> Heldout:
        """Like `evaluate`, among these ranks only. They must be whole learners, none of which can leave."""
        return evaluate_together(self.state.model, self.task, ranks, part, advance, sketches=sketches)

    @abstractmethod
    def final_measurements(self, heldout: Heldout) -> dict[str, Any]:
        """Return the `result.MEASUREMENTS` that this kind of job has.

        Args:
            heldout: The final evaluation of the mean.
        """

    def _evaluate_alone(self) -> Heldout:
        """Evaluate this rank's own model on all held-out data. Not collective."""
        samples = self.task.heldout_samples
        with (
            self.state.heldout_check.watching_alone() as sketches,
            self.state.log.aside("evaluating the learners' own models", samples, "sample") as advance,
        ):
            return evaluate_alone(self.state.model, self.task, advance, sketches)

    # Storage

    def log_metrics(self, values: dict[str, float]) -> None:
        self.state.log.metrics(self.state.step, values)

    def keep_if_best(self, heldout: Heldout) -> bool:
        """Save the model, which has just been evaluated, if it is the best so far. Returns whether it is."""
        state = self.state
        return state.best.update(state.step, heldout, state.model, self.task)

    def keep_final_mean(self) -> None:  # noqa: B027 (optional)
        """Save the model, which holds the mean at the end of the run, unless the last checkpoint gives that."""

    @abstractmethod
    def save_if_due(self) -> None:
        """Call it after each interval, when that is logged and evaluated."""

    @abstractmethod
    def write_result(self, result: dict[str, Any]) -> None:
        """Raises CheckpointError on all ranks afterwards, if the final save has failed."""

    # What this rank knows about the job. These are not collective

    @property
    @abstractmethod
    def is_first(self) -> bool:
        """Whether this rank reports the result to the user."""

    @property
    def samples(self) -> int:
        """How many samples all learners have trained on."""
        return self.state.step * self.recipe.batch_size

    def attendance(self) -> dict[str, Any]:
        """Return the entries of the result that change if learners come and go."""
        return {}

    @abstractmethod
    def describe_job(self) -> str: ...

    def how_to_stop(self) -> str:
        return "Ctrl-C saves a checkpoint and stops"
