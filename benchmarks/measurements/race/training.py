"""The training loop that all methods and both phases share."""

import time
from itertools import pairwise
from pathlib import Path
from typing import NamedTuple

import torch
from torch import Tensor, distributed, nn

from benchmarks.measurements.race import models
from benchmarks.measurements.race.methods import Method
from benchmarks.measurements.race.plan import HOSTS, Run

WARMUP = 0.1  # of the steps
HELDOUT_BATCH = 250


class Seconds(NamedTuple):
    """Where a run's time went: into setting the method up, into each step, and into the final mean."""

    start: float
    steps: list[float]
    end: float


def train(run: Run, method: Method, folder: Path, device: str, steps: int) -> tuple[nn.Module, Seconds]:
    """Take the first `steps` of a run on this rank, and return the final model. Collective.

    Args:
        folder: That of the prepared models.
    """
    rank = distributed.get_rank()
    prepared = models.load(run.model, folder)
    model = models.new_network(run.model, prepared, run.seed).to(device)
    adamw = torch.optim.AdamW(model.parameters(), run.lr, fused=True)
    batches = _batches(run, len(prepared["train"][1]))
    torch.manual_seed(HOSTS * run.seed + rank)  # for dropout

    distributed.barrier()
    clock = [time.perf_counter()]
    with method(run, model, adamw) as (module, optimizer):
        clock.append(time.perf_counter())
        for step in range(steps):
            passed = (step + 0.5) / run.steps
            for group in optimizer.param_groups:
                group["lr"] = run.lr * min(passed / WARMUP, (1 - passed) / (1 - WARMUP))
            optimizer.zero_grad()
            _loss(module, prepared["train"], batches[step, rank]).backward()
            optimizer.step()
            clock.append(time.perf_counter())
    clock.append(time.perf_counter())
    start, *each, end = (round(later - earlier, 4) for earlier, later in pairwise(clock))
    return model, Seconds(start, each, end)


@torch.no_grad()
def heldout_loss(run: Run, model: nn.Module, folder: Path) -> float:
    """Return the mean loss of the held-out samples, which the hosts divide among themselves. Collective."""
    split = models.load(run.model, folder)["test"]
    samples = len(split[1])
    own = torch.arange(distributed.get_rank(), samples, HOSTS)
    model.eval()
    total = torch.tensor(sum(_loss(model, split, part).item() * len(part) for part in own.split(HELDOUT_BATCH)))
    distributed.all_reduce(total)
    return round(total.item() / samples, 4)


def _batches(run: Run, samples: int) -> Tensor:
    """Return the indices of the samples, [steps, hosts, batch]. With one seed, all methods see them in one order."""
    shape = torch.Size([run.steps, HOSTS, run.batch * models.MODELS[run.model].batch])
    generator = torch.Generator().manual_seed(run.seed)
    epochs = [torch.randperm(samples, generator=generator) for _ in range(shape.numel() // samples + 1)]
    return torch.cat(epochs)[: shape.numel()].view(shape)


def _loss(module: nn.Module, split: tuple[Tensor, Tensor], indices: Tensor) -> Tensor:
    samples, labels = split
    logits = module(samples[indices])
    return nn.functional.cross_entropy(logits, labels[indices].to(logits.device))
