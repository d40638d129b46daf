"""Measure elastic jobs on MNIST.

    python -m benchmarks.two_hosts --hosts 1 python -m benchmarks.elastic deaths --output runs/elastic
    python -m benchmarks.two_hosts --hosts 1 python -m benchmarks.elastic stragglers --output runs/elastic
    python -m benchmarks.elastic cost --output runs/elastic
    python -m benchmarks.elastic report --output results/elastic

deaths:     one of four learners is killed every half minute: of an elastic job, of DDP that torchrun restarts, and of
            torchft if it is installed. torchft listens on all networks, hence the emulated host.
stragglers: the same with learners of speeds 1, 1, 1/2 and 1/5, also for asynchronous jobs and torchft's DiLoCo. The
            method torchrun is a fixed group without faults that trains as many batches as the asynchronous job.
cost:       the time of a step of two learners when nothing fails: elastic, and in fixed groups of torchrun and mpirun.
report:     print the tables of what the folder holds, and draw its figures. The others end with it.

Runs that the folder already holds are not repeated.
"""

from __future__ import annotations

import argparse
import itertools
import json
import os
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import numpy as np
import torch

from benchmarks import mpi
from benchmarks.cv.mnist import find_mnist, load_mnist
from benchmarks.elastic import learner
from benchmarks.elastic.report import report, runs_of
from horovod_dpsgd.errors import MachineError, UserError
from horovod_dpsgd.system import launching, machine
from horovod_dpsgd.terminal.command_line import OneLineParser, count

KILL_EVERY = 30  # seconds
OF_TORCHFT = ("torchft", "diloco")
METHODS = {
    "deaths": ["elastic", "ddp", "torchft"],
    "stragglers": ["asynchronous", "torchrun", "torchft", "ddp", "diloco", "elastic"],
    "cost": ["elastic", "torchrun", "mpirun"],
}
COLUMNS = [("time", float), ("rank", int), ("process", int), ("step", int), ("loss", float)]


def deaths(args: argparse.Namespace, method: str, seed: int, scratch: Path) -> Iterator[dict[str, Any]]:
    seconds, has_stragglers = args.seconds or 90, args.what == "stragglers"
    kills = range(KILL_EVERY // 2, seconds, KILL_EVERY)
    if method == "torchrun":
        wanted = [run["batches"][-1] for run in runs_of(args.output, args.what)["asynchronous"] if run["seed"] == seed]
        if not wanted:
            raise UserError("measure the method asynchronous before torchrun, which trains as many batches")
        with job(args.what, method, "cnn", 4, seed, scratch) as path:
            while len(read(path)) < wanted[0]:
                time.sleep(1)
        yield {"batches": wanted, "final_loss": final_loss(read(path)[: wanted[0]])}
        return
    with job(args.what, method, "cnn", 4, seed, scratch) as path:
        start = read(path)["time"][0]
        for number, at in enumerate(kills):
            time.sleep(max(0, start + at - time.time()))
            steps = read(path)
            os.kill(steps[steps["rank"] == (seed + number) % 4]["process"][-1], signal.SIGKILL)
        time.sleep(max(0, start + seconds - time.time()))
        steps = read(path)
    steps["time"] -= start
    run = {"kills": list(kills)} | curves(steps, kills, seconds)
    yield run | work(steps[steps["time"] < seconds], seconds, method) if has_stragglers else run


def work(steps: np.ndarray, seconds: int, method: str) -> dict[str, Any]:
    """Return the batches trained up to each second, and their share of what the learners could train alone."""
    if method != "asynchronous":  # the others repeat a step only if it was lost
        steps = steps[np.sort(np.unique(steps[["rank", "step"]], return_index=True)[1])]
    batches = [int((steps["time"] < second + 1).sum()) for second in range(seconds)]
    alone = seconds * sum(learner.SPEEDS) / learner.STEP_SECONDS
    return {"batches": batches, "share": round(batches[-1] / alone, 4), "final_loss": final_loss(steps)}


def final_loss(steps: np.ndarray) -> float:
    """Return the mean loss of the last tenth of the batches."""
    return round(float(steps["loss"][len(steps) * 9 // 10 :].mean()), 4)


def curves(steps: np.ndarray, kills: range, seconds: int) -> dict[str, Any]:
    """Return the step and the mean loss of each second, and after each death the longest time without progress."""
    highest = np.maximum.accumulate(steps["step"])
    advances = np.append(steps["time"][1:][np.diff(highest) > 0], seconds)
    ends, gaps = advances[1:], np.diff(advances)
    # A learner's first loss is left out: under torchft it is that of weights that were never trained
    later = np.delete(steps, np.unique(steps["process"], return_index=True)[1])
    losses = [later["loss"][later["time"].astype(int) == second] for second in range(seconds)]
    return {
        "pauses": [round(gaps[(ends > at) & (advances[:-1] < at + KILL_EVERY - 1)].max(), 3) for at in kills],
        "step": [int(highest[steps["time"] < second + 1][-1]) for second in range(seconds)],
        "loss": [round(loss.mean(), 4) if len(loss) else None for loss in losses],
    }


def cost(args: argparse.Namespace, method: str, seed: int, scratch: Path) -> Iterator[dict[str, Any]]:
    for model in learner.MODELS:
        with job(args.what, method, model, 2, seed, scratch) as path:
            time.sleep(args.seconds or 5)
            steps = read(path)
        times = np.diff(steps["time"][steps["rank"] == 0])
        yield {"model": model, "ms": round(1000 * times[len(times) // 5 :].mean(), 3)}


@contextmanager
def job(what: str, method: str, model: str, size: int, seed: int, scratch: Path) -> Iterator[Path]:
    """Start a job, and yield the file of its steps when it has taken one. Raises MachineError if it ends by itself."""
    folder = Path(tempfile.mkdtemp(dir=scratch))
    path, env = folder / "steps.csv", launching.environment() | {"OMP_NUM_THREADS": "1"}
    with ExitStack() as until_end, open(folder / "log", "w") as log:
        if method in OF_TORCHFT:
            from torchft.coordination import LighthouseServer

            lighthouse = LighthouseServer("[::]:0", min_replicas=1, join_timeout_ms=100, heartbeat_timeout_ms=1000)
            until_end.callback(lighthouse.shutdown)
            env["TORCHFT_LIGHTHOUSE"] = lighthouse.address()
        words = [*_launcher(method, size), learner.__file__, what, method, model, str(seed), str(folder)]
        process = until_end.enter_context(subprocess.Popen(words, env=env, stdout=log, stderr=log))
        until_end.callback(process.terminate)
        while process.poll() is None and not (path.exists() and path.stat().st_size):
            time.sleep(0.1)
        if process.poll() is None:
            yield path
        if process.poll() is not None:
            raise MachineError(f"the job of {method} has ended: {(folder / 'log').read_text()[-2000:]}")


def _launcher(method: str, size: int) -> list[str]:
    if method == "mpirun":
        return [*mpi.mpirun(size), sys.executable]
    if method in ("elastic", "asynchronous", *OF_TORCHFT):  # torchft, too, needs something that restarts processes
        return [sys.executable, "-m", "horovod_dpsgd.elastic", f"--learners={size}"]
    torchrun = [sys.executable, "-m", "torch.distributed.run", "--standalone"]
    return [*torchrun, f"--nproc-per-node={size}", "--max-restarts=100"]


def read(path: Path) -> np.ndarray:
    return np.loadtxt(path.read_text().split("\n")[:-1], COLUMNS, delimiter=",", ndmin=1)


def measure(args: argparse.Namespace) -> None:
    known = [method for method in METHODS[args.what] if method not in OF_TORCHFT or find_spec("torchft")]
    if unknown := set(args.methods) - set(known):
        raise UserError(f"{args.what} cannot measure {', '.join(unknown)} here, only {', '.join(known)}")
    args.output.mkdir(parents=True, exist_ok=True)
    about = {"machine": machine.in_words(), "torch": torch.__version__}
    images, labels = load_mnist(find_mnist(args.data_dir))[0]
    with tempfile.TemporaryDirectory() as scratch, open(args.output / f"{args.what}.jsonl", "a") as lines:
        torch.save((images, labels), Path(scratch) / "digits.pt")
        for seed, method in itertools.product(range(args.seeds), args.methods or known):
            if all(run["seed"] != seed for run in runs_of(args.output, args.what)[method]):
                for run in list((cost if args.what == "cost" else deaths)(args, method, seed, Path(scratch))):
                    print(json.dumps({"method": method, "seed": seed} | run | about), file=lines, flush=True)
                print(f"measured {method}, seed {seed}", file=sys.stderr)


def main() -> None:
    parser = OneLineParser("python -m benchmarks.elastic", description=__doc__)
    parser.add_argument("what", choices=[*METHODS, "report"])
    parser.add_argument("--methods", nargs="+", default=[], metavar="METHOD", help="default: all")
    parser.add_argument("--output", type=Path, required=True, metavar="FOLDER")
    parser.add_argument("--data-dir", type=Path, metavar="FOLDER", help="of MNIST (default: download it)")
    parser.add_argument("--seeds", type=count, default=3, metavar="N", help="default: %(default)s")
    parser.add_argument("--seconds", type=count, metavar="N", help="of a run (default: 90, and 5 for cost)")
    args = parser.parse_args()
    try:
        if args.what != "report":
            measure(args)
        print(report(args.output))
    except UserError as error:
        parser.error(str(error))


if __name__ == "__main__":
    main()
