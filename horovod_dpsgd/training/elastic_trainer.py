"""Training in an elastic job. `DecentralizedOptimizer` does all the joining, resuming and saving."""

import json
import signal
import time
import zlib
from collections.abc import Iterator
from contextlib import AbstractContextManager, closing, nullcontext, suppress
from itertools import count
from pathlib import Path
from typing import Any

import torch

from horovod_dpsgd.algorithms import ALGORITHMS
from horovod_dpsgd.errors import DataError, RecipeError
from horovod_dpsgd.job.elastic.learners import ElasticLearners
from horovod_dpsgd.job.seeds import seed_everything, seed_for
from horovod_dpsgd.job.signals import ENDING
from horovod_dpsgd.mixing import refusal
from horovod_dpsgd.script.optimizer import DecentralizedOptimizer
from horovod_dpsgd.training import frozen_base, model_folder, run_folder
from horovod_dpsgd.training.attendance import Attendance
from horovod_dpsgd.training.base_trainer import BaseTrainer
from horovod_dpsgd.training.evaluation import Heldout, evaluate_among_living
from horovod_dpsgd.training.from_recipe import make_optimizer, make_settings
from horovod_dpsgd.training.measured import mean, median
from horovod_dpsgd.training.recipe import FREE, Recipe, shaping
from horovod_dpsgd.training.run_log import RunLog, SilentRunLog
from horovod_dpsgd.training.task import Batch, Part, Task
from horovod_dpsgd.training.task_checks import check_classes


class _Stop(Exception):
    """Leaves `checkpointing()` without its final save: the run has diverged, or has just saved for a signal."""


def check_recipe(recipe: Recipe) -> None:
    """Raise RecipeError for what needs a fixed group."""
    refused = [key for key in ("diagnostics", "mix_moments", "checkpoint_minutes") if getattr(recipe, key)]
    if "topology" not in ALGORITHMS[recipe.algo].takes:
        refused.append(f"algo {recipe.algo}")
    if refused:
        raise RecipeError(f"{refused[-1]} needs a fixed group, not an elastic job: use horovodrun, mpirun or torchrun")
    if reason := refusal(recipe.mixing, recipe.topology, elastic=True):
        raise RecipeError(reason)


class ElasticTrainer(BaseTrainer):
    """Runs a recipe as one learner of an elastic job.

    Only the first learner logs, and it waits for nobody to do so. But every learner keeps the metrics, and hands them
    to new ones, so that any of them can continue the log on its own disk.
    """

    optimizer: DecentralizedOptimizer

    def __init__(self, recipe: Recipe, task: Task, learners: ElasticLearners, folder: Path) -> None:
        super().__init__(recipe, task, learners, folder)
        learners.fixed_group.patient().by_first(lambda: run_folder.write_start(folder, recipe, task, self.model))
        self.optimizer = DecentralizedOptimizer(
            make_optimizer(recipe, self.model),
            self.model,
            topology=recipe.topology,
            seed=recipe.seed,
            stall_timeout=recipe.stall_timeout,
            asynchronous=ALGORITHMS[recipe.algo].asynchronous,
            rescale_updates=recipe.rescale_updates,
            ranks_per_learner=recipe.ranks_per_learner,
            local_checkpoints=recipe.local_checkpoints,
            **vars(make_settings(recipe, task.samples, learners.size, learners.node_of).mixing),
        )
        self.algorithm = self.optimizer.algorithm
        self._metrics: list[dict[str, float]] = []
        self._logged = 0  # the step of the last training loss in `_metrics`
        self._attendance = Attendance(learners, recipe.batch_size, self.algorithm.asynchronous)
        self._base = frozen_base.fingerprints(self.model.state_dict(), model_folder.base_weights(folder, self.model))
        self.optimizer.register_state(self)

    @property
    def samples(self) -> int:
        return self._attendance.samples

    def outcome(self, heldout: Heldout | None = None) -> dict[str, Any]:
        return super().outcome(heldout) | self._attendance.result()

    def train(self) -> dict[str, Any] | None:
        """Train to the end, or until the run has diverged. Returns the result, or None after a signal."""
        recipe, optimizer = self.recipe, self.optimizer
        for number in (*ENDING, signal.SIGUSR2):  # `checkpointing()` calls the handler when it has saved
            signal.signal(number, self._interrupt)
        self._started, save_every = time.perf_counter(), recipe.checkpoint_every or self.total_steps
        is_lora = bool(self._base)
        self.model.train()
        with suppress(_Stop), optimizer.checkpointing(self.folder / "checkpoints", save_every, omit_frozen=is_lora):
            self.step = self._logged = optimizer.steps_taken
            self._attendance.begin(self.step)
            self.learners.fixed_group.patient().by_first(lambda: run_folder.write_recipe(self.folder, recipe))
            if self.step < self.total_steps:  # the final evaluation of a shorter run came after its checkpoint
                self._metrics = run_folder.final_metrics(self.folder, self.step) or self._metrics
            seed_everything(seed_for("learner", recipe.seed, self.learners.rank, *filter(None, [self.step])))
            for interval in optimizer.intervals(self.total_steps, self._loader(), recipe.eval_every or save_every):
                self._train_interval(interval)
                if self._have_most_diverged():
                    raise _Stop
                if recipe.eval_every and self.step < self.total_steps:
                    self._evaluate("interim" if self.task.interim_samples else "heldout")
            self.step = optimizer.steps_taken
        with closing(self.log):
            with suppress(_Stop):
                if not self.interrupted:
                    return self._finish()
            self._log_interruption()
        return None

    def _interrupt(self, number: int, _frame: object) -> None:
        self.interrupted = signal.Signals(number).name
        raise _Stop

    def _loader(self) -> Any:
        """Return this rank's parts of the global batches. They follow its own count, as the job's step may repeat."""

        def read(first: int) -> Iterator[tuple[Part, Batch]]:
            return self._batches(Part(number, self.learners.rank) for number in count(first))

        # By this `intervals()` finds the position after a resume with another number of ranks
        vars(read)["batch_size"] = self.recipe.batch_size // self.learners.size
        return read

    def _train_interval(self, interval: Iterator[tuple[int, tuple[Part, Batch]]]) -> None:
        start, every = time.perf_counter(), self.recipe.log_every
        for step, (_, batch) in interval:
            self._follow_first()
            self._train_step(step, batch, start)
            self.step = self.optimizer.steps_taken
            self._attendance.count(self.step)
            if self.step // every > self._logged // every or self.step >= self.total_steps:
                self._log_interval()
            start = time.perf_counter()

    def _backward(self, batch: Batch) -> torch.Tensor:
        # Unless they are clipped first, `step()` averages the ranks' gradients, which saves a wait for each other
        with self.optimizer.no_sync() if self.recipe.clip_norm is None else nullcontext():
            return super()._backward(batch)

    def _accumulating(self) -> AbstractContextManager[None]:
        return self.optimizer.no_sync()

    def _end_step(self) -> None:
        if self.recipe.clip_norm is not None:
            torch.nn.utils.clip_grad_norm_(self.model.parameters(), self.recipe.clip_norm)
        self.optimizer.step()

    # The log

    def _follow_first(self) -> None:
        """Open the log if this learner has become the first, and close it if it no longer is."""
        if (is_first := self.optimizer.is_first) != isinstance(self.log, RunLog):
            self._close_log()
            if is_first:
                with run_folder.writing(self.folder):
                    run_folder.write_metrics(self.folder, self._metrics)
                    self.log = RunLog(self.folder, self.recipe, self.step, self.total_steps)
                training, ranks = len(self.learners.training()), self.learners.fixed_group.size
                job = f"{training} of {self.learners.size // ranks} learners with {ranks} rank(s) each"
                self.log.say(f"{job} from step {self.step}, {self.description()}")

    def _close_log(self) -> None:
        self.log.close()
        self.log = SilentRunLog()

    def _log(self, values: dict[str, float]) -> None:
        self._metrics.append({"step": self.step, **values})
        self.log.metrics(self.step, values)

    def _log_interval(self) -> None:
        steps, losses, times = self.measured.take()
        for step, loss in zip(steps, losses.tolist(), strict=True):
            self.divergence.see(step, [loss])
        self._log(self._training_metrics(losses.tolist()) | times)
        self._logged = self.step

    # What all learners do together

    def _have_most_diverged(self) -> bool:
        """A single learner that has diverged takes over the state of another, so it must not end the run."""
        own = self.divergence.at_step
        by_rank = self.learners.gather_living([own is not None, own or 0])
        steps = [round(step) for has_diverged, step in by_rank.values() if has_diverged]
        self.divergence.at_step = min(steps) if 2 * len(steps) > len(by_rank) else None
        return self.divergence.diverged

    def _evaluate(self, part: str) -> Heldout:
        with self.log.aside("evaluating", unit="sample") as advance, self.optimizer.averaged():
            heldout = evaluate_among_living(self.algorithm, self.learners, self.task, advance, part)
        self._log(heldout.metrics())
        return heldout

    def _finish(self) -> dict[str, Any]:
        """Evaluate the run, and write its result to every disk, since the user may look at any of them."""
        time_and_code, heldout, seconds = self._time_and_code(), self._evaluate("heldout"), self.measured.step_seconds
        self.divergence.end(self.step, heldout.loss)
        self._have_most_diverged()
        speed = len(seconds) * self.recipe.batch_size / self.learners.size / sum(seconds) if seconds else 0
        by_rank = self.learners.gather_living([self.optimizer.is_first, speed, median(seconds)])
        are_first, speeds, step_seconds = map(list, zip(*by_rank.values(), strict=True))
        result = self.outcome(heldout)
        result |= time_and_code | {"samples_per_second": sum(speeds) or None, "step_seconds_median": mean(step_seconds)}
        # A learner that was too late for the first one's mean has evaluated another model
        if any(are_first) and self.learners.fixed_group.rank == 0:
            run_folder.write_end(self.folder, result, self._metrics, overwrites=self.optimizer.is_first and speed > 0)
        return result

    # For `register_state`

    def state_dict(self) -> dict[str, Any]:
        lists = {"metrics": _packed(self._metrics), "classes": _packed(self.task.class_names)}
        setup = {"recipe": self._shaping_keys(), "data": self.task.known_by(), "base": _packed(self._base)}
        return self._run_state() | lists | setup | {"attendance": self._attendance.state_dict()}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Raises UserError if the checkpoint or the running job has another recipe, base model or data."""
        for key, value in self._shaping_keys().items():
            if state["recipe"].get(key, value) != value:
                raise RecipeError(f"the run has {key} {state['recipe'][key]!r}, but this host has {value!r}")
        if "classes" in state:  # earlier versions did not save them
            check_classes(_unpacked(state["classes"]), self.task)
        if not self.task.continues(state["data"]):
            raise DataError(f"the run has other data than this host: {state['data']}, and not {self.task.known_by()}")
        # Earlier versions have only the fingerprints of the weights that the optimizer's state leaves out
        left_out = self.optimizer.participant.state_sync.saved_weights.expected
        base = _unpacked(state["base"]) if "base" in state else {k: left_out[k] for k in self._base if k in left_out}
        frozen_base.check(base, self._base)
        if "attendance" in state:
            self._attendance.load_state_dict(state["attendance"])
        self._load_run_state(state)
        self._metrics = _unpacked(state["metrics"])
        self.measured.take()  # those losses are of the weights that were just replaced
        self._close_log()

    def _shaping_keys(self) -> dict[str, Any]:
        return shaping(self.recipe.model_dump(mode="json"), FREE | {"device", "amp", "compile"})


def _packed(values: object) -> torch.Tensor:
    """Return JSON as a tensor, because a long list would not fit into the header of a message."""
    return torch.frombuffer(bytearray(zlib.compress(json.dumps(values).encode())), dtype=torch.uint8)


def _unpacked(packed: torch.Tensor) -> Any:
    return json.loads(zlib.decompress(packed.numpy().tobytes()))
