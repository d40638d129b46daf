"""Compare the loss of asynchronous jobs on two emulated sites with that of a synchronous one, after as many batches.

    python -m benchmarks.measurements.elastic.sites --seeds 3 --data-dir NOVELS

Four learners, two on each site, train the small transformer of the recipe novels-cpu, with rescale_updates. An
asynchronous learner sleeps until its forward and backward pass have taken 0.2 s, as if it waited for a GPU. That time
counts as computing, and all of `step()` does not. The result of a synchronous job does not depend on the time.
"""

import argparse
import itertools
import json
import math
import secrets
import shlex
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

import torch

import horovod_dpsgd as dpsgd
from benchmarks import tasks
from benchmarks.common.cache import cache_folder
from benchmarks.measurements.harness.measure import bytes_sent
from benchmarks.measurements.two_hosts.netns import run_on_host1, why_not
from horovod_dpsgd.errors import MachineError
from horovod_dpsgd.report.table import markdown, median_and_range
from horovod_dpsgd.terminal.command_line import OneLineParser, count
from horovod_dpsgd.training.config import from_recipe, recipe_file
from horovod_dpsgd.training.task import Part, Sampler

ROOT = Path(__file__).parents[3]
STEP_SECONDS = 0.2
COLUMNS = {"batches": 0, "time spent computing, %": 1, "MB that a site sends": 1, "held-out loss": 3}  # with decimals


def learn(args: argparse.Namespace) -> None:
    kind, compression = args.learner[0].split()
    seed = int(args.learner[1])
    folder = Path(args.learner[2])
    keys = {"device": "cpu", "max_steps": args.steps, "warmup": args.steps // 4}
    keys |= {"data_dir": args.data_dir} if args.data_dir else {"synthetic": True}
    recipe = recipe_file.load("novels-cpu", ROOT / "benchmarks/nlp/recipes", keys)
    task = tasks.find(recipe.task)(recipe, True)
    torch.manual_seed(seed)
    model = task.make_model()
    schedule = from_recipe.make_schedule(recipe, task.samples)
    options: dict[str, Any] = {"asynchronous": kind == "asynchronous", "topology": "matching"}
    options["compression"] = float(compression) if compression.isdigit() else compression
    optimizer = dpsgd.DecentralizedOptimizer(from_recipe.make_optimizer(recipe, model), model, **options)
    sampler = Sampler(task.samples, recipe.batch_size, dpsgd.size(), seed)
    batches = task.train_batches(sampler.indices(Part(step, dpsgd.rank())) for step in itertools.count())
    _, steps = next(optimizer.epochs(1, range(args.steps)))
    computing = 0.0
    taken = 0
    started = time.perf_counter()
    sent_before = bytes_sent()
    for _ in steps:
        before = time.perf_counter()
        optimizer.zero_grad()
        task.loss(model, next(batches)).backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), recipe.clip_norm or math.inf)
        time.sleep(max(0, before + STEP_SECONDS - time.perf_counter()) if options["asynchronous"] else 0)
        computing = computing + time.perf_counter() - before
        taken += 1
        optimizer.param_groups[0]["lr"] = schedule(optimizer.steps_taken)
        optimizer.step()
    own = [taken * dpsgd.size(), 100 * computing / (time.perf_counter() - started), (bytes_sent() - sent_before) / 1e6]
    result = dpsgd.init().mean(torch.tensor(own)).tolist()
    with optimizer.averaged(), torch.no_grad():
        if optimizer.is_first:
            scores = [task.score(model, batch) for batch in task.shard_batches("heldout", 0, 1)]
            result.append(sum(score.loss for score in scores) / sum(score.samples for score in scores))
            (folder / "result.json").write_text(json.dumps(dict(zip(COLUMNS, result, strict=True))))


def measure(args: argparse.Namespace, method: str, seed: int) -> dict[str, float]:
    """Run a job. Raises MachineError if it fails."""
    with tempfile.TemporaryDirectory() as name:
        variables = [f"PYTHONPATH={ROOT}", "OMP_NUM_THREADS=1", f"XDG_CACHE_HOME={cache_folder('texts').parents[1]}"]
        folder = Path(name)
        python = ["env", *variables, sys.executable, "-m"]
        (folder / "secret").write_text(secrets.token_hex(32))
        options = ["--places=4", "--min-learners=4", "--learners=2", "--meet=host1:29400", "--max-restarts=0"]
        script = [__file__, f"--steps={args.steps}", "--learner", method, str(seed), name]
        script += [f"--data-dir={args.data_dir.absolute()}"] if args.data_dir else []
        site = shlex.join([*python, "horovod_dpsgd.elastic", *options, f"--secret-file={name}/secret", *script])
        both = f"ssh host2 {shlex.quote(site)} & {site} && wait $!"
        done = run_on_host1(["sh", "-c", both], 600 + args.steps, rate=args.rate)
        if done.returncode:
            raise MachineError(f"the job has failed: {done.stderr[-2000:]}")
        result: dict[str, float] = json.loads((folder / "result.json").read_text())
    print(json.dumps({"method": method, "seed": seed} | result), file=sys.stderr)
    return result


def main() -> None:
    parser = OneLineParser("python -m benchmarks.measurements.elastic.sites", description=__doc__)
    parser.add_argument("--seeds", type=count, default=3, metavar="N", help="default: %(default)s")
    parser.add_argument("--steps", type=count, default=400, metavar="N", help="default: %(default)s")
    parser.add_argument("--rate", default="20mbit", help="of the link between the sites (default: %(default)s)")
    parser.add_argument("--compression", nargs="+", default=["64", "auto"], help="if asynchronous (default: 64 auto)")
    parser.add_argument("--data-dir", type=Path, metavar="FOLDER", help="of the novels (default: synthetic text)")
    parser.add_argument("--learner", nargs=3, help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.learner:
        return learn(args)
    reason = why_not()
    if reason:
        parser.error(reason)
    rows = []
    for method in ("synchronous 64", *(f"asynchronous {compression}" for compression in args.compression)):
        runs = [measure(args, method, seed) for seed in range(args.seeds)]
        cells = [median_and_range([run[column] for run in runs], decimals) for column, decimals in COLUMNS.items()]
        rows.append([method, *cells])
    print(markdown(["", *COLUMNS], rows))


if __name__ == "__main__":
    main()
