"""How `rescale_updates` damps the leading directions of each matrix's gradient, in one process."""

import copy

import pytest
import torch
from torch import nn, optim

from horovod_dpsgd import upgrade
from horovod_dpsgd.algorithms.rescaling import Rescaler, damping
from horovod_dpsgd.algorithms.rescaling.damping import RANK, Damping
from horovod_dpsgd.pytorch.precision import full_precision

N = 16
OUTPUTS, INPUTS = 96, 64
SHARP = nn.functional.normalize(torch.linspace(-1, 2, INPUTS, dtype=torch.float64), dim=0)


def noise(step, *shape):
    return torch.randn(shape, generator=torch.Generator().manual_seed(step), dtype=torch.float64)


def along_sharp(step):
    """A noisy gradient [OUTPUTS, INPUTS] of a layer whose inputs are mostly SHARP."""
    return noise(step, OUTPUTS, INPUTS) + 30 * torch.outer(noise(-step - 1, OUTPUTS), SHARP)


class Learner:
    def __init__(self, model=None, make=optim.AdamW, n=N, damps=True, slow_momentum=False, **options):
        self.model = model or nn.ParameterList([noise(999, OUTPUTS, INPUTS) / 10])
        self.weight = next(self.model.parameters())
        self.optimizer = make(self.model.parameters(), **{"lr": 1e-3} | options)
        self.rescaler = Rescaler(
            self.optimizer, self.model, lambda: n, damps_gradients=damps, slow_momentum=slow_momentum
        )

    def train(self, steps, gradient=along_sharp):
        for step in steps:
            self.weight.grad = torch.empty_like(self.weight).copy_(gradient(step))
            with self.rescaler.applied():
                self.optimizer.step()

    def part_left(self, step):
        """Takes a step. Returns the part of its gradient along SHARP that the optimizer has got."""
        self.train([step])
        return float((self.weight.grad.double() @ SHARP).norm() / (along_sharp(step) @ SHARP).norm())


# What is damped


@pytest.mark.parametrize("learners", [2, 16])
def test_a_gradient_of_low_rank_is_divided_by_the_number_of_learners_from_the_first_step_on(learners):
    model = nn.ParameterList([noise(1, OUTPUTS, INPUTS)])
    rule = Damping(optim.SGD(model.parameters()), model)
    for step in range(12):
        gradient = torch.outer(noise(step, OUTPUTS), SHARP)
        model[0].grad = gradient.clone()
        rule.apply([True], learners, step)
        torch.testing.assert_close(model[0].grad, gradient / learners)


@pytest.mark.parametrize("factor", [SHARP.repeat(OUTPUTS, 1), None], ids=["shared", "expanded"])
def test_gradients_that_share_memory_are_each_damped_once(factor):
    model = nn.ParameterList([noise(1, OUTPUTS, INPUTS), noise(2, OUTPUTS, INPUTS)])
    total = model[0] + model[1]
    gradients = torch.autograd.grad((total if factor is None else total * factor).sum(), list(model))
    assert gradients[0].data_ptr() == gradients[1].data_ptr()
    expected = gradients[0] / 4
    model[0].grad, model[1].grad = gradients
    Damping(optim.SGD(model.parameters()), model).apply([True, True], 4, 0)
    for p in model:
        torch.testing.assert_close(p.grad, expected)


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


@pytest.mark.parametrize("make", [optim.AdamW, optim.NAdam, optim.RMSprop, optim.Adagrad])
@pytest.mark.parametrize("kind", ["linear", "convolution", "channels_last", "experts", "transposed"])
def test_only_the_leading_input_directions_are_damped(kind, make, monkeypatch):
    monkeypatch.setattr(damping, "CPU_PIECE", 2500)
    model, layout = stored_as(kind)
    learner = Learner(model, make)
    learner.train(range(18), lambda step: layout(along_sharp(step)))
    damped = learner.weight.grad.T if kind == "transposed" else learner.weight.grad.reshape(OUTPUTS, INPUTS)
    full = along_sharp(17)
    assert (damped @ SHARP).norm() / (full @ SHARP).norm() == pytest.approx(1 / N, abs=0.01)
    assert torch.linalg.matrix_rank(full - damped, rtol=1e-6) == RANK


def test_the_directions_follow_the_gradients():
    learner = Learner()
    learner.train(range(5), lambda step: along_sharp(step).flip(1))
    learner.train(range(5, 31))
    assert learner.part_left(31) == pytest.approx(1 / N, abs=0.01)


def test_it_works_with_slow_momentum():
    learner = Learner(nn.ParameterList([noise(1, OUTPUTS, INPUTS).float()]), slow_momentum=True)
    learner.train(range(5))
    assert learner.part_left(5) == pytest.approx(1 / N, abs=0.01)


def test_the_gradient_of_a_closure_is_damped_once():
    learner = Learner()
    learner.train(range(5))

    def closure():
        learner.weight.grad = along_sharp(5)

    with learner.rescaler.applied(closure) as wrapped:
        learner.optimizer.step(wrapped)
    assert (learner.weight.grad @ SHARP).norm() / (along_sharp(5) @ SHARP).norm() == pytest.approx(1 / N, abs=0.01)


@pytest.mark.parametrize(
    ("shape", "options"),
    [((OUTPUTS, INPUTS), {"n": 1}), ((OUTPUTS, INPUTS), {"make": optim.SGD}), ((OUTPUTS, INPUTS), {"damps": False}),
     ((8, 768), {}), ((768, 8), {})],
    ids=["one learner", "SGD", "switched off", "LoRA's A", "LoRA's B"],
)  # fmt: skip
def test_what_is_left_alone(shape, options):
    learner = Learner(nn.ParameterList([noise(9, *shape)]), **options)
    learner.train(range(12), lambda step: noise(step, *shape))
    assert torch.equal(learner.weight.grad, noise(11, *shape))


# The optimizer has the last word


@pytest.mark.parametrize("make", [optim.AdamW, optim.RMSprop])
def test_pruned_masked_and_dead_weights_stay_as_they_are(make):
    scales = (noise(7, OUTPUTS, INPUTS) > 0).double()
    scales[3] = 1e-20  # a dead filter, and the next layer's weights for one
    scales[:, 5] = 1e-20
    start = noise(8, OUTPUTS, INPUTS) * scales
    start[40:50, :20] = 1  # frozen by a mask on the gradient
    scales[40:50, :20] = 0
    learner = Learner(nn.ParameterList([start.clone()]), make, weight_decay=0)
    learner.train(range(25), lambda step: along_sharp(step) * scales)
    assert learner.weight.grad.norm() < 0.9 * (along_sharp(24) * scales).norm()
    assert torch.equal(learner.weight[scales == 0], start[scales == 0])
    assert learner.weight[scales == 1e-20].abs().max() < 1e-11


def test_weights_that_a_patched_step_holds_fixed_stay_exactly():
    """As libraries for sparsity and for frozen rows do. Those weights still have a gradient and a momentum."""
    is_fixed = noise(7, OUTPUTS, INPUTS) > 0
    learner = Learner()
    start = learner.weight.detach().clone()
    step = learner.optimizer.step

    def restoring_step():
        step()
        learner.weight.data[is_fixed] = start[is_fixed]

    learner.optimizer.step = restoring_step
    learner.train(range(25))
    assert torch.equal(learner.weight == start, is_fixed)


def test_a_gradient_that_is_not_finite_does_not_spoil_the_directions():
    learner = Learner()
    learner.train(range(10))
    learner.train([10], lambda step: torch.nan * along_sharp(step))  # in which they are renewed
    assert learner.part_left(11) == pytest.approx(1 / N, abs=0.01)


# Precision


@pytest.mark.parametrize(("dtype", "scale"), [(torch.bfloat16, 1), (torch.float16, 100), (torch.float32, 1e-8)])
def test_other_precisions_and_sizes_are_damped_alike(dtype, scale):
    model = nn.ParameterList([noise(1, OUTPUTS, INPUTS).to(dtype)])
    rule = Damping(optim.SGD(model.parameters()), model)
    for step in range(4):
        model[0].grad = (scale * along_sharp(step)).to(dtype)
        rule.apply([True], N, step)
    left = (model[0].grad.double() @ SHARP).norm() / (scale * along_sharp(3) @ SHARP).norm()
    assert left == pytest.approx(1 / N, abs=0.01)


def test_autocast_around_the_step_changes_nothing():
    plain, cast = (Learner(nn.ParameterList([noise(1, OUTPUTS, INPUTS).float()])) for _ in range(2))
    plain.train(range(12))
    with torch.autocast("cpu", torch.bfloat16):
        cast.train(range(12))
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
    whole.train(range(saved_at))
    for part in ("model", "optimizer", "rescaler"):
        getattr(resumed, part).load_state_dict(copy.deepcopy(getattr(whole, part).state_dict()))
    for learner in (whole, resumed):
        learner.train(range(saved_at, 23))
    assert torch.equal(resumed.weight, whole.weight)


@pytest.mark.parametrize("stored_format", [22, 25])
def test_an_older_state_goes_on_with_damping(stored_format):
    """Format 25 has directions, each with two more entries. Format 22 has none."""
    before = Learner()
    before.train(range(7))
    rescaling = before.rescaler.state_dict()["rescaling"]
    ((position, directions),) = rescaling.pop("damping")
    if stored_format == 25:
        matrix = [position, directions, torch.ones(()), torch.zeros(RANK, OUTPUTS)]
        rescaling["sharp_directions"] = {"updates": 7, "matrices": [matrix]}
    resumed = Learner()
    resumed.rescaler.load_state_dict(upgrade.algorithm_state({"format": stored_format, "rescaling": rescaling}))
    assert resumed.rescaler.updates == 7
    assert resumed.part_left(7) < 0.1
    before.train([7])
    assert torch.equal(resumed.weight.grad, before.weight.grad) == (stored_format == 25)


def test_matrices_may_come_and_go_and_lack_a_gradient():
    learner = Learner()
    learner.train(range(8))
    twin, other = nn.Parameter(noise(1, OUTPUTS, INPUTS)), nn.Parameter(noise(2, 40, 50))
    learner.optimizer.add_param_group({"params": [twin, other]})
    for step in range(8, 30):
        twin.grad = along_sharp(step) if step % 2 else None
        other.grad = noise(step, 40, 50)
        before = twin.detach().clone()
        learner.train([step])
        assert torch.equal(twin, before) == (twin.grad is None)
    learner.optimizer.param_groups[1]["params"].remove(twin)  # so `other` takes its position
    del learner.optimizer.state[twin]
    learner.train(range(30, 33))
    assert learner.part_left(33) < 0.1 and other.isfinite().all()
