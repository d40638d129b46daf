"""Tune each entry, and count the steps in which it reaches the loss of SSGD. Neither depends on the link.

Every run has a complete schedule, so the steps cannot be read off one curve. They are interpolated between two runs of
different lengths.
"""

import math
import multiprocessing
import os
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future, ProcessPoolExecutor, ThreadPoolExecutor, as_completed
from contextlib import ExitStack, contextmanager
from dataclasses import asdict, replace
from datetime import timedelta
from pathlib import Path
from tempfile import TemporaryDirectory

import torch
from torch import distributed

from benchmarks.measurements.harness.store import ResultStore, Row
from benchmarks.measurements.race import plan, training
from benchmarks.measurements.race.methods import ON_ONE_HOST
from benchmarks.measurements.race.models import MODELS
from benchmarks.measurements.race.plan import HOSTS, PACKAGES, Entry, Run
from benchmarks.measurements.step_quality.tuning import descend

Loss = Callable[[Run], float]
OUTER_GRIDS = {"outer_momentum": (0.2, 0.5, 0.8, 0.9), "outer_lr": (0.4, 0.7, 1.0, 1.4)}
LENGTH_RATIO = 1.4  # of two neighbouring runs. The losses of closer ones would differ mostly by chance
MAX_LENGTHS = 5
TIMEOUT = timedelta(minutes=2)  # after which a rank gives up on one that has failed


def count(run: Run, target: float, loss: Loss) -> float | None:
    """Return the steps with which a run ends at the target, or None if no length near its own does."""
    if loss(run) == target:
        return run.steps
    is_too_short = loss(run) > target
    ratio = LENGTH_RATIO if is_too_short else 1 / LENGTH_RATIO
    for _ in range(MAX_LENGTHS):
        neighbour = replace(run, steps=round(run.steps * ratio))
        if (loss(neighbour) > target) != is_too_short:
            share = (target - loss(run)) / (loss(neighbour) - loss(run))
            return round(run.steps * math.pow(neighbour.steps / run.steps, share), 1)
        run = neighbour
    return None


def count_all(model: str, entries: Sequence[Entry], output: Path, folder: Path, device: str, jobs: int) -> None:
    """Give each entry a line in steps.jsonl, unless it has one. runs.jsonl gets each run.

    Args:
        folder: That of the prepared models.
        jobs: How many entries train at once.
    """
    counted = ResultStore(output / "steps.jsonl", PACKAGES)
    runs = ResultStore(output / "runs.jsonl", PACKAGES)
    hardware = {"device": torch.cuda.get_device_name() if device == "cuda" else device}

    def line_of(entry: Entry, baseline: Future[Row] | None) -> Row:
        found = counted.find({"model": model} | asdict(entry))
        if found:
            return found[-1]
        with _two_ranks(folder, device) as train:

            def loss(run: Run) -> float:
                if not runs.find(asdict(run)):
                    runs.append(asdict(run) | {"loss": train(run)} | hardware)
                return float(runs.find(asdict(run))[-1]["loss"])

            line = counted.append(_tune_and_count(model, entry, baseline, loss) | hardware)
        print(f"{model}, {plan.NAMES[entry.method]}, {entry}: {line['counts']} steps", flush=True)
        return line

    with ThreadPoolExecutor(jobs) as pool:
        baseline = pool.submit(line_of, plan.SSGD, None)
        others = [pool.submit(line_of, entry, baseline) for entry in entries if entry != plan.SSGD]
        for line in as_completed([baseline, *others]):
            line.result()


def _tune_and_count(model: str, entry: Entry, baseline: Future[Row] | None, loss: Loss) -> Row:
    """Return an entry's line: its settings, and the target and the steps of each seed.

    Args:
        baseline: The line of SSGD, or None for SSGD itself.
    """
    run = plan.first_guess(model, entry, MODELS[model].lr)
    if baseline and entry.method in plan.OURS:
        run = replace(run, lr=baseline.result()["lr"])
    else:
        run = descend(run, {"lr": [run.lr * 2**power for power in range(-3, 4)], **OUTER_GRIDS}, loss)

    # Not with the tuning seed, of which the luckiest run was picked
    seeded = [replace(run, seed=seed) for seed in plan.SEEDS]
    targets = baseline.result()["targets"] if baseline else [loss(each) for each in seeded]
    counts = [count(each, target, loss) for each, target in zip(seeded, targets, strict=True)]
    return asdict(run) | {"targets": targets, "counts": counts}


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
