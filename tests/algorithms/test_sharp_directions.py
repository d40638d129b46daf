"""The short steps of `rescale_updates` along sharp directions, in one process."""

import copy

import pytest
import torch
from torch import nn, optim

from horovod_dpsgd import upgrade
from horovod_dpsgd.algorithms.rescaling import Rescaler, sharp_directions
from horovod_dpsgd.algorithms.rescaling.sharp_directions import RANK, SharpDirections, Update
from horovod_dpsgd.pytorch.masters import Masters
from horovod_dpsgd.pytorch.precision import full_precision

N = 16
OUTPUTS, INPUTS = 96, 64
SHARP = nn.functional.normalize(torch.linspace(-1, 2, INPUTS, dtype=torch.float64), dim=0)
PLAIN_ADAM = {"lr": 0.01, "betas": (0.0, 0.99), "weight_decay": 0}
CURVATURE = 20
ALONG = 8  # the noise along the sharp direction


def noise(step, *shape):
    return torch.randn(shape, generator=torch.Generator().manual_seed(step), dtype=torch.float64)


def along_sharp(step):
    """A noisy gradient [OUTPUTS, INPUTS] of a layer whose inputs are mostly SHARP."""
    return noise(step, OUTPUTS, INPUTS) + 30 * torch.outer(noise(-step - 1, OUTPUTS), SHARP)


class Learner:
    def __init__(self, model=None, make=optim.AdamW, n=N, has_rule=True, **options):
        self.model = model or nn.ParameterList([noise(999, OUTPUTS, INPUTS) / 10])
        self.weight = next(self.model.parameters())
        self.optimizer = make(self.model.parameters(), **{"lr": 1e-3} | options)
        self.masters = Masters(self.optimizer)
        self.rescaler = Rescaler(self.optimizer, self.model, lambda: n, masters=self.masters)
        self.rescaler.rescales_all_directions = not has_rule

    def train(self, steps, gradient=along_sharp):
        """Returns the change of the weights in the last step."""
        for step in steps:
            before = self.weight.detach().clone()
            self.weight.grad = torch.empty_like(self.weight).copy_(gradient(step))
            with self.rescaler.applied():
                self.optimizer.step()
        return self.weight.detach() - before

    @property
    def strength(self):
        ((*_, strength, _),) = self.rescaler.state_dict()["rescaling"]["sharp_directions"]["matrices"]
        return float(strength)


# Closed forms


@pytest.mark.parametrize("curvature", [1.5, 0.0], ids=["sharp", "flat"])
def test_the_steps_on_a_quadratic_follow_the_closed_form(curvature):
    """The loss is curvature |W v|^2 / 2 + b . W v, and plain gradient descent stands for the optimizer.

    Along the sharp direction a full step overshoots, and s is 1 if the shortened one does too. On the flat quadratic
    every gradient agrees with the last update, so s falls by a half in each step.
    """
    factor = 1.1
    offset = noise(0, OUTPUTS)
    model = nn.ParameterList([noise(1, OUTPUTS, INPUTS)])
    start = model[0].detach().clone()
    optimizer = optim.SGD(model.parameters(), lr=1)
    rule = SharpDirections(optimizer, model)
    expected = start @ SHARP
    for step in range(12):
        model[0].grad = torch.outer(curvature * (model[0].detach() @ SHARP) + offset, SHARP)
        rule.before_update()
        optimizer.step()
        rule.after_update([Update(factor, lr=1)])

        strengths = [0] + [1] * 11 if curvature else [0, 1, 0.5] + [0] * 9  # the first step finds the direction
        expected = expected - (1 - strengths[step] * (1 - factor**-2)) * (curvature * expected + offset)
        torch.testing.assert_close(model[0].detach(), start + torch.outer(expected - start @ SHARP, SHARP))


def test_a_learners_noise_along_a_sharp_direction_shrinks_by_the_square_of_its_factor(monkeypatch):
    """Without momentum, and with a gradient of unit noise, Adam's step is lr c g. The quadratic is h |W v|^2 / 2.

    W v then has the variance a / (h (2 - a h)) times that of the noise along v, with a = lr c, or lr / c with the rule.
    """
    monkeypatch.setattr(sharp_directions, "FADING_RATE", 0)
    signs = SHARP.sign() / INPUTS**0.5  # so that all weights have the same second moment
    variances = {}
    for has_rule in (False, True):
        learner = Learner(nn.ParameterList([torch.zeros(OUTPUTS, INPUTS).double()]), has_rule=has_rule, **PLAIN_ADAM)

        def gradient(step, weight=learner.weight):
            along = CURVATURE * (weight.detach() @ signs) + ALONG * noise(-step - 1, OUTPUTS)
            return noise(step, OUTPUTS, INPUTS) + torch.outer(along, signs)

        learner.train(range(150), gradient)
        squares = []
        for step in range(150, 300):
            learner.train([step], gradient)
            squares.append((learner.weight.detach() @ signs).square().mean())
        (factor,) = learner.rescaler.factors
        rms = (learner.optimizer.state[learner.weight]["exp_avg_sq"].mean() / (1 - 0.99**300)).sqrt()
        rate = PLAIN_ADAM["lr"] / rms * (1 / factor if has_rule else factor)
        variances[has_rule] = torch.stack(squares).mean()
        expected = (1 + ALONG**2) * rate / (CURVATURE * (2 - rate * CURVATURE))
        assert variances[has_rule] == pytest.approx(expected, rel=0.25)
    assert variances[True] < variances[False] / 6


def steady(step):
    return along_sharp(step) + 10 * torch.outer(noise(0, OUTPUTS), SHARP)


@pytest.mark.parametrize("maximize", [False, True])
def test_a_steady_gradient_gets_its_full_step_back(maximize):
    with_rule, without = (Learner(has_rule=has_rule, maximize=maximize) for has_rule in (True, False))
    torch.testing.assert_close(with_rule.train(range(30), steady), without.train(range(30), steady))
    assert with_rule.strength == 0 and with_rule.rescaler.factors[0] > 2


def test_the_step_stays_short_while_the_learning_rate_rises():
    learners = Learner(), Learner(has_rule=False)
    ratios = []
    for step in range(22):
        changes = []
        for learner in learners:
            learner.optimizer.param_groups[0]["lr"] = 1e-3 * min(step + 1, 21)
            changes.append((learner.train([step], steady) @ SHARP).norm())
        ratios.append(float(changes[0] / changes[1]))
    (factor,) = learners[0].rescaler.factors
    assert ratios[-2:] == pytest.approx([factor**-2, 1], abs=0.03)


# What is shortened


class Conv1D(nn.ParameterList):
    """Has the name of GPT-2's linear layer, which stores [inputs, outputs]."""


def stored_as(kind):
    """Returns a model with one matrix, and a function that brings a tensor [OUTPUTS, INPUTS] into its shape."""
    layouts = {
        "linear": lambda t: t,
        "convolution": lambda t: t.view(OUTPUTS, 16, 2, 2),
        "channels_last": lambda t: t.view(OUTPUTS, 16, 2, 2).contiguous(memory_format=torch.channels_last),
        "experts": lambda t: t.view(3, 32, INPUTS),
        "transposed": lambda t: t.T.contiguous(),
    }
    container = Conv1D if kind == "transposed" else nn.ParameterList
    return container([layouts[kind](noise(999, OUTPUTS, INPUTS) / 10)]), layouts[kind]


def oscillating(step):
    """Mostly noise, with a part along SHARP that keeps the strength at 1, as a sharp loss would."""
    return along_sharp(step) + 5 * (-1) ** step * torch.outer(noise(0, OUTPUTS), SHARP)


@pytest.mark.parametrize("make", [optim.AdamW, optim.NAdam, optim.RMSprop, optim.Adagrad])
@pytest.mark.parametrize("kind", ["linear", "convolution", "channels_last", "experts", "transposed"])
def test_only_the_leading_input_directions_are_shortened(kind, make, monkeypatch):
    monkeypatch.setattr(sharp_directions, "CPU_PIECE", 2500)
    monkeypatch.setattr(sharp_directions, "FADING_RATE", 0)
    steps = []
    for has_rule in (True, False):
        model, layout = stored_as(kind)
        learner = Learner(model, make, has_rule=has_rule, weight_decay=0)
        change = learner.train(range(18), lambda step, layout=layout: layout(along_sharp(step)))
        steps.append(change.T if kind == "transposed" else change.reshape(OUTPUTS, INPUTS))
    short, full = steps
    (factor,) = learner.rescaler.factors
    assert factor > 2
    assert (short @ SHARP).norm() / (full @ SHARP).norm() == pytest.approx(factor**-2, abs=0.03)
    assert torch.linalg.matrix_rank(full - short, rtol=1e-6) == RANK


@pytest.mark.parametrize(
    ("shape", "options"),
    [((OUTPUTS, INPUTS), {"n": 1}), ((OUTPUTS, INPUTS), {"make": optim.SGD}), ((8, 768), {}), ((768, 8), {})],
    ids=["one learner", "SGD", "LoRA's A", "LoRA's B"],
)
def test_what_is_left_alone(shape, options):
    learners = [Learner(nn.ParameterList([noise(9, *shape)]), has_rule=has, **options) for has in (True, False)]
    for learner in learners:
        learner.train(range(12), lambda step: noise(step, *shape))
    assert torch.equal(learners[0].weight, learners[1].weight)


@pytest.mark.parametrize("make", [optim.AdamW, optim.RMSprop])
def test_pruned_masked_and_dead_weights_stay_as_they_are(make):
    scales = (noise(7, OUTPUTS, INPUTS) > 0).double()
    scales[3] = 1e-20  # a dead filter, and the next layer's weights for one
    scales[:, 5] = 1e-20
    start = noise(8, OUTPUTS, INPUTS) * scales
    start[40:50, :20] = 1  # frozen by a mask on the gradient
    scales[40:50, :20] = 0
    learner = Learner(nn.ParameterList([start.clone()]), make, weight_decay=0)
    learner.train(range(25), lambda step: oscillating(step) * scales)
    assert learner.strength > 0.5
    assert torch.equal(learner.weight[scales == 0], start[scales == 0])
    assert learner.weight[scales == 1e-20].abs().max() < 1e-11


def test_weights_that_a_patched_step_prunes_stay_zero() -> None:
    """As sparsity libraries do. The pruned weights still have a momentum."""
    is_pruned = noise(7, OUTPUTS, INPUTS) > 0
    learner = Learner()
    step = learner.optimizer.step

    def pruning_step() -> None:
        step()
        learner.weight.data[is_pruned] = 0

    learner.optimizer.step = pruning_step
    learner.train(range(25), oscillating)
    assert not learner.weight[is_pruned].any()


@pytest.mark.parametrize("mask", [-1e9, -torch.inf])
def test_an_attention_mask_among_the_weights_disturbs_no_other(mask):
    is_trained = torch.ones(OUTPUTS, INPUTS).tril().bool()
    learner = Learner(nn.ParameterList([torch.zeros(OUTPUTS, INPUTS).where(is_trained, mask)]))
    learner.train(range(25), lambda step: oscillating(step) * is_trained)
    assert learner.weight[is_trained].abs().max() < 25 * 1e-3 * N**0.5


@pytest.mark.parametrize("lr", [0.01, torch.tensor(0.01, dtype=torch.float64)], ids=["float", "tensor"])
def test_weight_decay_keeps_its_strength_in_all_directions(lr):
    shift = torch.outer(noise(5, OUTPUTS), SHARP)
    learners = [Learner(nn.ParameterList([k * shift]), lr=lr, weight_decay=2) for k in (1, 2)]
    for learner in learners:
        learner.train(range(20), oscillating)
    assert learners[0].strength > 0.5
    torch.testing.assert_close(learners[1].weight - learners[0].weight, 0.98**20 * shift)


def test_weights_that_share_their_memory_are_corrected_once(monkeypatch):
    monkeypatch.setattr(sharp_directions, "FADING_RATE", 0)
    model = nn.ParameterList([noise(1, OUTPUTS, INPUTS)] * 2)
    optimizer = optim.SGD(model.parameters(), lr=1)
    rule = SharpDirections(optimizer, model)
    gradient = torch.outer(noise(0, OUTPUTS), SHARP)
    for _ in range(2):
        before = model[0].detach().clone()
        model[0].grad = model[1].grad = gradient
        rule.before_update()
        optimizer.step()
        rule.after_update([Update(2, lr=1)] * 2)
    torch.testing.assert_close(before - model[0], 2 * gradient / 4)


def is_shortened(learner, step):
    """Takes a step, and compares it with that of a copy without the rule."""
    twin = Learner(copy.deepcopy(learner.model))
    state = copy.deepcopy(learner.optimizer.state_dict())
    twin.optimizer.load_state_dict({"state": {0: state["state"][0]}, "param_groups": state["param_groups"][:1]})
    twin.rescaler.load_state_dict(learner.rescaler.state_dict() | {"rescales_all_directions": True})
    short, full = (each.train([step], oscillating) @ SHARP for each in (learner, twin))
    return short.norm() < 0.5 * full.norm()


def test_a_gradient_that_is_not_finite_does_not_end_the_rule():
    learner = Learner()
    learner.train(range(9), oscillating)
    saved = copy.deepcopy((learner.model.state_dict(), learner.optimizer.state_dict()))
    learner.train([9], lambda step: torch.nan * oscillating(step))  # in which the directions are renewed
    learner.model.load_state_dict(saved[0])
    learner.optimizer.load_state_dict(saved[1])
    assert is_shortened(learner, 10)


# Precision


class WithMasters(optim.AdamW):
    """Updates float32 copies of the weights."""

    def step(self):
        for p in (p for group in self.param_groups for p in group["params"]):
            if not self.state[p]:
                self.state[p] = {"master": p.detach().float(), "exp_avg": torch.zeros(p.shape)}
        for group in self.param_groups:
            for p in group["params"]:
                state = self.state[p]
                state["exp_avg"].copy_(p.grad)
                p.data.copy_(state["master"].sub_(p.grad.sign(), alpha=group["lr"]))


def test_master_weights_get_a_correction_that_bfloat16_would_round_away():
    model = nn.ParameterList([noise(1, OUTPUTS, INPUTS).bfloat16()])
    optimizer = WithMasters(model.parameters(), lr=1e-4)
    masters = Masters(optimizer)
    rule = SharpDirections(optimizer, model, masters)
    for step in range(6):
        model[0].grad = oscillating(step).bfloat16()
        before = optimizer.state[model[0]]["master"].clone() if step else None
        rule.before_update()
        optimizer.step()
        rule.after_update([Update(4, lr=1e-4)])
        masters.update(model)
    master = optimizer.state[model[0]]["master"]
    full = 1e-4 * model[0].grad.sign().double() @ SHARP
    assert ((before - master).double() @ SHARP).norm() < 0.15 * full.norm()
    assert torch.equal(model[0], master.bfloat16())


def test_autocast_around_the_step_changes_nothing():
    plain, cast = (Learner(nn.ParameterList([noise(1, OUTPUTS, INPUTS).float()])) for _ in range(2))
    plain.train(range(12), oscillating)
    with torch.autocast("cpu", torch.bfloat16):
        cast.train(range(12), oscillating)
    assert torch.equal(plain.weight, cast.weight)


def test_tf32_is_turned_off_and_on_again():
    torch.backends.cuda.matmul.allow_tf32 = True
    try:
        with full_precision():
            assert not torch.backends.cuda.matmul.allow_tf32
        assert torch.backends.cuda.matmul.allow_tf32
    finally:
        torch.backends.cuda.matmul.allow_tf32 = False
    assert torch.get_float32_matmul_precision() == "highest"  # which raises if a setting was left changed


@pytest.mark.skipif(not hasattr(torch.backends.mkldnn, "matmul"), reason="needs PyTorch 2.9")
def test_backends_go_on_inheriting_their_precision():
    backends = torch.backends.cuda.matmul, torch.backends.mkldnn.matmul
    for backend in backends:
        backend.fp32_precision = "none"
    torch.backends.fp32_precision = "tf32"
    try:
        with full_precision():
            assert [backend.fp32_precision for backend in backends] == ["ieee", "ieee"]
        assert [backend.fp32_precision for backend in backends] == ["tf32", "tf32"]
        torch.backends.fp32_precision = "ieee"
        assert [backend.fp32_precision for backend in backends] == ["ieee", "ieee"]
    finally:
        torch.backends.fp32_precision = "none"


# States


@pytest.mark.parametrize("saved_at", [2, 9, 10, 13])
def test_a_resume_is_exact(saved_at):
    whole, resumed = Learner(), Learner()
    whole.train(range(saved_at), oscillating)
    for part in ("model", "optimizer", "rescaler"):
        getattr(resumed, part).load_state_dict(copy.deepcopy(getattr(whole, part).state_dict()))
    for learner in (whole, resumed):
        learner.train(range(saved_at, 23), oscillating)
    assert torch.equal(resumed.weight, whole.weight)


def test_a_state_of_format_22_goes_on_without_the_rule_also_when_it_is_saved_again():
    whole, resumed = Learner(has_rule=False), Learner()
    whole.train(range(7), oscillating)
    old = {"format": 22, "rescaling": whole.rescaler.state_dict()["rescaling"]}
    del old["rescaling"]["sharp_directions"]
    resumed.rescaler.load_state_dict(upgrade.algorithm_state(old))
    resumed.rescaler.load_state_dict(resumed.rescaler.state_dict())
    for part in ("model", "optimizer"):
        getattr(resumed, part).load_state_dict(copy.deepcopy(getattr(whole, part).state_dict()))
    for learner in (whole, resumed):
        learner.train(range(7, 15), oscillating)
    assert torch.equal(resumed.weight, whole.weight)


def test_matrices_may_come_and_go_and_lack_a_gradient():
    learner = Learner()
    learner.train(range(8), oscillating)
    twin, other = nn.Parameter(noise(1, OUTPUTS, INPUTS)), nn.Parameter(noise(2, 40, 50))
    learner.optimizer.add_param_group({"params": [twin, other]})
    for step in range(8, 30):
        twin.grad = oscillating(step) if step % 2 else None
        other.grad = noise(step, 40, 50)
        before = twin.detach().clone()
        learner.train([step], oscillating)
        assert torch.equal(twin, before) == (twin.grad is None)
    learner.optimizer.param_groups[1]["params"].remove(twin)  # so `other` takes its position
    del learner.optimizer.state[twin]
    learner.train(range(30, 33), oscillating)
    assert is_shortened(learner, 33) and other.isfinite().all()
