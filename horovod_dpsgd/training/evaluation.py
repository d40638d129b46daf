"""Evaluation on the held-out data: the averaged model, and each learner's own."""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from typing import Any

import torch
from torch import Tensor, nn

from horovod_dpsgd.algorithms import Algorithm
from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.parameters import checksum
from horovod_dpsgd.training.task import Task, to_device

Advance = Callable[[int], object]  # is called with the number of samples of each batch


@dataclass(frozen=True)
class Heldout:
    """Mean loss of a sample (nats) and error in percent, of all samples and of each group of the task.

    other_error_percents: the task's other errors, by their names in results.
    """

    loss: float
    error_percent: float
    groups: dict[str, Heldout] = field(default_factory=dict)
    other_error_percents: dict[str, float] = field(default_factory=dict)

    def metrics(self) -> dict[str, float]:
        """Return all numbers, by their names in `metrics.jsonl`."""
        metrics = {"heldout_loss": self.loss, "heldout_error_percent": self.error_percent}
        metrics |= {f"heldout_{name}": percent for name, percent in self.other_error_percents.items()}
        for name, group in self.groups.items():
            metrics |= {f"heldout_{name}_loss": group.loss, f"heldout_{name}_error_percent": group.error_percent}
        return metrics

    def figures(self, task: Task) -> dict[str, Any]:
        """Return all numbers as `heldout` in `result.json` has them, with the task's own measures."""
        groups = {name: {"loss": g.loss, "error_percent": g.error_percent} for name, g in self.groups.items()}
        return {
            "loss": self.loss,
            "error_percent": self.error_percent,
            **self.other_error_percents,
            **task.heldout_figures(self.loss),
            "groups": groups or None,
        }


def evaluate_together(model: nn.Module, task: Task, learners: Learners, part: str, advance: Advance) -> Heldout:
    """Evaluate a model that all ranks have on a part of the task's data. Each takes a shard of it. Collective."""
    return _mean(learners.sum(_score(model, task, part, learners.rank, learners.size, advance)), task)


def evaluate_among_living(model: nn.Module, task: Task, learners: Learners, part: str, advance: Advance) -> Heldout:
    """Like `evaluate_together`, in an elastic job. The shards of ranks that are absent, or die, go to the others."""
    shards = list(range(learners.size))
    living = learners.gather_living([])
    total = _no_scores(task)
    while shards:
        by_rank = {rank: shards[index :: len(living)] for index, rank in enumerate(living)}
        scores = [_score(model, task, part, k, learners.size, advance) for k in by_rank.get(learners.rank, ())]
        living = learners.gather_living(sum(scores, _no_scores(task)).flatten().tolist())
        total += total.new_tensor(list(living.values())).sum(0).view_as(total)
        shards = [shard for rank in by_rank if rank not in living for shard in by_rank[rank]]
    return _mean(total, task)


def evaluate_alone(model: nn.Module, task: Task, advance: Advance = lambda _samples: None) -> Heldout:
    """Evaluate a model on all held-out data, in this process."""
    return _mean(_score(model, task, "heldout", 0, 1, advance), task)


def own_are_averaged(algorithm: Algorithm) -> bool:
    """Return whether every learner's own model is the averaged one, to the last bit. Collective.

    That holds for one learner, and under SSGD without BatchNorm, whose statistics differ between learners.
    """
    tensors = [*algorithm.model.parameters(), *algorithm.model.buffers()]
    own = checksum(tensors)  # the GPU may have no room for one more copy
    with algorithm.averaged():
        same = checksum(tensors) == own
    return all(algorithm.learners.gather(same))


@torch.no_grad()
def _score(model: nn.Module, task: Task, part: str, shard: int, shards: int, advance: Advance) -> Tensor:
    """Return sums over one shard, float64 [1 + groups, 3 + other errors]: loss, errors, samples, other errors.

    The first row is of all samples. Groups have no other errors.
    """
    device = next(model.parameters()).device.type
    training = model.training
    model.eval()
    sums = _no_scores(task)
    for batch in task.shard_batches(part, shard, shards):
        score = task.score(model, to_device(batch, device))
        rows = [(s.loss, math.nan if s.errors is None else s.errors, s.samples) for s in (score, *score.groups)]
        sums[:, :3] += torch.tensor(rows, dtype=torch.float64)
        sums[0, 3:] += torch.tensor(score.other_errors, dtype=torch.float64)
        advance(len(batch[0]))
    model.train(training)
    return sums


def _no_scores(task: Task) -> Tensor:
    return torch.zeros(1 + len(task.groups), 3 + len(task.other_errors), dtype=torch.float64)


def _mean(sums: Tensor, task: Task) -> Heldout:
    """Divide the sums by the numbers of samples; a group without samples gets NaN."""
    everything, *groups = (Heldout(float(row[0] / row[2]), float(100 * row[1] / row[2])) for row in sums)
    others = (100 * sums[0, 3:] / sums[0, 2]).tolist()
    return replace(
        everything,
        groups=dict(zip(task.groups, groups, strict=True)),
        other_error_percents={
            f"{name}_error_percent": percent for name, percent in zip(task.other_errors, others, strict=True)
        },
    )
