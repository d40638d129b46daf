"""Compare an asynchronous job on two emulated sites with a fixed group that trains on as many samples.

    python -m benchmarks.elastic.sites --seeds 3

Four learners, two on each site, train a network of 280,000 weights on the labels of a random teacher, with AdamW and
rescale_updates. Each sleeps until its forward and backward pass have taken 0.1 s, so that they need no four cores. That
time counts as computing, and all of `step()` does not. The fixed group runs under torchrun, without a slow link.
"""

from __future__ import annotations

import argparse
import json
import secrets
import shlex
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

import torch
from torch import nn

import horovod_dpsgd as dpsgd
from benchmarks.elastic.report import spread
from benchmarks.two_hosts.netns import run_on_host1, why_not
from horovod_dpsgd.errors import MachineError
from horovod_dpsgd.system import launching
from horovod_dpsgd.terminal.command_line import OneLineParser, count

BATCH, INPUTS, CLASSES, STEP_SECONDS = 32, 16, 10, 0.1
NAMES = {"sites": "asynchronous, two sites", "fixed": "a fixed group"}


def learn(args: argparse.Namespace) -> None:
    method, seed, folder = args.learner[0], int(args.learner[1]), Path(args.learner[2])
    torch.manual_seed(0)
    teacher = nn.Sequential(first := nn.Linear(INPUTS, 64), nn.Tanh(), nn.Linear(64, CLASSES, bias=False))
    first.weight.detach().mul_(4)
    held_out = torch.randn(10_000, INPUTS)

    def loss_on(inputs: torch.Tensor) -> torch.Tensor:
        return nn.functional.cross_entropy(model(inputs), teacher(inputs).argmax(1))

    torch.manual_seed(seed + 1)
    model = nn.Sequential(nn.Linear(INPUTS, 512), nn.GELU(), nn.Linear(512, 512), nn.GELU(), nn.Linear(512, CLASSES))
    compression = float(args.compression) if args.compression.isdigit() else args.compression
    options: dict[str, Any] = {"asynchronous": True, "compression": compression} if method == "sites" else {}
    adamw = torch.optim.AdamW(model.parameters(), fused=True)
    optimizer = dpsgd.DecentralizedOptimizer(adamw, model, rescale_updates=True, **options)
    scheduler = torch.optim.lr_scheduler.OneCycleLR(optimizer, 1e-2, args.steps + 1, cycle_momentum=False)
    optimizer.register_state(scheduler)
    torch.manual_seed(hash((seed, dpsgd.rank())))
    computing, batches, started = 0.0, 0, time.perf_counter()
    for _, steps in optimizer.epochs(1, range(args.steps)):
        started = time.perf_counter()  # the job has begun
        for _ in steps:
            before = time.perf_counter()
            optimizer.zero_grad()
            loss_on(torch.randn(BATCH, INPUTS)).backward()
            time.sleep(max(0, before + STEP_SECONDS - time.perf_counter()) if options else 0)
            computing, batches = computing + time.perf_counter() - before, batches + 1
            optimizer.step()
            scheduler.step()
    job = dpsgd.init()
    result = {"computing": job.mean_of(computing / (time.perf_counter() - started))}
    result["batches"] = job.mean_of(batches) * job.size
    with optimizer.averaged(), torch.no_grad():
        if optimizer.is_first:
            (folder / "result.json").write_text(json.dumps(result | {"loss": loss_on(held_out).item()}))


def measure(args: argparse.Namespace, method: str, seed: int) -> dict[str, float]:
    """Run a job. Raises MachineError if it fails."""
    with tempfile.TemporaryDirectory() as name:
        folder, root = Path(name), Path(__file__).parents[2]
        python = ["env", f"PYTHONPATH={root}", "OMP_NUM_THREADS=1", sys.executable, "-m"]
        script = [__file__, f"--steps={args.steps}", f"--compression={args.compression}"]
        script += ["--learner", method, str(seed), name]
        if method == "fixed":
            words = [*python, "torch.distributed.run", "--standalone", "--nproc-per-node=4", *script]
            done = subprocess.run(words, capture_output=True, text=True, env=launching.environment())
        else:
            (folder / "secret").write_text(secrets.token_hex(32))
            options = ["--places=4", "--min-learners=4", "--learners=2", "--meet=host1:29400", "--max-restarts=0"]
            site = shlex.join([*python, "horovod_dpsgd.elastic", *options, f"--secret-file={name}/secret", *script])
            both = f"ssh host2 {shlex.quote(site)} & {site} && wait $!"
            done = run_on_host1(["sh", "-c", both], 600 + args.steps, rate=args.rate)
        if done.returncode:
            raise MachineError(f"the job has failed: {done.stderr[-2000:]}")
        result: dict[str, float] = json.loads((folder / "result.json").read_text())
    print(json.dumps({"method": method, "seed": seed} | result), file=sys.stderr)
    return result


def main() -> None:
    parser = OneLineParser("python -m benchmarks.elastic.sites", description=__doc__)
    parser.add_argument("--seeds", type=count, default=3, metavar="N", help="default: %(default)s")
    parser.add_argument("--steps", type=count, default=400, metavar="N", help="default: %(default)s")
    parser.add_argument("--rate", default="20mbit", help="of the link between the sites (default: %(default)s)")
    parser.add_argument("--compression", default="auto", help="of the asynchronous job (default: %(default)s)")
    parser.add_argument("--learner", nargs=3, help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.learner:
        return learn(args)
    if reason := why_not():
        parser.error(reason)
    lines = ["| | batches | time spent computing, % | held-out loss |", "|---|---|---|---|"]
    for method, name in NAMES.items():
        runs = [measure(args, method, seed) for seed in range(args.seeds)]
        batches, loss = spread([run["batches"] for run in runs], 0), spread([run["loss"] for run in runs], 3)
        computing = spread([100 * run["computing"] for run in runs if method == "sites"], 1)
        lines.append(f"| {name} | {batches} | {computing} | {loss} |")
    print("\n".join(lines))


if __name__ == "__main__":
    main()
