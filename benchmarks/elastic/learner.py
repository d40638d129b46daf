"""A learner of `python -m benchmarks.elastic`: learner.py WHAT METHOD MODEL SEED FOLDER.

It trains on FOLDER/../digits.pt until it is ended, and appends "time, rank, process, step, loss" to FOLDER/steps.csv.
"""

from __future__ import annotations

import itertools
import os
import sys
import time
from collections.abc import Callable, Iterator
from datetime import timedelta
from pathlib import Path
from typing import Any

import torch
from torch import distributed, nn
from torch.optim import Optimizer

import horovod_dpsgd as dpsgd

BATCH = 64
SPEEDS, STEP_SECONDS = (1, 1, 1 / 2, 1 / 5), 0.1  # with stragglers: of the ranks, and of a batch at speed 1
CHECKPOINT_EVERY = 3  # seconds, so that DDP loses little but the time to start
LOCAL_STEPS = 10  # of DiLoCo
MODELS: dict[str, Callable[[], list[nn.Module]]] = {
    "cnn": lambda: [
        *(nn.Conv2d(1, 16, 5), nn.ReLU(), nn.MaxPool2d(2), nn.Conv2d(16, 32, 5), nn.ReLU(), nn.MaxPool2d(2)),
        *(nn.Flatten(), nn.Linear(512, 128), nn.ReLU(), nn.Linear(128, 10)),
    ],
    "mlp": lambda: [
        *(nn.Flatten(), nn.Linear(784, 2048), nn.ReLU()),
        *(nn.Linear(2048, 2048), nn.ReLU(), nn.Linear(2048, 10)),
    ],
}

Steps = Iterator[tuple[int, int, nn.Module, Optimizer]]  # before each step: the rank, the job's step, and what to call


def by_dpsgd(model: nn.Module, optimizer: Optimizer, asynchronous: bool) -> Steps:
    wrapped = dpsgd.DecentralizedOptimizer(optimizer, model, asynchronous=asynchronous)
    while True:
        yield dpsgd.rank(), wrapped.steps_taken, model, wrapped


def by_ddp(model: nn.Module, optimizer: Optimizer, folder: Path) -> Steps:
    store, rank, size = next(distributed.rendezvous("env://"))
    # torchrun's store outlives the workers, and new ones would read the addresses of the old
    store = distributed.PrefixStore(os.environ["TORCHELASTIC_RESTART_COUNT"], store)
    distributed.init_process_group("gloo", store=store, rank=rank, world_size=size)
    step, path = 0, folder / "checkpoint.pt"
    if path.exists():
        step, state = torch.load(path)
        _load(model, optimizer, state)
    network, saved_at = nn.parallel.DistributedDataParallel(model), time.time()
    while True:
        yield rank, step, network, optimizer
        step += 1
        if rank == 0 and time.time() > saved_at + CHECKPOINT_EVERY:
            saved_at = time.time()
            torch.save((step, _state(model, optimizer)), folder / "partial.pt")
            (folder / "partial.pt").rename(path)


def by_torchft(model: nn.Module, optimizer: Optimizer, is_diloco: bool) -> Steps:
    import torchft
    from torchft.local_sgd import DiLoCo

    rank, limit = int(os.environ["LOCAL_RANK"]), timedelta(seconds=2)
    store = distributed.TCPStore("localhost", 0, is_master=True, wait_for_workers=False)
    manager = torchft.Manager(
        torchft.ProcessGroupGloo(limit), lambda state: _load(model, optimizer, state), lambda: _state(model, optimizer),
        min_replica_size=1, timeout=limit, replica_id=str(rank), use_async_quorum=not is_diloco,
        rank=0, world_size=1, store_addr="localhost", store_port=store.port,
    )  # fmt: skip
    if is_diloco:
        outer = torch.optim.SGD(model.parameters(), lr=0.7, momentum=0.9, nesterov=True)  # as in its paper
        with DiLoCo(manager, [model], optimizer, outer, LOCAL_STEPS, pin_memory=False):
            for local in itertools.cycle(range(LOCAL_STEPS)):
                yield rank, manager.current_step() * LOCAL_STEPS + local, model, optimizer

    class Averaging(torchft.Optimizer):
        """In place of torchft's DistributedDataParallel: in 0.2.0 an assertion in it ends the survivors of a death."""

        def step(self) -> None:
            gradients = [p.grad for p in model.parameters() if p.grad is not None]
            flat = nn.utils.parameters_to_vector(gradients)
            manager.allreduce(flat).wait()
            nn.utils.vector_to_parameters(flat, gradients)
            super().step()

    wrapped = Averaging(manager, optimizer)
    while True:
        yield rank, manager.current_step(), model, wrapped


def _state(model: nn.Module, optimizer: Optimizer) -> dict[str, Any]:
    return {"model": model.state_dict(), "optimizer": optimizer.state_dict()}


def _load(model: nn.Module, optimizer: Optimizer, state: dict[str, Any]) -> None:
    model.load_state_dict(state["model"])
    optimizer.load_state_dict(state["optimizer"])


def main(what: str, method: str, name: str, seed: int, folder: Path) -> None:
    images, labels = torch.load(folder.parent / "digits.pt", mmap=True)
    torch.manual_seed(seed)
    model = nn.Sequential(*MODELS[name]())
    plain = torch.optim.SGD(model.parameters(), lr=0.01 if what == "stragglers" else 0.003, momentum=0.9)
    pace = STEP_SECONDS if what == "stragglers" and method != "torchrun" else 0  # learners sleep, and so share no core
    if method in ("torchft", "diloco"):
        steps = by_torchft(model, plain, method == "diloco")
    else:
        steps = by_ddp(model, plain, folder) if method == "ddp" else by_dpsgd(model, plain, method == "asynchronous")
    with open(folder / "steps.csv", "a", buffering=1) as lines:
        for own_step, (rank, step, network, optimizer) in enumerate(steps):
            due = time.time() + pace / SPEEDS[rank]
            # The same batches for all methods, but an asynchronous learner may take several in a step of the job
            batches = torch.Generator().manual_seed(hash((seed, rank, step, own_step * (method == "asynchronous"))))
            chosen = torch.randint(len(labels), (BATCH,), generator=batches)
            optimizer.zero_grad()
            loss = nn.functional.cross_entropy(network(images[chosen].view(-1, 1, 28, 28) / 255), labels[chosen])
            if method == "ddp":  # its backward pass waits for the others, which must not count as this learner's work
                time.sleep(max(0, due - time.time()))
            loss.backward()
            time.sleep(max(0, due - time.time()))
            optimizer.step()
            lines.write(f"{time.time()},{rank},{os.getpid()},{step},{loss.item()}\n")


if __name__ == "__main__":
    main(sys.argv[1], sys.argv[2], sys.argv[3], int(sys.argv[4]), Path(sys.argv[5]))
