"""A learner that skips a step, or is interrupted in one, does not leave the others waiting."""

from __future__ import annotations

import itertools
import math
import signal
from unittest.mock import patch

import pytest
import torch
from ordinary.common import ANSWERING_SOON, RATE, are_equal_everywhere, learners, train, wrap
from torch import nn

import horovod_dpsgd as dpsgd
from tests.support import problems


@ANSWERING_SOON
def check_a_step_that_is_skipped_on_its_norm_still_averages() -> None:
    """The result is that of a step without gradients. Learners meet after every batch, as for a logged loss."""

    def trained(bad: float, way: str) -> torch.Tensor:
        model = problems.model()
        optimizer = wrap(model, stall_timeout=20)
        for step in range(8):
            (model if way == "model" else optimizer).zero_grad()
            loss = problems.loss(model, problems.batch(step, learners.rank))
            (loss * (bad if learners.rank == 1 and step in (2, 3, 7) else 1)).backward()
            if math.isnan(bad):
                is_good = bool(model.first.weight.grad.isfinite().all())
            else:
                is_good = bool(nn.utils.clip_grad_norm_(model.parameters(), 1.0) < 1e4)
            if not is_good and way == "reference":
                for p in model.parameters():
                    p.grad = None
            if is_good or way == "reference":
                optimizer.step()
            learners.barrier()
        optimizer.close()
        assert optimizer.steps_taken == 8
        return problems.flat(model)

    for bad, way in itertools.product((1e9, math.nan), ("optimizer", "model")):
        assert torch.equal(trained(bad, way), trained(bad, "reference")), (bad, way)


def check_gradients_may_be_reset_between_forward_and_backward() -> None:
    model = problems.model()
    optimizer = wrap(model)
    for step in range(4):
        loss = problems.loss(model, problems.batch(step, learners.rank))
        optimizer.zero_grad()
        loss.backward()
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        if (step, learners.rank) != (1, 0):
            optimizer.step()
    assert optimizer.steps_taken == 4
    optimizer.close()


def check_other_discarded_gradients_are_no_steps() -> None:
    """Those of a critic in the generator's pass, and those of diagnostics on one learner."""
    model = nn.Sequential(nn.Linear(6, 5), nn.Linear(5, 3)).double()
    optimizers = [dpsgd.DecentralizedOptimizer(torch.optim.SGD(part.parameters(), lr=RATE), part) for part in model]
    for step, optimizer in itertools.product(range(3), optimizers):
        optimizer.zero_grad()
        problems.loss(model, problems.batch(step, learners.rank)).backward()
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        if learners.rank == 0:
            model.zero_grad()
            problems.loss(model, problems.batch(step, 0)).backward()
            model.zero_grad()
    for optimizer in optimizers:
        optimizer.close()
        assert optimizer.steps_taken == 3


def check_a_skip_is_made_up_for_where_no_collective_call_proves_it() -> None:
    """A script may block where the library cannot see it, so the learners must not wait for a proof."""
    model = problems.model()
    optimizer = wrap(model, stall_timeout=20)
    for step in range(9):
        optimizer.zero_grad()
        problems.loss(model, problems.batch(step, learners.rank)).backward()
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        if learners.rank != 1 or step not in (3, 4, 6):
            optimizer.step()
    assert optimizer.steps_taken == 9
    optimizer.close()


@ANSWERING_SOON
def check_a_skip_that_was_wrongly_presumed_costs_no_update() -> None:
    """Rank 0's diagnostics look just like skipped steps. The loop ends in a collective call, or in close()."""
    for is_counted_by_script, has_barrier, local_steps in itertools.product((True, False), (True, False), (1, 5)):
        if learners.group.uses_mpi and not is_counted_by_script:
            continue  # there `steps_taken` includes presumed skips
        model, updates = problems.model(), []
        optimizer = wrap(model, stall_timeout=20, local_steps=local_steps)
        optimizer.register_step_post_hook(lambda *_, updates=updates: updates.append(1))
        while (len(updates) if is_counted_by_script else optimizer.steps_taken) < 9:
            if learners.rank == 0 and len(updates) in (3, 5):
                problems.loss(model, problems.batch(0, 0)).backward()
                nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            train(model, optimizer, len(updates))
        if has_barrier:
            learners.barrier()
            if learners.size == 2 and local_steps == 1:  # in steps without a partner a learner cannot notice its lead
                assert optimizer.steps_taken == 9
        optimizer.close()
        assert len(updates) == 9


def check_backward_passes_in_an_evaluation_are_no_steps() -> None:
    model = problems.model()
    optimizer = wrap(model, stall_timeout=20)
    for step in range(6):
        train(model, optimizer, step)
        with optimizer.averaged():
            for _ in range(2 * learners.rank):
                problems.loss(model, problems.batch(0, 0)).backward()
                nn.utils.clip_grad_norm_(model.parameters(), 1.0)
                optimizer.zero_grad()
        assert optimizer.steps_taken == step + 1
    optimizer.close()


def check_ctrl_c_waits_until_the_weights_are_published() -> None:
    model = problems.model()
    optimizer, before = wrap(model), signal.signal(signal.SIGINT, signal.default_int_handler)
    train(model, optimizer, 0)
    publish, published = optimizer.algorithm.exchange.publish, []

    def interrupted() -> None:
        signal.raise_signal(signal.SIGINT)
        published.append(publish())

    with patch.object(optimizer.algorithm.exchange, "publish", interrupted), pytest.raises(KeyboardInterrupt):
        train(model, optimizer, 1)
    assert published and signal.signal(signal.SIGINT, before) is signal.default_int_handler
    with optimizer.averaged():
        assert are_equal_everywhere(problems.flat(model))
    optimizer.close()
