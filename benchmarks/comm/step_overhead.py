"""Measure how much an algorithm's communication adds to a training step, on synthetic data.

    mpirun -np 2 python benchmarks/comm/step_overhead.py --model resnet18 --algo dpsgd
    mpirun -np 2 python benchmarks/comm/step_overhead.py --model resnet18 --compare
    mpirun -np 2 python benchmarks/comm/step_overhead.py --compare --algos dpsgd --topology ring --compression bfloat16
    python -m benchmarks.two_hosts --rate 1gbit \\
        mpirun -np 2 -H host1:1,host2:1 python benchmarks/comm/step_overhead.py --model resnet18 --compare

Short steps (2.1 million weights, AdamW, about 50 ms on one core), with `DecentralizedOptimizer` by MPI and by gloo:

    SHORT="--compare --model mlp --batch-size 224 --algos script,script-rescaled,ddp --num-iters 30 --budget 35"
    mpirun -np 2 python benchmarks/comm/step_overhead.py $SHORT
    torchrun --standalone --nproc-per-node 2 benchmarks/comm/step_overhead.py $SHORT

Without --compare, options and output are those of Horovod's pytorch_synthetic_benchmark, plus --algo.

With --compare, steps of an algorithm take turns with local steps, which do not communicate, so that a slower machine
slows down both. Local steps are also timed before and after the algorithm: its background threads (Horovod's always,
the progress engine between nodes) slow down local steps too, which is reported separately. Let ssgd come last, as
Horovod's thread cannot be stopped. --budget is for the whole measurement: warm-up and turns are shortened to fit into
it, down to three turns of one exchange.

script is DPSGD by `DecentralizedOptimizer`, and script-rescaled the same with rescale_updates=True. dpsgd-gloo and
ssgd-gloo are what learners do that torchrun has started: they exchange weights by torch.distributed, or average
gradients by PyTorch's DistributedDataParallel. ddp is the latter without this library. decent-dp is another library
(pip install decent-dp).

--topology applies to dpsgd and adpsgd, --compression, --local-steps and --mixing-delay to dpsgd. With local steps let a
turn (--num-batches-per-iter) be a multiple of them. Progress is printed on standard error.
"""

from __future__ import annotations

import argparse
import importlib.util
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))

import numpy as np
import psutil
from torch import distributed

from benchmarks.timing import measure, models, shared_options
from benchmarks.timing.models import Workload
from benchmarks.timing.output import Output, duration
from benchmarks.timing.steps import AlgorithmSteps, DDPSteps, PeerSteps, ScriptSteps, Steps
from horovod_dpsgd.integrations import process_group
from horovod_dpsgd.job import hardware
from horovod_dpsgd.job.connecting import connect, describe
from horovod_dpsgd.job.groups import torch_distributed
from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.mixing import Mixing
from horovod_dpsgd.terminal.command_line import count, count_from_zero

COMPARED = ("dpsgd", "adpsgd", "ssgd")  # ssgd last, as Horovod's thread stays
SCRIPT, RESCALED = "script", "script-rescaled"  # DPSGD by DecentralizedOptimizer
WITHOUT_MPI = {"dpsgd-gloo": "dpsgd", "ssgd-gloo": "ssgd"}
PEER = "decent-dp"
OTHERS = {"ddp": DDPSteps, PEER: PeerSteps}  # without this library
ALGOS = (*COMPARED, SCRIPT, RESCALED, *WITHOUT_MPI, *OTHERS)
NEEDED = {"ssgd": ("horovod", "Horovod"), PEER: ("decent_dp", PEER)}  # module, and name of what it is part of
HEADER = ("algorithm", "step", "x local beside it", "quartiles", "x local alone", "local beside / alone", "exposed")
DPSGD = ("dpsgd", "dpsgd-gloo", SCRIPT, RESCALED)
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
    step = Steps(workload) if args.algo == "local" else _steps_by(args.algo, args, workload, learners)
    steps = args.num_warmup_batches + args.num_iters * args.num_batches_per_iter
    output.progress(f"measuring {steps} steps of {args.model} by {args.algo}, {args.num_warmup_batches} not timed")
    output.say("Running warmup...")
    for number in range(args.num_warmup_batches):
        start = time.perf_counter()
        step()
        if number == 0:
            took = time.perf_counter() - start
            output.progress(f"the first step took {duration(took)}: about {duration(steps * took)} to go")
    output.say("Running benchmark...")
    speeds = []
    for number in range(args.num_iters):
        start = time.perf_counter()
        for _ in range(args.num_batches_per_iter):
            step()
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
    if (missing := _memory_missing(args.model, learners)) is not None:
        output.skip(f"{args.model}, {learners.size} learners", missing)
        return
    output.progress(f"measuring steps of {args.model}: local ones beside those by {', '.join(args.algos)}")
    for algo in filter(_lacking, args.algos):
        output.skip(algo, str(_lacking(algo)))
    algos = [algo for algo in args.algos if not _lacking(algo)]
    local = Steps(workload)
    # Local steps are timed first. Then each algorithm has three shares: its steps, local ones beside and after them.
    shares = 1 + 3 * len(algos)
    share = args.budget / shares
    one, two = (measure.Stopwatch(learners, args.num_iters, contenders * share) for contenders in (1, 2))
    took = max(learners.gather(one.once(local, calls=1, lead=1)))
    warm_up, calls = fitting(int(share / took), args.num_warmup_batches, args.num_batches_per_iter, args.local_steps)
    least, most = (shares * (warm_up + turns * calls) * took for turns in (measure.LEAST_TURNS, args.num_iters))
    left = duration(min(most, max(least, args.budget)))
    output.progress(f"a step took {duration(took)}: turns of {calls} steps, about {left} to go")
    alone = [one.compare({"local": local}, calls, warm_up)["local"]]  # before an algorithm, and after it
    rows = []
    for algo in algos:
        steps = _steps_by(algo, args, workload, learners)
        # Messages travel from one step to the next
        lead = int(learners.nodes > 1 or algo in WITHOUT_MPI or not learners.group.uses_mpi)
        times = two.compare({"local": local, algo: steps}, calls, warm_up, lead)
        output.progress(f"{algo}: its steps, in turns with local ones, are done")
        exposed = learners.mean_of(float(np.median(steps.exposed))) if steps.exposed else None
        steps.close()
        if "ssgd" not in algos[: algos.index(algo) + 1]:  # Horovod's thread stays
            alone = [alone[-1], one.compare({"local": local}, calls, warm_up=1)["local"]]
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


def fitting(steps: int, warm_up: int, calls: int, local_steps: int) -> tuple[int, int]:
    """Return the steps of the warm-up and of a turn, shortened if the warm-up and three turns exceed `steps`."""
    if warm_up + measure.LEAST_TURNS * calls <= steps:
        return warm_up, calls
    each = max(1, steps // (1 + measure.LEAST_TURNS) // local_steps) * local_steps  # all turns exchange equally often
    return min(warm_up, each), min(calls, each)


def _steps_by(algo: str, args: argparse.Namespace, workload: Workload, learners: Learners) -> Steps:
    mixing = Mixing(args.compression, args.local_steps, mixing_delay=args.mixing_delay) if algo in DPSGD else Mixing()
    if algo in (SCRIPT, RESCALED):
        return ScriptSteps(workload, args.topology, mixing, rescale_updates=algo == RESCALED)
    if algo in (*OTHERS, *WITHOUT_MPI) and not distributed.is_initialized():
        if learners.size == 1:
            distributed.init_process_group("gloo", store=distributed.HashStore(), rank=0, world_size=1)
        elif learners.group.uses_mpi:
            process_group.imitate_torchrun()  # says where they meet, and makes the group
        else:
            distributed.init_process_group("gloo")
    if algo in OTHERS:
        return OTHERS[algo](workload)
    if algo in WITHOUT_MPI and learners.group.uses_mpi:
        learners = describe(torch_distributed.everyone())
    return AlgorithmSteps(workload, WITHOUT_MPI.get(algo, algo), learners, args.topology, mixing)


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
        help="one of torchvision's, gpt-small or mlp (default: %(default)s)",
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
    if args.compression != "none" and not set(DPSGD) & set(algos):
        parser.error(f"--compression {args.compression} applies to dpsgd only, not to {', '.join(algos)}")
    if args.mixing_delay >= args.local_steps:
        parser.error(f"--mixing-delay {args.mixing_delay} must be below --local-steps, which is {args.local_steps}")
    if len(algos) == 1 and (lacking := _lacking(algos[0])) is not None:
        parser.error(f"{algos[0]}: {lacking}")
    return args


if __name__ == "__main__":
    main()
