"""Evaluate a model on the held-out data, in one process or with a shard of the data on each rank."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from horovod_dpsgd.algorithms import Algorithm
from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.parameters import checksum
from horovod_dpsgd.pytorch.batches import Batch, count_samples, to_device
from horovod_dpsgd.training.heldout_sketch import Sketch
from horovod_dpsgd.training.micro_batches import MicroBatches
from horovod_dpsgd.training.task import Score, Task

Advance = Callable[[int], object]  # is called with the number of samples of each batch

# Scores are summed in a table, which one all-reduce can add up. Its first row is of all samples, each of the task's
# groups has another, and then each of its other errors. These are its columns.
COLUMNS = LOSS, SAMPLES, ERRORS, ERRORS_AMONG = range(4)
Row = tuple[float, float, float, float]


@dataclass(frozen=True)
class Heldout:
    """The result of an evaluation.

    Attributes:
        loss: The mean loss of a sample, in nats.
        error_percent: The share of wrong predictions. NaN if the task counts none.
        groups: The same for each of `Task.groups`.
        other_error_percents: The share of each of `Task.other_errors`, by its name in results.
    """

    loss: float
    error_percent: float
    groups: dict[str, Heldout] = field(default_factory=dict)
    other_error_percents: dict[str, float] = field(default_factory=dict)

    def metrics(self) -> dict[str, float]:
        """Return all numbers, by their names in `metrics.jsonl`."""
        metrics = {"heldout_loss": self.loss, "heldout_error_percent": self.error_percent}
        for name, percent in self.other_error_percents.items():
            metrics[f"heldout_{name}"] = percent
        for name, group in self.groups.items():
            metrics[f"heldout_{name}_loss"] = group.loss
            metrics[f"heldout_{name}_error_percent"] = group.error_percent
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


def evaluate_together(
    model: nn.Module,
    task: Task,
    learners: Learners,
    part: str,
    advance: Advance,
    sharded_over: Learners | None = None,
    sketches: list[Sketch] | None = None,
) -> Heldout:
    """Evaluate a model that all ranks have on a part of the task's data. Each takes a shard of it. Collective.

    Args:
        sharded_over: The ranks that hold this rank's model together, if it is sharded.
        sketches: Gets a sketch of each shard that this rank scores.
    """
    own_sums = _score(model, task, part, learners.rank, learners.size, advance, sketches, sharded_over)
    return _mean(learners.sum(own_sums), task)


def evaluate_among_living(
    model: nn.Module, task: Task, learners: Learners, part: str, advance: Advance, sketches: list[Sketch] | None = None
) -> Heldout:
    """Like `evaluate_together`, in an elastic job. The shards of ranks that are absent, or die, go to the others."""
    remaining = list(range(learners.size))  # the shards that nobody has reported yet
    living = learners.gather_living([])
    total = _no_scores(task)
    while remaining:
        shards_of = {rank: remaining[index :: len(living)] for index, rank in enumerate(living)}
        own_sums = _no_scores(task)
        for shard in shards_of.get(learners.rank, ()):
            own_sums += _score(model, task, part, shard, learners.size, advance, sketches)

        living = learners.gather_living(own_sums.flatten().tolist())  # the sums of each rank that is still there
        total += total.new_tensor(list(living.values())).sum(0).view_as(total)
        remaining = [shard for rank in shards_of if rank not in living for shard in shards_of[rank]]
    return _mean(total, task)


def evaluate_alone(
    model: nn.Module, task: Task, advance: Advance = lambda _samples: None, sketches: list[Sketch] | None = None
) -> Heldout:
    """Evaluate a model on all held-out data, in this process."""
    return _mean(_score(model, task, "heldout", 0, 1, advance, sketches), task)


def own_are_averaged(algorithm: Algorithm) -> bool:
    """Return whether all learners have the same model, which is then their mean. Collective.

    That holds for one learner, and under SSGD without BatchNorm, whose statistics differ between learners.
    """
    tensors = [*algorithm.model.parameters(), *algorithm.model.buffers()]
    return len(set(algorithm.learners.gather(checksum(tensors)))) == 1


def scored_batches(task: Task, batches: Iterable[Batch], device: str) -> Iterator[Batch]:
    """Yield what `Task.score` is called with for these batches. An empty one is skipped, since its mean is NaN."""
    cutter = MicroBatches(task)
    for batch in batches:
        for micro_batch in filter(count_samples, cutter.cut(batch, 1)):
            yield to_device(micro_batch, device)


@torch.no_grad()
def _score(
    model: nn.Module,
    task: Task,
    part: str,
    shard: int,
    shards: int,
    advance: Advance,
    sketches: list[Sketch] | None,
    sharded_over: Learners | None = None,
) -> Tensor:
    """Return the table of scores, summed over one shard of the data."""
    device = next(model.parameters()).device.type
    was_training = model.training
    model.eval()
    sums = _no_scores(task)
    batches = scored_batches(task, task.shard_batches(part, shard, shards), device)
    if sharded_over:
        (filler,) = scored_batches(task, [task.largest_batch(1)], device)
        batches = _in_lockstep(batches, sharded_over, idle_pass=partial(task.score, model, filler))
    if sketches is not None:
        sketches.append(Sketch(shards))
    for batch in batches:
        if sketches:
            sketches[-1].add(batch)
        score = task.score(model, batch)
        if not score.samples and math.isnan(score.loss):  # only fields that describe the whole batch had entries
            continue
        first_other = 1 + len(task.groups)
        sums[:first_other] += sums.new_tensor([_row(each) for each in (score, *score.groups)])
        sums[first_other:] += sums.new_tensor(_other_rows(score)).view(-1, len(COLUMNS))
        advance(count_samples(batch))
    model.train(was_training)
    return sums


def _in_lockstep(batches: Iterator[Batch], ranks: Learners, idle_pass: Callable[[], object]) -> Iterator[Batch]:
    """Yield this rank's batches. Then take idle passes while other ranks have some, since they need its shards."""
    what = "the next held-out batch"
    for batch in batches:
        ranks.gather(True, what)
        yield batch
    while any(ranks.gather(False, what)):
        idle_pass()


def _row(score: Score) -> Row:
    errors = math.nan if score.errors is None else score.errors
    among = score.errors_among[0] if score.errors_among else score.samples
    return score.loss, score.samples, errors, among


def _other_rows(score: Score) -> list[Row]:
    totals = score.errors_among[1:] or [score.samples] * len(score.other_errors)
    return [(0, 0, errors, among) for errors, among in zip(score.other_errors, totals, strict=True)]


def _no_scores(task: Task) -> Tensor:
    return torch.zeros(1 + len(task.groups) + len(task.other_errors), len(COLUMNS), dtype=torch.float64)


def _mean(sums: Tensor, task: Task) -> Heldout:
    """Divide the sums by the numbers of samples; a group without samples gets NaN."""
    losses = (sums[:, LOSS] / sums[:, SAMPLES]).tolist()
    percents = (100 * sums[:, ERRORS] / sums[:, ERRORS_AMONG]).tolist()
    groups = {name: Heldout(losses[row], percents[row]) for row, name in enumerate(task.groups, start=1)}
    other_rows = enumerate(task.other_errors, start=1 + len(groups))
    others = {f"{name}_error_percent": percents[row] for row, name in other_rows}
    return Heldout(losses[0], percents[0], groups, others)
