"""`rescale_updates` in one process, on gradients whose signal and noise are known."""

import copy
import io
import itertools
import logging
import math
import pickle
import random
import threading
from unittest import mock

import numpy as np
import pytest
import torch
from conftest import slow
from torch import nn, optim
from torch.optim.optimizer import register_optimizer_step_post_hook

from horovod_dpsgd import upgrade
from horovod_dpsgd.algorithms.rescaling import Rescaler, partners
from horovod_dpsgd.algorithms.rescaling.damping import Damping
from horovod_dpsgd.algorithms.rescaling.optimizers import OptimizerTraits, Rule
from horovod_dpsgd.algorithms.rescaling.signal import SignalEstimator
from horovod_dpsgd.lamb import LAMB
from horovod_dpsgd.topology import Matching

N = 16
NOISES = (0.0, 1.0, 3.0, 1000.0)  # for each tensor, the standard deviation of the noise on a signal of size 1
ROUNDING = N ** (1 / 24)  # half a level


@pytest.fixture(autouse=True)
def without_damping(monkeypatch):
    """The signals here have rank 1, so the damping would remove them. It has test_damping.py."""
    monkeypatch.setattr(Damping, "apply", mock.Mock())


def exact_factor(noise, n=N):
    return math.sqrt((1 + noise**2) / (1 + noise**2 / n))


def weights(dtype=torch.float32, count=4):
    generator = torch.Generator().manual_seed(0)
    return nn.ParameterList(torch.randn(64, 48, generator=generator).to(dtype) for _ in range(count))


def give_gradients(model, step, noises=NOISES, signal=1.0):
    generator = torch.Generator().manual_seed(step)
    for p, noise in zip(model, noises, strict=True):
        p.grad = (signal + noise * torch.randn(p.shape, generator=generator)).to(p.dtype)


def train(model, optimizer, steps, rescaler=None, give=give_gradients):
    rescaler = rescaler or Rescaler(optimizer, model, lambda: N)
    for step in steps:
        give(model, step)
        with rescaler.applied():
            optimizer.step()
    return rescaler


def assert_exact_factors(factors):
    for factor, noise in zip(factors, NOISES, strict=True):
        assert exact_factor(noise) / ROUNDING**2 < factor < exact_factor(noise) * ROUNDING**2


class Sign(optim.Optimizer):
    """Another library's optimizer, like Lion. It counts its steps in the groups and in an attribute."""

    def __init__(self, params, lr=0.01, weight_decay=0.0, decay="decoupled"):
        super().__init__(params, {"lr": lr, "weight_decay": weight_decay})
        self.decay, self.calls = decay, 0

    def direction(self, gradient, group):
        return gradient / gradient.square().mean().sqrt()

    @torch.no_grad()
    def step(self, closure=None):
        with torch.enable_grad():
            loss = closure and closure()
        self.calls += 1
        for group in self.param_groups:
            group.setdefault("step", torch.tensor(0)).add_(1)
            for p in group["params"]:
                self.current = p
                gradient = p.grad + group["weight_decay"] * p * (self.decay == "coupled")
                p.mul_(1 - group["weight_decay"] * {"decoupled": group["lr"], "independent": 0.01}.get(self.decay, 0))
                p.sub_(self.direction(gradient, group), alpha=group["lr"])
        return loss


class Plain(Sign):
    def direction(self, gradient, group):
        return gradient


class OwnRate(Sign):
    def direction(self, gradient, group):
        return 0.01 / group["lr"] * super().direction(gradient, group)


class GroupNorm(Sign):
    def direction(self, gradient, group):
        return gradient / torch.stack([p.grad.norm() for p in group["params"]]).norm()


class LargestRate(Sign):
    def direction(self, gradient, group):
        group["lr_max"] = max(group["lr"], group.get("lr_max", 0))
        return super().direction(gradient, group)


class Lion(Sign):
    def direction(self, gradient, group):
        momentum = self.state[self.current].setdefault("momentum", torch.zeros_like(gradient))
        used = gradient.lerp(momentum, group["betas"][0])
        momentum.copy_(gradient.lerp(momentum, group["betas"][1]))
        return used.sign()


def lion(parameters, **settings):
    optimizer = Lion(parameters, lr=1e-3)
    optimizer.param_groups[0].update(settings)
    return optimizer


class HiddenMomentum(Lion):
    """It normalizes a momentum of which its groups say nothing."""

    def direction(self, gradient, group):
        return super().direction(gradient, {"betas": (0.9, 0.9)})


class Confident(Sign):
    """Like CAME, it divides by how much the gradient fluctuates. With little noise no factor gives DDP's progress."""

    def direction(self, gradient, group):
        mean = self.state[self.current].setdefault("mean", gradient.clone()).lerp_(gradient, 0.1)
        return gradient / ((gradient - mean).square().mean() + 0.1 * gradient.square().mean()).sqrt()


class Lars(Sign):
    """It normalizes only in groups that have weight decay."""

    def direction(self, gradient, group):
        return super().direction(gradient, group) if group["weight_decay"] else gradient


class NeedsTensors(Sign):
    def step(self, closure=None):
        self.devices = [group["params"][0].device for group in self.param_groups]
        return super().step(closure)


class Stacking(Sign):
    """Muon and Adam in one class. A group of matrices keeps a stack of their momenta, in the state of the first."""

    @torch.no_grad()
    def step(self, closure=None):
        for group in self.param_groups:
            weights, first = group["params"], self.state[group["params"][0]]
            gradients = torch.stack([p.grad for p in weights])
            if "momentum" in group:
                momenta = first.setdefault("momenta", torch.zeros_like(gradients))
                gradients = momenta.lerp_(gradients, 1 - group["momentum"])
            for p, gradient in zip(weights, gradients, strict=True):
                p.sub_(self.direction(gradient, group), alpha=group["lr"])


class FailsLater(Sign):
    def step(self, closure=None):
        if self.calls == 20:
            raise KeyError("its own cause")
        return super().step(closure)


class Logged(optim.AdamW):
    def step(self, closure=None):
        return super().step(closure)


class Around(optim.Optimizer):
    """A wrapper, like Lookahead."""

    def __init__(self, inner):
        self.inner, self.param_groups, self.state = inner, inner.param_groups, inner.state

    def step(self, closure=None):
        return self.inner.step(closure)


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64, torch.bfloat16, torch.float16])
def test_factors_are_those_of_the_formula(dtype):
    model = weights(dtype)
    assert_exact_factors(train(model, optim.AdamW(model.parameters(), eps=1e-4), range(60)).factors)


def test_the_mean_step_of_learners_is_that_of_adam_on_their_mean_gradient():
    def distance(noise, n):
        model = weights(count=1)
        start, optimizer = model[0].detach().clone(), optim.Adam(model.parameters())
        rescaler = Rescaler(optimizer, model, lambda: n)
        train(model, optimizer, range(200), rescaler, lambda model, step: give_gradients(model, step, [noise]))
        return (start - model[0]).mean().item()

    ddp = distance(4 / math.sqrt(N), n=1)
    assert distance(4, n=1) < 0.4 * ddp
    assert distance(4, n=N) == pytest.approx(ddp, rel=ROUNDING - 1)


def test_an_oscillating_gradient_counts_as_signal():
    model = weights()

    def give(model, step):
        give_gradients(model, step, signal=(-1) ** step)

    assert_exact_factors(train(model, optim.Adam(model.parameters()), range(60), give=give).factors)


def test_adam_with_a_large_eps_acts_like_sgd_and_is_left_alone():
    model = weights()
    assert train(model, optim.Adam(model.parameters(), eps=1e5), range(20)).factors == [1.0] * 4


OPTIMIZERS = {
    "fused AdamW": (lambda ps: optim.AdamW(ps, weight_decay=5, fused=True), True),
    "foreach AdamW": (lambda ps: optim.AdamW(ps, weight_decay=5, foreach=True), True),
    "tensor rate": (lambda ps: optim.AdamW(ps, torch.tensor(1e-3), weight_decay=5, foreach=False), True),
    "Adam": (lambda ps: optim.Adam(ps, weight_decay=0.1), False),
    "NAdam": (lambda ps: optim.NAdam(ps, weight_decay=5, decoupled_weight_decay=True), True),
    "RMSprop": (lambda ps: optim.RMSprop(ps, weight_decay=0.1, momentum=0.5), False),
    "Adagrad": (lambda ps: optim.Adagrad(ps, weight_decay=0.1), False),
    "LAMB": (lambda ps: LAMB(ps, weight_decay=0.1), True),
    "subclass": (lambda ps: Logged(ps, weight_decay=5), True),
    "wrapper": (lambda ps: Around(optim.AdamW(ps, weight_decay=5)), True),
    "decoupled": (lambda ps: Sign(ps, weight_decay=1), True),
    "no empty group": (lambda ps: NeedsTensors(ps, weight_decay=1), True),
    "coupled": (lambda ps: Sign(ps, weight_decay=0.1, decay="coupled"), False),
    "independent": (lambda ps: Sign(ps, weight_decay=1, decay="independent"), False),
}
OPTIMIZERS |= {
    name: (lambda ps, name=name: getattr(optim, name)(ps, weight_decay=1), True)
    for name in ("Adafactor", "Muon")
    if hasattr(optim, name)
}


@pytest.mark.parametrize("name", OPTIMIZERS)
def test_each_tensor_steps_at_its_own_rate_with_unchanged_weight_decay(name):
    make, is_decoupled = OPTIMIZERS[name]
    model, reference = weights(), weights()
    optimizer, each = make(model.parameters()), [make([p]) for p in reference]
    rescaler = Rescaler(optimizer, model, lambda: N)
    lr, decay = (optimizer.param_groups[0][key] for key in ("lr", "weight_decay"))
    for step in range(16):
        train(model, optimizer, [step], rescaler)
        give_gradients(reference, step)
        for one, factor in zip(each, rescaler.factors, strict=True):
            one.param_groups[0].update(lr=lr * factor, weight_decay=decay / factor if is_decoupled else decay)
            one.step()
    assert rescaler.factors[0] == 1 and rescaler.factors[-1] > 2.5
    torch.testing.assert_close(list(model), list(reference))
    (group,) = optimizer.param_groups
    assert (group["lr"], group["weight_decay"], group.get("step", 16)) == (lr, decay, 16)
    assert getattr(optimizer, "calls", 16) == 16


def test_coupled_weight_decay_that_outweighs_the_noise_is_not_strengthened():
    model = weights()
    optimizer = optim.Adam(model.parameters(), weight_decay=1.0)
    rescaler = train(model, optimizer, range(20), give=lambda model, step: give_gradients(model, step, [0.1] * 4, 0))
    assert rescaler.factors == [1.0] * 4


@pytest.mark.parametrize("make", [lambda ps: optim.SGD(ps, 0.01, momentum=0.9), Plain])
def test_sgd_is_unchanged(make):
    model, reference = weights(), weights()
    train(model, make(model.parameters()), range(16))
    plain = make(reference.parameters())
    train(reference, plain, range(16), Rescaler(plain, reference, lambda: N, is_enabled=False))
    assert all(map(torch.equal, model, reference, strict=True))


@pytest.mark.parametrize(
    ("make", "reason"),
    [
        (optim.LBFGS, "chooses its own step size"),
        (optim.Rprop, "chooses its own step size"),
        (lambda ps: Sign(ps, lr=None), "no learning rate"),
        (OwnRate, "not the learning rate times a normalized gradient"),
        (GroupNorm, "not the learning rate times a normalized gradient"),
        (LargestRate, "stores values in its parameter groups"),
    ],
)
def test_optimizers_that_cannot_be_rescaled_are_refused(make, reason):
    with pytest.raises(ValueError, match=f"rescale_updates=True does not support .*{reason}"):
        OptimizerTraits(make(weights().parameters()))


def test_trial_steps_leave_the_optimizer_its_hooks_and_the_random_numbers_alone():
    class Drawing(Sign):
        def direction(self, gradient, group):
            random.random(), np.random.rand(), torch.rand(())
            return super().direction(gradient, group)

    def generators():
        return pickle.dumps([random.getstate(), np.random.get_state(), torch.get_rng_state().tolist()])

    model, calls = weights(), []
    optimizer = Drawing(model.parameters())
    optim.lr_scheduler.LambdaLR(optimizer, lambda step: step / 10)  # the rate is 0 at first
    optimizer.register_step_pre_hook(lambda *_: calls.append("own"))
    give_gradients(model, 0)
    before = copy.deepcopy(optimizer.state_dict()), generators()
    with register_optimizer_step_post_hook(lambda *_: calls.append("global")):
        assert [traits.rule for traits in OptimizerTraits(optimizer).parameters] == [Rule.DECOUPLED] * 4
        assert (optimizer.state_dict(), generators()) == before and (optimizer.calls, calls) == (0, [])
        assert all(map(torch.equal, model, weights(), strict=True))
        optimizer.step()
    assert calls == ["own", "global"]


def test_a_global_step_hook_may_wrap_the_optimizer():
    model, found = weights(count=1), []
    give_gradients(model, 0, [0])
    first = register_optimizer_step_post_hook(lambda optimizer, *_: found.append(OptimizerTraits(optimizer, False)))
    with first, register_optimizer_step_post_hook(lambda *_: found.append(None)):
        Sign(model.parameters()).step()
    assert found[0].erases == [False] and found[1:] == [None]


class Rebuilding(optim.Optimizer):
    """Gradient descent on copies of its own, for the tensors of at least this size.

    kept_in: where the constructor puts the copies. By default the first step makes them.
    """

    def __init__(self, params, kept_in=None, size=0):
        super().__init__(params, {"lr": 0.1})
        self.kept_in, self.size = kept_in, size
        parameters = self.param_groups[0]["params"]
        self.copies = [p.detach().clone() for p in parameters if kept_in == "list"]
        self.state.update({p: {"own": p.detach().clone()} for p in parameters if kept_in == "state"})

    def step(self, closure):
        closure()
        for i, p in enumerate(self.param_groups[0]["params"]):
            if self.kept_in is None:
                self.state[p].setdefault("own", p.detach().clone())
            own = self.copies[i] if self.copies else self.state[p]["own"]
            p.data.copy_((own if p.numel() >= self.size else p.data).sub_(0.1 * p.grad))


@pytest.mark.parametrize("kept_in", [None, "list", "state"])
@pytest.mark.parametrize(("size", "erases"), [(0, [True] * 4), (10_000, [False] + [True] * 3), (10**6, [False] * 4)])
def test_trial_steps_show_which_averages_an_optimizer_erases(kept_in, size, erases):
    model = nn.ParameterList(torch.zeros(shape) for shape in [(5,), (200, 200), (200, 200), (300, 200)])
    assert OptimizerTraits(Rebuilding(model.parameters(), kept_in, size), is_rescaled=False).erases == erases


def test_an_optimizer_that_takes_its_own_copy_once_after_a_warm_up_erases_nothing():
    class WarmingUp(Rebuilding):
        calls = 0

        def step(self, closure):
            self.calls += 1
            self.size = 0 if self.calls == 6 else math.inf
            super().step(closure)

    assert OptimizerTraits(WarmingUp(weights().parameters()), is_rescaled=False).erases == [False] * 4


@pytest.mark.parametrize("obstacle", ["a lock", "a function that writes to the model"])
def test_an_optimizer_that_cannot_be_copied_is_named_once_and_never_tried_on_the_model(obstacle, caplog):
    class Clipping(Sign):
        def step(self, closure=None):
            self.held()
            super().step(closure)

    model = weights()
    optimizer = Clipping(list(model)[:2])
    optimizer.held = threading.Lock() if obstacle == "a lock" else lambda: model[0].data.zero_()
    rescaler = Rescaler(optimizer, model, lambda: N, is_enabled=False)
    optimizer.add_param_group({"params": list(model)[2:]})
    assert rescaler.traits.erases is None and all(map(torch.equal, model, weights(), strict=True))
    assert ["Clipping cannot be copied" in line for line in caplog.messages] == [True]


@pytest.mark.parametrize("has_hooks", [False, True])
def test_closures_and_hooks_see_the_scripts_own_groups(has_hooks):
    model, reference, seen = weights(), weights(), []
    optimizer = Sign(model.parameters())
    rescaler = Rescaler(optimizer, model, lambda: N)

    def look(*_):
        seen.append([group["lr"] for group in optimizer.param_groups])

    if has_hooks:
        optimizer.register_step_pre_hook(look)
        optimizer.register_step_post_hook(look)
    for step in range(16):
        with rescaler.applied(lambda step=step: (look(), give_gradients(model, step), step)[-1]) as closure:
            assert optimizer.step(closure) == step
    train(reference, Sign(reference.parameters()), range(16))
    assert seen == [[0.01]] * 16 * (3 if has_hooks else 1)
    assert all(map(torch.equal, model, reference, strict=True))


def test_groups_are_restored_after_an_error_in_the_step():
    model = weights()
    optimizer = optim.AdamW(model.parameters())
    rescaler, groups = train(model, optimizer, range(6)), list(optimizer.param_groups)
    with pytest.raises(MemoryError, match=r"[2-4]"), rescaler.applied():
        raise MemoryError(len(optimizer.param_groups))
    assert list(map(id, optimizer.param_groups)) == list(map(id, groups))


def test_a_model_of_many_tensors_needs_few_groups():
    model = weights(count=100)
    optimizer = optim.AdamW(model.parameters(), fused=True)
    noises = torch.logspace(-1, 2, 100).tolist()
    rescaler = train(model, optimizer, range(6), give=lambda model, step: give_gradients(model, step, noises))
    with rescaler.applied():
        assert len(optimizer.param_groups) == 7


def test_missing_and_overflowed_gradients_do_not_bias_the_estimate():
    model = weights()

    def give(model, step):
        give_gradients(model, step)
        model[step % 2].grad = None
        if step == 20:
            model[2].grad.fill_(math.inf)

    assert_exact_factors(train(model, optim.Adam(model.parameters()), range(60), give=give).factors)


def test_sparse_and_permuted_gradients_are_sampled():
    def sparse(model, step):
        give_gradients(model, step)
        for p in model:
            p.grad = p.grad.to_sparse(1)

    model = weights()
    assert_exact_factors(train(model, optim.SparseAdam(list(model)), range(60), give=sparse).factors)

    def transposed(model, step):
        give_gradients(model, step)
        for p in model:
            p.grad = p.grad.T.contiguous().T

    assert_exact_factors(train(model, optim.Adam(model.parameters()), range(60), give=transposed).factors)


def test_scalars_empty_and_frozen_tensors_can_be_among_the_parameters():
    model = nn.ParameterList([torch.tensor(1.0), torch.zeros(0, 3), torch.ones(5), torch.ones(5)])
    model[3].requires_grad_(False)

    def give(model, step):
        give_gradients(list(model)[:3], step, [0, 1, 1000])

    factors = train(model, optim.AdamW(model.parameters()), range(60), give=give).factors
    assert factors[2] > 1.5 and [factors[i] for i in (0, 1, 3)] == [1, 1, 1]


def test_an_added_group_gets_its_own_factors():
    model = weights()
    optimizer = optim.AdamW(list(model)[:2])
    rescaler = train(model, optimizer, range(18))
    optimizer.add_param_group({"params": list(model)[2:]})
    assert_exact_factors(train(model, optimizer, range(18, 60), rescaler).factors)


def test_parameters_that_ddp_ignores_keep_their_rate():
    model = weights()
    model._ddp_params_and_buffers_to_ignore = ["3"]
    factors = train(model, optim.AdamW(model.parameters()), range(6)).factors
    assert factors[2] > 1 == factors[3]


@pytest.mark.parametrize(("kind", "stop"), [*((optim.AdamW, stop) for stop in (0, 3, 5, 12)), (LAMB, 12)])
def test_resuming_is_exact(kind, stop):
    whole, model = weights(), weights()
    train(whole, kind(whole.parameters()), range(30))
    optimizer, file = kind(model.parameters()), io.BytesIO()
    torch.save(train(model, optimizer, range(stop)).state_dict(), file)
    resumed = Rescaler(optimizer, model, lambda: N)
    resumed.load_state_dict(torch.load(io.BytesIO(file.getvalue()), weights_only=True))
    train(model, optimizer, range(stop, 30), resumed)
    assert all(map(torch.equal, model, whole, strict=True))


def test_a_state_without_momentum_and_sketch_goes_on_with_the_same_factors():
    whole, model = weights(), weights()
    train(whole, optim.AdamW(whole.parameters()), range(30))
    optimizer = optim.AdamW(model.parameters())
    saved = train(model, optimizer, range(12)).state_dict()["rescaling"]
    signal = {key: saved["signal"][key] for key in ("last", "present")}
    signal |= {"pending": [rows[:2].sum(1) for rows in saved["signal"]["pending"]], "sums": saved["signal"]["sums"][:7]}
    resumed = Rescaler(optimizer, model, lambda: N)
    old = {"rescaling": {"updates": 12, "factors": saved["factors"], "signal": signal}}
    resumed.load_state_dict(upgrade.algorithm_state(old))
    train(model, optimizer, range(12, 30), resumed)
    assert all(map(torch.equal, model, whole, strict=True))


def test_sparse_rows_resume_exactly():
    def give(model, step):
        torch.manual_seed(step)
        model[0].grad = (torch.randn(64, 48) * (torch.rand(64, 1) < 0.2)).to_sparse(1)

    whole, model = weights(count=1), weights(count=1)
    train(whole, optim.SparseAdam(list(whole)), range(20), give=give)
    optimizer = optim.SparseAdam(list(model))
    resumed = Rescaler(optimizer, model, lambda: N)
    resumed.load_state_dict(train(model, optimizer, range(8), give=give).state_dict())
    train(model, optimizer, range(8, 20), resumed, give)
    assert torch.equal(model[0], whole[0])


def progress(make, draw, shape=(32, 32), n=4, steps=80):
    """Return how far the mean of n rescaled learners moves against a constant signal, relative to DDP.

    draw(signal, step) returns one learner's gradient, or None.
    """
    torch.manual_seed(0)
    signal, topology = torch.randn(shape), Matching(n)
    start = torch.randn(shape)
    ddp, *models = (nn.ParameterList([start.clone()]) for _ in range(n + 1))
    of_ddp, optimizers = make(list(ddp)), [make(list(model)) for model in models]
    rescalers = [Rescaler(*pair, lambda: n) for pair in zip(optimizers, models, strict=True)]
    for step in range(steps):
        gradients, sketches = [draw(signal, step) for _ in models], [rescaler.sketch for rescaler in rescalers]
        present = [gradient for gradient in gradients if gradient is not None]
        ddp[0].grad = sum(present[1:], present[0]) / n if present else None
        of_ddp.step()
        for rank, rescaler in enumerate(rescalers):
            models[rank][0].grad = gradients[rank]
            with rescaler.applied():
                optimizers[rank].step()
            if partners.is_due(topology, step):
                rescaler.compare(sketches[rank], partners.rounded(sketches[topology.partner(step, rank)]))
    mean = sum(model[0] for model in models) / n
    return (((mean - start) * signal).sum() / ((ddp[0] - start) * signal).sum()).item()


def noisy(scale=1.0, own=4.0, shared=0.0):
    def draw(signal, step):
        common = torch.randn(signal.shape, generator=torch.Generator().manual_seed(1000 + step))
        return scale * (signal + shared * common + own * torch.randn(signal.shape))

    return draw


PROGRESS = {
    "Lion": (lambda ps: lion(ps, betas=(0.9, 0.99)), noisy()),
    "LAMB": (lambda ps: LAMB(ps, weight_decay=0), noisy()),
    "LARS": (lambda ps: Lars(ps, weight_decay=1e-6), noisy()),
    "like CAME": (Confident, noisy()),
    "Adamax": (optim.Adamax, noisy()),
    "Adadelta below eps": (optim.Adadelta, noisy(1e-5)),
    "Adadelta near eps": (optim.Adadelta, noisy(5e-4)),
    "Adadelta above eps": (optim.Adadelta, noisy()),
    "Adagrad with a start": (lambda ps: optim.Adagrad(ps, initial_accumulator_value=0.1), noisy(1e-3)),
    "Adam, shared noise": (optim.Adam, noisy(own=1, shared=4)),
    "RMSprop, half shared": (optim.RMSprop, noisy(own=3, shared=3)),
    "LAMB, shared noise": (lambda ps: LAMB(ps, weight_decay=0), noisy(own=2, shared=8)),
}
if hasattr(optim, "Muon"):
    PROGRESS["Muon"] = (lambda ps: optim.Muon(ps, weight_decay=0), noisy())


@pytest.mark.parametrize("name", [slow(name) if name in ("LARS", "like CAME") else name for name in PROGRESS])
@pytest.mark.costly
def test_the_mean_weights_make_ddps_progress(name):
    assert progress(*PROGRESS[name]) == pytest.approx(1, abs=0.15)


def test_a_signal_that_has_grown_lately_is_not_taken_for_shared_noise():
    torch.manual_seed(0)
    signal, weight, learners = (
        torch.randn(1024),
        nn.Parameter(torch.zeros(1024)),
        [SignalEstimator(), SignalEstimator()],
    )
    for step in range(60):
        for learner in learners:
            weight.grad = signal * (step >= 49) + torch.randn(1024)
            learner.observe([weight], [0.0], [(0.0, 0.0)], step)
            if step % 10 == 9:
                learner.collect([weight], [0.999], [(0.0, 0.0)])
    learners[0].compare(learners[0].sketch, learners[1].sketch)
    assert learners[0].estimate([weight]).shared_noise == 0


@pytest.mark.parametrize("make", [optim.SparseAdam, optim.Adagrad])
def test_rare_and_frequent_rows_make_ddps_progress(make):
    def draw(signal, step):
        chances = (10 / torch.arange(1, len(signal) + 1))[:, None]
        return (signal * (torch.rand(len(signal), 1) < chances)).to_sparse(1)

    assert progress(make, draw, (500, 2)) == pytest.approx(1, abs=0.15)


def in_some_steps(is_used, otherwise=lambda signal: None):
    """is_used(step, rank) says whether one of four learners has a gradient."""
    calls = itertools.count()
    return lambda signal, step: noisy(own=1)(signal, step) if is_used(step, next(calls) % 4) else otherwise(signal)


USES = {
    "a head of its own in each step": (optim.Adam, lambda step, rank: torch.rand(()) < 0.25),
    "the same head on all ranks": (optim.Adam, lambda step, rank: step % 3 == 0),
    "a head that only one rank has": (optim.Adam, lambda step, rank: rank == 0),
    "Adagrad": (optim.Adagrad, lambda step, rank: rank == step % 4),
    "zeros in the other steps": (optim.Adam, lambda step, rank: torch.rand(()) < 0.25, torch.zeros_like),
}


@pytest.mark.parametrize("name", USES)
@pytest.mark.costly
def test_a_tensor_that_is_used_in_some_steps_makes_ddps_progress(name):
    make, *use = USES[name]
    assert progress(make, in_some_steps(*use), steps=120) == pytest.approx(1, abs=0.2)


def test_a_tensor_that_partners_do_not_use_decays_as_often_as_under_ddp_also_after_resuming():
    model, partner = weights(count=1), weights(count=1)
    optimizer = optim.AdamW(model.parameters(), lr=1e-3, weight_decay=1.0)
    rescaler = train(model, optimizer, range(6), give=lambda model, step: give_gradients(model, step, [0]))
    unused = train(partner, optim.AdamW(partner.parameters()), range(6), give=lambda model, step: None)
    for _ in range(100):
        rescaler.compare(rescaler.sketch, partners.rounded(unused.sketch))
    for _ in range(2):
        rescaler.load_state_dict(rescaler.state_dict())
        with rescaler.applied():
            assert optimizer.param_groups[-1]["weight_decay"] == 1 and rescaler.factors[0] > N / 2


@pytest.mark.parametrize(("kind", "cause"), [(HiddenMomentum, "no factor gave"), (FailsLater, "its own cause")])
def test_a_step_that_no_factor_corrects_is_left_alone_with_one_line(kind, cause, caplog):
    model, reference = weights(count=1), weights(count=1)

    def give(model, step):
        give_gradients(model, step, [3])

    plain = kind(reference.parameters())
    with caplog.at_level(logging.WARNING):
        train(model, kind(model.parameters()), range(16), give=give)
    train(reference, plain, range(16), Rescaler(plain, reference, lambda: N, is_enabled=False), give)
    assert torch.equal(model[0], reference[0])
    assert [f"leaves the step of {kind.__name__} alone" in line for line in caplog.messages] == [True]
    assert cause in caplog.text


def test_a_group_with_a_shared_state_gets_one_factor_and_no_group_is_empty(caplog):
    model = weights()
    optimizer = Stacking([{"params": list(model)[:2], "momentum": 0.5}, {"params": list(model)[2:]}])
    rescaler = train(model, optimizer, range(60), give=lambda model, step: give_gradients(model, step, [3, 99, 1, 99]))
    assert 2 < rescaler.factors[0] == rescaler.factors[1] < 4 and not caplog.text
    assert rescaler.factors[2:] == pytest.approx([exact_factor(1), exact_factor(99)], rel=ROUNDING - 1)
    assert [len(state["momenta"]) for state in optimizer.state.values() if state] == [2]


def test_an_optimizer_may_begin_to_lower_its_own_rate_after_its_trial():
    class Decaying(Sign):
        def step(self, closure=None):
            super().step(closure)
            for group in self.param_groups if self.calls > 50 else ():
                group["lr"] *= 0.5

    model = weights()
    optimizer = Decaying(model.parameters())
    train(model, optimizer, range(53), give=lambda model, step: give_gradients(model, step, [3] * 4))
    assert optimizer.param_groups[0]["lr"] == pytest.approx(0.01 / 8)


@pytest.mark.parametrize("change", [lambda lr: 0.9 * lr, slow(lambda lr: lr - 1e-5), lambda lr: 1e-4])
@pytest.mark.parametrize("changed", [slice(None), slice(1)])
@pytest.mark.costly
def test_an_optimizer_may_change_its_own_groups(change, changed):
    class Scheduled(optim.AdamW):
        calls = 0

        def step(self, closure=None):
            super().step(closure)
            self.calls += 1
            for group in self.param_groups[changed] if self.calls > 10 else ():
                group.update(lr=change(group["lr"]), weight_decay=change(group["weight_decay"]), eps=self.calls * 1e-9)

    settings = []
    for is_enabled in (False, True):
        model = weights()
        optimizer = Scheduled([{"params": list(model)[2:]}, {"params": list(model)[:2]}])
        rescaler = train(model, optimizer, range(16), Rescaler(optimizer, model, lambda: N, is_enabled))
        settings.append(optimizer.state_dict()["param_groups"])
    assert settings[0] == settings[1] and min(rescaler.factors[:2]) > 1


@pytest.mark.parametrize("noises", [NOISES, [3, 3, 1000, 1000]], ids=["a factor is 1", "none is"])
def test_hyperparameters_in_tensors_stay_the_scripts_objects(noises):
    model, own = weights(), {"lr": torch.tensor(1e-3), "weight_decay": torch.tensor(0.1), "step": torch.tensor(0)}
    optimizer = lion(model.parameters(), betas=(0.0, 0.0), momentum=torch.tensor(0.0), **own)
    own = dict(optimizer.param_groups[0])
    rescaler = train(model, optimizer, range(8), give=lambda model, step: give_gradients(model, step, noises))
    assert len(set(rescaler.factors)) > 1 and (1 in rescaler.factors) == (noises == NOISES)
    assert all(value is own[key] for key, value in optimizer.param_groups[0].items()) and own["step"] == 8


def test_a_state_saved_during_the_update_has_the_scripts_groups():
    class Saving(Around):
        def state_dict(self):
            return self.inner.state_dict()

    for wrap in (Saving, lambda inner: inner):
        model = weights()
        optimizer = wrap(optim.AdamW(model.parameters()))
        rescaler = train(model, optimizer, range(6))
        groups = optimizer.state_dict()["param_groups"]
        with rescaler.applied():
            assert optimizer.state_dict()["param_groups"] == groups and len(optimizer.param_groups) > 1
        assert "state_dict" not in vars(optimizer)


@pytest.mark.costly
def test_amsgrad_keeps_the_factor_of_its_largest_gradients():
    def give(model, step):
        give_gradients(model, step, [1.0], signal=30.0 if step < 20 else 0.0)

    factors = []
    for amsgrad in (True, False):
        model = weights(count=1)
        optimizer = optim.Adam(model.parameters(), betas=(0.9, 0.95), amsgrad=amsgrad)
        factors += train(model, optimizer, range(700), give=give).factors
    assert factors[0] == 1 and factors[1] > 1.5


def test_a_few_rows_that_are_trained_alone_get_their_factor_also_after_resuming():
    model, rows = nn.ParameterList([torch.zeros(20_000, 16)]), [3, 19_998, 19_999]

    def give(model, step):
        model[0].grad = torch.zeros_like(model[0])
        model[0].grad[rows] = 0.01 + torch.randn(3, 16, generator=torch.Generator().manual_seed(step))

    optimizer = optim.Adam(model.parameters(), fused=True)
    rescaler = train(model, optimizer, range(26), give=give)
    assert rescaler.factors == [1]
    resumed = Rescaler(optimizer, model, lambda: N)
    resumed.load_state_dict(rescaler.state_dict())
    assert train(model, optimizer, range(26, 60), resumed, give).factors[0] > 3


@pytest.mark.parametrize("earlier", [(), (10, 90)], ids=["new", "rare until then"])
def test_sparse_rows_that_become_popular_step_like_those_that_always_were(earlier):
    def steps_of_row(used_in):
        model = weights(count=1)

        def give(model, step):
            model[0].grad = (torch.ones(64, 48) * (torch.arange(64) < 1 + (step in used_in))[:, None]).to_sparse(1)

        optimizer = optim.SparseAdam(list(model))
        rescaler = train(model, optimizer, range(203), Rescaler(optimizer, model, lambda: 4), give)
        rescaled, plain = model[0][1].detach().clone(), copy.deepcopy(optimizer)
        train(model, optimizer, range(203, 208), rescaler, give)
        reference = plain.param_groups[0]["params"]
        train(reference, plain, range(203, 208), Rescaler(plain, model, lambda: 4, is_enabled=False), give)
        return model[0][1].dist(rescaled) / reference[0][1].dist(rescaled)

    assert steps_of_row({*earlier, *range(200, 208)}) < (1.8 if earlier else 1.05)


@pytest.mark.skipif(not hasattr(optim, "Adafactor"), reason="PyTorch 2.5 has added it")
@pytest.mark.parametrize(("count", "warnings"), [(100, 0), (10_000, 1)])
def test_adafactor_gets_one_warning_when_its_own_limit_defeats_the_factor(count, warnings, caplog):
    model = weights()
    optimizer = optim.Adafactor(model.parameters())
    rescaler = train(model, optimizer, range(6))
    for state in optimizer.state.values():
        state["step"].fill_(count)
    train(model, optimizer, range(6, 30), rescaler)
    assert sum("cannot give Adafactor" in line for line in caplog.messages) == warnings
