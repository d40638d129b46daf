"""`slow_momentum` in one process: its formula, what it must leave alone, and where it is stable."""

import copy
from functools import partial

import pytest
import torch
from conftest import slow
from torch import nn, optim

from benchmarks.measurements.stacked.learners import SimulatedLearners
from horovod_dpsgd.algorithms.base import Settings
from horovod_dpsgd.algorithms.rescaling import Rescaler, slow_momentum
from horovod_dpsgd.mixing import Mixing, refusal
from horovod_dpsgd.pytorch.combined import CombinedOptimizer
from horovod_dpsgd.topology import Matching

START = 3


@pytest.fixture(autouse=True)
def early_start(monkeypatch):
    monkeypatch.setattr(slow_momentum, "START_STEP", START)


class Learner:
    """One of `n` learners. Its gradients are a constant plus noise, whatever its weights."""

    def __init__(self, is_slow=True, n=16, noise=3.0, kind=optim.AdamW, **options):
        shapes = [(30, 4, 2, 2), (7,), (), (0, 3)]
        self.model, self.n, self.noise = nn.ParameterList(map(torch.ones, shapes)), n, noise
        self.model.to(memory_format=torch.channels_last)
        self.optimizer = kind(self.model, **{"lr": 0.01, "weight_decay": 0} | options)
        self.rescaler = Rescaler(self.optimizer, self.model, lambda: self.n, slow_momentum=is_slow)

    def weights(self):
        return torch.cat([p.detach().flatten() for p in self.model])

    def train(self, steps, signal=1.0):
        """Returns how the weights have moved in each step."""
        path = [self.weights()]
        for _ in range(steps):
            generator = torch.Generator().manual_seed(self.rescaler.updates)
            for p in self.model:
                gradient = signal + self.noise * torch.randn(p.shape, generator=generator)
                p.grad = torch.empty_like(p).copy_(gradient) if p.requires_grad else None
            with self.rescaler.applied():
                self.optimizer.step()
            path.append(self.weights())
        return torch.stack(path).diff(dim=0)


def two_adams(model, **options):
    return CombinedOptimizer([optim.Adam(model[:1], **options), optim.AdamW(model[1:], **options)])


@pytest.mark.parametrize(
    "options",
    [{}, {"fused": True}, {"amsgrad": True, "eps": 1.0}, {"maximize": True}, {"lr": torch.tensor(0.02)},
     {"kind": two_adams}],
    ids=lambda options: " ".join(options),
)  # fmt: skip
def test_steps_follow_the_formula(options, monkeypatch):
    monkeypatch.setattr(slow_momentum, "CPU_PIECE", 100)
    updates, moves = (Learner(is_slow, **options).train(40) for is_slow in (False, True))
    velocity = torch.zeros_like(updates[0])
    for step, (update, move) in enumerate(zip(updates, moves, strict=True)):
        velocity.lerp_(0.75 * update, 4 / 128 if step > START and (step - START) % 4 == 3 else 0)
        assert (move - update / 4 - velocity).norm() <= 0.02 * velocity.norm() + 1e-5  # rescaling rounds by 1.5 %


@pytest.mark.parametrize("n", [1, 4, 1000])
def test_a_steady_update_gets_its_full_length(n, monkeypatch):
    monkeypatch.setattr(slow_momentum, "HORIZON", 4)
    assert Learner(n=n, noise=0).train(150)[-1].mean().item() == pytest.approx(-0.01, rel=0.02)


def test_weight_decay_keeps_its_strength():
    learner = Learner(noise=0, weight_decay=1.0)
    learner.train(20, signal=0)
    assert learner.weights().mean().item() == pytest.approx(0.99**20)


@pytest.mark.parametrize("jump", [lambda p: p.add_(5), lambda p: p[::2].zero_()], ids=["load", "mask"])
def test_a_jump_of_the_weights_changes_no_later_step(jump):
    jumping, other = Learner(), Learner()
    jumping.train(10)
    jump(jumping.model[0].detach())
    torch.testing.assert_close(jumping.train(20), other.train(30)[10:])


def test_weights_stay_when_they_are_frozen_or_the_learning_rate_is_zero():
    learner = Learner()
    learner.train(10)
    frozen = learner.model[0].requires_grad_(False).numel()
    moves = learner.train(3)
    assert not moves[:, :frozen].any() and moves[:, frozen:].all()
    learner.optimizer.param_groups[0]["lr"] = 0.0
    assert not learner.train(3).any()


@pytest.mark.parametrize("zero", [0.0, torch.tensor(0.0)])
def test_no_momentum_builds_up_at_a_learning_rate_of_zero(zero):
    learner = Learner(noise=0, lr=zero)
    learner.train(40)
    learner.optimizer.param_groups[0]["lr"] = 0.01
    assert learner.train(1).mean().item() == pytest.approx(-0.01 / 4, rel=0.02)


@pytest.mark.parametrize(("dtype", "beta_1", "reason"), [(torch.half, 0.9, "float32"), (torch.float, 0.99, "beta_1")])
def test_groups_that_are_added_later_are_checked(dtype, beta_1, reason):
    learner = Learner()
    learner.train(2)
    learner.optimizer.add_param_group({"params": nn.Parameter(torch.ones(3, dtype=dtype)), "betas": (beta_1, 0.999)})
    with pytest.raises(ValueError, match=reason):
        learner.train(1)


def test_the_momentum_fades_when_a_learner_is_left_alone():
    learner = Learner()
    learner.train(20)
    velocity = learner.optimizer.state[learner.model[0]]["slow_momentum"]
    expected, learner.n = velocity * (1 - 4 / 32) ** 3, 1
    learner.train(12)
    torch.testing.assert_close(velocity, expected, rtol=0.01, atol=1e-4)


@pytest.mark.filterwarnings("ignore:Optimizer.load_state_dict currently casts")
def test_a_resumed_learner_takes_the_same_steps_and_keeps_two_bytes_for_each_weight():
    learner, resumed = Learner(), Learner()
    learner.train(17)
    for part in ("model", "optimizer", "rescaler"):
        getattr(resumed, part).load_state_dict(copy.deepcopy(getattr(learner, part).state_dict()))
    assert torch.equal(resumed.train(10), learner.train(10))
    assert sum(state["slow_momentum"].nbytes for state in resumed.optimizer.state.values()) == 2 * 488


@pytest.mark.parametrize(
    ("kind", "dtype", "reason"),
    [
        (optim.SGD, torch.float32, "not SGD"),
        (optim.NAdam, torch.float32, "not NAdam"),
        (optim.AdamW, torch.bfloat16, "float32 weights"),
        (partial(optim.AdamW, betas=(0.99, 0.999)), torch.float32, "beta_1"),
    ],
)
def test_unsupported_optimizers_are_refused(kind, dtype, reason):
    model = nn.Linear(2, 2, dtype=dtype)
    with pytest.raises(ValueError, match=reason):
        Rescaler(kind(model.parameters()), model, lambda: 4, slow_momentum=True)


def test_unsupported_options_are_refused():
    assert "rescale_updates" in refusal(Mixing(), "matching", rescale_updates=False, slow_momentum=True)
    assert "outer_lr" in refusal(Mixing(outer_lr=0.7), "matching", rescale_updates=True, slow_momentum=True)


def on_a_quadratic(curvatures, steps, is_slow=True, beta_1=0.9, noise=0.0, **mixing):
    """Returns the gradients [steps, learners, weights], which begin at about 1. Adam is linear, as eps is larger."""
    generator = torch.Generator().manual_seed(0)
    weights = (1 + 0.1 * torch.randn(4, len(curvatures), generator=generator)) / curvatures
    settings = Settings.of(Matching(4, 0), Mixing(**mixing), rescale_updates=True, slow_momentum=is_slow)
    adam = partial(optim.Adam, betas=(beta_1, 0.99), eps=1.0)
    learners, history = SimulatedLearners(weights, lambda row: [row], adam, settings), []
    for step in range(steps):
        gradients = curvatures * weights + noise * torch.randn(weights.shape, generator=generator)
        learners.step(step, 0.01 * gradients, lr=100.0)
        history.append(curvatures * weights)
    return torch.stack(history)


@pytest.mark.parametrize("beta_1", [slow(0.0), slow(0.9), slow_momentum.MAX_BETA_1])
@pytest.mark.costly
def test_it_is_stable_on_a_quadratic_wherever_plain_dpsgd_is(beta_1):
    curvatures = torch.logspace(-1.7, 2.5, 40)  # times the learning rate
    both = (on_a_quadratic(curvatures, 250, is_slow, beta_1).abs().amax(1) for is_slow in (False, True))
    was_stable, is_stable = ((sizes.amax(0) < 2) & (sizes[-20:].amax(0) < 0.7) for sizes in both)
    assert is_stable[curvatures < 1].all() and is_stable[was_stable].all() and is_stable.sum() > was_stable.sum()


@pytest.mark.costly
@pytest.mark.slow  # it only shows why the limit exists
def test_it_is_unstable_with_a_beta_1_that_is_refused(monkeypatch):
    monkeypatch.setattr(slow_momentum, "MAX_BETA_1", 1)
    assert on_a_quadratic(torch.logspace(-1, 1, 20), 400, beta_1=0.995).abs().max() > 2


@pytest.mark.costly
def test_compressed_learners_drift_apart_less(soak):
    train = partial(on_a_quadratic, torch.full((8192,), 0.01), 150 if soak else 80, noise=1.0, compression=64)
    assert train(is_slow=True)[-1].var(0).mean() < 2 / 3 * train(is_slow=False)[-1].var(0).mean()
