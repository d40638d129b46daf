"""Count what `DecentralizedOptimizer(optimizer, model)` adds to a step of DDP with fused AdamW, on two hosts.

    PYTHONPATH=tests python -m simulated_gpu python -m benchmarks.measurements.step_counts gpt2 --gpus 8

It prints a line of JSON for each model and size of host, with these costs of a step for each part of the library:

    launches   of kernels and copies
    passes     the bytes that these read and write, in multiples of the trained weights
    waits      of the host for the step's backward pass, by a blocking call or by polling
    ms         of CPU time on the step's thread. `ddp_ms` is that of plain DDP, without the optimizer

`memory` is what the library adds to a GPU's peak, in multiples of the trained weights.
The models' own passes cost nothing here, and the network's transfers are not counted.
"""

import gc
import json
import multiprocessing
import os
import socket
import warnings
from collections import Counter
from collections.abc import Mapping
from contextlib import nullcontext

import torch
from torch import distributed, nn
from torch.nn.parallel import DistributedDataParallel
from torch.optim import adam

from benchmarks.measurements.step_counts import models, stand_ins
from benchmarks.measurements.step_counts.meter import CountingBytes, Meter
from horovod_dpsgd import DecentralizedOptimizer
from horovod_dpsgd.algorithms.dpsgd import DPSGD
from horovod_dpsgd.algorithms.learner.learner_gradients import LearnerGradients
from horovod_dpsgd.algorithms.learner.multi_rank import Replicated
from horovod_dpsgd.algorithms.rescaling.damping import Damping
from horovod_dpsgd.gossip import Exchange
from horovod_dpsgd.job.whereabouts import Whereabouts
from horovod_dpsgd.pytorch import process_groups
from horovod_dpsgd.script.step.participant import Participant
from horovod_dpsgd.terminal.command_line import OneLineParser

PROGRAM = "python -m benchmarks.measurements.step_counts"
HOSTS = 2
WARM_UP = 20  # steps, after which the checks of the start have ended
STEPS = 10  # a whole period of the rescaler's readings and of the damping's renewals
OWN_PARTS = ("codec", "damping", "rescaling", "gathering", "checks")
UNMOVED_BYTES = "1e4"  # the simulator only counts larger copies and messages, so that a large model takes no memory

Costs = dict[str, dict[str, float]]


def watched_meter() -> Meter:
    meter = Meter()
    meter.watch("AdamW", torch.optim.Adam, "_init_group")
    meter.watch("AdamW", adam, "adam")
    meter.watch("codec", Exchange, "publish", "mix")
    meter.watch("damping", Damping, "apply")
    meter.watch("rescaling", DPSGD, "_update", "compare_gradients")
    meter.watch("gathering", Replicated, "read", "write_back")
    meter.watch("checks", DecentralizedOptimizer, "step")
    meter.watch("checks", Participant, "_before_training_pass")
    meter.watch("checks", LearnerGradients, "_end_backward", "_are_all_in_forward")
    meter.watch("network", process_groups, "swap", "all_gather")  # the simulator's NCCL is slow
    return meter


def trained_bytes(model: nn.Module) -> int:
    return sum(p.nbytes for p in model.parameters() if p.requires_grad)


def costs_of_step(meter: Meter, model: nn.Module, optimizer: torch.optim.Optimizer) -> Costs:
    def take_steps(count: int, counts_bytes: bool = False) -> Mapping[str, Counter[str]]:
        meter.costs.clear()
        with CountingBytes(meter) if counts_bytes else nullcontext():
            for _ in range(count):
                with meter.part("DDP"):
                    model().backward()
                    optimizer.step()
                    optimizer.zero_grad()
        return meter.costs.copy()

    take_steps(WARM_UP)
    gc.collect()
    torch.cuda.reset_peak_memory_stats()
    moved = take_steps(STEPS, counts_bytes=True)
    counted = take_steps(STEPS)
    nbytes = trained_bytes(model)
    costs = {}
    for part in ("DDP", "waiting", *OWN_PARTS):
        costs[part] = {
            "launches": counted[part]["launches"] / STEPS,
            "passes": moved[part]["bytes"] / STEPS / nbytes,
            "waits": counted[part]["waits"] / STEPS,
            "ms": counted[part]["nanoseconds"] / STEPS / 1e6,
        }
    return costs


def summary(plain: Costs, ours: Costs) -> dict[str, object]:
    added = {key: sum(ours[part][key] for part in OWN_PARTS) for key in ours["DDP"]}
    added["waits"] += ours["waiting"]["waits"]  # whereas the time of waiting for other ranks is no cost of ours
    parts = {part: ours[part] for part in OWN_PARTS} | {"added": added}
    rounded = {part: {key: round(value, 1) for key, value in costs.items()} for part, costs in parts.items()}
    return rounded | {"ddp_ms": round(plain["DDP"]["ms"], 1)}


def run_rank(rank: int, ranks_per_host: int, port: int, model: nn.Module, name: str, gpus: int) -> None:
    place = {"RANK": rank, "LOCAL_RANK": rank, "GROUP_RANK": rank // ranks_per_host}
    job = {"WORLD_SIZE": HOSTS * ranks_per_host, "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": port}
    os.environ |= {key: str(value) for key, value in (place | job).items()}
    torch.cuda.set_device(rank)
    distributed.init_process_group("nccl")
    stand_ins.play_a_host_of(gpus)
    meter = watched_meter()
    meter.watch("waiting", Whereabouts, "wait_for")
    trained = models.on_gpu(model)
    wrapped = DistributedDataParallel(model, init_sync=False)
    plain = costs_of_step(meter, wrapped, torch.optim.AdamW(trained, fused=True))
    plain_peak = torch.cuda.max_memory_allocated()
    optimizer = DecentralizedOptimizer(torch.optim.AdamW(trained, fused=True), wrapped)
    ours = costs_of_step(meter, wrapped, optimizer)
    memory = round((torch.cuda.max_memory_allocated() - plain_peak) / trained_bytes(model), 2)
    if rank == 0:
        print(json.dumps({"model": name, "gpus": gpus, "memory": memory} | summary(plain, ours)), flush=True)
    distributed.barrier()
    os._exit(0)  # `close` would compute the mean of a large model on the CPU


def run_job(model: nn.Module, name: str, gpus: int) -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        port = server.getsockname()[1]
    ranks_per_host = min(gpus, 2)
    fork = multiprocessing.get_context("fork")  # so that the libraries are loaded once
    arguments = ranks_per_host, port, model, name, gpus
    ranks = [fork.Process(target=run_rank, args=(rank, *arguments)) for rank in range(HOSTS * ranks_per_host)]
    for process in ranks:
        process.start()
    for process in ranks:
        process.join()
    if any(process.exitcode for process in ranks):
        raise SystemExit(f"a rank of {name} on hosts of {gpus} has failed")


def main() -> None:
    parser = OneLineParser(prog=PROGRAM, description=__doc__)
    parser.add_argument("models", nargs="*", choices=models.MODELS, help="default: all")
    parser.add_argument("--gpus", type=int, nargs="+", default=[1, 8], help="of each host")
    args = parser.parse_args()
    os.environ |= {"SIMULATED_LARGEST_COPY": UNMOVED_BYTES, "SIMULATED_LARGEST_MESSAGE": UNMOVED_BYTES}
    os.environ["DPSGD_QUIET"] = "1"
    warnings.filterwarnings("ignore", "(?s).*Overriding a previously registered kernel")
    torch.autograd.set_multithreading_enabled(False)  # so that the backward pass counts as the step's thread
    stand_ins.assume_ordinary_values()
    stand_ins.count_products_as_one_launch()
    for name in args.models or models.MODELS:
        with torch.device("meta"):
            model = models.MODELS[name]()
        for gpus in args.gpus:
            run_job(model, name, gpus)


if __name__ == "__main__":
    main()
