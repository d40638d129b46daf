"""What `rescale_updates` does to Adam's second moment, with simulated learners and with real ones."""

import copy
import json
import math

import pytest
import torch
from conftest import find_program, python_with_pytorch, run, slow
from torch import nn, optim

from horovod_dpsgd.algorithms.rescaling import Rescaler, partners, profiles
from horovod_dpsgd.pytorch.combined import CombinedOptimizer
from horovod_dpsgd.topology import Matching


class Learner:
    """One of n learners, whose gradients are noise. adjusts=False leaves its second moment to Adam."""

    def __init__(self, n=16, make=optim.AdamW, beta=0.95, shape=(64, 32), adjusts=True, first_step=0, **options):
        self.n, self.step, self.model = n, first_step, nn.ParameterList([torch.zeros(shape)])
        self.weight = self.model[0]
        self.optimizer = make(self.model.parameters(), betas=(0.9, beta), **{"weight_decay": 0} | options)
        self.adjusts = adjusts
        self.rescaler = self.new_rescaler()

    def new_rescaler(self):
        options = {"step": lambda: self.step, "adjusts_moments": self.adjusts}
        return Rescaler(self.optimizer, self.model, lambda: self.n, **options)

    @property
    def moment(self):
        return self.optimizer.state[self.weight]["exp_avg_sq"]

    def train(self, steps, scale=1.0):
        """Return the length of each step."""
        lengths = []
        for _ in range(steps):
            noise = torch.randn(self.weight.shape, generator=torch.Generator().manual_seed(self.step))
            self.weight.grad, before = (scale * noise).to(self.weight), self.weight.detach().clone()
            with self.rescaler.applied():
                self.optimizer.step()
            lengths.append(self.weight.dist(before).item())
            self.step += 1
        return torch.tensor(lengths)


def relative_spread(moment):
    return (moment.std() / moment.mean()).item()


KINDS = {
    "AdamW": {},
    "fused": {"fused": True},
    "coupled decay": {"make": optim.Adam, "weight_decay": 300.0, "foreach": True},
    "NAdam": {"make": optim.NAdam},
    "in a list": {"make": lambda parameters, **options: CombinedOptimizer([optim.AdamW(parameters, **options)])},
}


@pytest.mark.parametrize("kind", KINDS)
def test_the_moment_has_more_samples_and_the_level_and_steps_of_the_scripts_beta(kind):
    learner, plain = (Learner(4, beta=0.9, adjusts=adjusts, **KINDS[kind]) for adjusts in (True, False))
    for scale in (1.0, 1.3, 0.7):
        lengths, expected = learner.train(55, scale), plain.train(55, scale)
        torch.testing.assert_close(learner.moment.mean(), plain.moment.mean(), rtol=0.05, atol=0)
        torch.testing.assert_close(lengths[-30:].mean(), expected[-30:].mean(), rtol=0.06, atol=0)
    assert relative_spread(learner.moment) < 0.5 * relative_spread(plain.moment)
    assert [(group["betas"], group["eps"]) for group in learner.optimizer.param_groups] == [((0.9, 0.9), 1e-8)]


def test_the_bias_correction_eps_and_weight_decay_stay_those_of_the_scripts_beta():
    learner, plain = (Learner(beta=0.99, eps=1.0, weight_decay=1.0, adjusts=adjusts) for adjusts in (True, False))
    for each in (learner, plain):
        each.weight.data[0] = 100  # it only decays
        each.train(180, torch.arange(64)[:, None].sign())
    with learner.rescaler.applied():
        assert learner.optimizer.param_groups[-1]["betas"][1] > 0.994
    torch.testing.assert_close(learner.weight[0], plain.weight[0])
    assert learner.weight[1:].dist(plain.weight[1:]) < 0.03 * plain.weight[1:].norm()


@pytest.mark.parametrize("n", [4, 16])
@pytest.mark.parametrize("steps", [1, 30], ids=["a spike", "a lasting surge"])
def test_gradients_that_grow_a_hundredfold_are_followed_after_one_step(n, steps):
    pair = Learner(n, beta=0.9), Learner(n, beta=0.9, adjusts=False)
    lengths, expected = (torch.cat([each.train(116), each.train(steps, 100), each.train(20)]) for each in pair)
    assert (lengths[117:] < 1.2 * expected[117:]).all() and lengths[116] < (2 * n) ** 0.5 * expected[116]


def zero_moments(learner):
    for key in ("exp_avg", "exp_avg_sq"):
        learner.optimizer.state[learner.weight][key].zero_()


def pad(learner):
    state = learner.optimizer.state[learner.weight]
    learner.weight.data = nn.functional.pad(learner.weight.data, (0, 0, 0, 64))
    state |= {key: nn.functional.pad(state[key], (0, 0, 0, 64)) for key in ("exp_avg", "exp_avg_sq")}


def lose_the_estimate(learner):
    learner.rescaler = learner.new_rescaler()


CHANGES = {
    "zeroed moments": zero_moments,
    "a cleared state": lambda learner: learner.optimizer.state.clear(),
    "padded moments": pad,
    "another beta": lambda learner: learner.optimizer.param_groups[0].update(betas=(0.8, 0.99)),
    "fewer learners": lambda learner: setattr(learner, "n", 2),
    "one learner": lambda learner: setattr(learner, "n", 1),
    "more learners": lambda learner: setattr(learner, "n", 64),
    "a state without the estimate": lose_the_estimate,
}


@pytest.mark.parametrize("change", CHANGES)
def test_steps_keep_their_length_after_a_change(change):
    learner, plain = Learner(), Learner(adjusts=False)
    for each in (learner, plain):
        each.train(108)
        CHANGES[change](each)
    torch.testing.assert_close(learner.train(40), plain.train(40), rtol=0.1, atol=0)


@pytest.mark.parametrize(
    ("options", "dtype"),
    [({"make": optim.RAdam}, torch.float32), ({"amsgrad": True}, torch.float32), ({}, torch.bfloat16)],
    ids=["RAdam", "AMSGrad", "bfloat16"],
)
def test_moments_that_a_longer_memory_would_harm_keep_the_scripts_beta(options, dtype):
    learners = [Learner(adjusts=adjusts, **options) for adjusts in (True, False)]
    for learner in learners:
        learner.model.to(dtype)
        learner.train(60)
    assert torch.equal(*(learner.weight for learner in learners))


def train_pair(learners, steps, scales):
    for _ in range(steps):
        step, sent = learners[0].step, [learner.rescaler.profiles.outgoing for learner in learners]
        for learner, scale, message in zip(learners, scales, reversed(sent), strict=True):
            learner.train(1, scale)
            if partners.are_profiles_due(Matching(2), step):
                learner.rescaler.profiles.receive(message)


@pytest.mark.parametrize(("shape", "axis"), [((40, 32), 0), ((32, 40), 1), ((40,), 0), ((40, 8, 2, 2), 0)])
def test_a_class_that_only_the_partner_has_seen_gets_its_moment_but_not_before_step_200(shape, axis):
    learners = [Learner(2, shape=shape, first_step=profiles.FIRST_STEP - 30) for _ in range(2)]
    scales = [torch.ones(shape), 50 * torch.ones(shape)]  # the partner's level does not matter
    scales[0].select(axis, 7).zero_()
    train_pair(learners, 30, scales)
    assert not learners[0].moment.select(axis, 7).any()
    train_pair(learners, 5, scales)
    own, other = (learner.moment.select(axis, 7).mean() / learner.moment.mean() for learner in learners)
    assert 0.7 < own / other < 1.3 and learners[0].moment.mean() == pytest.approx(1 - 0.95**35, rel=0.15)


def test_an_infinite_moment_does_not_reach_the_partner():
    learners, alone = [Learner(2, first_step=200) for _ in range(2)], Learner(2, first_step=200)
    overflowing = torch.ones(64, 32).index_fill(0, torch.tensor(3), 1e30)
    train_pair(learners, 30, [1.0, overflowing])
    alone.train(30)
    assert learners[1].moment.isinf().any() and learners[1].moment[4:].isfinite().all()
    torch.testing.assert_close(learners[0].moment, alone.moment)


@pytest.mark.parametrize("stop", [35, 36, 41])
def test_resuming_is_exact(stop):
    scales = [torch.rand(64, 1, generator=torch.Generator().manual_seed(k)) for k in range(2)]
    whole, resumed = ([Learner(2, beta=0.8, first_step=200) for _ in range(2)] for _ in range(2))
    train_pair(whole, 60, scales)
    train_pair(resumed, stop, scales)
    for learner in resumed:
        state, learner.rescaler = learner.rescaler.state_dict(), learner.new_rescaler()
        learner.optimizer.load_state_dict(copy.deepcopy(learner.optimizer.state_dict()))
        learner.rescaler.load_state_dict(state)
    train_pair(resumed, 60 - stop, scales)
    assert torch.equal(whole[0].weight, resumed[0].weight)


@pytest.mark.parametrize("shapes", [[(2000, 64), (64,), (256, 64), (64, 256)] * 3, [(8, 768), (768, 8)] * 20], ids=len)
def test_profiles_add_less_than_a_tenth_to_compressed_weights_and_every_tensor_has_its_turn(shapes):
    model = nn.ParameterList(map(torch.zeros, shapes))
    optimizer = optim.AdamW(model.parameters(), fused=True)
    step, messages = 0, []
    rescaler = Rescaler(optimizer, model, lambda: 4, step=lambda: step, exchanged_bytes=4 / 64)
    for step in range(204, 504, 10):  # noqa: B007
        with rescaler.applied():
            messages.append(rescaler.profiles.outgoing)
    per_step = sum(len(message.codes) for message in messages) / 300
    assert per_step < 0.08 * sum(map(math.prod, shapes)) * 4 / 64
    assert sum(map(len, dict(messages).values())) == sum(map(sum, shapes))


def in_a_job(request, launcher, what):
    words = [str(find_program("like_ddp.py")), json.dumps({"asynchronous": "asynchronous" in launcher}), what]
    if launcher.startswith("elastic"):
        command = [python_with_pytorch(), "-m", "horovod_dpsgd.elastic", "--learners", "4", "--min-learners", "4"]
        return json.loads(run([*command, *words], 600, 0).stdout)
    return json.loads(request.getfixturevalue(launcher.split(",")[0])(4, *words).stdout)


@pytest.mark.mpi
@pytest.mark.parametrize(
    "launcher",
    ["mpirun", slow("torchrun"), slow("elastic, asynchronous"), slow("mpirun, asynchronous"), slow("elastic")],
)
def test_rare_classes_get_their_share_of_the_probability(request, launcher, soak):
    result = in_a_job(request, launcher, "classes")
    assert 0.8 < result["rare"] < 1.25 and result["profiles"]


@pytest.mark.mpi
@pytest.mark.parametrize("launcher", ["mpirun, asynchronous", "elastic, asynchronous", slow("elastic")])
def test_averaging_keeps_the_smallest_steps_of_bfloat16_weights(request, launcher):
    assert in_a_job(request, launcher, "bfloat16")["steps"] == pytest.approx(1, abs=0.03)
