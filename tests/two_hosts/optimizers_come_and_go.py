"""Creates, uses and closes optimizers of every kind. Later rounds must take no more threads, files or memory.

usage: optimizers_come_and_go.py FOLDER ROUNDS
"""

import ctypes
import gc
import os
import re
import sys
from pathlib import Path

import torch

import horovod_dpsgd as dpsgd

SMALL, LARGE = 1000, 1_500_000  # weights that travel as one packet, and those that are put in place
KINDS = [
    (SMALL, {"ranks_per_learner": 1}),
    (LARGE, {"topology": "matching"}),
    (LARGE, {"topology": "auto"}),
    (SMALL, {"asynchronous": True}),
]
ctypes.CDLL(None).mallopt(-3, 2**17)  # M_MMAP_THRESHOLD: malloc returns large blocks at once, and does not keep some
job = dpsgd.init()


def train(numel, options, folder):
    """Every learner's gradient is its rank, so the mean of the weights has a closed form."""
    model = torch.nn.ParameterList([torch.zeros(numel)])
    optimizer = dpsgd.DecentralizedOptimizer(torch.optim.SGD(model.parameters(), lr=1), model, **options)
    with optimizer.checkpointing(folder, 10**6):  # asynchronous learners then share a counter
        for _ in range(4):
            optimizer.zero_grad()
            (job.rank * model[0].sum()).backward()
            optimizer.step()
    rounding = 0.05 if options.get("topology") == "auto" else 1e-5  # its mean is compressed too
    with optimizer.averaged():
        torch.testing.assert_close(model[0], torch.full((numel,), -4 * (job.size - 1) / 2), rtol=rounding, atol=0)
    optimizer.close()


def resources():
    gc.collect()
    megabytes = int(re.findall(r"VmRSS:\s*(\d+)", Path("/proc/self/status").read_text())[0]) / 1024
    return len(os.listdir("/proc/self/task")), len(os.listdir("/proc/self/fd")), megabytes


used = []
for number in range(int(sys.argv[2])):
    for index, (numel, options) in enumerate(KINDS):
        train(numel, options, Path(sys.argv[1], f"{number}-{index}"))
    used.append(resources())
(threads, files, megabytes), last = used[1], used[-1]
assert last[0] <= threads and last[1] <= files and last[2] < megabytes + 4 * LARGE / 2**20, used
print(f"learner {job.rank} has not grown")
