"""Runs examples/gpt.py in a job of two places. Learner 0 is slow, and learner 1 dies once, after the first interval.

Each process notes its steps in the current folder, in PLACE-PID.jsonl.
"""

import json
import os
import runpy
import signal
import time
from functools import partial
from pathlib import Path

import torch

import horovod_dpsgd as dpsgd

place, network, died = dpsgd.rank(), dpsgd.init().membership.network, Path("died")
plain_intervals = dpsgd.DecentralizedOptimizer.intervals


def disturbed(optimizer, interval):
    for step, numbered in interval:
        numbers, batches = zip(*numbered, strict=True)
        if place == 1 and step > 11 and not died.exists():
            died.touch()
            os.kill(os.getpid(), signal.SIGKILL)
        while place == 0 and step > 13 and not died.exists():
            time.sleep(0.02)
        while place == 0 and not (network.training() or any(peer.inbox for peer in list(network.peers.values()))):
            time.sleep(0.02)  # until the replacement asks for a state
        time.sleep(0.2 * (place == 0))
        states = [len(member.state) for member in optimizer.optimizers]
        yield step, batches
        with Path(f"{place}-{os.getpid()}.jsonl").open("a") as notes:
            print(json.dumps({"step": step, "batch": numbers[0] // len(numbers), "states": states}), file=notes)


def intervals(optimizer, steps, stream, every, **options):
    numbered = plain_intervals(optimizer, steps, lambda skipped: enumerate(stream(skipped), skipped), every, **options)
    return (disturbed(optimizer, each) for each in numbered)


dpsgd.DecentralizedOptimizer.intervals = intervals
# Five iterations in bfloat16 would take most of the time on a CPU without instructions for it
torch.optim.Muon = partial(torch.optim.Muon, ns_steps=1)
runpy.run_path(str(Path(__file__).parents[3] / "examples/gpt.py"), run_name="__main__")
