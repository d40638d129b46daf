"""Run benchmarks/cv/train.py with a fault in one learner.

    FAULT=KIND:RANK:STEP mpirun -np 3 python tests/reliability/faulty_train.py --synthetic --output DIR ...

KIND is one of `FAULTS`. The time of the fault is written to DIR.fault, in seconds since the epoch. Without FAULT the
job is an ordinary one.
"""

from __future__ import annotations

import os
import resource
import signal
import sys
import time
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path

REPOSITORY = Path(__file__).resolve().parents[2]
sys.path.insert(0, str(REPOSITORY))

import torch  # noqa: E402
from torch import Tensor  # noqa: E402
from torch.utils.data import DataLoader  # noqa: E402

from benchmarks.cv.mnist_task import MnistTask  # noqa: E402
from horovod_dpsgd.gossip.blocks import Block  # noqa: E402
from horovod_dpsgd.gossip.exchange import Exchange  # noqa: E402
from horovod_dpsgd.system.processes import environment_rank  # noqa: E402
from horovod_dpsgd.training import Batch, main  # noqa: E402
from horovod_dpsgd.training.storage.checkpoints import checkpoint  # noqa: E402

kind, rank, at_step = (os.environ.get("FAULT", "none:0:0")).split(":")
affected = environment_rank() == int(rank)
step = -1  # the current one, counted by the batches requested


def due() -> bool:
    return affected and step >= int(at_step)


def note() -> None:
    """Record the time of the fault, the first time: a stopped learner is continued to be ended, and stops again."""
    folder = Path(sys.argv[sys.argv.index("--output") + 1])
    file = folder.with_name(f"{folder.name}.fault")
    if not file.exists():
        file.write_text(str(time.time()))


def kill() -> None:
    note()
    os.kill(os.getpid(), signal.SIGKILL)


def stop() -> None:
    note()
    os.kill(os.getpid(), signal.SIGSTOP)


def fail() -> None:
    note()
    raise ArithmeticError("this learner is meant to fail")


def run_out_of_memory() -> None:
    note()
    size = int(Path("/proc/self/statm").read_text().split()[0]) * resource.getpagesize()
    resource.setrlimit(resource.RLIMIT_AS, (size + 2**20, size + 2**20))
    torch.ones(2**28)


IN_FORWARD: dict[str, Callable[[], None]] = {
    "kill-forward": kill,
    "stop": stop,
    "exception": fail,
    "memory": run_out_of_memory,
}
FAULTS = [*IN_FORWARD, "kill-exchange", "kill-checkpoint", "worker", "model", "none"]


class FaultyTask(MnistTask):
    def make_model(self) -> torch.nn.Module:
        model = super().make_model()
        if kind == "model" and affected:
            return torch.nn.Sequential(*model.children(), torch.nn.ReLU(), torch.nn.Linear(10, 10))
        return model

    def train_batches(self, indices: Iterable[Tensor]) -> Iterator[Batch]:
        def counted() -> Iterator[Tensor]:
            global step
            for step, chosen in enumerate(indices):  # noqa: B007
                yield self._through_workers(chosen) if kind == "worker" else chosen

        yield from super().train_batches(counted())

    def _through_workers(self, chosen: Tensor) -> Tensor:
        """Pass the numbers through a worker of a data loader, which dies on the last one when the fault is due."""
        if not due():
            return chosen
        note()
        numbers = [*chosen[:-1].tolist(), -1]
        loader = DataLoader(_Numbers(numbers), batch_size=None, num_workers=1, multiprocessing_context="forkserver")
        return torch.tensor(list(loader))

    def loss(self, model: torch.nn.Module, batch: Batch) -> Tensor:
        if due() and kind in IN_FORWARD:
            IN_FORWARD[kind]()
        return super().loss(model, batch)


class _Numbers(torch.utils.data.Dataset):
    def __init__(self, numbers: list[int]) -> None:
        self.numbers = numbers

    def __len__(self) -> int:
        return len(self.numbers)

    def __getitem__(self, index: int) -> int:
        if self.numbers[index] < 0:
            os.kill(os.getpid(), signal.SIGKILL)
        return self.numbers[index]


def fail_in_exchange() -> None:
    """Kill this learner while it and its partners read each other's weights, before anything is mixed."""
    mix_block = Exchange._mix_block

    def faulty(self: Exchange, block: Block) -> None:
        if due():
            kill()
        mix_block(self, block)

    Exchange._mix_block = faulty  # type: ignore[method-assign]


def fail_in_all_reduce() -> None:
    """Kill this learner after the first gradients have been passed to Horovod."""
    import horovod.torch.optimizer as optimizer

    synchronize = optimizer.synchronize

    def faulty(handle: object) -> object:
        if due():
            kill()
        return synchronize(handle)

    optimizer.synchronize = faulty


def fail_in_checkpoint() -> None:
    """Kill this learner when half of a checkpoint file is written."""
    write = checkpoint.write_state

    def faulty(path: Path, state: dict) -> None:
        if due():
            write(path, state)
            os.truncate(path, path.stat().st_size // 2)
            kill()
        write(path, state)

    checkpoint.write_state = faulty


if __name__ == "__main__":
    if kind not in FAULTS:
        sys.exit(f"unknown fault {kind}: choose from {', '.join(FAULTS)}")
    if kind == "kill-exchange":
        fail_in_all_reduce() if "ssgd" in sys.argv else fail_in_exchange()
    if kind == "kill-checkpoint":
        fail_in_checkpoint()
    main(__doc__, {"mnist": FaultyTask}, REPOSITORY / "benchmarks/cv/recipes", default_recipe="mnist")
