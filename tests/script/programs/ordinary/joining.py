"""Learners with fewer batches than others average until all have called `join`."""

from __future__ import annotations

import time
from dataclasses import replace

import torch
from ordinary.common import RATE, expect_from_averaging, learners, mixed, train, wrap
from torch import nn

import horovod_dpsgd as dpsgd
from horovod_dpsgd.script.step.uneven_inputs import UnevenInputs
from tests.support import problems


def check_parameters_may_be_unfrozen_before_an_epoch_without_batches() -> None:
    """One learner has no batches left, and takes the new parameters in `join`."""
    model = nn.Sequential(nn.Linear(6, 5), nn.Linear(5, 3)).double()
    model[0].requires_grad_(False)
    optimizer = wrap(model)
    train(model, optimizer, 0)
    optimizer.join()
    model[0].requires_grad_(True)
    if learners.rank > 0:
        train(model, optimizer, 1)
    optimizer.join()
    expect_from_averaging(model, [optimizer], mixed(optimizer, problems.flat(model)))
    optimizer.close()


def check_learners_with_fewer_batches_join() -> None:
    """Learners without batches still average: eq. 2 without their gradients. One may have no batches at all."""
    for several in (False, True):
        _check_join(several)


def _check_join(several: bool) -> None:
    model = problems.model()
    parts = [[model.first.weight, model.last.bias], [model.square, *model.norm.parameters(), model.first.bias]]
    held = [[*parts[0], model.last.weight], parts[1]] if several else [list(model.parameters())]
    optimizers = [
        dpsgd.DecentralizedOptimizer(torch.optim.SGD(part, lr=RATE), model, topology="random-ring", seed=3)
        for part in held
    ]
    optimizer = optimizers[0]
    topology = optimizer.algorithm.topology
    everyone = [problems.model() for _ in range(learners.size)]
    first = 0
    for epoch in range(3):
        steps = [(3 + 2 * (rank == 0) + (rank == 1)) * (epoch != rank) for rank in range(learners.size)]
        for step in range(first, first + steps[learners.rank]):
            model.zero_grad()
            problems.loss(model, problems.batch(step, learners.rank)).backward()
            for each in optimizers[:: 1 if step % 2 else -1]:
                each.step()
        optimizers[-1].join()
        for step in range(first, first + max(steps)):
            before = [problems.flat(net) for net in everyone]
            for net in everyone:
                net.zero_grad()
            for rank, net in enumerate(everyone):
                if step < first + steps[rank]:
                    problems.loss(net, problems.batch(step, rank)).backward()
            for rank, net in enumerate(everyone):
                flat = torch.from_numpy(topology.matrix(step)[rank]) @ torch.stack(before)
                trained = [p for p in net.parameters() if p.requires_grad]
                for p, part in zip(trained, flat.split([p.numel() for p in trained]), strict=True):
                    p.data.copy_(part.view(p.shape))
                torch.optim.SGD(net.parameters(), lr=RATE).step()
        first += max(steps)
        assert optimizer.algorithm.step == first
        torch.testing.assert_close(problems.flat(model), problems.flat(everyone[learners.rank]))
    for each in optimizers:
        each.close()


def check_a_forward_pass_without_a_step_may_come_before_join() -> None:
    """What is left of the gradients that a script accumulates, for example."""
    model = problems.model()
    optimizer = wrap(model)
    for step in range(2 + (learners.rank == 0)):
        train(model, optimizer, step)
    if learners.rank == 0:
        problems.loss(model, problems.batch(3, 0))
    optimizer.join()
    assert learners.gather(optimizer.algorithm.step) == [3] * learners.size
    expect_from_averaging(model, [optimizer], mixed(optimizer, problems.flat(model)))
    optimizer.close()


def check_a_learner_may_join_again_while_another_still_averages() -> None:
    """Its next epoch has no batches. Learner 1 is slow, and answers messages meanwhile."""
    joining, steps = UnevenInputs(replace(learners, stall_timeout=20), lambda: [steps]), 0

    def average() -> None:
        nonlocal steps
        steps += 1
        for _ in range(50 * (learners.rank == 1)):
            joining.answer_peers()
            time.sleep(0.005)

    for epoch in range(2):
        if learners.rank == epoch:  # the only one with a batch
            steps += 1
            joining.answer_peers()
        for _ in joining.join():
            average()
    assert steps == 2
    joining.close()


def check_optimizers_of_one_model_may_take_unequally_many_steps() -> None:
    """An actor stops early and a critic does not, as in PPO. Then one takes three steps for each of the other."""
    model = nn.Sequential(nn.Linear(6, 5), nn.Linear(5, 3)).double()
    actor, critic = (dpsgd.DecentralizedOptimizer(torch.optim.SGD(part.parameters(), lr=RATE), model) for part in model)
    for first, others in ((1, 4), (2, 5), (4, 0)):
        for step in range(first if learners.rank == 0 else others):
            train(model, actor, step)
        actor.join()
        for step in range(2):
            train(model, critic, step)
    assert (actor.steps_taken, critic.steps_taken) == (13, 6)
    for step in range(1 + 4 * (learners.rank > 0)):
        for optimizer in (critic, critic, critic, actor):
            train(model, optimizer, step)
    critic.join()
    assert (actor.steps_taken, critic.steps_taken) == (18, 21)
    actor.close()
    critic.close()
