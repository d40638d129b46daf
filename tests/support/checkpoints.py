"""Write small checkpoints without starting a job."""

from pathlib import Path

import torch

from horovod_dpsgd.job.disks import Disks
from horovod_dpsgd.training.storage.checkpoints import checkpoint
from horovod_dpsgd.training.storage.checkpoints.manifest import Manifest, folder_of


class OneLearner:
    """`Learners` of a job with one learner."""

    rank, size = 0, 1

    def without_timeout(self):
        return self

    def barrier(self, what: str = "") -> None: ...

    def sum(self, tensor):
        return tensor.clone()

    def broadcast_(self, tensor) -> None: ...

    def gather(self, thing, what: str = ""):
        return [thing]

    def broadcast(self, thing, root=0):
        return thing

    def all_or_none(self, work, what: str):
        return work()

    def first_problem(self, problems):
        return problems[0]


def state(number: float) -> dict:
    return {"algorithm": {"model": {"w": torch.full((3,), number)}, "optimizer": {"state": {}}}, "seconds": 1.0}


def save_step(folder: Path, step: int, saved: dict, **options) -> None:
    """Saves the checkpoint of one learner. `options` are those of `checkpoint.save`."""
    checkpoint.save(Manifest(folder_of(folder, step), step, 1), saved, Disks.shared(OneLearner()), **options)


def save_steps(folder: Path, *steps: int, keep: int = 0) -> list[str]:
    """Saves a checkpoint of each step. Returns the names of all checkpoints in the folder."""
    for step in steps:
        save_step(folder, step, state(step), keep=keep)
    return sorted(path.name for path in folder.iterdir())
