"""Mistakes are named, and what is no mistake passes in silence."""

from __future__ import annotations

import copy
import io
from contextlib import nullcontext
from unittest import mock

import pytest
import torch
from ordinary.common import are_equal_everywhere, learners, train, warnings, wrap
from torch import nn

import horovod_dpsgd as dpsgd
from tests.support import problems


def check_wrong_arguments_are_named() -> None:
    model = problems.model()
    optimizer = wrap(model)
    with pytest.raises(TypeError, match="an optimizer and a model, in this order, not Net and SGD"):
        dpsgd.DecentralizedOptimizer(model, optimizer.optimizer)
    with pytest.raises(ValueError, match="a DecentralizedOptimizer already"):
        dpsgd.DecentralizedOptimizer(optimizer, model)
    with pytest.raises(ValueError, match="local_steps is a whole number, 1 or more, not '4'"):
        wrap(model, local_steps="4")
    with pytest.raises(ValueError, match="lazy layers without weights: run a forward pass"):
        wrap(nn.LazyLinear(3))
    with pytest.raises(TypeError, match="not object: give it the tensors"), optimizer.averaged(object()):
        pass
    optimizer.close()


def check_the_latest_mean_waits_for_nobody_and_keeps_names_apart() -> None:
    optimizer = wrap(problems.model())
    if learners.rank == 0:
        assert optimizer.latest_mean("rank", 0) == 0, "the others have not called it yet"
    learners.barrier()
    optimizer.latest_mean("other", 100)
    expected = (learners.size - 1) / 2
    learners.wait_until(lambda: optimizer.latest_mean("rank", torch.tensor(learners.rank)) == expected, "a latest mean")
    optimizer.close()


@torch.no_grad()
def evaluate(model: nn.Module) -> None:
    model.eval()(problems.batch(0, 0)[0])
    model.train()


def save(model: nn.Module) -> None:
    file = io.BytesIO()
    torch.save(model.state_dict(), file)
    file.seek(0)
    copy.deepcopy(model).load_state_dict(torch.load(file, weights_only=True))


def check_a_forgotten_averaged_is_named_once() -> None:
    for use, every, inside, expected in (
        (evaluate, 4, False, ["evaluated"]),
        (save, 4, False, ["saved"]),
        (evaluate, 4, True, []),
        (save, 4, True, []),
        (evaluate, 1, False, []),  # a teacher's pass
        (lambda model: copy.deepcopy(model.state_dict()), 4, False, []),  # for a target network
    ):
        model = problems.model()
        optimizer = wrap(model)
        with warnings() as lines:
            use(model)  # learners are still equal
            for step in range(1, 9):
                train(model, optimizer, step)
                if step % every == 0:
                    with optimizer.averaged() if inside else nullcontext():
                        use(model)
            optimizer.close()
        assert [line.split()[3] for line in lines] == expected * (learners.rank == 0), lines


def check_equal_schedules_are_not_taken_for_different_ones() -> None:
    for options in ({}, {"local_steps": 3, "mixing_delay": 2}, {"mix_after_update": True}):
        model = problems.model()
        optimizer = wrap(model, **options)
        scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
        with warnings() as lines:
            for step in range(18):
                train(model, optimizer, step)
                scheduler.step()
        assert not lines, (options, lines)
        optimizer.close()


def check_a_state_that_is_mixed_from_several_learners_is_named() -> None:
    model = problems.model()
    optimizer = dpsgd.DecentralizedOptimizer(torch.optim.Adam(model.parameters()), model)
    train(model, optimizer, 0)
    state = optimizer.state_dict()
    state["state"][0]["exp_avg"] = learners.broadcast(state["state"][0]["exp_avg"])
    with warnings() as lines:
        optimizer.load_state_dict(state)
    assert ["mixes the states of learners" in line for line in lines] == [True] * (learners.rank > 0)
    optimizer.close()


def check_an_evaluation_before_rank_0s_checkpoint_has_arrived_is_named() -> None:
    for loading_ranks, inside, steps, is_wrong in (
        ([0], False, 2, True),
        ([0], False, 0, True),
        ([0], True, 2, False),
        (range(learners.size), False, 2, False),
    ):
        model = problems.model()
        optimizer = wrap(model)
        if learners.rank in loading_ranks:
            model.load_state_dict({"last.bias": torch.ones(3)}, strict=False)
        with warnings() as lines:
            with optimizer.averaged() if inside else nullcontext():
                evaluate(model)
                assert are_equal_everywhere(model.last.bias) != is_wrong
            for step in range(steps):
                train(model, optimizer, step)
            optimizer.close()
        assert ["rank 1 has evaluated" in line for line in lines] == [True] * (is_wrong and learners.rank == 0), lines


def check_the_comparison_of_evaluated_weights_outwaits_a_long_evaluation() -> None:
    optimizer = wrap(problems.model())
    assert optimizer.algorithm.learners.stall_timeout > 0
    check = optimizer.participant._early_evaluation
    with mock.patch.object(check, "compare", wraps=check.compare) as compare:
        optimizer.close()
    assert [call.args[0].stall_timeout for call in compare.call_args_list] == [0]


def check_the_search_for_unlike_data_leaves_a_script_its_names() -> None:
    class Weak(dpsgd.topology.Ring):
        strength = 0.25

    model = problems.model()
    optimizer = wrap(model, topology=Weak(learners.size))
    optimizer.param_groups[0]["betas"] = None
    train(model, optimizer, 0)
    optimizer.close()


def check_ranks_with_different_classes_are_named() -> None:
    for is_sorted, options in ((False, {}), (True, {}), (True, {"mix_after_update": True})):
        problems.seed(0)
        model = nn.Linear(6, 3).double()
        optimizer = wrap(model, **options)
        with warnings() as lines:
            for step in range(160):
                inputs, classes = problems.batch(step, learners.rank)
                if is_sorted:
                    classes.fill_(learners.rank)
                optimizer.zero_grad()
                problems.loss(model, (inputs, classes)).backward()
                optimizer.step()
            optimizer.close()
        assert ["batches keep pulling" in line for line in lines] == [True] * (is_sorted and learners.rank == 0), lines
