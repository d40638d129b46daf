"""A wrapped model can be copied, averaged and wrapped again, and its buffers stay its own."""

from __future__ import annotations

import copy
import io
import unittest
from contextlib import nullcontext

import pytest
import torch
from ordinary.common import RATE, learners, train, wrap
from torch import nn
from torch.optim.swa_utils import AveragedModel, get_ema_multi_avg_fn

from horovod_dpsgd.script.state.state_sync import start_from_mean
from tests.support import problems


def look_on(module: nn.Module, inputs: tuple[torch.Tensor]) -> None:
    """A script's own hook."""


def check_copies_of_the_model_are_plain() -> None:
    """Moving averages use deepcopy, and saving a whole model uses pickle. Neither copies the optimizer or its hook."""
    model = problems.model()
    handle = model.register_forward_pre_hook(look_on)
    optimizer = wrap(model)
    average = AveragedModel(model, multi_avg_fn=get_ema_multi_avg_fn(0.5))
    for step in range(3):
        train(model, optimizer, step)
        average.update_parameters(model)
    inputs = problems.batch(0, 0)[0]
    file = io.BytesIO()
    torch.save(model, file)
    assert b"horovod_dpsgd" not in file.getvalue()
    file.seek(0)
    assert torch.equal(torch.load(file, weights_only=False).eval()(inputs), copy.deepcopy(model).eval()(inputs))
    file.seek(0)
    for copied in (copy.deepcopy(model), torch.load(file, weights_only=False), copy.deepcopy(copy.deepcopy(model))):
        assert list(copied._forward_pre_hooks.values()) == [look_on]
    handle.remove()
    if hasattr(torch.jit, "script"):  # PyTorch 2.16 has none
        torch.jit.script(copy.deepcopy(model))
    assert torch.equal(torch.compile(copy.deepcopy(model), backend="eager", fullgraph=True)(inputs), model(inputs))
    everyone = learners.gather(problems.flat(average))
    with optimizer.averaged(average):
        torch.testing.assert_close(problems.flat(average), torch.stack(everyone).mean(0))
    assert torch.equal(problems.flat(average), everyone[learners.rank])
    optimizer.close()


def check_moving_averages_inside_the_model_are_averaged() -> None:
    """A momentum encoder, as in MoCo, with parameters or buffers. What is frozen and equal stays so to the bit."""

    class Momentum(nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.online = problems.model()
            self.encoder = copy.deepcopy(self.online).requires_grad_(False)
            self.register_buffer("shadow", self.online.first.weight.detach().clone())
            self.register_buffer("mask", (torch.rand(5, 6) > 0.5).double())
            self.register_buffer("unit", nn.functional.normalize(torch.randn(5).double(), dim=0))
            self.backbone = nn.Parameter(torch.randn(100) / 3, requires_grad=False)

        def forward(self, inputs: torch.Tensor) -> torch.Tensor:
            return self.online(inputs)

    problems.seed(7)
    model = Momentum()
    optimizer = wrap(model)
    followed = [model.encoder.first.weight, model.encoder.square, model.shadow]
    for step in range(3):
        train(model, optimizer, step)
        for average, p in zip(followed, (model.online.first.weight, model.online.square, followed[0]), strict=True):
            average.data.lerp_(p.data, 0.5)
        model.mask[0, learners.rank] = 1 - model.mask[0, learners.rank]
        model.unit[:] = model.unit.flip(0) if learners.rank else model.unit
    own = copy.deepcopy(model.state_dict())
    means = [learners.mean(t.detach()) for t in followed]
    with optimizer.averaged():
        for average, mean in zip(followed, means, strict=True):
            torch.testing.assert_close(average.detach(), mean, rtol=0, atol=1e-12)
        for name in ("mask", "unit", "backbone", "encoder.frozen", "encoder.last.weight"):
            assert torch.equal(model.state_dict()[name], own[name]), name
    assert all(torch.equal(value, own[name]) for name, value in model.state_dict().items())
    optimizer.close()
    start_from_mean(model, learners)
    for average, mean in zip(followed, means, strict=True):
        torch.testing.assert_close(average.detach(), mean, rtol=0, atol=1e-12)
    assert torch.equal(model.mask, own["mask"])


def check_buffers_that_a_forward_pass_replaces() -> None:
    class Counting(nn.Linear):
        """Counts its calls, and remembers them, in new tensors."""

        def __init__(self) -> None:
            super().__init__(6, 3)
            self.register_buffer("calls", torch.tensor(0))
            self.register_buffer("seen", torch.zeros(0))

        def forward(self, inputs: torch.Tensor) -> torch.Tensor:
            self.calls = self.calls + 1
            self.seen = torch.cat([self.seen, torch.ones(1)])
            return super().forward(inputs)

    model = Counting().double()
    optimizer = wrap(model)
    train(model, optimizer, 0)
    with optimizer.averaged():
        model(problems.batch(0, 0)[0])
    assert (model.calls, len(model.seen)) == (1, 1), "the block's changes are undone"
    optimizer.close()


def check_averaged_may_be_entered_twice() -> None:
    """An evaluation that averages may be called from one that has averaged already."""
    model = problems.model()
    first, second = wrap(model), wrap(model)
    train(model, first, 0)
    own, mean = problems.flat(model), learners.mean(problems.flat(model))
    with first.averaged():
        with first.averaged(), second.averaged():
            torch.testing.assert_close(problems.flat(model), mean)
        assert not model._forward_pre_hooks, "the mean is not published"
    assert torch.equal(problems.flat(model), own)
    assert len(model._forward_pre_hooks) == 2
    first.close()
    second.close()
    assert not model._forward_pre_hooks


def check_a_model_goes_on_from_the_mean_when_it_is_wrapped_again() -> None:
    model = problems.model()
    optimizer = wrap(model)
    for step in range(3):
        train(model, optimizer, step)
    optimizer.close()
    mean = learners.mean(problems.flat(model))
    with optimizer.averaged():
        torch.testing.assert_close(problems.flat(model), mean)
    again = wrap(model)
    torch.testing.assert_close(problems.flat(model), mean)
    again.close()
    for fused in (False, True):  # a model that learner 0 has trained since then starts from its weights
        if learners.rank == 0:
            train(model, torch.optim.SGD(model.parameters(), lr=RATE, fused=fused), 3)
            model.first.bias.data.add_(1)
        expected = learners.broadcast(problems.flat(model))
        wrap(model).close()
        assert torch.equal(problems.flat(model), expected)


def check_a_model_that_is_wrapped_again_too_early_is_named() -> None:
    model = problems.model()
    first = wrap(model)
    train(model, first, 0)
    with unittest.TestCase().assertLogs("horovod_dpsgd") if learners.rank == 0 else nullcontext():
        second = wrap(model)
    first.close()
    second.close()


def check_trained_layers_go_on_from_the_mean_with_a_new_head() -> None:
    model = nn.Sequential(nn.Linear(6, 5), nn.Linear(5, 3)).double()
    optimizer = wrap(model)
    train(model, optimizer, 0)
    optimizer.close()
    mean = learners.mean(problems.flat(model[0]))
    model[1] = nn.Linear(5, 2).double()
    wrap(model).close()
    torch.testing.assert_close(problems.flat(model[0]), mean)


def check_what_averages_gradients_is_refused() -> None:
    class DistributedDataParallel(nn.Sequential):
        """Replaces PyTorch's class, which needs a process group."""

    class FSDPModule:
        """What PyTorch's `fully_shard` adds to the classes of a module."""

    class FSDPLinear(FSDPModule, nn.Linear):
        pass

    for model, words in (
        (DistributedDataParallel(nn.Linear(2, 2)), "averages the gradients of all learners, which is SSGD"),
        (nn.Sequential(FSDPLinear(2, 2)), "sharded by fully_shard: give DecentralizedOptimizer the mesh"),
    ):
        with pytest.raises(ValueError, match=words):
            wrap(model)


def check_tensors_beside_the_model_are_averaged() -> None:
    optimizer = wrap(problems.model())
    tensors = [torch.full((2,), float(learners.rank)) for _ in range(4)]
    with optimizer.averaged(tensors[0], tensors[:2], {"a": tensors[2], "count": torch.tensor(3)}, iter(tensors[3:])):
        assert torch.cat(tensors).tolist() == [(learners.size - 1) / 2] * 8
    assert torch.cat(tensors).tolist() == [learners.rank] * 8
    optimizer.close()


def check_buffers_of_any_type_are_rank_0s_and_may_be_resized() -> None:
    model = nn.Linear(6, 3)
    for number, dtype in enumerate((torch.int16, torch.float8_e4m3fn, torch.complex64, torch.bool, torch.uint16)):
        model.register_buffer(f"table_{number}", torch.full((3,), float(learners.rank)).to(dtype))
    model.register_buffer("observed", torch.zeros(0))
    optimizer = wrap(model)
    with optimizer.averaged():
        model.observed.resize_(5).fill_(1)
    assert [buffer.tolist() for buffer in model.buffers()] == [[0] * 3] * 5 + [[]]
    optimizer.close()


def check_the_consensus_distance() -> None:
    model = problems.model()
    optimizer = wrap(model)
    train(model, optimizer, 0)
    everyone = torch.stack(learners.gather(problems.flat(model)))
    assert optimizer.consensus_distance() == pytest.approx(float(everyone.var(0, correction=0).sum().sqrt()))
    optimizer.close()
