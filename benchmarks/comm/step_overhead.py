"""Measure how much an algorithm's communication adds to a training step, on synthetic data.

    mpirun -np 2 python benchmarks/comm/step_overhead.py --model resnet18 --algo dpsgd
    torchrun --standalone --nproc-per-node 2 benchmarks/comm/step_overhead.py --compare --algos floor,script,ddp
    python -m benchmarks.measurements.two_hosts --rate 1gbit \\
        mpirun -np 2 -H host1:1,host2:1 python benchmarks/comm/step_overhead.py --model resnet18 --compare

Without --compare, options and output are those of Horovod's pytorch_synthetic_benchmark, plus --algo.

With --compare, the algorithms and local steps, which do not communicate, alternate in short rounds. "x local" is the
median ratio within a round, so changes in the machine's speed affect all equally. An algorithm with a background thread
(Horovod, or any between hosts) would slow down the other rows. It is measured separately, and compared with local steps
before and after it. Rounds are shortened to fit into --budget, down to one exchange.

    floor                    no communication: one copy of the weights and one average, in private memory
    dpsgd, adpsgd, ssgd      as in this project's training loop; under mpirun ssgd is Horovod
    script, script-rescaled  DecentralizedOptimizer, without and with rescale_updates
    dpsgd-gloo, ssgd-gloo    what dpsgd and ssgd do under torchrun, whichever the launcher
    ddp, decent-dp           DistributedDataParallel, and another library (pip install decent-dp)

--topology applies to DPSGD and AD-PSGD; --compression, --local-steps and --mixing-delay to DPSGD. Let a round
(--num-batches-per-iter) be a multiple of --local-steps.
"""

import argparse
import importlib.util
import sys
import time
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))

import numpy as np
from torch import distributed

from benchmarks.comm.report import over_local
from benchmarks.measurements.harness import measure, models, shared_options
from benchmarks.measurements.harness.models import Workload
from benchmarks.measurements.harness.output import Output, duration
from benchmarks.measurements.harness.steps import AlgorithmSteps, DDPSteps, FloorSteps, PeerSteps, ScriptSteps, Steps
from horovod_dpsgd.integrations import process_group
from horovod_dpsgd.job import hardware
from horovod_dpsgd.job.connecting import connect, describe
from horovod_dpsgd.job.groups import torch_distributed
from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.mixing import Mixing
from horovod_dpsgd.terminal.command_line import count, count_from_zero

COMPARED = ("floor", "dpsgd", "adpsgd", "ssgd")
# DPSGD with DecentralizedOptimizer
SCRIPT = "script"
RESCALED = "script-rescaled"
WITHOUT_MPI = {"dpsgd-gloo": "dpsgd", "ssgd-gloo": "ssgd"}
PEER = "decent-dp"
OTHERS = {"ddp": DDPSteps, PEER: PeerSteps}  # without this library
ALGOS = (*COMPARED, SCRIPT, RESCALED, *WITHOUT_MPI, *OTHERS)
REQUIRED_PACKAGES = {"ssgd": ("horovod", "Horovod"), PEER: ("decent_dp", PEER)}  # the module, and its name in messages
DPSGD = ("dpsgd", "dpsgd-gloo", SCRIPT, RESCALED)
COPIES = 5  # of the weights for each row: weights, gradients, momentum, and two published


def main() -> None:
    args = _arguments()
    learners = connect()
    threads = hardware.use_threads(learners)
    output = Output(args, "step_overhead", learners)
    workload = models.make(args.model, args.batch_size, args.image_size, seed=learners.rank)
    output.say(f"Model: {args.model}\nBatch size: {args.batch_size}\nNumber of CPUs: {learners.size}")
    output.say(f"Threads per learner: {threads}")
    (_compare if args.compare else _synthetic_benchmark)(args, workload, learners, output)


def _synthetic_benchmark(args: argparse.Namespace, workload: Workload, learners: Learners, output: Output) -> None:
    step = _make_steps(args.algo, args, workload, learners)
    steps = args.num_warmup_batches + args.num_iters * args.num_batches_per_iter
    output.progress(f"measuring {steps} steps of {args.model} by {args.algo}, {args.num_warmup_batches} not timed")
    output.say("Running warmup...")
    start = time.perf_counter()
    for number in range(args.num_warmup_batches):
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
    mean = float(np.mean(speeds))
    spread = 1.96 * float(np.std(speeds))
    output.say(f"{workload.unit.capitalize()}/sec per CPU: {mean:.1f} +-{spread:.1f}")
    size = learners.size
    output.say(f"Total {workload.unit}/sec on {size} CPU(s): {size * mean:.1f} +-{size * spread:.1f}")
    by = {"algo": args.algo, **_exchange_of(args.algo, args)}
    output.row(model=args.model, **by, learners=learners.size, batch=workload.samples, speeds=speeds)
    step.close()


def _compare(args: argparse.Namespace, workload: Workload, learners: Learners, output: Output) -> None:
    for algo in filter(_why_missing, args.algos):
        output.skip(algo, str(_why_missing(algo)))
    algos = sorted((algo for algo in args.algos if not _why_missing(algo)), key="ssgd".__eq__)  # last: its thread stays
    threaded = [algo for algo in algos if measure.has_thread(algo, learners.nodes)]
    together = [algo for algo in algos if algo not in threaded]
    needed = COPIES * (1 + max(1, len(together))) * models.parameter_bytes(args.model)
    if not measure.fits_in_memory(learners, needed):
        output.skip(f"{args.model}, {learners.size} learners", f"each needs {needed / 2**30:.0f} GiB for the weights")
        return
    local = Steps(workload)
    # One share for each algorithm and one for the local steps. A threaded algorithm needs four: its own, and those of
    # the local steps during, before and after it.
    share = args.budget / (1 + len(together) + 4 * len(threaded))
    took = max(learners.gather(measure.Stopwatch(learners).once(local, calls=1, lead=1)))
    max_steps = int(share / took)
    warm_up, calls = fit_to_budget(max_steps, args.num_warmup_batches, args.num_batches_per_iter, args.local_steps)
    output.progress(f"a step of {args.model} took {duration(took)}: rounds of {calls} steps")

    def in_rounds(steps: dict[str, Steps]) -> dict[str, measure.Times]:
        stopwatch = measure.Stopwatch(learners, args.num_iters, share * (1 + len(steps)))
        return stopwatch.compare({"local": local, **steps}, calls, warm_up, lead=1)

    rows = []
    for group in filter(None, [together, *([algo] for algo in threaded)]):
        output.progress(f"measuring {', '.join(group)}")
        alone = [] if group is together else [in_rounds({})]
        steps = {algo: _make_steps(algo, args, workload, learners) for algo in group}
        times = in_rounds(steps)
        for each in steps.values():
            each.close()
        if alone and group != ["ssgd"]:
            alone.append(in_rounds({}))
        beside = times["local"]
        local_alone = float(np.median(np.concatenate([rounds["local"].slowest for rounds in alone or [times]])))
        for algo, each in steps.items():
            by = _exchange_of(algo, args)
            exposed = learners.mean_of(np.median(each.exposed)) if each.exposed else None
            row = dict(
                algo=algo,
                **by,
                model=args.model,
                batch=workload.samples,
                image_size=args.image_size,
                learners=learners.size,
                nodes=learners.nodes,
                **times[algo].row(beside),
                exposed=exposed,
                local_alone=local_alone,
                ratio_to_alone=times[algo].median / local_alone,
                local_beside=beside.median,
                background_cost=beside.median / local_alone,
            )
            output.row(**row)
            name = shared_options.exchange_name(algo, **by) if by else algo
            rows.append([name, duration(row["seconds"]), over_local(row), duration(exposed) if exposed else "-"])
    output.table(("algorithm", "step", "x local (quartiles)", "exposed"), rows)


def _why_missing(algo: str) -> str | None:
    """Return why an algorithm cannot be measured here, or None."""
    module, name = REQUIRED_PACKAGES.get(algo, ("torch", ""))
    return None if importlib.util.find_spec(module) else f"{name} is not installed"


def fit_to_budget(steps: int, warm_up: int, calls: int, local_steps: int) -> tuple[int, int]:
    """Return the steps of the warm-up and of a round, shortened if the warm-up and three rounds exceed `steps`."""
    if warm_up + measure.MIN_ROUNDS * calls <= steps:
        return warm_up, calls
    each = max(1, steps // (1 + measure.MIN_ROUNDS) // local_steps) * local_steps  # all rounds exchange equally often
    return min(warm_up, each), min(calls, each)


def _make_steps(algo: str, args: argparse.Namespace, workload: Workload, learners: Learners) -> Steps:
    mixing = Mixing(args.compression, args.local_steps, mixing_delay=args.mixing_delay) if algo in DPSGD else Mixing()
    if algo in ("local", "floor"):
        return FloorSteps(workload) if algo == "floor" else Steps(workload)
    if algo in (SCRIPT, RESCALED):
        return ScriptSteps(workload, args.topology, mixing, rescale_updates=algo == RESCALED)
    if algo in (*OTHERS, *WITHOUT_MPI) and not distributed.is_initialized():
        if learners.size == 1:
            distributed.init_process_group("gloo", store=distributed.HashStore(), rank=0, world_size=1)
        elif learners.group.uses_mpi:
            process_group.imitate_torchrun()  # sets the rendezvous address, and creates the process group
        else:
            distributed.init_process_group("gloo")
    if algo in OTHERS:
        return OTHERS[algo](workload)
    if algo in WITHOUT_MPI and learners.group.uses_mpi:
        learners = describe(torch_distributed.everyone())
    return AlgorithmSteps(workload, WITHOUT_MPI.get(algo, algo), learners, args.topology, mixing)


def _exchange_of(algo: str, args: argparse.Namespace) -> dict[str, Any]:
    """Return the options of an algorithm's gossip exchange, or nothing if it has none."""
    if algo not in (*DPSGD, "adpsgd"):
        return {}
    return {"topology": args.topology, "compression": "none" if algo == "adpsgd" else args.compression}


def _arguments() -> argparse.Namespace:
    parser = shared_options.parser(__doc__, rounds=None)
    default = " (default: %(default)s)"
    add = parser.add_argument
    add("--model", type=shared_options.model, default="resnet50", help=models.CHOICES + default)
    add("--batch-size", type=count, default=32, help="batch size per learner" + default)
    add("--image-size", type=count, default=224, help="height and width in pixels" + default)
    add("--num-warmup-batches", type=count_from_zero, default=10, help="untimed steps at the start" + default)
    add("--num-batches-per-iter", type=count, default=10, help="steps per round" + default)
    add("--num-iters", type=count, default=10, help="number of rounds" + default)
    add("--algo", choices=["local", *ALGOS], default="ssgd", help="the algorithm, without --compare" + default)
    add("--compare", action="store_true", help="compare algorithms with local steps, alternately")
    add("--algos", type=shared_options.names(ALGOS), default=",".join(COMPARED), help="for --compare" + default)
    shared_options.add_exchange(parser, "dpsgd and adpsgd")
    parser.add_argument("--local-steps", type=count, default=1, help="dpsgd: steps per exchange")
    parser.add_argument("--mixing-delay", type=count_from_zero, default=0, help="dpsgd: steps before averaging")
    args = parser.parse_args()
    shared_options.check_exchange(parser, args)
    algos = args.algos if args.compare else [args.algo]
    if args.compression != "none" and not set(DPSGD) & set(algos):
        parser.error(f"--compression {args.compression} applies to dpsgd only, not to {', '.join(algos)}")
    if args.mixing_delay >= args.local_steps:
        parser.error(f"--mixing-delay {args.mixing_delay} must be below --local-steps, which is {args.local_steps}")
    if len(algos) == 1 and (lacking := _why_missing(algos[0])) is not None:
        parser.error(f"{algos[0]}: {lacking}")
    return args


if __name__ == "__main__":
    main()
