"""Word the messages of a run: its plan, each evaluation, and how it has ended."""

import math
import os
import shlex
from collections.abc import Mapping
from typing import Any

from horovod_dpsgd.algorithms import ALGORITHMS
from horovod_dpsgd.algorithms.decentralized import Decentralized
from horovod_dpsgd.job.signals import AUTO_MINUTES
from horovod_dpsgd.pytorch.timeline import Activity
from horovod_dpsgd.topology import Hierarchical
from horovod_dpsgd.training.config.recipe import Recipe
from horovod_dpsgd.training.coordinators import Coordinator
from horovod_dpsgd.training.evaluation import Heldout
from horovod_dpsgd.training.result import what_was_trained
from horovod_dpsgd.training.run_state import RunState
from horovod_dpsgd.training.startup import batch_norm, device, kernels
from horovod_dpsgd.training.storage.latest_model import NEGATIVE_STEP
from horovod_dpsgd.training.storage.run_log import describe_speed
from horovod_dpsgd.training.task import Task

LONG_WAIT = 0.2  # of a run's time


def plan(state: RunState, coordinator: Coordinator) -> str:
    """Return what is about to be trained, from which step, and how to stop and resume it."""
    recipe = state.recipe
    task = state.task
    lines = [f"{coordinator.describe_job()}, device {device.describe(recipe.device)}, {_training(state, coordinator)}"]
    if state.learners.size == 1:
        lines.append("1 learner: nobody to average with (`mpirun -np 4` before the command starts 4)")
    lines += _remarks_on_traffic(recipe, coordinator)
    warmup = recipe.warmup_steps(task.samples)
    if warmup > state.total_steps:
        lines.append(
            f"warning: the warm-up has {warmup} steps and the run only {state.total_steps}, so the learning rate ends "
            f"at {state.schedule(state.total_steps - 1):.3g} and never reaches {recipe.lr:g}: lower --warmup"
        )
    remark = batch_norm.remark(state.model, recipe, state.learners.size)
    if remark:
        lines.append(remark)
    if recipe.device == "cuda":
        lines += _remarks_on_amp(state)
    if recipe.compile:
        lines.append("the first step compiles the model, which may take minutes")
    if state.samples_before != task.samples:
        lines.append(f"the training set now has {task.samples:,} samples instead of {state.samples_before:,}")
    start = f"resuming after step {state.step}{coordinator.resume_remark}" if state.step else "starting at step 0"
    lines.append(f"{start}; {_checkpoints(state)}; {_how_to_resume(state)}")
    return "\n".join([*lines, coordinator.how_to_stop()])


def _remarks_on_amp(state: RunState) -> list[str]:
    """Return a warning if `--amp` slows this GPU down, or advise it to a new run if it would help."""
    gains = kernels.gains_from_amp()
    if state.recipe.amp and not gains:
        return [
            "warning: this GPU has no tensor cores for bfloat16, so --amp gives convolutions and attention much "
            "slower kernels: train without it"
        ]
    if gains and not state.recipe.amp and not state.step:
        return ["this GPU has tensor cores for bfloat16: --amp makes most models faster, and saves memory"]
    return []


def _remarks_on_traffic(recipe: Recipe, coordinator: Coordinator) -> list[str]:
    """Return lines that say what crosses between hosts, and by which network."""
    lines = []
    compression = f"compression={recipe.compression}".removesuffix(".0")
    if coordinator.must_fit_to_link:
        compression = "a compression that fits the link"
    if recipe.auto_topology and recipe.topology == Hierarchical.name and recipe.compression != "none":
        lines.append(
            f"topology auto has chosen hierarchical with {compression}: "
            "the learners of a host average all weights, and hosts exchange a share of them in a step"
        )
    if "ranks_per_learner" in recipe.auto_keys:
        lines.append(
            f"topology auto has chosen ranks_per_learner={recipe.ranks_per_learner} with {compression}: "
            "a learner's ranks average their gradients on their host, and learners exchange compressed weights"
        )
    elif "compression" in recipe.auto_keys and recipe.topology != Hierarchical.name and recipe.compression != "none":
        lines.append(f"topology auto has chosen {recipe.topology} with {compression}")
    network = coordinator.network_in_use
    if network:
        lines.append(f"the network between hosts is {network.description}")
    if network and network.warning:
        lines.append(f"warning: {network.warning}")
    return lines


def _training(state: RunState, coordinator: Coordinator) -> str:
    """Return the run's topology, length, batch, data, model and folder."""
    recipe = state.recipe
    task = state.task
    algorithm = coordinator.algorithm
    weights = sum(p.numel() for p in state.model.parameters())
    trained = sum(p.numel() for p in state.model.parameters() if p.requires_grad)
    origin = "pretrained" if task.pretrained else "randomly initialized"
    if recipe.init_from:
        origin = f"from {recipe.init_from}"
    frozen = f", {trained:,} trainable" if trained < weights else ""
    network = f"{task.network or recipe.model} ({weights:,} weights, {origin}{frozen})"
    length = f"{state.total_steps} steps ({state.total_steps / recipe.steps_per_epoch(task.samples):.3g} epochs)"
    if isinstance(algorithm, Decentralized):
        length = f"topology {algorithm.topology_name} by {algorithm.exchange.route}, {length}"
    batch = f"batch {recipe.batch_size} ({recipe.batch_size // state.learners.size} per rank"
    batch += f", in {recipe.accumulate} micro-batches)" if recipe.accumulate > 1 else ")"
    return f"{length}, {batch}, {task.data}, {network} -> {state.folder}"


def _checkpoints(state: RunState) -> str:
    steps = state.recipe.checkpoint_every
    minutes = state.recipe.checkpoint_minutes
    intervals = [f"{steps} steps"] if steps else []
    if minutes:
        intervals.append(f"{AUTO_MINUTES if minutes == 'auto' else minutes:g} minutes")
    return f"a checkpoint every {' or '.join(intervals)}" if intervals else "no periodic checkpoints"


def _how_to_resume(state: RunState) -> str:
    return f"resume with --output {shlex.quote(str(state.folder))} --resume"


def initial_evaluation(state: RunState, heldout: Heldout) -> str:
    return f"before training: {_scores(state.task, heldout.figures(state.task))}"


def evaluation(state: RunState, heldout: Heldout, is_best: bool) -> str:
    line = f"step {state.step} of {state.total_steps}: {_scores(state.task, heldout.figures(state.task))}"
    return f"{line} (best so far)" if is_best else line


def _scores(task: Task, figures: dict[str, Any]) -> str:
    return f"held-out loss {figures['loss']:.4f}, {task.describe_heldout(figures)}".removesuffix(", ")


def interruption(state: RunState, outcome: dict[str, Any]) -> str:
    return (
        f"interrupted by {state.interrupted_by} after step {state.step} of {state.total_steps}; "
        f"{what_was_trained(outcome)}; {_how_to_resume(state)}"
    )


def time_split(state: RunState, result: dict[str, Any]) -> str:
    """Return where the time has gone, and what would shorten a long wait."""
    seconds = result["time_split"]
    peak = result["peak_gpu_memory_bytes"]
    total = sum(seconds.values()) or math.inf
    shares = (f"{100 * part / total:.0f} % {name.replace('_', ' ')}" for name, part in seconds.items())
    memory = f"; peak GPU memory {peak / 2**30:.1f} GiB" if peak else ""
    return "\n".join([f"time: {', '.join(shares)}{memory}", *remedies(state, seconds)])


def remedies(state: RunState, seconds: Mapping[Activity, float]) -> list[str]:
    """Return a line for each wait that takes much of the time."""
    lines = []
    limit = LONG_WAIT * sum(seconds.values())
    if seconds["waiting_for_data"] > limit:
        lines.append(
            "waiting for data takes over a fifth of the time: keep the data on a local disk, and give each rank more "
            "CPU cores (with mpirun, --bind-to none) and, for image files, more data_options.workers"
        )
    if seconds["waiting_for_partners"] > limit and state.learners.size > 1:
        lines.append(f"waiting for partners takes over a fifth of the time: {_remedy_for_partners(state)}")
    return lines


def _remedy_for_partners(state: RunState) -> str:
    recipe = state.recipe
    learners = state.learners
    if learners.local_size > (os.cpu_count() or 1):
        return f"{learners.local_size} ranks share {os.cpu_count()} CPU cores, so start fewer on each host"
    algorithm = ALGORITHMS[recipe.algo]
    if "topology" not in algorithm.takes:
        return "use a larger --batch-size, or --algo dpsgd"
    # What a slow link needs is measured, and named by `SlowLinkHint`
    if algorithm.asynchronous:
        return "use a larger --batch-size"
    return "use a larger --batch-size, or --algo adpsgd against stragglers"


def summary(task: Task, result: dict[str, Any]) -> str:
    heldout = result["heldout"]
    best = result["best"]
    end = f"{result['steps']} steps"
    if result["ended"] == "diverged" or not math.isfinite(heldout["loss"]):
        end = f"diverged at step {result['diverged_at_step']}"
    elif result["diverged"]:
        end += f", no better than guessing since step {result['diverged_at_step']} (counts as diverged)"
    speed = describe_speed(result["samples_per_second"] or 0, task.tokens_per_sample)
    line = f"{result['task']} {result['algo']}: {end}, {_scores(task, heldout)}, {speed}; {what_was_trained(result)}"
    if best and best["step"] != result["steps"] and NEGATIVE_STEP not in best.get("chosen_by", {}):
        figure = f"loss was {best['loss']:.4f}"
        for name, value in best.get("chosen_by", {}).items():
            figure = f"{name} was {value:.2f}"
        line += f"; the best {figure}, at step {best['step']} (export --best writes that model)"
    return line
