"""Tune each entry, and count the steps in which it reaches the loss of SSGD. Neither depends on the link.

Every run has a complete schedule, so the steps cannot be read off one curve. Instead a run of about the right length
is corrected by how SSGD's loss falls with the length.
"""

import math
import multiprocessing
import os
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor, as_completed
from contextlib import ExitStack, contextmanager
from dataclasses import asdict, replace
from datetime import timedelta
from pathlib import Path
from statistics import fmean
from tempfile import TemporaryDirectory

import torch
from torch import distributed

from benchmarks.measurements.harness.store import ResultStore, Row
from benchmarks.measurements.race import plan, training
from benchmarks.measurements.race.methods import ON_ONE_HOST
from benchmarks.measurements.race.models import MODELS
from benchmarks.measurements.race.plan import HOSTS, PACKAGES, Entry, Run
from benchmarks.measurements.race.results import run_of
from benchmarks.measurements.step_quality.tuning import descend

Loss = Callable[[Run], float]
OUTER_GRIDS = {"outer_momentum": (0.2, 0.5, 0.8, 0.9), "outer_lr": (0.4, 0.7, 1.0, 1.4)}
MAX_CORRECTION = 1.3  # of a run's length. If it needs more, another length is trained
MAX_CHANGE = 2  # from one length to the next
MAX_LENGTHS = 3
TIMEOUT = timedelta(minutes=10)  # after which a rank gives up on one that has failed


def count(run: Run, target: float, slope: float, loss: Loss) -> float | None:
    """Return the steps with which a run ends at the target, or None if no length near its own does.

    Args:
        slope: By how much SSGD's loss falls if its length is doubled.
    """
    earlier = None
    for _ in range(MAX_LENGTHS):
        excess = loss(run) - target
        if earlier and excess * (loss(earlier) - target) < 0:
            share = excess / (loss(run) - loss(earlier))
            return round(run.steps * math.pow(earlier.steps / run.steps, share), 1)
        limit = math.log2(MAX_CHANGE)
        factor = math.exp2(max(-limit, min(excess / slope, limit)))
        if 1 / MAX_CORRECTION <= factor <= MAX_CORRECTION:
            return round(run.steps * factor, 1)
        earlier = run
        run = replace(run, steps=round(run.steps * factor))
    return None


def count_all(model: str, entries: Sequence[Entry], output: Path, folder: Path, device: str) -> None:
    """Give SSGD and each entry a line in steps.jsonl, unless it has one. runs.jsonl gets each run.

    Args:
        folder: That of the prepared models.
    """
    counted = ResultStore(output / "steps.jsonl", PACKAGES)
    runs = ResultStore(output / "runs.jsonl", PACKAGES)
    hardware = {"device": torch.cuda.get_device_name() if device == "cuda" else device}
    with _two_ranks(folder, device) as train:

        def loss(run: Run) -> float:
            if not runs.find(asdict(run)):
                runs.append(asdict(run) | {"loss": train(run)} | hardware)
            return float(runs.find(asdict(run))[-1]["loss"])

        for entry in [plan.SSGD, *entries]:
            if not counted.find({"model": model} | asdict(entry)):
                earlier = counted.find({"model": model})
                line = _tune_and_count(entry, earlier, loss) if earlier else _baseline(model, loss)
                counted.append(line | hardware)
                print(f"{model}, {plan.NAMES[entry.method]}, {entry}: {line['counts']} steps", flush=True)


def _baseline(model: str, loss: Loss) -> Row:
    """Return SSGD's line: its settings, the target of each seed, and the slope that `count` takes."""
    run = plan.first_guess(model, plan.SSGD, MODELS[model].lr)
    run = descend(run, {"lr": _learning_rates(run.lr)}, loss)
    seeded = [replace(run, seed=seed) for seed in plan.SEEDS]
    targets = [loss(each) for each in seeded]
    halves = [loss(replace(each, steps=run.steps // 2)) for each in seeded]
    slope = round(fmean(halves) - fmean(targets), 4)
    return asdict(run) | {"targets": targets, "slope": slope, "counts": [run.steps] * len(seeded)}


def _tune_and_count(entry: Entry, earlier: list[Row], loss: Loss) -> Row:
    """Return an entry's line: its settings, and the target and the steps of each seed.

    Args:
        earlier: The model's lines so far. The first is SSGD's.
    """
    baseline = earlier[0]
    run = _tuned(entry, [run_of(line) for line in earlier], loss)
    counts: list[float | None] = []
    for seed, target in zip(plan.SEEDS, baseline["targets"], strict=True):
        length = round(counts[0]) if counts and counts[0] else run.steps
        counts.append(count(replace(run, seed=seed, steps=length), target, baseline["slope"], loss))
    return asdict(run) | {"targets": baseline["targets"], "counts": counts}


def _tuned(entry: Entry, earlier: list[Run], loss: Loss) -> Run:
    """Return an entry's best run, given those of the earlier entries. The first of these is SSGD's."""
    baseline = earlier[0]
    run = plan.first_guess(baseline.model, entry, baseline.lr)
    if entry.method in plan.OURS:
        return run
    siblings = [each for each in earlier if each.method == entry.method]
    if not siblings:
        return descend(run, {"lr": _learning_rates(run.lr), **OUTER_GRIDS}, loss)

    run = replace(siblings[-1], batch=entry.batch, option=entry.option, steps=run.steps)
    if entry.batch == siblings[-1].batch:
        return run
    not_lower = [lr for lr in _learning_rates(run.lr) if lr >= run.lr]  # than with a smaller batch
    return descend(run, {"lr": not_lower}, loss)


def _learning_rates(middle: float) -> list[float]:
    return [middle * 2**power for power in range(-3, 4)]


@contextmanager
def _two_ranks(folder: Path, device: str) -> Iterator[Loss]:
    """Start two processes that gloo connects, and yield a function that trains a run on them."""
    with TemporaryDirectory() as scratch, ExitStack() as stack:
        spawn = multiprocessing.get_context("spawn")
        ranks = [ProcessPoolExecutor(1, spawn, _connect, (rank, scratch)) for rank in range(HOSTS)]
        for rank in ranks:
            stack.enter_context(rank)

        def train(run: Run) -> float:
            futures = [rank.submit(_train, run, folder, device) for rank in ranks]
            losses = [future.result() for future in as_completed(futures)]
            return losses[0]

        yield train


def _connect(rank: int, scratch: str) -> None:
    os.environ["GLOO_SOCKET_IFNAME"] = "lo"
    torch.set_num_threads(1)
    distributed.init_process_group("gloo", f"file://{scratch}/store", TIMEOUT, HOSTS, rank)


def _train(run: Run, folder: Path, device: str) -> float:
    model, _ = training.train(run, ON_ONE_HOST[run.method], folder, device, run.steps)
    loss = training.heldout_loss(run, model, folder)
    return math.inf if math.isnan(loss) else loss  # so that a diverged run loses every comparison
