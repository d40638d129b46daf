"""What a step of an elastic job costs the host, for the shapes of GPT-2 on the simulated GPUs.

    PYTHONPATH=tests python tests/platforms/programs/gpu/elastic_costs.py [--size large] [--repeats 3] [MODE ...]

It prints a table, with the median over the repeats of the costlier learner. Kernels and large copies cost nothing on
the simulator, so CPU times are lower bounds of what a GPU's host pays. The forward pass only sleeps.
"""

import argparse
import json
import os
import statistics
import subprocess
import sys
import time
from pathlib import Path

SIZES = {"tiny": (32, 12), "small": (768, 12), "large": (1792, 30)}  # width and layers: 2, 124 and 1,250 million
CODED, ASYNCHRONOUS = {"compression": 64}, {"compression": 64, "asynchronous": True}
AUTO = {"compression": "auto", "asynchronous": True}
# Ranks per learner, whether they shard the model, options of the optimizer, and the rate of the link if it is limited
MODES = {
    "64": (1, False, CODED, None),
    "64, asynchronous": (1, False, ASYNCHRONOUS, None),
    "auto, fast link": (1, False, AUTO, None),
    "auto, 1 Gbit/s": (1, False, AUTO, "1gbit"),
    "64, two ranks": (2, False, CODED, None),
    "64, two ranks, asynchronous": (2, False, ASYNCHRONOUS, None),
    "64, FSDP2": (2, True, CODED, None),
    "64, FSDP2, asynchronous": (2, True, ASYNCHRONOUS, None),
}
# The heading of each column, and how the ranks of a learner add up
COLUMNS = {
    "cpu": ("CPU seconds per billion weights", sum),
    "thread": ("in the training thread", max),
    "to_host": ("models to the host", sum),
    "waits": ("waits of the host", max),
    "seconds": ("seconds", max),
    "host_memory": ("host memory, in models", sum),
    "gpu_memory": ("GPU memory, in models", max),
}


def measure(mode, size, seconds, steps):
    """Runs a job of two learners. Returns the costs of each."""
    import simulated_gpu

    ranks, _, _, rate = MODES[mode]
    command = [sys.executable, "-m", "simulated_gpu", sys.executable, "-m", "horovod_dpsgd.elastic", "--learners", "2"]
    command += ["--ranks-per-learner", str(ranks), "--max-restarts", "0", "--silence", "60", __file__, mode]
    command += ["--size", size, "--seconds", str(seconds), "--steps", str(steps)]
    if rate:  # in a network of its own, whose loopback device carries both directions at this rate together
        shaped = f'ip link set lo up; tc qdisc add dev lo root tbf rate {rate} burst 256kb latency 100ms; exec "$@"'
        command = ["unshare", "-rn", "sh", "-ec", shaped, "sh", *command]
    paths = {"PYTHONPATH": simulated_gpu.environment()["PYTHONPATH"]}
    return by_learner(subprocess.run(command, stdout=subprocess.PIPE, check=True, env=os.environ | paths).stdout)


def by_learner(printed):
    rows = [json.loads(line) for line in printed.splitlines()]
    learners = [[row for row in rows if row["place"] == place] for place in range(2)]
    return [{key: add(row[key] for row in ranks) for key, (_, add) in COLUMNS.items()} for ranks in learners]


def memory(name):
    return 1024 * int(dict(line.split(":") for line in Path("/proc/self/status").read_text().splitlines())[name][:-2])


def make_model(size, is_sharded):
    import torch

    (width, layers), model = SIZES[size], torch.nn.Module()
    matrices = [(width, 3 * width), (width, width), (width, 4 * width), (4 * width, width)]
    layer = [*matrices, *((columns,) for _, columns in matrices), *[(width,)] * 4]
    for number, shape in enumerate([(50257, width), (1024, width), *layer * layers]):
        model.register_parameter(f"p{number}", torch.nn.Parameter(torch.empty(shape, device="cuda")))
    if is_sharded:
        from torch.distributed.fsdp import fully_shard

        torch.distributed.init_process_group("nccl")
        fully_shard(model)
    for p in model.parameters():
        p.grad = torch.empty_like(p)
    return model


def train(mode, size, seconds, steps):
    """Prints this rank's costs."""
    import torch
    from simulated_gpu import count

    import horovod_dpsgd as dpsgd

    def counters():
        return time.process_time(), time.thread_time(), count("bytes_to_host"), count("waits"), time.monotonic()

    # cuFFT does not run on the stand-in. A copy has the same result's memory, and one launch
    torch.fft.fft = torch.fft.ifft = lambda rows, **_: rows.clone()
    torch.cuda.set_device(dpsgd.local_rank())
    ranks, is_sharded, options, _ = MODES[mode]
    model = make_model(size, is_sharded)
    model.forward = lambda: time.sleep(seconds)
    weights = sum(p.numel() for p in model.parameters())
    plain = torch.optim.AdamW(model.parameters())  # whose weights are extrapolated, unlike those of SGD
    plain.step = lambda: None  # the update is no cost of the library
    host_memory, gpu_memory, marks = memory("VmRSS"), torch.cuda.memory_allocated(), []
    optimizer = dpsgd.DecentralizedOptimizer(plain, model, rescale_updates=False, **options)
    optimizer.participant.checks.partners._weights_checked = True  # as after an update, which makes weights differ
    while (step := optimizer.steps_taken) < 2 * steps:
        if step >= steps:  # "auto" has found its size, and the first state has been handed over
            if not marks:
                Path("/proc/self/clear_refs").write_text("5")  # resets the peak
                torch.cuda.reset_peak_memory_stats()
            marks.append(counters())
        model.forward() if is_sharded else model()  # FSDP2's own collectives are no cost of the library either
        optimizer.step()
    cpu, thread, to_host, waits, wall = ((b - a) / len(marks) for a, b in zip(marks[0], counters(), strict=True))
    costs = {"cpu": cpu / weights * 1e9, "thread": thread / weights * 1e9, "waits": waits, "seconds": wall}
    in_models = {
        "to_host": to_host,
        "host_memory": memory("VmHWM") - host_memory,
        "gpu_memory": torch.cuda.max_memory_allocated() - gpu_memory,
    }
    costs |= {key: nbytes / (4 * weights) for key, nbytes in in_models.items()}
    print(json.dumps(costs | {"place": dpsgd.rank() // ranks}) + "\n", end="", flush=True)
    optimizer.close()
    if is_sharded:
        torch.distributed.destroy_process_group()


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("modes", nargs="*", metavar="MODE", help=f"default: all of {list(MODES)}")
    parser.add_argument("--size", choices=SIZES, default="small")
    parser.add_argument("--seconds", type=float, default=0.5, help="of the forward pass")
    parser.add_argument("--steps", type=int, default=12, help="that are measured, after as many others")
    parser.add_argument("--repeats", type=int, default=1)
    args = parser.parse_args()
    if "DPSGD_MEET" in os.environ:
        return train(*args.modes, args.size, args.seconds, args.steps)
    print("| `compression` |", " | ".join(heading for heading, _ in COLUMNS.values()), "|")
    print("|---" * (len(COLUMNS) + 1) + "|")
    for mode in args.modes or MODES:
        runs = [measure(mode, args.size, args.seconds, args.steps) for _ in range(args.repeats)]
        medians = (statistics.median(max(learner[key] for learner in run) for run in runs) for key in COLUMNS)
        print(f"| {mode} |", " | ".join(f"{median:.2f}" for median in medians), "|", flush=True)


if __name__ == "__main__":
    main()
