"""Scripts change, freeze, restore and compile the weights of a wrapped model as those of any other."""

from __future__ import annotations

import copy
import itertools
import math
import time
from unittest.mock import patch

import torch
from ordinary.common import RATE, learners, mixed, train, wrap
from torch import nn

import horovod_dpsgd as dpsgd
from horovod_dpsgd.algorithms.base import broadcast_parameters
from horovod_dpsgd.job.learners import Learners
from tests.support import problems


def check_parameters_stay_where_they_are() -> None:
    model = problems.model()
    places = [p.data_ptr() for p in model.parameters()]
    strides = [p.stride() for p in model.parameters()]
    optimizer = wrap(model)
    for step in range(3):
        train(model, optimizer, step)
        assert [p.data_ptr() for p in model.parameters()] == places
        with optimizer.averaged():
            assert [p.data_ptr() for p in model.parameters()] == places
            model.half()  # to save a small file
    optimizer.close()
    assert [p.data_ptr() for p in model.parameters()] == places
    assert [p.stride() for p in model.parameters()] == strides


def check_weights_may_be_changed_between_steps() -> None:
    """The changes belong to w_j(t). PyTorch does not notice all of them."""
    model = problems.model()
    optimizer = wrap(model, topology="ring")
    changes = {
        "p.data": lambda p: p.data.clamp_(-0.1 - 0.1 * learners.rank, 0.1),
        "copy_": lambda p: p.copy_(torch.full_like(p, learners.rank)),
        "another tensor": lambda p: setattr(p, "data", p.data.clone() + learners.rank),
        "nothing": lambda p: None,
    }
    for step, (name, change) in enumerate(changes.items()):
        train(model, optimizer, step)
        with torch.no_grad():
            for p in optimizer.algorithm.parameters.parameters:
                change(p)
        expected = mixed(optimizer, problems.flat(model))
        optimizer.zero_grad()
        if step % 2:
            optimizer.publish()
        optimizer.step()
        torch.testing.assert_close(problems.flat(model), expected, rtol=0, atol=1e-12, msg=name)
    optimizer.close()


def check_weights_that_are_changed_in_every_step_follow_equation_2() -> None:
    """Decay by hand, and a mask on a single weight, with accumulated gradients. A saved state goes on exactly."""
    for change in (lambda w: w.mul_(0.999), lambda w: w[2, 3].zero_()):
        model = problems.model()
        optimizer = wrap(model, topology="ring")
        ends, saved = [], {}
        for step in (*range(7), 4, 5, 6):
            if step == 4:
                saved = saved or optimizer.state_dict()
                if len(ends) > 4:
                    optimizer.load_state_dict(saved)
            optimizer.zero_grad()
            for part in range(2):
                problems.loss(model, problems.batch(2 * step + part, learners.rank)).backward()
            change(model.first.weight.data)
            gradient = torch.cat([p.grad.reshape(-1) for p in model.parameters() if p.requires_grad])
            expected = mixed(optimizer, problems.flat(model)) - RATE * gradient
            optimizer.step()
            ends.append(problems.flat(model))
            torch.testing.assert_close(ends[-1], expected, rtol=0, atol=1e-12)
        assert torch.equal(ends[6], ends[-1])
        optimizer.close()


def check_clipping_after_each_step_follows_equation_2() -> None:
    """From the first step on, whether or not a hook sees the forward pass."""
    for is_hooked in (True, False):
        model = problems.model()
        optimizer = wrap(model, topology="ring")
        for step in range(5):
            optimizer.zero_grad()
            problems.loss(model if is_hooked else model.forward, problems.batch(step, learners.rank)).backward()
            gradient = torch.cat([p.grad.reshape(-1) for p in model.parameters() if p.requires_grad])
            expected = mixed(optimizer, problems.flat(model)) - RATE * gradient
            optimizer.step()
            torch.testing.assert_close(problems.flat(model), expected, rtol=0, atol=1e-12)
            model.first.weight.data.clamp_(-0.01, 0.01)
        assert optimizer.participant.timing.is_late != is_hooked
        optimizer.close()


def check_weights_are_published_before_the_step() -> None:
    """Learner 0 takes a step while the others wait for it after their forward pass."""
    for is_hooked in (True, False):
        model = problems.model()
        optimizer, network = wrap(model, topology="ring"), model if is_hooked else model.forward
        for step in range(2):
            train(network, optimizer, step)
        assert optimizer.participant.is_published != is_hooked, "synchronizing after a step waits for no partner"
        problems.loss(network, problems.batch(2, learners.rank))
        for is_first in (True, False):
            if is_first == (learners.rank == 0):
                optimizer.step()
            learners.barrier()
        assert learners.gather(optimizer.steps_taken) == [3] * learners.size
        optimizer.close()


def check_learners_on_nccl_begin_to_publish_late_together() -> None:
    """One learner changes its weights after each backward pass: from the beginning, or from step 3 on."""
    for start, expected in ((0, 1), (3, 16)):
        model, late = problems.model(), []
        with patch("horovod_dpsgd.script.step.publishing.must_agree", return_value=True):
            optimizer = wrap(model)
        for step in range(18):
            optimizer.zero_grad()
            problems.loss(model, problems.batch(step, learners.rank)).backward()
            if learners.rank == 1 and step >= start:
                model.first.weight.data.mul_(0.9)
            time.sleep(0.02 * (step == 15))  # a mailbox is not read twice within 10 ms
            optimizer.step()
            late.append(optimizer.participant.timing.is_late)
            learners.barrier()
        assert late.index(True) == expected
        optimizer.close()


def check_a_change_after_the_forward_pass_is_kept() -> None:
    """Weight decay by hand, for example. The partner misses the change in this step; the mean of all weights has it."""
    model = problems.model()
    optimizer = wrap(model)
    train(model, optimizer, 0)
    optimizer.zero_grad()
    problems.loss(model, problems.batch(1, learners.rank))
    learners.barrier()
    for p in optimizer.algorithm.parameters.parameters:
        p.data.mul_(0.9)
    expected = learners.mean(problems.flat(model))
    optimizer.step()
    torch.testing.assert_close(learners.mean(problems.flat(model)), expected, rtol=0, atol=1e-12)
    optimizer.close()


def check_weights_that_are_restored_after_publishing() -> None:
    """Scripts that go back after a loss that is not finite do this: all keep what they had.

    If one learner does it alone, it keeps its weights, too.
    """
    for bad, who, topology in ((math.nan, "all", "matching"), (30.0, "all", "complete"), (30.0, "one", "ring")):
        model = problems.model()
        optimizer = wrap(model, topology=topology)
        for step in range(2):
            train(model, optimizer, step)
        good = copy.deepcopy(model.state_dict())
        expected = problems.flat(model)
        restores = who == "all" or learners.rank == 1
        if restores:
            for p in optimizer.algorithm.parameters.parameters:
                p.grad[0] = bad * (1 + learners.rank)
        optimizer.step()
        problems.loss(model, problems.batch(2, learners.rank))
        if restores:
            model.load_state_dict(good)
        optimizer.zero_grad()
        optimizer.step()
        assert torch.equal(problems.flat(model), expected) == restores, (bad, who, topology)
        train(model, optimizer, 3)
        assert problems.flat(model).isfinite().all()
        optimizer.close()


def check_one_learner_may_go_back_after_a_loss_that_is_not_finite() -> None:
    """Its partners see the bad weights first, and do not take them over."""
    ways = [{"topology": name} for name in ("ring", "complete")]
    for way in [*ways, *([{"asynchronous": True}] if learners.group.uses_mpi else [])]:
        model = problems.model()
        optimizer = wrap(model, **way)
        for step in range(4):
            good = copy.deepcopy(model.state_dict())
            if step == 1:
                for p in optimizer.algorithm.parameters.parameters:
                    p.grad.fill_(math.nan if learners.rank == 1 else 0)
                optimizer.step()
            if not problems.loss(model, problems.batch(step, learners.rank)).isfinite():
                model.load_state_dict(good)
            train(model, optimizer, step)
            assert problems.flat(model).isfinite().all(), (way, step)
        optimizer.close()


def check_weights_that_stood_in_for_a_while_reach_nobody() -> None:
    """A script swaps in a moving average to evaluate it. Partners that read meanwhile still get the trained weights."""
    model = problems.model()
    optimizer = wrap(model)
    train(model, optimizer, 0)
    own = copy.deepcopy(model.state_dict())
    expected = mixed(optimizer, problems.flat(model))
    model.load_state_dict({name: torch.zeros_like(value) for name, value in own.items()})
    model.eval()
    problems.loss(model, problems.batch(1, learners.rank))
    model.train()
    with torch.no_grad():
        problems.loss(model, problems.batch(1, learners.rank))
    learners.barrier()
    model.load_state_dict(own)
    optimizer.zero_grad()
    optimizer.step()
    torch.testing.assert_close(problems.flat(model), expected, rtol=0, atol=1e-12)
    optimizer.close()


def check_max_norm_embeddings_train() -> None:
    model = nn.Sequential(nn.Embedding(20, 4, max_norm=1.0), nn.Flatten(), nn.Linear(12, 1))
    optimizer = wrap(model)
    numbers = torch.Generator().manual_seed(learners.rank)
    for _ in range(5):
        optimizer.zero_grad()
        model(torch.randint(0, 20, (8, 3), generator=numbers)).square().mean().backward()
        optimizer.step()
    optimizer.close()


def check_compiled_models_are_compiled_once() -> None:
    model = problems.model()
    compiled = torch.compile(model, backend="eager", fullgraph=True)
    optimizer = wrap(model)
    torch._dynamo.reset()
    with torch._dynamo.config.patch(error_on_recompile=True):
        for step in range(3):
            optimizer.zero_grad()
            problems.loss(compiled, problems.batch(step, learners.rank)).backward()
            optimizer.step()
            with torch.no_grad():
                model.first.weight.mul_(0.99)
            with optimizer.averaged():
                problems.loss(compiled, problems.batch(step, learners.rank))
    optimizer.close()


def check_bfloat16_and_mixed_dtypes() -> None:
    ways = ({"topology": "ring"}, {"topology": "complete"}, {"topology": "hierarchical", "mixing_strength": 0.5})
    for some, way in itertools.product((True, False), ways):
        model = nn.Sequential(nn.Linear(6, 40), nn.Linear(40, 3, dtype=torch.float32))
        model[0].bfloat16()
        if not some:
            model.bfloat16()
        optimizer = dpsgd.DecentralizedOptimizer(torch.optim.AdamW(model.parameters(), lr=0.01), model, **way)
        for step in range(3):
            inputs, classes = problems.batch(step, learners.rank)
            optimizer.zero_grad()
            hidden = model[0](inputs.bfloat16()).to(model[1].weight.dtype)
            nn.functional.cross_entropy(model[1](hidden).float(), classes).backward()
            optimizer.step()
        assert [p.dtype for p in model.parameters()] == [torch.bfloat16] * 2 + [
            torch.float32 if some else torch.bfloat16
        ] * 2
        expected = mixed(optimizer, problems.flat(model).double())
        optimizer.zero_grad()
        optimizer.step()
        torch.testing.assert_close(problems.flat(model).double(), expected, rtol=2**-8, atol=2**-9)
        optimizer.close()


def check_parameters_may_be_added_and_unfrozen() -> None:
    model = nn.Sequential(nn.Linear(6, 5), nn.Linear(5, 3)).double()
    model[0].requires_grad_(False)
    inner = torch.optim.SGD(model[1].parameters(), lr=RATE)
    optimizer = dpsgd.DecentralizedOptimizer(inner, model)
    train(model, optimizer, 0)
    kept = [p.detach().clone() for p in model[1].parameters()]
    model[0].requires_grad_(True)
    optimizer.add_param_group({"params": list(model[0].parameters()), "lr": RATE})
    assert all(torch.equal(p, before) for p, before in zip(model[1].parameters(), kept, strict=True))
    train(model, optimizer, 1)
    expected = mixed(optimizer, problems.flat(model))
    optimizer.zero_grad()
    optimizer.step()
    torch.testing.assert_close(problems.flat(model), expected, rtol=0, atol=1e-12)
    assert optimizer.algorithm.step == 3
    optimizer.close()


def check_weights_that_are_frozen_after_training_are_averaged() -> None:
    """Alternating freezing, for example: the layers that rest still differ between learners."""
    model = nn.Sequential(nn.Linear(6, 5), nn.Linear(5, 3)).double()
    model[0].requires_grad_(False)
    optimizer = wrap(model)
    train(model, optimizer, 0)
    model[0].requires_grad_(True)
    model[1].requires_grad_(False)
    train(model, optimizer, 1)
    mean = learners.mean(nn.utils.parameters_to_vector(model.parameters()).detach())
    with optimizer.averaged():
        torch.testing.assert_close(nn.utils.parameters_to_vector(model.parameters()).detach(), mean)
    optimizer.close()
    wrap(model).close()
    torch.testing.assert_close(nn.utils.parameters_to_vector(model.parameters()).detach(), mean)


def check_another_default_device() -> None:
    """Scripts set it to "cuda". Here "meta" takes its place, whose tensors have no data."""
    for topology in ("matching", "complete", "hierarchical"):
        _check_default_device(topology)


def _check_default_device(topology: str) -> None:
    model = problems.model()
    batches = [problems.batch(step, learners.rank) for step in range(3)]
    torch.set_default_device("meta")
    try:
        optimizer = torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9)
        optimizer = dpsgd.DecentralizedOptimizer(optimizer, model, topology=topology)
        for batch in batches:
            optimizer.zero_grad()
            problems.loss(model, batch).backward()
            optimizer.step()
            with optimizer.averaged():
                saved = optimizer.state_dict()
        if learners.rank > 0:
            optimizer.optimizer.state.clear()
        optimizer.load_state_dict(learners.broadcast(saved))  # whose state learner 0 sends to the others
        optimizer.join()
        optimizer.close()
    finally:
        torch.set_default_device(None)
    assert problems.flat(model).isfinite().all()


def check_weights_are_sent_only_if_they_differ() -> None:
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(3, 4, bias=False), nn.Linear(4, 5, bias=False), nn.Linear(5, 6, bias=False))
    model[:2].requires_grad_(False)
    of_rank_0 = model[1].weight.clone()
    model[1].weight[-1, -1] += learners.rank == learners.size - 1
    with patch.object(Learners, "broadcast_", autospec=True, side_effect=Learners.broadcast_) as broadcast:
        broadcast_parameters(dict(model.named_parameters()), learners)
    assert [tuple(call.args[1].shape) for call in broadcast.call_args_list] == [(5, 4)]
    assert model[1].weight.equal(of_rank_0)
