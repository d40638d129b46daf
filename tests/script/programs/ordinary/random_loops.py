"""Seeded random training loops with extra backward passes, assigned gradients and skipped steps, against eq. 2."""

from __future__ import annotations

import copy
import random
from contextlib import nullcontext
from typing import NamedTuple

import torch
import torch.distributed as dist
from ordinary.common import ANSWERING_SOON, RATE, learners, wrap
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from tests.support import problems

BATCHES, LIMIT = 14, 0.5
FIRST = 2  # batches without surprises: in the first steps partners need this learner's step() to finish their own


class Action(NamedTuple):
    """What one rank does with one batch."""

    extra_passes: list[str]  # whose gradients it discards: "plain", "clipped" or "nan"
    ending: str  # "step", "assign", "none" (step without gradients), "zero_grad" (likewise) or "skip"


class Loop(NamedTuple):
    """What all ranks' loops have in common."""

    has_ddp: bool
    has_barrier: bool
    resets_by_model: bool
    resets_after_step: bool


def draw_actions(generator: random.Random) -> list[list[Action]]:
    """Returns an action for each batch and rank."""
    actions = [[Action([], "step")] * learners.size] * FIRST
    for _ in range(BATCHES - FIRST):
        endings = generator.choice([["step", "assign"], ["step", "skip"], ["step", "none", "zero_grad"], ["skip"]])
        extra = [generator.choices(["plain", "clipped", "nan"], k=generator.choice([0, 0, 1, 2])) for _ in actions[0]]
        actions.append([Action(passes, generator.choice(endings)) for passes in extra])
    return actions


def backward(model: nn.Module, batch: int, rank: int, kind: str = "clipped") -> None:
    (problems.loss(model, problems.batch(batch, rank)) * (torch.nan if kind == "nan" else 1)).backward()
    if kind == "clipped":
        nn.utils.clip_grad_norm_(model.parameters(), LIMIT)


def by_equation_2(start: nn.Module, actions: list[list[Action]], topology) -> tuple[torch.Tensor, int]:
    """Returns all learners' weights, and the number of steps that some rank has taken."""
    models, step = [copy.deepcopy(start) for _ in range(learners.size)], 0
    for batch, of_ranks in enumerate(actions):
        if all(action.ending == "skip" for action in of_ranks):
            continue
        mixed = torch.from_numpy(topology.matrix(step)) @ torch.stack([problems.flat(model) for model in models])
        for rank, (model, action) in enumerate(zip(models, of_ranks, strict=True)):
            model.zero_grad()
            backward(model, batch, rank)
            share = {"step": 1, "assign": 0.5}.get(action.ending, 0)
            gradient = torch.cat([p.grad.flatten() for p in model.parameters()])
            nn.utils.vector_to_parameters(mixed[rank] - RATE * share * gradient, model.parameters())
        step += 1
    return torch.stack([problems.flat(model) for model in models]), step


def run(loop: Loop, actions: list[list[Action]]) -> None:
    problems.seed(0)
    module = nn.Sequential(nn.Linear(6, 5), nn.Tanh(), nn.Linear(5, 3)).double()
    start, model = copy.deepcopy(module), DistributedDataParallel(module) if loop.has_ddp else module
    optimizer, updates = wrap(model, stall_timeout=20, scale_clipping=False), []
    optimizer.register_step_post_hook(lambda *_: updates.append(batch))
    reset = (model if loop.resets_by_model else optimizer).zero_grad
    for batch, of_ranks in enumerate(actions):
        action = of_ranks[learners.rank]
        for number, kind in enumerate(action.extra_passes):
            with model.no_sync() if loop.has_ddp and number else nullcontext():
                backward(model if number else module, batch, learners.rank, kind)
            reset()
        if not loop.resets_after_step:
            reset()
        backward(model, batch, learners.rank)
        for p in model.parameters() if action.ending in ("assign", "none") else ():
            p.grad = p.grad / 2 if action.ending == "assign" else None
        if action.ending == "zero_grad":
            optimizer.zero_grad()
        if action.ending != "skip":
            optimizer.step()
        if loop.resets_after_step:
            reset()
        if loop.has_barrier:
            learners.barrier() if learners.group.uses_mpi else dist.barrier()
    optimizer.close()
    weights, steps = by_equation_2(start, actions, optimizer.algorithm.topology)
    assert updates == [batch for batch, of_ranks in enumerate(actions) if of_ranks[learners.rank].ending != "skip"]
    assert optimizer.steps_taken == steps, (loop, actions)
    torch.testing.assert_close(problems.flat(module), weights.mean(0), msg=f"{loop} {actions}")


@ANSWERING_SOON
def check_every_update_is_made_and_only_taken_steps_count() -> None:
    for seed in range(12):
        generator = random.Random(seed)
        has_ddp = not learners.group.uses_mpi and seed % 3 > 0
        has_barrier = not has_ddp or generator.random() < 0.5  # without either, the library has to guess
        run(Loop(has_ddp, has_barrier, generator.random() < 0.5, generator.random() < 0.5), draw_actions(generator))
