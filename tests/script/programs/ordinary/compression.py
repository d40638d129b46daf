"""`compression=N` in scripts, with each of the other ways of averaging."""

from __future__ import annotations

import copy
import itertools

import pytest
import torch
from ordinary.common import learners, train, warnings, wrap
from torch import nn

import horovod_dpsgd as dpsgd
from horovod_dpsgd.errors import ModelError
from tests.support import problems
from tests.support.forms import IS_LONG

OPTIONS = [
    {},
    {"topology": "ring"},
    {"topology": "complete"},
    {"topology": "exponential"},
    {"mix_after_update": True, "mixing_strength": 0.7},
    {"local_steps": 2, "mixing_delay": 1},
]


def wide_model() -> nn.Module:
    problems.seed(0)
    return nn.Sequential(nn.Linear(6, 300), nn.Tanh(), nn.Linear(300, 3)).double()


def check_learners_come_together_at_their_mean() -> None:
    for options in OPTIONS if IS_LONG else (OPTIONS[1], *OPTIONS[-2:]):
        model = wide_model()
        optimizer = wrap(model, compression=8, **options)
        for step in range(3):
            train(model, optimizer, step)
        model.zero_grad()
        mean, distance = learners.mean(problems.flat(model)), optimizer.consensus_distance()
        for _ in range(60):
            optimizer.step()
        torch.testing.assert_close(learners.mean(problems.flat(model)), mean, rtol=0, atol=1e-7)
        assert optimizer.consensus_distance() < 0.1 * distance, options
        assert max(map(optimizer.algorithm.bytes_sent, range(4))) <= 4 * len(mean) / 8
        optimizer.close()


def check_resuming_is_exact() -> None:
    def started(options: dict) -> tuple[nn.Module, dpsgd.DecentralizedOptimizer]:
        model = wide_model()
        adam = torch.optim.AdamW(model.parameters(), lr=0.01)
        return model, dpsgd.DecentralizedOptimizer(adam, model, compression=16, rescale_updates=True, **options)

    for options in (OPTIONS[0], OPTIONS[-1]):
        model, optimizer = started(options)
        for step in range(20):
            if step == 13:
                state = copy.deepcopy(optimizer.state_dict())
            train(model, optimizer, step)
        optimizer.close()
        resumed, optimizer = started(options)
        optimizer.load_state_dict(state)
        for step in range(13, 20):
            train(resumed, optimizer, step)
        optimizer.close()
        assert torch.equal(problems.flat(resumed), problems.flat(model)), options


def check_weights_are_extrapolated_with_adam_and_not_with_sgd() -> None:
    for make, options in (torch.optim.AdamW, {}), (torch.optim.SGD, {"momentum": 0.9}):
        model = wide_model()
        inner = make(model.parameters(), lr=0.01, **options)
        optimizer = dpsgd.DecentralizedOptimizer(inner, model, compression=64, rescale_updates=False)
        assert bool(optimizer.algorithm.exchange.codec.observed_updates) == (make is torch.optim.AdamW)
        optimizer.close()


def check_equal_batches_and_unequal_learning_rates_are_named_in_every_mode() -> None:
    ways = [{"compression": compression, "topology": "ring"} for compression in (16, "bfloat16")]
    ways += [{"topology": "complete"}, *[{"asynchronous": True, "compression": 16}] * learners.group.uses_mpi]
    for way, mistake in itertools.product(ways, ("same batches", "the learning rate is", None)):
        model = wide_model()
        optimizer = wrap(model, strict=False, **way)
        with warnings() as lines:
            for step in range(8):
                offset = 20 * learners.rank if mistake == "the learning rate is" else 0
                optimizer.param_groups[0]["lr"] = 0.01 / (1 + step + offset)
                optimizer.zero_grad()
                problems.loss(model, problems.batch(step, 0 if mistake == "same batches" else learners.rank)).backward()
                optimizer.step()
            optimizer.close()
        named = [words for words in ("same batches", "the learning rate is") for line in lines if words in line]
        assert named == ([mistake] if mistake and learners.rank == 0 else []), (way, mistake, lines)


def check_gradients_that_overflow_on_all_learners_are_not_taken_for_equal_batches() -> None:
    model = wide_model()
    optimizer = wrap(model, topology="complete")
    with warnings() as lines:
        for step in range(4):
            optimizer.zero_grad()
            (problems.loss(model, problems.batch(step, learners.rank)) * torch.nan).backward()
            optimizer.step()
        optimizer.close()
    assert not [line for line in lines if "same batches" in line]


def check_bad_values_are_refused() -> None:
    for options in ({"compression": 1.5}, {"compression": True}, {"compression": 64, "outer_lr": 0.7}):
        with pytest.raises(ValueError, match="compression"):
            wrap(wide_model(), **options)


def check_unlike_memory_formats_are_refused() -> None:
    def convolution(kernel_size: int) -> nn.Module:
        memory_format = torch.channels_last if learners.rank == 1 else torch.contiguous_format
        return nn.Conv2d(4, 4, kernel_size).to(memory_format=memory_format)

    for compression in ("none", 8):
        with pytest.raises(ModelError, match="ranks 0 and 1 must use the same memory format for weight"):
            wrap(convolution(3), compression=compression)
    wrap(convolution(1)).close()  # both formats have the same order

    model = convolution(3)
    model.weight.requires_grad_(False)
    optimizer = wrap(model)
    model.weight.requires_grad_(True)
    with pytest.raises(ModelError, match="ranks 0 and 1 must use the same memory format for weight"):
        optimizer.algorithm.find_parameters()
    optimizer.close()
