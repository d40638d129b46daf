"""Measure the time of a training step, and the bytes that it puts on the network interface, for several methods.

    mpirun ... python benchmarks/paper/link_costs.py AREA METHODS_AS_JSON --output DIR [ARGUMENTS OF ALL RUNS]

METHODS_AS_JSON has a list for each method: its name, the steps of the start and of a block, and the arguments of its
run. After the start, in which PowerSGD does not compress yet, three blocks are timed. Each learner needs its own host.
"""

import argparse
import json
import sys
import time
from itertools import islice
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))

import torch

from benchmarks import tasks
from benchmarks.measurements.harness.measure import bytes_sent
from benchmarks.paper import points
from horovod_dpsgd.job import hardware
from horovod_dpsgd.job.connecting import connect
from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.job.seeds import seed_everything
from horovod_dpsgd.training.config.command_recipe import recipe_of
from horovod_dpsgd.training.config.from_recipe import make_algorithm, make_schedule
from horovod_dpsgd.training.config.recipe import Recipe
from horovod_dpsgd.training.startup.cli import make_task
from horovod_dpsgd.training.storage.run_log import git_revision

BLOCKS = 3
FILE = "costs.jsonl"


def measure(recipe: Recipe, learners: Learners, start: int, block: int) -> points.Point:
    """Return the seconds of the start, and each block's seconds and bytes per step, as means over learners."""
    task = make_task(recipe, tasks.find(recipe.task), learners)
    seed_everything(recipe.seed)
    model = task.make_model()
    algorithm = make_algorithm(recipe, task.samples, model, learners)
    schedule = make_schedule(recipe, task.samples)
    network = algorithm.network(model)
    samples = torch.Generator().manual_seed(learners.rank)
    size = (recipe.batch_size // learners.size,)
    batches = enumerate(task.train_batches(iter(lambda: torch.randint(task.samples, size, generator=samples), None)))
    learners.barrier()
    counters = [(time.perf_counter(), bytes_sent())]
    for steps in [start] + BLOCKS * [block]:
        for step, batch in islice(batches, steps):
            for group in algorithm.optimizer.param_groups:
                group["lr"] = schedule(step)
            algorithm.begin_step()
            algorithm.optimizer.zero_grad()
            with torch.autocast("cpu", torch.bfloat16, enabled=recipe.amp):
                loss = task.loss(network, batch)
            loss.backward()
            algorithm.end_step()
        counters.append((time.perf_counter(), bytes_sent()))
    algorithm.close()
    seconds, nbytes = learners.mean(torch.tensor(counters, dtype=torch.float64).diff(dim=0)).T
    per_step = {"seconds": (seconds[1:] / block).tolist(), "bytes": (nbytes[1:] / block).tolist()}
    return {"start_steps": start, "start_seconds": float(seconds[0])} | per_step


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, allow_abbrev=False)
    parser.add_argument("area")
    parser.add_argument("methods", type=json.loads)
    parser.add_argument("--output", type=Path, required=True)
    arguments, more = parser.parse_known_args()
    learners = connect()
    recipes = Path(__file__).resolve().parents[1] / arguments.area / "recipes"
    hardware.use_threads(learners)
    setup = {"git": learners.by_first(git_revision)}
    lines = []
    for method, start, block, argv in arguments.methods:
        lines.append(({"method": method}, measure(recipe_of([*argv, *more], recipes), learners, start, block)))
        if learners.rank == 0:
            print(*lines[-1], flush=True)
    if learners.rank == 0:
        points.save(arguments.output / FILE, setup | {"link": arguments.output.name}, lines)


if __name__ == "__main__":
    main()
