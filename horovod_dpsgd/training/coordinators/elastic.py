"""The coordinator of an elastic job. `DecentralizedOptimizer` does all the joining, resuming and saving."""

import signal
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from itertools import count
from typing import Any, cast

import torch

from horovod_dpsgd.algorithms import ALGORITHMS
from horovod_dpsgd.errors import RecipeError
from horovod_dpsgd.job.elastic.learners import ElasticLearners
from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.job.seeds import seed_everything, seed_for
from horovod_dpsgd.job.signals import ENDING
from horovod_dpsgd.mixing import refusal
from horovod_dpsgd.script.elastic.run import ElasticRun
from horovod_dpsgd.script.optimizer import DecentralizedOptimizer
from horovod_dpsgd.script.state.registered import pack_json, unpack_json
from horovod_dpsgd.training.config import job_recipe, topology_choice
from horovod_dpsgd.training.config.from_recipe import make_optimizer, make_settings
from horovod_dpsgd.training.config.recipe import Recipe, shaping
from horovod_dpsgd.training.coordinators.attendance import Attendance
from horovod_dpsgd.training.coordinators.base import Coordinator, Due, Interrupted, Interval
from horovod_dpsgd.training.evaluation import Advance, Heldout, evaluate_among_living
from horovod_dpsgd.training.measured import mean, median
from horovod_dpsgd.training.migrate import files as migrate
from horovod_dpsgd.training.run_state import RunState
from horovod_dpsgd.training.same_heldout import Sketches
from horovod_dpsgd.training.startup import consistency, same_base, same_data
from horovod_dpsgd.training.storage import frozen_base, run_folder
from horovod_dpsgd.training.storage.export import model_folder
from horovod_dpsgd.training.storage.run_log import RunLog, SilentRunLog, rename_result
from horovod_dpsgd.training.task import Batch, Part


class _NoFinalCheckpoint(Exception):
    """Leaves `checkpointing()` without its final save."""


def check_recipe(recipe: Recipe) -> None:
    """Raise RecipeError for what needs a fixed group."""
    refused = [key for key in ("diagnostics", "mix_moments", "shard_model") if getattr(recipe, key)]
    if "topology" not in ALGORITHMS[recipe.algo].takes:
        refused.append(f"algo {recipe.algo}")
    if refused:
        raise RecipeError(f"{refused[-1]} needs a fixed group, not an elastic job: use horovodrun, mpirun or torchrun")
    reason = refusal(recipe.mixing, recipe.topology, elastic=True)
    if reason:
        raise RecipeError(reason)


class ElasticCoordinator(Coordinator):
    """One learner's part in an elastic job. Learners meet only to evaluate and to save.

    Only the first learner logs, and it waits for nobody to do so. But every learner keeps the metrics, and hands them
    to new ones, so that any of them can continue the log on its own disk.
    """

    optimizer: DecentralizedOptimizer

    def __init__(self, state: RunState, learners: ElasticLearners, resume_step: int | None) -> None:
        super().__init__(state)
        self._resume_step = resume_step
        recipe = self.recipe
        task = self.task
        model = state.model
        learners.fixed_group.without_timeout().by_first(
            lambda: run_folder.write_start(state.folder, recipe, task, model)
        )
        mixing = vars(make_settings(recipe, task.samples, learners.size, learners.node_of).mixing)
        self.optimizer = DecentralizedOptimizer(
            make_optimizer(recipe, model),
            model,
            seed=recipe.seed,
            stall_timeout=recipe.stall_timeout,
            asynchronous=ALGORITHMS[recipe.algo].asynchronous,
            rescale_updates=recipe.rescale_updates,
            slow_momentum=recipe.slow_momentum,
            damp_gradients=recipe.damp_gradients,
            scale_clipping=recipe.scale_clipping,
            ranks_per_learner=recipe.ranks_per_learner,
            local_checkpoints=recipe.local_checkpoints,
            **mixing | topology_choice.left_to_optimizer(recipe),
        )
        self.optimizer.participant.report.is_enabled = False  # the run has its own log
        self.algorithm = self.optimizer.algorithm
        # A resume may change the compression. The optimizer checks that the learners of a running job agree on it
        self._shaping_keys = shaping(recipe.model_dump(mode="json"), job_recipe.MAY_DIFFER | {"compression"})
        self._run = cast(ElasticRun, self.optimizer._run)
        self._run.require_equal(consistency.code_digests())
        self._run.require_equal(same_base.digests(recipe, task))
        self._run.require_equal({"record of the data": same_data.checksum_of(task)})  # a host may have missed the job's
        self._save_every = recipe.checkpoint_every or state.total_steps
        self._metrics: list[dict[str, float]] = []
        self._logged = 0  # the step of the last training loss in `_metrics`
        self._is_meeting = False  # whether all learners have ended the last interval, and not only this one
        self._has_final_mean = False  # whether this learner has evaluated the same model as the first one
        self._attendance = Attendance(learners, recipe.batch_size, self.algorithm.asynchronous)
        self._base = frozen_base.fingerprints(model.state_dict(), model_folder.base_weights(state.folder, model))
        self.optimizer.register_state(self)

    @contextmanager
    def running(self) -> Iterator[None]:
        state = self.state
        recipe = self.recipe
        for number in (*ENDING, signal.SIGUSR2):  # `checkpointing()` calls the handler when it has saved
            signal.signal(number, _interrupt)
        checkpointing = self.optimizer.checkpointing(
            state.folder / "checkpoints",
            self._save_every,
            bool(self._base),
            recipe.keep,
            recipe.checkpoint_minutes,
            self._resume_step,
        )
        with suppress(_NoFinalCheckpoint), checkpointing:
            state.step = self._logged = self.optimizer.steps_taken
            self._attendance.begin(state.step)
            options = self.optimizer.participant.choice.current  # the job's, now that this learner has joined
            topology_choice.take_from_optimizer(recipe, options.topology, options.compression)
            ranks = self.learners.fixed_group.without_timeout()
            ranks.by_first(lambda: run_folder.write_recipe(state.folder, recipe, self.task))
            if not state.is_at_end:
                # The final evaluation of a shorter run came after its checkpoint
                self._metrics = run_folder.final_metrics(state.folder, state.step) or self._metrics
                if self._resume_step is not None:  # or a disk would keep it if the run ends at the same step again
                    with run_folder.writing(state.folder):
                        rename_result(state.folder, state.step)
                self._follow_first()
            seed_everything(seed_for("learner", recipe.seed, self.learners.rank, *filter(None, [state.step])))
            yield
            state.step = self.optimizer.steps_taken
            if (self._is_meeting and state.divergence.diverged) or not recipe.checkpoint_at_end:
                raise _NoFinalCheckpoint

    # Batches and steps

    def intervals(self) -> Iterator[Interval]:
        every = self.recipe.eval_every or self._save_every
        for until_meeting in self.optimizer.intervals(self.state.total_steps, self._loader(), every):
            self._is_meeting = False
            while not self._is_meeting:
                yield self._interval(until_meeting)

    def _interval(self, until_meeting: Interval) -> Interval:
        """Yield batches until it is time to log, or there are no more before the meeting."""
        state = self.state
        every = self.recipe.log_every
        state.measured.begin_step()
        for step, micro_batches in until_meeting:
            if self._follow_first():
                state.log.say(f"this learner logs from step {step} on: {self.describe_job()}")
            yield step, micro_batches
            state.step = self.optimizer.steps_taken
            self._attendance.count(state.step)
            if state.step // every > self._logged // every or state.is_at_end:
                return
            state.measured.begin_step()
        self._is_meeting = True

    def end_interval(self) -> Due:
        return Due(log=not self._is_meeting, evaluation=self._is_meeting and self.recipe.eval_every > 0)

    def _loader(self) -> Any:
        """Return this rank's parts of the global batches. They follow its own count, as the job's step may repeat."""

        def read(first: int) -> Iterator[list[Batch]]:
            parts = (Part(number, self.learners.rank) for number in count(first))
            return (micro_batches for _, micro_batches in self._batches(parts))

        # `intervals()` needs the batch size to convert the saved data position if the number of ranks has changed
        vars(read)["batch_size"] = self.recipe.batch_size // self.learners.size
        return read

    def micro_batch(self, is_last: bool) -> AbstractContextManager[None]:
        # Unless they are clipped first, `step()` averages the ranks' gradients, which saves a wait for each other
        return nullcontext() if is_last and self.recipe.clip_norm is not None else self.optimizer.no_sync()

    def end_step(self) -> None:
        if self.recipe.clip_norm is not None:
            torch.nn.utils.clip_grad_norm_(self.state.model.parameters(), self.recipe.clip_norm)
        self.optimizer.step()

    # Reductions

    def take_losses(self) -> tuple[Sequence[int], list[float], dict[str, float]]:
        steps, losses, times = self.state.measured.take()
        self._logged = self.state.step
        return steps, losses.tolist(), times

    def has_diverged(self) -> bool:
        return self._is_meeting and self._vote_on_divergence()

    def _vote_on_divergence(self) -> bool:
        """A single learner that has diverged takes over the state of another, so it must not end the run."""
        divergence = self.state.divergence
        by_rank = self.learners.gather_living([divergence.diverged, divergence.at_step or 0])
        steps = [round(step) for has_diverged, step in by_rank.values() if has_diverged]
        divergence.at_step = min(steps) if 2 * len(steps) > len(by_rank) else None
        return divergence.diverged

    def averaged(self) -> AbstractContextManager[None]:
        return self.optimizer.averaged()

    @contextmanager
    def before_first_step(self) -> Iterator[Learners]:
        # Learners must not meet here: one may join at step 0 when the others have already begun it
        with self._run.busy():
            yield self.learners.fixed_group.without_timeout()

    def evaluate(self, part: str, advance: Advance, sketches: Sketches) -> Heldout:
        return evaluate_among_living(self.state.model, self.task, self.learners, part, advance, sketches)

    def final_measurements(self, heldout: Heldout) -> dict[str, Any]:
        size = self.learners.size
        seconds = self.state.measured.step_seconds
        own = heldout
        if self.recipe.eval_own and size > 1:
            with self._run.busy():
                own = self._evaluate_alone()
        self._vote_on_divergence()
        speed = len(seconds) * self.recipe.batch_size / size / sum(seconds) if seconds else 0
        by_rank = self.learners.gather_living([self.is_first, speed, median(seconds), own.error_percent])
        are_first, speeds, step_seconds, errors = map(list, zip(*by_rank.values(), strict=True))
        self._has_final_mean = any(are_first)
        errors_by_rank = dict.fromkeys(range(size)) | dict(zip(by_rank, errors, strict=True))
        return {
            "heldout_by_learner": {"error_percent": list(errors_by_rank.values())} if self.recipe.eval_own else None,
            "samples_per_second": sum(speeds) or None,
            "step_seconds_median": mean(step_seconds),
        }

    # Storage

    def log_metrics(self, values: dict[str, float]) -> None:
        self._metrics.append({"step": self.state.step, **values})
        super().log_metrics(values)

    def _follow_first(self) -> bool:
        """Open the log if this learner has become the first, and return True. Close it if it no longer is."""
        state = self.state
        is_first = self.is_first
        if is_first == isinstance(state.log, RunLog):
            return False
        self._close_log()
        if is_first:
            with run_folder.writing(state.folder):
                run_folder.write_metrics(state.folder, self._metrics)
                state.open_log()
        return is_first

    def _close_log(self) -> None:
        self.state.log.close()
        self.state.log = SilentRunLog()

    def save_if_due(self) -> None:
        """`checkpointing()` saves inside the next step, where it also acts on signals."""

    def write_result(self, result: dict[str, Any]) -> None:
        """Write to every disk, since the user may look at any of them."""
        if self._has_final_mean and self.learners.fixed_group.rank == 0:
            has_trained = bool(self.state.measured.step_seconds)
            run_folder.write_end(self.state.folder, result, self._metrics, overwrites=self.is_first and has_trained)

    def state_dict(self) -> dict[str, Any]:
        """Return what checkpoints and new learners get beside the optimizer's state."""
        return self.state.state_dict() | {
            "step": min(self.state.step, self.state.total_steps),  # a learner that joins in the last step passes it
            "metrics": pack_json(self._metrics),
            "classes": pack_json(self.task.class_names),
            "recipe": self._shaping_keys,
            "data": self.task.known_by(),
            "base": pack_json(self._base),
            "attendance": self._attendance.state_dict(),
        }

    def load_state_dict(self, saved: dict[str, Any]) -> None:
        """Raises UserError if the checkpoint or the running job has another recipe, base model or data."""
        left_out = self.optimizer.participant.state_sync.saved_weights.expected
        base = {name: left_out[name] for name in self._base if name in left_out}
        saved = migrate.elastic_state(saved, base, self._shaping_keys)
        for key, value in self._shaping_keys.items():
            if saved["recipe"].get(key, value) != value:
                raise RecipeError(f"the run has {key} {saved['recipe'][key]!r}, but this host has {value!r}")
        self.state.check_resume("the job's state", saved["step"], saved["data"], unpack_json(saved["classes"]))
        frozen_base.check(unpack_json(saved["base"]), self._base)
        self._attendance.load_state_dict(saved["attendance"])
        self.state.load_state_dict(saved)
        self._metrics = unpack_json(saved["metrics"])
        self.state.measured.take()  # those losses are of the weights that were just replaced
        self._close_log()

    # The job

    @property
    def is_first(self) -> bool:
        return self._run.is_first

    @property
    def samples(self) -> int:
        return self._attendance.samples

    def attendance(self) -> dict[str, Any]:
        return self._attendance.result()

    def describe_job(self) -> str:
        ranks = self.learners.fixed_group.size
        return f"{len(self.learners.training())} of {self.learners.size // ranks} learners with {ranks} rank(s) each"


def _interrupt(number: int, _frame: object) -> None:
    raise Interrupted(signal.Signals(number).name)
