"""Optimizers of every kind can be wrapped: with closures, with master weights, several on one model, outer ones."""

from __future__ import annotations

import copy
import pickle
from collections import defaultdict

import torch
from ordinary.common import RATE, expect_from_averaging, learners, mixed, train, wrap
from torch import nn

import horovod_dpsgd as dpsgd
from tests.support import problems


def check_a_script_may_replace_the_optimizers_state() -> None:
    """As it may with a plain optimizer, to start without momentum again."""
    model = problems.model()
    inner = torch.optim.SGD(model.parameters(), lr=RATE, momentum=0.9)
    optimizer = dpsgd.DecentralizedOptimizer(inner, model)
    for step in range(2):
        optimizer.state = defaultdict(dict)
        train(model, optimizer, step)
        assert torch.equal(inner.state[model.first.bias]["momentum_buffer"], model.first.bias.grad)
    optimizer.close()


def check_copies_of_the_optimizer_are_plain() -> None:
    model = problems.model()
    optimizer = dpsgd.DecentralizedOptimizer(torch.optim.SGD(model.parameters(), lr=RATE, momentum=0.9), model)
    train(model, optimizer, 0)
    for copied in (copy.deepcopy(optimizer), pickle.loads(pickle.dumps(optimizer))):
        assert type(copied) is torch.optim.SGD
        torch.testing.assert_close(copied.state_dict(), optimizer.optimizer.state_dict(), rtol=0, atol=0)
    optimizer.close()


class SharpnessAware(torch.optim.Optimizer):
    """Sharpness-aware minimization (Foret et al. 2021): a closure computes the gradient again at shifted weights."""

    def __init__(self, parameters, base) -> None:
        super().__init__(parameters, {"rho": 0.05})
        self.base = base

    def step(self, closure):
        with torch.enable_grad():
            loss = closure()
        parameters = [p for p in self.param_groups[0]["params"] if p.grad is not None]
        before = [p.data for p in parameters]
        for p in parameters:
            p.data = p.data + 0.05 * p.grad.sign()
        with torch.enable_grad():
            closure()
        for p, weights in zip(parameters, before, strict=True):
            p.data = weights
        self.base.step()
        return loss


def check_optimizers_that_call_a_closure() -> None:
    """The optimizer's change of the weights is added to the average."""

    def make(model: nn.Module) -> torch.optim.Optimizer:
        return SharpnessAware(model.parameters(), torch.optim.SGD(model.parameters(), lr=RATE))

    def closure_of(model: nn.Module, optimizer: torch.optim.Optimizer, step: int):
        def closure() -> torch.Tensor:
            optimizer.zero_grad()
            loss = problems.loss(model, problems.batch(step, learners.rank))
            loss.backward()
            return loss

        return closure

    model, plain = problems.model(), problems.model()
    optimizer = dpsgd.DecentralizedOptimizer(make(model), model)
    for step in range(3):
        before = problems.flat(model)
        plain.load_state_dict(model.state_dict())
        alone = make(plain)
        expected_loss = alone.step(closure_of(plain, alone, step))
        expected = mixed(optimizer, before) + problems.flat(plain) - before
        assert optimizer.step(closure_of(model, optimizer, step)) == expected_loss
        torch.testing.assert_close(problems.flat(model), expected)
    optimizer.close()


class WithMasters(torch.optim.SGD):
    """Updates float32 copies of 16-bit weights, and writes them over the weights.

    lazily: make a copy in a parameter's first update, and keep it in the state, as Transformer Engine does.
    """

    def __init__(self, parameters, lazily: bool) -> None:
        super().__init__(parameters, lr=RATE)
        self.live = self.param_groups[0]["params"]
        self.copies = [] if lazily else [{"params": [p.detach().float().clone() for p in self.live]}]

    def copy_of(self, index: int) -> torch.Tensor:
        if self.copies:
            return self.copies[0]["params"][index]
        p = self.live[index]
        if "master" not in self.state[p]:
            self.state[p] = {"average": torch.zeros_like(p).float(), "master": p.detach().float().clone()}
        return self.state[p]["master"]

    def copies_of_all(self) -> torch.Tensor:
        return torch.cat([self.copy_of(index).flatten() for index in range(len(self.live))])

    def load_state_dict(self, state) -> None:
        super().load_state_dict(state)  # which rounds all numbers to the precision of the weights
        for index, its in state["state"].items():
            self.state[self.live[index]] = dict(its)

    @torch.no_grad()
    def step(self, closure=None) -> None:
        for index, p in enumerate(self.live):
            if p.grad is not None:
                p.copy_(self.copy_of(index).sub_(p.grad.float(), alpha=RATE))


def train_in_16_bits(model: nn.Module, optimizer: torch.optim.Optimizer, step: int) -> torch.Tensor:
    """Takes a step; returns its gradients."""
    inputs, classes = problems.batch(step, learners.rank)
    optimizer.zero_grad()
    nn.functional.cross_entropy(model(inputs.to(model[0].weight.dtype)).float(), classes).backward()
    gradients = torch.cat([p.grad.flatten() for p in model.parameters()]).float()
    optimizer.step()
    return gradients


def check_master_weights_are_averaged() -> None:
    """An average of the weights alone would be overwritten. The copies follow eq. 2, and the weights follow them."""
    for lazily, dtype in ((False, torch.bfloat16), (True, torch.float16)):
        torch.manual_seed(learners.rank)
        model = nn.Sequential(nn.Linear(6, 5), nn.Linear(5, 3)).to(dtype)
        nn.init.zeros_(model[0].bias)
        nn.init.zeros_(model[1].bias)
        inner = WithMasters(model.parameters(), lazily)
        optimizer = dpsgd.DecentralizedOptimizer(inner, model)
        train_in_16_bits(model, optimizer, 0)
        for step in range(1, 5):
            if step == 4:
                saved = copy.deepcopy(optimizer.state_dict())
            expected = mixed(optimizer, inner.copies_of_all())
            expected -= RATE * train_in_16_bits(model, optimizer, step)
            torch.testing.assert_close(inner.copies_of_all().double(), expected, rtol=0, atol=1e-6)
            assert torch.equal(problems.flat(model), inner.copies_of_all().to(dtype))
        if lazily:  # the state has the copies
            after = inner.copies_of_all()
            optimizer.load_state_dict(saved)
            train_in_16_bits(model, optimizer, 4)
            assert torch.equal(inner.copies_of_all(), after)
        expected = mixed(optimizer, inner.copies_of_all())
        optimizer.zero_grad()
        optimizer.step()
        torch.testing.assert_close(inner.copies_of_all().double(), expected, rtol=0, atol=1e-6)
        assert torch.equal(problems.flat(model), inner.copies_of_all().to(dtype))
        optimizer.close()


class ScheduleFree(torch.optim.Optimizer):
    """Schedule-free SGD (Defazio et al. 2024): gradients are taken at y = 0.1 z + 0.9 x, evaluations made at x."""

    def __init__(self, parameters) -> None:
        super().__init__(parameters, {"train_mode": False})

    def _move(self, train_mode: bool, fraction: float) -> None:
        group = self.param_groups[0]
        if group["train_mode"] != train_mode:
            for p in group["params"]:
                p.data.lerp_(self.state[p].get("z", p.data), fraction)
            group["train_mode"] = train_mode

    def train(self) -> None:
        self._move(True, 0.1)

    def eval(self) -> None:
        self._move(False, 1 - 1 / 0.9)

    @torch.no_grad()
    def step(self, closure=None) -> None:
        assert self.param_groups[0]["train_mode"]
        for p in filter(lambda p: p.grad is not None, self.param_groups[0]["params"]):
            z = self.state[p].setdefault("z", p.clone())
            p.lerp_(z, 0.05).sub_(p.grad, alpha=0.01)
            z.sub_(p.grad, alpha=RATE)


def check_evaluating_changes_nothing_for_schedule_free_optimizers() -> None:
    """Whether their eval() and train() are called inside or outside the block, it has the mean of the points x."""

    def trained(around: tuple[str, ...], inside: tuple[str, ...], after: tuple[str, ...]) -> torch.Tensor:
        model = problems.model()
        optimizer = dpsgd.DecentralizedOptimizer(ScheduleFree(model.parameters()), model)
        optimizer.train()
        for step in range(4):
            train(model, optimizer, step)
            optimizer.eval()
            expected = learners.mean(problems.flat(model))
            optimizer.train()
            for call in around:
                getattr(optimizer, call)()
            with optimizer.averaged():
                for call in inside:
                    torch.testing.assert_close(problems.flat(model), expected, rtol=0, atol=1e-12)
                    getattr(optimizer, call)()
            for call in after:
                getattr(optimizer, call)()
        optimizer.close()
        return problems.flat(model)

    expected = trained((), (), ())
    for calls in (
        (("eval",), (), ("train",)),
        ((), ("eval",), ("train",)),
        ((), ("eval", "train"), ()),
        (("eval",), ("train",), ()),
    ):
        torch.testing.assert_close(trained(*calls), expected, rtol=0, atol=1e-12)


def check_eval_and_train_of_a_schedule_free_optimizer_cost_no_average() -> None:
    model = problems.model()
    optimizer = dpsgd.DecentralizedOptimizer(ScheduleFree(model.parameters()), model)
    optimizer.train()
    for step in range(3):
        train(model, optimizer, step)
        optimizer.eval()
        optimizer.train()
        problems.loss(model, problems.batch(step, learners.rank))
        expect_from_averaging(model, [optimizer], mixed(optimizer, problems.flat(model)))
    optimizer.close()


def check_a_learner_whose_gradients_overflow_averages_only() -> None:
    model = problems.model()
    optimizer = wrap(model)
    scaler = torch.amp.GradScaler("cpu", init_scale=8.0)
    plain = problems.model()
    for step in range(3):
        before = problems.flat(model)
        expected = mixed(optimizer, before)
        optimizer.zero_grad()
        loss = problems.loss(model, problems.batch(step, learners.rank))
        plain.load_state_dict(model.state_dict())
        plain.zero_grad()
        problems.loss(plain, problems.batch(step, learners.rank)).backward()
        overflows = step == 1 and learners.rank == 0
        scaler.scale(loss * (float("inf") if overflows else 1.0)).backward()
        if step == 2:
            scaler.unscale_(optimizer)
        scaler.step(optimizer)
        scaler.update()
        if not overflows:
            gradients = [p.grad.reshape(-1) for p in plain.parameters() if p.requires_grad]
            expected -= RATE * torch.cat(gradients)
        torch.testing.assert_close(problems.flat(model), expected, rtol=0, atol=1e-6)
    optimizer.close()


def check_two_optimizers_share_a_model() -> None:
    model = nn.Linear(6, 3).double()
    first = dpsgd.DecentralizedOptimizer(torch.optim.SGD([model.weight], lr=RATE), model)
    second = dpsgd.DecentralizedOptimizer(torch.optim.Adam([model.bias], lr=RATE), model)
    for step in range(3):
        model.zero_grad()
        problems.loss(model, problems.batch(step, learners.rank)).backward()
        first.step()
        second.step()
        assert len(set(learners.gather(model.weight[0, 0].item()))) == learners.size, (
            "the second does not undo the first"
        )
    everyone = learners.gather(problems.flat(model))
    with first.averaged():
        torch.testing.assert_close(problems.flat(model), torch.stack(everyone).mean(0))
    expect_from_averaging(model, [first, second], mixed(first, problems.flat(model)))
    first.close()
    second.close()


def check_two_optimizers_share_parameters() -> None:
    """Two tasks with one encoder, for example. The second optimizer averages what the first one has left."""
    model = problems.model()
    first, second = wrap(model), wrap(model, seed=1)
    for step in range(3):
        train(model, first, step)
        expected = mixed(second, mixed(first, problems.flat(model)))
        problems.loss(model, problems.batch(step, learners.rank))
        expect_from_averaging(model, [first, second], expected)
    first.close()
    second.close()


def check_the_outer_optimizer_starts_from_loaded_weights() -> None:
    model, loaded = problems.model(), problems.Net().double()
    optimizer = wrap(model, local_steps=2, outer_lr=0.7)
    model.load_state_dict(loaded.state_dict())
    for _ in range(4):
        optimizer.step()
    torch.testing.assert_close(problems.flat(model), problems.flat(loaded))
    optimizer.close()


def check_the_outer_optimizer_goes_on_when_parameters_are_unfrozen() -> None:
    """DiLoCo by hand. The first layer joins in the middle of a round, and a saved state has both."""

    def make() -> tuple[nn.Module, dpsgd.DecentralizedOptimizer]:
        problems.seed(7)
        model = nn.Sequential(nn.Linear(6, 5), nn.Linear(5, 3)).double()
        model[0].requires_grad_(False)
        return model, wrap(model, topology="complete", local_steps=3, outer_lr=0.7, outer_momentum=0.9)

    model, optimizer = make()
    mine = copy.deepcopy(model)
    starts = [p.detach().clone() for p in mine.parameters()]
    velocities = [torch.zeros_like(start) for start in starts]
    saved = {}
    for step in range(9):
        if step == 4:
            model[0].requires_grad_(True)
            mine[0].requires_grad_(True)
        if step == 7:
            saved = optimizer.state_dict()
        train(model, optimizer, step)
        train(mine, torch.optim.SGD(mine.parameters(), lr=RATE), step)
        if step % 3 == 2:
            for p, start, velocity in zip(mine.parameters(), starts, velocities, strict=True):
                difference = start - learners.mean(p.detach())
                velocity.mul_(0.9).add_(difference)
                start.sub_(0.7 * (difference + 0.9 * velocity))
                p.data.copy_(start)
        torch.testing.assert_close(problems.flat(model), problems.flat(mine))
    optimizer.close()
    again, optimizer = make()
    again[0].requires_grad_(True)
    optimizer.load_state_dict(saved)
    for step in (7, 8):
        train(again, optimizer, step)
    assert torch.equal(problems.flat(again), problems.flat(model))
    optimizer.close()
    again, optimizer = make()
    for step in range(4):
        train(again, optimizer, step)
    saved = optimizer.state_dict()  # before the first layer joins
    expected = []
    for resumes in (False, True):
        again[0].requires_grad_(True)
        if resumes:
            optimizer.load_state_dict(saved)
        for step in (4, 5):
            train(again, optimizer, step)
        expected.append(problems.flat(again))
    torch.testing.assert_close(*expected)
    optimizer.close()


def check_a_step_without_gradients_under_a_scaler_averages() -> None:
    model, scaler = problems.model(), torch.amp.GradScaler("cpu")
    optimizer = wrap(model)
    train(model, optimizer, 0)
    optimizer.zero_grad()
    expected = mixed(optimizer, problems.flat(model))
    scaler.scale(torch.ones(1))
    scaler.step(optimizer)
    torch.testing.assert_close(problems.flat(model), expected)
    optimizer.close()


class Quantized(torch.Tensor):
    """A tensor with more than its memory, as the moments of torchao's optimizers."""


def check_all_get_rank_0s_state_whatever_it_is_made_of() -> None:
    model = nn.Linear(6, 3).bfloat16()
    inner = torch.optim.SGD(model.parameters())
    if learners.rank == 0:
        codes = torch.ones(3, dtype=torch.bfloat16).as_subclass(Quantized)
        inner.state[model.bias] = {"codes": codes, "wide": torch.full((3,), 1.001), "sparse": torch.eye(3).to_sparse()}
    optimizer = dpsgd.DecentralizedOptimizer(inner, model)
    for _ in range(2):
        state = inner.state[model.bias]
        assert type(state["codes"]) is Quantized and state["sparse"].is_sparse
        assert torch.equal(state["wide"], torch.full((3,), 1.001)), "not rounded to the type of the weights"
        optimizer.load_state_dict(optimizer.state_dict())
    optimizer.close()
