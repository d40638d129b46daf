"""Assemble the result of a run, which is stored as `result.json`."""

from collections import Counter
from typing import Any

import numpy as np
import torch

from horovod_dpsgd.algorithms import Algorithm
from horovod_dpsgd.algorithms.adaptable import Adaptable
from horovod_dpsgd.algorithms.averaging import estimate_consensus_distance
from horovod_dpsgd.formats import FORMAT
from horovod_dpsgd.system import machine
from horovod_dpsgd.training.config.recipe import Recipe
from horovod_dpsgd.training.evaluation import Heldout
from horovod_dpsgd.training.measured import mean, median
from horovod_dpsgd.training.run_state import RunState
from horovod_dpsgd.training.startup.versions import versions
from horovod_dpsgd.training.task import Task

STEPS_OF_TRAFFIC = 64  # enough to average over a random topology
MEASUREMENTS = (
    "heldout_by_learner", "consensus_distance", "samples_per_second", "step_seconds_median", "step_seconds_by_learner",
    "steps_by_learner", "exposed_communication_seconds_median", "staleness", "skipped_averages", "bytes_sent_per_step",
    "bytes_sent_between_nodes_per_step", "bytes_sent_method", "time_split", "peak_gpu_memory_bytes",
)  # fmt: skip


def outcome_of(state: RunState, algorithm: Algorithm, samples: int, heldout: Heldout | None) -> dict[str, Any]:
    """Return a result with what one learner knows by itself. The `MEASUREMENTS` of all learners are None.

    Args:
        samples: How many were trained on.
        heldout: None if the run was interrupted.
    """
    recipe = state.recipe
    task = state.task
    learners = state.learners
    divergence = state.divergence
    ranks_per_learner = algorithm.replica.size if isinstance(algorithm, Adaptable) else 1
    ended = "completed" if state.is_at_end else "diverged"
    return {
        "format": FORMAT,
        "task": task.reported_as or recipe.task,
        "model": recipe.model,
        "algo": recipe.algo,
        "topology": algorithm.topology_name,
        "optimizer": recipe.optimizer,
        "learners": learners.size // ranks_per_learner,
        "ranks_per_learner": ranks_per_learner,
        "missing": [],
        "global_batch": recipe.batch_size,
        "lr": recipe.lr,
        "seed": recipe.seed,
        "device": recipe.device,
        "gradient_backend": algorithm.gradient_backend,
        "data": task.data,
        "data_fingerprint": task.known_by(),
        "classes": list(task.class_names) or None,
        "chance_loss": task.chance_loss,
        "steps": state.step,
        "samples": samples,
        "epochs": epochs_of(samples, recipe, task),
        "ended": ended if heldout else "interrupted",
        "diverged": divergence.diverged,
        "diverged_at_step": divergence.at_step,
        "heldout": heldout.figures(task) if heldout else None,
        "best": state.best.record,
        **dict.fromkeys(MEASUREMENTS),
        "versions": versions(),
        "hosts": list(learners.hosts),
        "machine": machine.in_words(),
        "config": recipe.model_dump(mode="json"),
        "wall_seconds": state.seconds,
        "git": " then ".join(map(str, state.code)) if any(state.code) else None,
    }


def epochs_of(samples: int, recipe: Recipe, task: Task) -> float:
    """Return how many epochs these samples are. An epoch consists of whole global batches."""
    return samples / (recipe.steps_per_epoch(task.samples) * recipe.batch_size)


def counted(number: int, noun: str) -> str:
    """Return "1 rank" or "2 ranks"."""
    return f"1 {noun}" if number == 1 else f"{number} {noun}s"


def what_was_trained(result: dict[str, Any]) -> str:
    """Return the samples, learners and ranks of a result, and who was missing for how long."""
    who = f"{counted(result['learners'], 'learner')} of {counted(result['ranks_per_learner'], 'rank')}"
    parts = [f"{result['samples']:,} samples ({result['epochs']:.3g} epochs) by {who}"]
    for absence in result["missing"]:
        how = f"on {absence['host']} was missing" if absence["host"] else "never came, and was missing"
        how_long = f"{absence['steps']} of {result['steps']} steps ({absence['seconds']:.0f} s)"
        parts.append(f"learner {absence['learner']} {how} for {how_long}")
    return "; ".join(parts)


def measurements_of(state: RunState, algorithm: Algorithm, by_learner: list[Heldout] | None) -> dict[str, Any]:
    """Return the `MEASUREMENTS` of a fixed group whose run has ended. Collective.

    Args:
        by_learner: The scores of the learners' own models.
    """
    recipe = state.recipe
    measured = state.measured
    learners = state.learners
    step_seconds = learners.gather(median(measured.step_seconds))
    parts = learners.gather(len(measured.step_seconds))
    exposed = learners.gather(median(measured.exposed_seconds))
    busy = learners.mean_of(sum(measured.step_seconds) + measured.waited_seconds)
    return {
        "heldout_by_learner": by_learner and {"error_percent": [learner.error_percent for learner in by_learner]},
        "consensus_distance": estimate_consensus_distance(algorithm),
        "samples_per_second": sum(parts) * recipe.batch_size / learners.size / busy if busy else None,
        "step_seconds_median": mean(step_seconds),
        "step_seconds_by_learner": step_seconds,
        "steps_by_learner": learners.gather(algorithm.step),
        "exposed_communication_seconds_median": mean(exposed),
        "staleness": None if algorithm.staleness is None else staleness(algorithm),
        "skipped_averages": _skipped_averages(algorithm),
        "bytes_sent_per_step": _bytes_sent(algorithm, recipe.local_steps, between_nodes=False),
        "bytes_sent_between_nodes_per_step": _bytes_sent(algorithm, recipe.local_steps, between_nodes=True),
        "bytes_sent_method": "calculated from message sizes"
        if algorithm.topology
        else "calculated for a ring all-reduce",
        "machine": "; ".join(dict.fromkeys(learners.gather(machine.in_words()))),
    }


def resources_of(state: RunState) -> dict[str, Any]:
    """Return a rank's mean seconds for each activity, and the highest peak of any rank's GPU memory. Collective."""
    peak = 0
    if state.recipe.device == "cuda":
        torch.cuda.synchronize()  # the run has ended, and the timeline needs its last event
        peak = torch.cuda.max_memory_allocated()
    own = state.timeline.seconds()
    peaks, *seconds = np.array(list(state.learners.gather_living([peak, *own.values()]).values())).T
    return {
        "time_split": {activity: float(by_rank.mean()) for activity, by_rank in zip(own, seconds, strict=True)},
        "peak_gpu_memory_bytes": int(peaks.max()) or None,
    }


def staleness(algorithm: Algorithm) -> dict[int, int]:
    """Return how many steps of all learners, since the run was started or resumed, had which staleness. Collective."""
    everyone: Counter[int] = sum(algorithm.learners.gather(algorithm.staleness), Counter())
    return dict(sorted(everyone.items()))


def _skipped_averages(algorithm: Algorithm) -> int | None:
    skipped = algorithm.learners.gather(algorithm.skipped_averages)
    return None if None in skipped else sum(skipped)


def _bytes_sent(algorithm: Algorithm, local_steps: int, between_nodes: bool) -> float:
    """The bytes of a step and learner, mean over learners and steps. Collective."""
    steps = range(STEPS_OF_TRAFFIC * local_steps)
    return algorithm.learners.mean_of(float(np.mean([algorithm.bytes_sent(step, between_nodes) for step in steps])))
