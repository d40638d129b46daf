"""Measure how much an algorithm's communication adds to a training step, on synthetic data.

    mpirun -np 2 python benchmarks/comm/step_overhead.py --model resnet18 --algo dpsgd
    mpirun -np 2 python benchmarks/comm/step_overhead.py --model resnet18 --compare
    mpirun -np 2 python benchmarks/comm/step_overhead.py --compare --algos dpsgd --topology ring --compression bfloat16
    python -m benchmarks.two_hosts --rate 1gbit \\
        mpirun -np 2 -H host1:1,host2:1 python benchmarks/comm/step_overhead.py --model resnet18 --compare

Without --compare, options and output are those of Horovod's pytorch_synthetic_benchmark, plus --algo.

With --compare, steps of an algorithm take turns with local steps, which do not communicate, so that a slower machine
slows down both. Local steps are also timed before and after the algorithm: its background threads (Horovod's always,
the progress engine between nodes) slow down local steps too, which is reported separately. Let ssgd come last, as
Horovod's thread cannot be stopped.

script is DPSGD by `DecentralizedOptimizer`. dpsgd-gloo and ssgd-gloo are what learners do that torchrun has started:
they exchange weights by torch.distributed, or average gradients by PyTorch's DistributedDataParallel. decent-dp is
another library (pip install decent-dp).

--topology applies to dpsgd and adpsgd, --compression, --local-steps and --mixing-delay to dpsgd. With local steps let a
turn (--num-batches-per-iter) be a multiple of them. Progress is printed on standard error.
"""

from __future__ import annotations

import argparse
import importlib.util
import sys
import time
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))

import numpy as np
import psutil

from benchmarks.timing import measure, models, shared_options
from benchmarks.timing.models import Workload
from benchmarks.timing.output import Output, duration
from benchmarks.timing.steps import AlgorithmSteps, LocalSteps, PeerSteps, ScriptSteps
from horovod_dpsgd.integrations import process_group
from horovod_dpsgd.job import hardware
from horovod_dpsgd.job.connecting import connect, describe
from horovod_dpsgd.job.groups import torch_distributed
from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.terminal.command_line import count, count_from_zero

COMPARED = ("dpsgd", "adpsgd", "ssgd")  # ssgd last, as Horovod's thread stays
SCRIPT = "script"  # DPSGD by DecentralizedOptimizer
WITHOUT_MPI = {"dpsgd-gloo": "dpsgd", "ssgd-gloo": "ssgd"}
PEER = "decent-dp"
ALGOS = (*COMPARED, SCRIPT, *WITHOUT_MPI, PEER)
NEEDED = {"ssgd": ("horovod", "Horovod"), PEER: ("decent_dp", PEER)}  # module, and name of what it is part of
HEADER = ("algorithm", "step", "x local beside it", "quartiles", "x local alone", "local beside / alone", "exposed")
DPSGD = ("dpsgd", "dpsgd-gloo", SCRIPT)
COPIES = 8  # of the weights in memory with --compare: weights, gradients and momentum of two models, two published


def main() -> None:
    args = _arguments()
    learners = connect()
    threads = hardware.use_threads(learners)
    output = Output(args, "step_overhead", learners)
    workload = models.make(args.model, args.batch_size, args.image_size, seed=learners.rank)
    output.say(f"Model: {args.model}\nBatch size: {args.batch_size}\nNumber of CPUs: {learners.size}")
    output.say(f"Threads per learner: {threads}")
    if args.compare:
        _compare(args, workload, learners, output)
    else:
        _synthetic_benchmark(args, workload, learners, output)
    output.close()


def _synthetic_benchmark(args: argparse.Namespace, workload: Workload, learners: Learners, output: Output) -> None:
    step = LocalSteps(workload) if args.algo == "local" else _steps_by(args.algo, args, workload, learners)
    steps = args.num_warmup_batches + args.num_iters * args.num_batches_per_iter
    output.progress(f"measuring {steps} steps of {args.model} by {args.algo}, {args.num_warmup_batches} not timed")
    one_step = _with_estimate(step, lambda seconds: steps * seconds, output)
    output.say("Running warmup...")
    for _ in range(args.num_warmup_batches):
        one_step()
    output.say("Running benchmark...")
    speeds = []
    for number in range(args.num_iters):
        start = time.perf_counter()
        for _ in range(args.num_batches_per_iter):
            one_step()
        speeds.append(workload.samples * args.num_batches_per_iter / (time.perf_counter() - start))
        output.say(f"Iter #{number}: {speeds[-1]:.1f} {workload.unit}/sec per CPU")
    mean, spread = float(np.mean(speeds)), 1.96 * float(np.std(speeds))
    unit = f"{workload.unit.capitalize()}/sec"
    output.say(f"{unit} per CPU: {mean:.1f} +-{spread:.1f}")
    size = learners.size
    output.say(f"Total {workload.unit}/sec on {size} CPU(s): {size * mean:.1f} +-{size * spread:.1f}")
    by = {"algo": args.algo, **_exchange_of(args.algo, args)}
    output.row(model=args.model, **by, learners=learners.size, batch=workload.samples, speeds=speeds)
    step.close()


def _compare(args: argparse.Namespace, workload: Workload, learners: Learners, output: Output) -> None:
    stopwatch = measure.Stopwatch(learners, args.num_iters, args.budget)
    if (missing := _memory_missing(args.model, learners)) is not None:
        output.skip(f"{args.model}, {learners.size} learners", missing)
        return
    output.progress(f"measuring steps of {args.model}: local ones beside those by {', '.join(args.algos)}")
    for algo in filter(_lacking, args.algos):
        output.skip(algo, str(_lacking(algo)))
    algos = [algo for algo in args.algos if not _lacking(algo)]
    local = LocalSteps(workload)
    first = _with_estimate(local, partial(_seconds_left, args, len(algos)), output)
    calls, warm_up = args.num_batches_per_iter, args.num_warmup_batches
    alone = [stopwatch.compare({"local": first}, calls, warm_up)["local"]]  # before an algorithm, and after it
    rows = []
    for algo in algos:
        steps = _steps_by(algo, args, workload, learners)
        lead = int(learners.nodes > 1)  # weights travel from one step to the next
        times = stopwatch.compare({"local": local, algo: steps}, calls, warm_up, lead)
        output.progress(f"{algo}: its steps, in turns with local ones, are done")
        exposed = None if steps.exposed_seconds is None else learners.mean_of(steps.exposed_seconds)
        steps.close()
        if "ssgd" not in algos[: algos.index(algo) + 1]:  # Horovod's thread stays
            alone = [alone[-1], stopwatch.compare({"local": local}, calls, warm_up=1)["local"]]
            output.progress(f"{algo}: local steps after it are done")
        values = _against_local(times[algo], times["local"], alone) | {"exposed": exposed}
        by = _exchange_of(algo, args)
        sizes = {"batch": workload.samples, "image_size": args.image_size}
        output.row(algo=algo, **by, model=args.model, **sizes, learners=learners.size, nodes=learners.nodes, **values)
        rows.append([shared_options.exchange_name(algo, **by) if by else algo, *_cells(values)])
    output.table(HEADER, rows)


def _against_local(steps: measure.Times, beside: measure.Times, alone: Sequence[measure.Times]) -> dict[str, Any]:
    """Return how long steps take, compared with the local ones beside them and with those without any algorithm."""
    alone_seconds = float(np.median(np.concatenate([times.slowest for times in alone])))
    return {
        **steps.row(beside),
        "local_alone": alone_seconds,
        "local_beside": beside.median,
        "ratio_to_alone": steps.median / alone_seconds,
        "background_cost": beside.median / alone_seconds,
    }


def _lacking(algo: str) -> str | None:
    """Return why an algorithm cannot be measured here, or None."""
    module, name = NEEDED.get(algo, ("torch", ""))
    return None if importlib.util.find_spec(module) else f"{name} is not installed"


def _with_estimate(
    step: Callable[[], object], seconds_left: Callable[[float], float], output: Output
) -> Callable[[], None]:
    """Return the step. Its first call also prints about how long the measurement will take.

    seconds_left: computes that from the seconds of the first call.
    """
    called = False

    def one_step() -> None:
        nonlocal called
        start = time.perf_counter()
        step()
        if not called:
            called, took = True, time.perf_counter() - start
            output.progress(f"the first step took {duration(took)}: about {duration(seconds_left(took))} to go")

    return one_step


def _seconds_left(args: argparse.Namespace, algos: int, step: float) -> float:
    """Return how long `_compare` takes for so many algorithms, if every step takes `step` seconds."""

    def comparison(contenders: int) -> float:
        turn = contenders * args.num_batches_per_iter * step
        turns = min(args.num_iters * turn, max(measure.LEAST_TURNS * turn, args.budget))
        return contenders * args.num_warmup_batches * step + turns

    return comparison(1) + algos * (comparison(2) + comparison(1))


def _steps_by(
    algo: str, args: argparse.Namespace, workload: Workload, learners: Learners
) -> AlgorithmSteps | ScriptSteps | PeerSteps:
    compressed = algo in DPSGD and args.compression != "none"
    if algo == SCRIPT:
        return ScriptSteps(workload, args.topology, compressed)
    if algo in (PEER, *WITHOUT_MPI):
        process_group.imitate_torchrun()
    if algo == PEER:
        return PeerSteps(workload)
    if algo in WITHOUT_MPI:
        algo, learners = WITHOUT_MPI[algo], describe(torch_distributed.everyone())
    late = (args.local_steps, args.mixing_delay) if algo == "dpsgd" else (1, 0)
    return AlgorithmSteps(algo, workload, learners, args.topology, compressed, *late)


def _exchange_of(algo: str, args: argparse.Namespace) -> dict[str, str]:
    """Return the options of an algorithm's gossip exchange, or nothing if it has none."""
    if algo not in (*DPSGD, "adpsgd"):
        return {}
    return {"topology": args.topology, "compression": "none" if algo == "adpsgd" else args.compression}


def _cells(values: dict) -> list[str]:
    low, high = values["ratio_quartiles"]
    return [
        duration(values["seconds"]),
        f"{values['ratio']:.3f}",
        f"{low:.3f} - {high:.3f}",
        f"{values['ratio_to_alone']:.3f}",
        f"{values['background_cost']:.3f}",
        "-" if values["exposed"] is None else duration(values["exposed"]),
    ]


def _memory_missing(model: str, learners: Learners) -> str | None:
    """Return why a comparison does not fit into memory, or None. A margin is left for activations."""
    n = learners.size if measure.on_one_machine(learners) else learners.local_size
    needed = COPIES * models.parameter_bytes(model) * n
    memory = learners.gather(psutil.virtual_memory().available)
    if needed <= 0.7 * min(memory):
        return None
    return f"{n} learners need {needed / 2**30:.0f} GiB for the copies of the weights alone"


def _arguments() -> argparse.Namespace:
    parser = shared_options.parser(__doc__, turns=None)
    parser.add_argument(
        "--model",
        type=shared_options.model,
        default="resnet50",
        help="one of torchvision's, or gpt-small (default: %(default)s)",
    )
    parser.add_argument("--batch-size", type=count, default=32, help="of each learner (default: %(default)s)")
    parser.add_argument("--image-size", type=count, default=224, help="pixels a side (default: %(default)s)")
    parser.add_argument(
        "--num-warmup-batches", type=count_from_zero, default=10, help="not timed (default: %(default)s)"
    )
    parser.add_argument("--num-batches-per-iter", type=count, default=10, help="default: %(default)s")
    parser.add_argument("--num-iters", type=count, default=10, help="with --compare: turns (default: %(default)s)")
    parser.add_argument(
        "--algo",
        choices=["local", *ALGOS],
        default="ssgd",
        help="default: %(default)s",
    )
    parser.add_argument("--compare", action="store_true", help="compare algorithms with local steps, in turns")
    parser.add_argument(
        "--algos",
        type=shared_options.names(ALGOS),
        default=",".join(COMPARED),
        help="of --compare (default: %(default)s); the choices are those of --algo",
    )
    shared_options.add_exchange(parser, "dpsgd and adpsgd")
    parser.add_argument("--local-steps", type=count, default=1, help="dpsgd exchanges at every so many steps")
    parser.add_argument("--mixing-delay", type=count_from_zero, default=0, help="dpsgd mixes so many steps later")
    args = parser.parse_args()
    shared_options.check_exchange(parser, args)
    algos = args.algos if args.compare else [args.algo]
    if args.compression != "none" and "dpsgd" not in algos:
        parser.error(f"--compression {args.compression} applies to dpsgd only, not to {', '.join(algos)}")
    if len(algos) == 1 and (lacking := _lacking(algos[0])) is not None:
        parser.error(f"{algos[0]}: {lacking}")
    return args


if __name__ == "__main__":
    main()
