"""Prints the peak host memory of each operation of an elastic job, in models beyond what its steps hold.

    horovod-dpsgd elastic --learners 2 --silence 60 tests/elastic/programs/elastic_memory.py NEW_FOLDER [slow]

The model has 124 million weights on the CPU, AdamW and compression=64. With "slow" every probe of a link fails.
"""

import os
import re
import signal
import sys
from contextlib import contextmanager
from pathlib import Path

import torch

import horovod_dpsgd as dpsgd
from horovod_dpsgd.system.processes import release_free_memory

folder, place, SIZES = Path(sys.argv[1]), dpsgd.rank(), [38_600_000, *[1_780_000] * 48]
if "slow" in sys.argv:
    dpsgd.init().membership.probes.would_arrive = lambda *_: False


def models(key):
    return int(re.search(rf"{key}:\s+(\d+)", Path("/proc/self/status").read_text())[1]) * 1024 / (4 * sum(SIZES))


@contextmanager
def measured(what):
    release_free_memory()
    Path("/proc/self/clear_refs").write_text("5")
    yield
    print(f"{what}, learner {place}: {models('VmHWM') - held:.2f}\n", end="", flush=True)


def train_until(is_done):
    while not is_done():
        optimizer.step()


torch.manual_seed(0)
model, is_new = torch.nn.ParameterList(map(torch.randn, SIZES)), (folder / "left").exists()
adam = torch.optim.AdamW(model.parameters(), 1e-4, fused=True)
torch.manual_seed(1 + place)
for p in model.parameters():
    p.grad = torch.randn_like(p)
held = models("VmRSS") + 2  # Adam's moments
with measured("join" if is_new else "start"):
    optimizer = dpsgd.DecentralizedOptimizer(adam, model, compression=64, rescale_updates=False)
    first = optimizer.steps_taken
    train_until(lambda: optimizer.steps_taken > first + 2)
if is_new:
    (folder / "joined").touch()
    sys.exit(2)
with measured("evaluation"), optimizer.averaged():
    pass
signal.signal(signal.SIGTERM, lambda *_: (folder / "left").touch())
with optimizer.checkpointing(folder, every=10**6), measured("signal"):
    if place == 1:
        os.kill(os.getpid(), signal.SIGTERM)
    train_until(lambda: dpsgd.init().mean_of((folder / "left").exists()))
with measured("checkpoint"), optimizer.checkpointing(folder / "next", every=10**6):
    optimizer.step()
if place == 1:
    os.kill(os.getpid(), signal.SIGKILL)
with measured("handover"):
    train_until((folder / "joined").exists)
sys.exit(2)
