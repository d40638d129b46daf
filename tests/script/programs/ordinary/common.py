"""What the checks of an ordinary model share: a wrapped model, a step of training, and the weights that eq. 2 gives."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import contextmanager
from unittest.mock import patch

import torch
from torch import nn

import horovod_dpsgd as dpsgd
from horovod_dpsgd.job.connecting import connect
from tests.support import problems

learners = connect()  # ordinary_model.py has connected them
RATE = 0.1
ANSWERING_SOON = patch("horovod_dpsgd.script.step.step_reports.READ_EVERY", 0.01)  # for checks that skip many steps


def wrap(model: nn.Module, **kwargs) -> dpsgd.DecentralizedOptimizer:
    return dpsgd.DecentralizedOptimizer(torch.optim.SGD(model.parameters(), lr=RATE), model, **kwargs)


def train(model: nn.Module, optimizer: torch.optim.Optimizer, step: int) -> None:
    optimizer.zero_grad()
    problems.loss(model, problems.batch(step, learners.rank)).backward()
    optimizer.step()


def mixed(optimizer: dpsgd.DecentralizedOptimizer, weights: torch.Tensor) -> torch.Tensor:
    """This learner's sum_k T_t[j,k] w_k(t), from all learners' weights."""
    row = optimizer.algorithm.topology.matrix(optimizer.algorithm.step)[learners.rank]
    return torch.from_numpy(row) @ torch.stack(learners.gather(weights)).double()


def expect_from_averaging(
    model: nn.Module, optimizers: list[dpsgd.DecentralizedOptimizer], expected: torch.Tensor
) -> None:
    """Takes a step of each optimizer without gradients, so that it only averages, and compares the weights."""
    model.zero_grad()
    for optimizer in optimizers:
        optimizer.step()
    torch.testing.assert_close(problems.flat(model), expected)


def are_equal_everywhere(tensor: torch.Tensor) -> bool:
    return all(torch.equal(tensor, other) for other in learners.gather(tensor.detach()))


@contextmanager
def warnings() -> Iterator[list[str]]:
    """Yields the list of the warnings that the library logs inside the block."""
    lines, handler, log = [], logging.Handler(), logging.getLogger("horovod_dpsgd.script")
    handler.emit = lambda record: lines.append(record.getMessage())
    log.addHandler(handler)
    yield lines
    log.removeHandler(handler)
