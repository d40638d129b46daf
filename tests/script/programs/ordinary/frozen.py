"""Frozen weights: quantized ones, those that a state dict leaves out, and those that are frozen between passes."""

from __future__ import annotations

import io
import os
from unittest import mock

import torch
from ordinary.common import RATE, are_equal_everywhere, learners, mixed, train, warnings, wrap
from torch import nn
from torch.nn.utils import parameters_to_vector

import horovod_dpsgd as dpsgd
from horovod_dpsgd.job.elastic.state import pack, unpack
from tests.support import problems


class Int8(torch.Tensor):
    """Like the quantized tensors of torchao, it has no memory of its own, and hardly any operators."""

    def __new__(cls, codes: torch.Tensor, scale: torch.Tensor):
        return torch.Tensor._make_wrapper_subclass(cls, codes.shape, dtype=scale.dtype)

    def __init__(self, codes: torch.Tensor, scale: torch.Tensor) -> None:
        self.codes, self.scale = codes, scale

    @classmethod
    def __torch_dispatch__(cls, operator, types, args=(), kwargs=None):
        assert operator is torch.ops.aten.detach.default, operator
        return cls(args[0].codes, args[0].scale)


class Flattened(Int8):
    def __tensor_flatten__(self):
        return ["codes", "scale"], None


class Adapted(nn.Module):
    """A trained layer after a quantized one. Its constants differ with the seed."""

    def __init__(self, kind: type[Int8], width: int, seed: int) -> None:
        super().__init__()
        problems.seed(seed)
        codes = torch.randint(-9, 9, (6, width), dtype=torch.int8)
        scale = (torch.rand(1, 4, dtype=torch.float64) / width)[:, 0]  # one number, with a stride of 4
        self.base = nn.Parameter(kind(codes, scale), requires_grad=False)
        self.register_buffer("table", kind(codes.clone(), scale.clone()))
        self.head = nn.Linear(width, 3).double()

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        return self.head(inputs @ (self.base.codes * self.base.scale))


def saved_and_loaded(state: dict) -> dict:
    """Checkpoints must load without running code, and an elastic job must be able to send them."""
    file = io.BytesIO()
    torch.save(unpack(pack(state)), file)
    return torch.load(io.BytesIO(file.getvalue()), weights_only=True)


def check_a_quantized_tensor_subclass_is_broadcast_and_resumed() -> None:
    for kind, width, is_left_out in ((Int8, 5, False), (Flattened, 5, False), (Flattened, 1000, True)):
        model = Adapted(kind, width, seed=learners.rank)
        optimizer = wrap(model)
        assert all(map(are_equal_everywhere, (model.base.codes, model.base.scale, model.table.codes)))
        train(model, optimizer, 0)
        with optimizer.averaged():
            assert are_equal_everywhere(model(problems.batch(0, 0)[0]))
        saved = saved_and_loaded(optimizer.state_dict())
        assert ("base.codes" in saved["decentralized"]["left_out"]) == is_left_out
        train(model, optimizer, 1)
        optimizer.close()

        again = Adapted(kind, width, seed=0 if is_left_out else 99)
        optimizer = wrap(again)
        with warnings() as lines:
            optimizer.load_state_dict(saved)
            train(again, optimizer, 1)
        optimizer.close()
        assert torch.equal(again.head.weight, model.head.weight) and not lines, lines


def with_mask() -> nn.Module:
    problems.seed(3)
    model = nn.Sequential(nn.Linear(6, 900).requires_grad_(False), nn.Linear(900, 3)).double()
    model.register_buffer("mask", (torch.arange(128) < 64).float())
    return model


def check_a_mask_whose_ones_have_moved_is_saved() -> None:
    model, again = with_mask(), with_mask()
    optimizer = wrap(model)
    train(model, optimizer, 0)
    model.mask.copy_(model.mask.flip(0))
    saved = optimizer.state_dict()
    optimizer.close()
    optimizer = wrap(again)
    optimizer.load_state_dict(saved)
    assert torch.equal(again.mask, model.mask) and set(saved["decentralized"]["left_out"]) == {"0.weight", "0.bias"}
    optimizer.close()


def check_a_state_with_the_sums_of_earlier_versions_warns_only_of_another_base() -> None:
    model = with_mask()
    optimizer = dpsgd.DecentralizedOptimizer(torch.optim.SGD(model.parameters(), RATE, momentum=0.9), model)
    train(model, optimizer, 0)
    saved = optimizer.state_dict()
    sums = {name: int(t.view(torch.int64).sum()) for name, t in model[0].state_dict(prefix="0.").items()}
    total = sum(int(state["momentum_buffer"].view(torch.int64).sum()) for state in saved["state"].values())
    sums["mask"] = int(model.mask.view(torch.int32).sum(dtype=torch.int32))
    saved["decentralized"] |= {"left_out": sums, "fingerprint": total % 2**31}
    del saved["decentralized"]["format"], saved["decentralized"]["unaveraged"]
    for change in (0, 1):
        model[0].bias += change
        with warnings() as lines:
            optimizer.load_state_dict(saved)
            train(model, optimizer, 1)
        assert ["was trained with (0.bias)" in line for line in lines] == [True] * change, lines
        assert set(optimizer.state_dict()["decentralized"]["left_out"]) == {"0.weight", "0.bias", "mask"}
    optimizer.close()


class SavesMore(nn.Sequential):
    """As the layers of bitsandbytes do."""

    def _save_to_state_dict(self, destination, prefix, keep_vars):
        destination[f"{prefix}0.weight.scales"] = torch.ones(2)


class SavesLess(nn.Sequential):
    def state_dict(self, *args, **kwargs):
        return {name: t for name, t in super().state_dict(*args, **kwargs).items() if name.startswith("1.")}


class LoadsLess(SavesLess):
    def load_state_dict(self, state):
        return super().load_state_dict(state, strict=False)


def with_frozen_base(kind: type[nn.Sequential]) -> nn.Module:
    problems.seed(3)
    return kind(nn.Linear(6, 5).requires_grad_(False), nn.Linear(5, 3)).double()


def check_a_model_resumes_that_cannot_load_its_state_dict_strictly() -> None:
    for before, after in [*((kind, kind) for kind in (SavesMore, SavesLess, LoadsLess)), (SavesLess, nn.Sequential)]:
        model, again = with_frozen_base(before), with_frozen_base(after)
        optimizer = wrap(model)
        train(model, optimizer, 0)
        saved = optimizer.state_dict()
        train(model, optimizer, 1)
        optimizer.close()
        optimizer = wrap(again)
        with warnings() as lines:
            optimizer.load_state_dict(saved)
        assert ["0.bias, 0.weight" in line for line in lines] == [True] * (before is not after), lines
        train(again, optimizer, 1)
        optimizer.close()
        assert torch.equal(problems.flat(again), problems.flat(model))


def check_parameters_may_require_gradients_only_during_their_passes() -> None:
    for is_all in (True, False):
        model = with_frozen_base(nn.Sequential)
        resting = model if is_all else model[0]
        resting.requires_grad_(False)
        optimizer = wrap(model)
        for step in range(4):
            optimizer.zero_grad()
            resting.requires_grad_(True)
            problems.loss(model, problems.batch(step, learners.rank)).backward()
            resting.requires_grad_(False)
            gradient = parameters_to_vector(p.grad for p in model.parameters())
            expected = mixed(optimizer, parameters_to_vector(model.parameters()).detach()) - RATE * gradient
            optimizer.step()
            torch.testing.assert_close(parameters_to_vector(model.parameters()), expected)
        with optimizer.averaged():
            assert are_equal_everywhere(parameters_to_vector(model.parameters()))
        optimizer.close()


def check_ssgd_averages_the_gradients_of_parameters_that_are_frozen_again() -> None:
    model = with_frozen_base(nn.Sequential).requires_grad_(False)
    with mock.patch.dict(os.environ, DPSGD_ALGO="ssgd"):
        optimizer = wrap(model)
    problems.loss(model.requires_grad_(True), problems.batch(0, learners.rank)).backward()
    model.requires_grad_(False)
    optimizer.step()
    assert are_equal_everywhere(parameters_to_vector(model.parameters()))
    optimizer.close()
