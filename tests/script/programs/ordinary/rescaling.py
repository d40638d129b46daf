"""`rescale_updates` among real learners. tests/algorithms/test_rescaling.py has what one process can show."""

from __future__ import annotations

import copy
from functools import partial
from unittest.mock import patch

import torch
from ordinary.common import learners, mixed, train

import horovod_dpsgd as dpsgd
from benchmarks.measurements.stacked.learners import SimulatedLearners
from horovod_dpsgd.algorithms.rescaling import profiles, slow_momentum
from tests.support import problems
from tests.support.unlike_tensors import UnlikeTensors


def rescaled(model: torch.nn.Module, **options) -> dpsgd.DecentralizedOptimizer:
    adamw = torch.optim.AdamW(model.parameters(), lr=0.01, weight_decay=0.5)
    return dpsgd.DecentralizedOptimizer(adamw, model, rescale_updates=True, **options)


def check_the_rescaled_update_is_applied_to_the_average() -> None:
    model = problems.model()
    optimizer = rescaled(model)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
    reference = copy.deepcopy(model)
    plain = torch.optim.AdamW([{"params": [p]} for p in reference.parameters()])
    for step in range(8):
        average = mixed(optimizer, problems.flat(model)).to(problems.flat(model).dtype)
        train(model, optimizer, step)
        torch.nn.utils.vector_to_parameters(average, [p for p in reference.parameters() if p.requires_grad])
        factors = optimizer.algorithm.rescaler.factors
        for group, p, factor in zip(plain.param_groups, model.parameters(), factors, strict=True):
            group.update(lr=0.01 * 0.9**step * factor, weight_decay=0.5 / factor)
            group["params"][0].grad = p.grad
        plain.step()
        scheduler.step()
        torch.testing.assert_close(problems.flat(model), problems.flat(reference))
    assert 1 < max(learners.gather(max(factors))) <= learners.size**0.5 + 1e-9
    optimizer.close()


def check_a_momentum_in_a_tensor_stays_the_scripts_object() -> None:
    model, momentum = problems.model(), torch.tensor(0.5)
    rmsprop = torch.optim.RMSprop(model.parameters(), momentum=momentum, foreach=False)
    optimizer = dpsgd.DecentralizedOptimizer(rmsprop, model, rescale_updates=True)
    for step in range(6):
        train(model, optimizer, step)
    assert optimizer.param_groups[0]["momentum"] is momentum
    optimizer.close()


def check_a_rescaled_run_resumes_exactly() -> None:
    model, resumed = problems.model(), problems.model()
    optimizer = rescaled(model)
    for step in range(18):
        if step == 8:
            state = optimizer.state_dict()
        train(model, optimizer, step)
    optimizer.close()
    optimizer = rescaled(resumed)
    optimizer.load_state_dict(state)
    for step in range(8, 18):
        train(resumed, optimizer, step)
    optimizer.close()
    assert torch.equal(problems.flat(resumed), problems.flat(model))


def check_noise_that_learners_share_is_not_made_up_for() -> None:
    """One tensor has the same noise on all learners, and the others their own. Their sketch takes two MPI messages."""
    for options in ({"topology": "ring"}, {"topology": "complete", "mix_after_update": True}):
        runs = []
        for stop in (None, 15):  # the step in which a sketch is due
            model = torch.nn.ParameterList(torch.zeros(200) for _ in range(20))
            optimizer = rescaled(model, **options)
            for step in range(27):
                if step == stop:
                    state = optimizer.state_dict()
                    optimizer.close()
                    optimizer = rescaled(model, **options)
                    optimizer.load_state_dict(state)
                for i, p in enumerate(model):
                    seed = hash((step, i, learners.rank * (i < 19)))
                    p.grad = torch.randn(200, generator=torch.Generator().manual_seed(seed))
                optimizer.step()
            *own, shared = optimizer.algorithm.rescaler.factors
            assert shared == 1 and sum(own) / len(own) > 0.85 * learners.size**0.5, (own, shared)
            runs.append(problems.flat(model))
            optimizer.close()
        assert torch.equal(*runs)


@patch.object(profiles, "FIRST_STEP", 10)
@patch.object(slow_momentum, "START_STEP", 10)
def check_simulated_learners_take_the_same_steps() -> None:
    """With the methods that `benchmarks.measurements.step_quality` compares."""
    adamw = partial(torch.optim.AdamW, lr=0.01, betas=(0.9, 0.9))
    for options in (
        {"rescale_updates": True},
        {"rescale_updates": True, "slow_momentum": True, "compression": 64},
        {"rescale_updates": False, "topology": "complete", "local_steps": 6, "outer_lr": 0.7},
    ):
        weights, numbers = torch.ones(learners.size, 2 * 64 * 64), torch.Generator().manual_seed(0)
        model = torch.nn.ParameterList(torch.ones(64, 64) for _ in range(2))
        optimizer = dpsgd.DecentralizedOptimizer(adamw(model), model, **options)
        settings = optimizer.algorithm.settings
        simulated = SimulatedLearners(weights, lambda row: row.view(2, 64, 64).unbind(), adamw, settings)
        for step in range(40):
            targets = 3 * torch.randn(weights.shape, generator=numbers)
            for p, target in zip(model, targets[learners.rank].view(2, 64, 64), strict=True):
                p.grad = p.detach() - target
            optimizer.step()
            simulated.step(step, weights - targets, lr=0.01)
        torch.testing.assert_close(problems.flat(model).float(), weights[learners.rank])
        optimizer.close()


def check_a_run_resumes_exactly_while_profiles_travel() -> None:
    runs = []
    for stop in (None, 25, 28):  # a message is in flight, and one waits for its use
        model = problems.model()
        with patch.object(profiles, "FIRST_STEP", 20), patch.object(slow_momentum, "START_STEP", 20):
            optimizer = rescaled(model, topology="ring", slow_momentum=True)
            for step in range(37):
                if step == stop:
                    state = optimizer.state_dict()
                    optimizer.close()
                    optimizer = rescaled(model, topology="ring", slow_momentum=True)
                    optimizer.load_state_dict(state)
                train(model, optimizer, step)
        assert optimizer.state_dict()["decentralized"]["rescaling"]["second_moment"]["profiles"]["received"]
        runs.append(problems.flat(model))
        optimizer.close()
    assert torch.equal(runs[0], runs[1]) and torch.equal(runs[0], runs[2])


def check_damping_resumes_exactly_and_has_a_switch() -> None:
    def trained(state: dict | None, steps: range, **options) -> tuple[UnlikeTensors, dict]:
        model = UnlikeTensors()
        adam = torch.optim.AdamW(model.parameters())
        optimizer = dpsgd.DecentralizedOptimizer(adam, model, rescale_updates=True, **options)
        if state:
            optimizer.load_state_dict(state)
        model.train_steps(optimizer, steps, learners.rank)
        saved = copy.deepcopy(optimizer.state_dict())
        optimizer.close()
        return model, saved

    whole, _ = trained(None, range(8))
    _, state = trained(None, range(6))
    assert torch.equal(trained(state, range(6, 8))[0].flat(), whole.flat())

    undamped, _ = trained(None, range(6, 8), damp_gradients=False)
    untouched = UnlikeTensors()
    untouched(7, learners.rank).backward()
    for with_damping, without, expected in zip(whole, undamped, untouched, strict=True):
        assert torch.equal(without.grad, expected.grad) and not torch.equal(with_damping.grad, expected.grad)
