"""Give a checkpoint of Lightning the same name on every rank, and one that is free on every disk.

Lightning chooses names by what rank 0 sees, because only that rank writes. Here the other ranks and disks write too. It
has no hooks for this, so the methods of its loggers' and callbacks' instances are replaced.
"""

import os
from functools import partial
from typing import Any

from torch import Tensor

from horovod_dpsgd.job.learners import Learners


def choose_versions(loggers: list[Any], ranks: Learners) -> None:
    """Give each logger that numbers its runs a `version_N` that no disk has. Collective."""
    own = {}
    for index, logger in enumerate(loggers):
        if hasattr(logger, "_get_next_version") and logger._version is None:
            own[index] = logger._get_next_version()
    everyone = ranks.gather(own, "numbering the run")
    for index in own.keys() & everyone[0].keys():
        loggers[index]._version = max(versions.get(index, 0) for versions in everyone)


def adapt(callback: Any) -> None:
    """Make a `ModelCheckpoint` consider all ranks and disks."""
    vars(callback).update(
        _monitor_candidates=partial(_metrics_of_first_rank, callback),
        file_exists=partial(_exists_on_any_disk, callback),
        _link_checkpoint=partial(_link_on_every_disk, callback),
    )


def _metrics_of_first_rank(callback: Any, trainer: Any) -> Any:
    """Each rank may have logged its own loss, and would name and delete files by that. Collective."""
    metrics = type(callback)._monitor_candidates(callback, trainer)
    on_cpu = {name: value.cpu() if isinstance(value, Tensor) else value for name, value in metrics.items()}
    return trainer.strategy.broadcast(on_cpu)


def _exists_on_any_disk(callback: Any, filepath: str, trainer: Any) -> bool:
    """Collective."""
    if type(callback).file_exists(callback, filepath, trainer):
        return True
    return bool(trainer.strategy.reduce_boolean_decision(os.path.exists(filepath), all=False))


def _link_on_every_disk(callback: Any, trainer: Any, target: str, link: str) -> None:
    """Without the link, `ckpt_path="last"` would find nothing once the disk of rank 0 is gone. Collective."""
    keeps = getattr(trainer.strategy, "is_keeper_of", {})  # the script may have given the callback to another trainer
    is_writer = trainer.is_global_zero or keeps.get(os.path.dirname(target), False)
    type(callback)._link_checkpoint(_WithRole(trainer, is_writer), target, link)


class _WithRole:
    """Stands in for a trainer, with another answer to `is_global_zero`."""

    def __init__(self, trainer: Any, is_global_zero: bool) -> None:
        self._trainer = trainer
        self.is_global_zero = is_global_zero

    def __getattr__(self, name: str) -> Any:
        return getattr(self._trainer, name)
