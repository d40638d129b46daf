"""The modulo codec in one process: messages fit the budget, corrections keep the mean, and learners come together."""

import copy
import itertools
import math
from functools import partial

import pytest
import torch
from conftest import slow
from support.coded_learners import SHAPES, AdamQuadratics, Job, Quadratics
from torch import nn

from horovod_dpsgd import topology, upgrade
from horovod_dpsgd.gossip.codecs.codec import HEADER_BYTES
from horovod_dpsgd.gossip.codecs.modulo import ModuloCodec
from horovod_dpsgd.parameters import FlatParameters


@pytest.mark.parametrize("ratio", [2, 8.5, 64, 300])
@pytest.mark.parametrize(("name", "partners"), [("matching", 1), ("ring", 2)])
def test_a_step_sends_its_share_of_the_bytes_and_not_much_less(ratio, name, partners):
    job = Job(ratio=ratio, name=name)
    sent, allowed = partners * (job.codecs[0].nbytes + HEADER_BYTES), 4 * job.table().shape[1] / ratio
    assert sent <= max(allowed, partners * 2 * HEADER_BYTES)
    assert ratio in (2, 300) or sent > 0.8 * allowed


@pytest.mark.parametrize(
    ("name", "size", "distance"),
    [("matching", 3, 1e-4), slow("ring", 4, 10), ("doubling", 4, 10)]
    + [slow("matching", 3, 10), slow("ring", 4, 1e-4), slow("doubling", 4, 1e-4)]
    + [slow(name, 4, each) for name in ("matching", "exponential") for each in (1e-4, 10)],
)
@pytest.mark.costly
def test_learners_come_together_at_their_mean(name, size, distance):
    job = Job(size, name=name, extrapolates=False)  # there are no updates to predict
    job.disturb(distance)
    mean = job.table().mean(0)
    job.exchange(130)
    assert job.distance() < 0.05 * distance
    torch.testing.assert_close(job.table().mean(0), mean, rtol=0, atol=2e-5 * max(1, distance))


def test_a_share_removes_nearly_as_much_as_an_exact_average():
    job = Job(size=2, ratio=2)
    for _ in range(8):
        job.disturb(0.01)
        before = job.distance()
        job.exchange(1)
    assert job.distance() ** 2 < 0.15 * before**2


@pytest.mark.parametrize("ratio", [7, 64, 256])
@pytest.mark.parametrize(("size", "shared"), [(1e-3, 0), (1e-5, 2), (0.1, 0)])
def test_grids_fit_the_first_exchanges_and_keep_up_with_a_warm_up(ratio, size, shared):
    """shared: the size of the updates that both learners have, relative to their own."""
    job = Job(size=2, ratio=ratio, shapes=[(300, 200)], groups=[0], extrapolates=False)
    job.start()
    useful = []
    for step in range(12):
        job.disturb(size * (step + 1))
        update = shared * size * (step + 1) * torch.randn(300, 200)
        for (p,) in job.weights:
            p.add_(update)
        useful.append(job.useful_part())
    assert min(useful) > 0.3 and sum(useful) / len(useful) > 0.6, useful


@pytest.mark.parametrize(("size", "steps"), [(3, 40), slow(7, 120)])
def test_a_movement_that_all_share_does_not_stop_the_averages_of_learners_that_miss_turns(size, steps):
    distances = []
    for shared in (0, 0.03):
        job = Job(size, 16, shapes=[(100, 100)], groups=[0], extrapolates=False)
        job.start()
        drift = shared * torch.randn(100, 100)
        for _ in range(steps):
            job.disturb(1e-3)
            for (p,) in job.weights:
                p.add_(drift)
            job.exchange(1)
        distances.append(job.distance())
    assert distances[1] < 1.3 * distances[0]


def test_a_jump_of_all_learners_costs_each_chunk_only_one_exchange():
    job = Job(size=2, ratio=2)
    job.train(3, 0)
    for p in itertools.chain(*job.weights):
        p.add_(1)
    job.train(1, 0)
    job.disturb(1e-3)
    assert job.useful_part() > 0.7


@pytest.mark.parametrize("dropped", [(), ("layout", "movement", "distances")], ids=["today", "format 20"])
def test_a_state_of_another_compression_gives_grids_that_fit_at_once(dropped):
    job, other = (Job(size=2, ratio=ratio, extrapolates=False) for ratio in (32, 8))
    job.start()
    job.train(12, 0.9)
    other.weights = job.weights
    other.start()
    for codec, saved in zip(other.codecs, job.codecs, strict=True):
        state = {key: value for key, value in saved.state_dict().items() if key not in dropped}
        codec.load_state_dict(upgrade.algorithm_state(state | {"format": 20}) if dropped else state)
    assert other.useful_part() > 0.6


@pytest.mark.parametrize(("name", "size", "ratio"), [("matching", 3, 48), slow("doubling", 4, 48), slow("ring", 5, 24)])
@pytest.mark.costly
def test_small_tensors_stay_closer_and_all_come_together_at_their_mean(name, size, ratio):
    """A ring divides its bytes between two messages. With half the chunks, a message would have only one class."""
    job = Job(size, ratio, name, shapes=[(2000,), (2000,), (300, 300), (300, 300)])
    job.train(16, 0.9)
    assert job.distance(0) < 0.7 * job.distance(3)
    mean = job.table().mean(0)
    distances = [job.distance(index) for index in range(4)]
    job.exchange(20 * size)
    assert all(job.distance(index) < 0.3 * distance for index, distance in enumerate(distances))
    torch.testing.assert_close(job.table().mean(0), mean, rtol=0, atol=1e-5)


@pytest.mark.parametrize(("momentum", "least", "most"), [(0.9, 0, 0.9), (0, 0.97, 1.03), slow(-0.9, 0.97, 1.03)])
@pytest.mark.costly
def test_extrapolation_keeps_learners_closer_with_momentum_and_does_no_harm_without(momentum, least, most, soak):
    size, steps = (4, 120) if soak else (2, 80)
    distances = [Job(size, 64, extrapolates=extrapolates).train(steps, momentum) for extrapolates in (True, False)]
    assert least < distances[0] / distances[1] < most


def test_where_training_is_stable_it_is_with_extrapolation_and_learners_are_not_much_further_apart(soak):
    """SGD is only extrapolated if it is mistaken for an optimizer like Adam. Even then it must stay stable."""
    jobs = (
        [(2, 800, 64), (3, 400, 80), (4, 400, 64), (16, 240, 64)] if soak else [(2, 240, 64)]
    )  # a momentum of 0.99 swings slowly
    quadratics = Quadratics()
    most = torch.where(quadratics.is_adam[:, 0], 1.3, 3)
    for size, steps, ratio in jobs:
        plain, extrapolated = (quadratics.variances(size, steps, ratio, each) for each in (False, True))
        earlier, late = plain[steps // 4 : steps // 2].mean(0), plain[steps // 2 :].mean(0)
        is_stable, factors = late < 10 * earlier, (extrapolated[steps // 2 :].mean(0) / late).sqrt()
        too_far = list(itertools.compress(Quadratics.CASES, is_stable & ~(factors < most)))
        assert is_stable.float().mean() > 0.8 and not too_far, (size, ratio)


@pytest.mark.parametrize(
    ("size", "ratio"),
    [(2, 16), slow(3, 7), slow(3, 16), slow(6, 7), slow(6, 16), slow(8, 16), slow(16, 7), slow(16, 16)],
)
@pytest.mark.costly
def test_doubling_is_stable_up_to_the_limit_of_adam_and_after_a_surge(size, ratio, soak):
    """Without the limit on the prediction, two learners at N = 16 drift 80 times as far apart."""
    quadratics = AdamQuadratics()
    surge = 200 if soak else 80
    plain, predicted = (
        quadratics.variances(size, surge + 60, ratio, each, "doubling", range(surge, surge + 3))
        for each in (False, True)
    )
    before, after = (
        (predicted[at].mean(0) / plain[at].mean(0)).sqrt() for at in (slice(surge // 2, surge - 1), slice(surge, None))
    )
    assert before[0] < 0.9, "where the loss is flat, learners are closer"
    assert before[~quadratics.has_constant].max() < 1.3
    assert before.max() < 2, "learners predict the decay of a large constant a little differently"
    assert after.max() < 2


@pytest.mark.parametrize(("name", "size"), [("matching", 2), slow("matching", 8), slow("doubling", 8)])
@pytest.mark.costly
def test_each_class_is_stable_up_to_the_limit_of_adam(name, size, soak):
    """Parts of small tensors are averaged in nearly every step, and those of large ones with a long horizon."""
    quadratics = AdamQuadratics()
    steps = 300 if soak else 80
    for shift in range(5 if soak else 1):
        sizes = [[2**10, 2**18, 2**22, 2**22, 2**30][(index + shift) % 5] for index in range(len(quadratics.CASES))]
        kind = partial(ModuloCodec, whole_sizes=sizes)
        plain, predicted = (quadratics.variances(size, steps, 25, each, name, kind=kind) for each in (False, True))
        factors = (predicted[steps // 2 :].mean(0) / plain[steps // 2 :].mean(0)).sqrt()
        assert factors[~quadratics.has_constant].max() < 1.3 and factors.max() < 2, factors


@pytest.mark.parametrize("name", ["matching", "exponential", "ring"])
def test_other_topologies_keep_no_copy_of_a_large_share(name):
    assert not Job(ratio=7, name=name).codecs[0].observed_updates


def test_extrapolation_keeps_the_mean_and_ignores_a_jump():
    jobs = Job(ratio=64), Job(ratio=64)
    for job in jobs:
        torch.manual_seed(1)
        job.train(30, 0.9)
    for codec in jobs[1].codecs:
        codec.load_state_dict(codec.state_dict() | {"extrapolation": {}})
    for job in jobs:
        for own in job.weights:
            for p in own:
                p.mul_(-3)
        mean = job.table().mean(0)
        job.exchange(1)
        torch.testing.assert_close(job.table().mean(0), mean, rtol=0, atol=1e-5)
    assert jobs[0].distance() == pytest.approx(jobs[1].distance(), rel=0.01)


def test_a_past_that_was_saved_as_none_loads():
    codec = Job(ratio=64).codecs[0]
    past = {"numel": codec.numel, "earlier": (1, torch.ones(2, 3)), "last": None}
    codec.load_state_dict(codec.state_dict() | {"extrapolation": past})
    assert codec.state_dict()["extrapolation"].keys() == {"earlier"}


def test_weights_may_be_on_another_device_than_the_parameters():
    jobs = Job(size=2), Job(size=2)
    elsewhere = FlatParameters(nn.ParameterList(torch.empty(shape, device="meta") for shape in SHAPES))
    jobs[1].codecs = [ModuloCodec(elsewhere, 32, jobs[1].graph, [0] * 4, torch.device("cpu")) for _ in range(2)]
    for job in jobs:
        torch.manual_seed(1)
        job.disturb(0.01)
        job.exchange(20)
    assert jobs[1].distance() == pytest.approx(jobs[0].distance(), rel=0.01) and jobs[1].distance() < 0.005


def test_a_loaded_state_gives_the_same_messages_unless_the_compression_differs():
    job, same, other = Job(ratio=64), Job(ratio=64), Job(ratio=48)
    job.train(20, 0.9)
    for loading in (same, other):
        for codec, saved in zip(loading.codecs, job.codecs, strict=True):
            codec.load_state_dict(saved.state_dict())
        loading.weights, loading.exchanges = copy.deepcopy(job.weights), job.exchanges
    for each in (job, same, other):
        torch.manual_seed(1)
        each.train(5, 0.9)
    assert torch.equal(job.table(), same.table()) and other.distance() < 2 * job.distance()


def test_the_fft_of_a_gpu_gets_few_batch_sizes():
    model = nn.ParameterList(torch.empty(size, device="meta") for size in (10**9, 12345))
    codec = ModuloCodec(FlatParameters(model), 64, topology.create("matching", 4), [0, 0])
    fractions = torch.rand(1000, generator=torch.Generator().manual_seed(0)).tolist()
    shares = {
        2: [codec._share(step) for step in range(1000)],
        20: [codec.part(fraction, fraction)._share(0) for fraction in fractions],  # as with compression="auto"
    }
    for most, batches in shares.items():
        assert len({rows.stop - rows.start for share in batches for _, rows in share}) <= most


@pytest.mark.parametrize(
    ("weights", "noise", "warnings"),
    [
        pytest.param(1, lambda step: 1e-3 * 1.1**step, 1, id="growth"),
        pytest.param(0, lambda step: 1e-9 * 1.2**step, 1, id="growth from weights of zero"),
        pytest.param(0, lambda step: 1e-6 * (step + 1) ** 2, 0, id="warm-up from weights of zero"),
        pytest.param(1, lambda step: 0.01 * (step > 40), 0, id="late start"),
        pytest.param(1e-3, lambda step: 0.1 if step % 80 < 10 else 1e-5, 0, id="warm restart"),
    ],
)
@pytest.mark.costly
def test_each_learner_warns_once_if_the_distance_runs_away(caplog, weights, noise, warnings):
    job = Job(size=2)
    for p in itertools.chain(*job.weights):
        p.mul_(weights)
    for step in range(120):
        job.disturb(noise(step))
        job.exchange(1)
    assert ["compression" in message for message in caplog.messages] == [True] * 2 * warnings


def test_the_signs_are_the_same_on_every_host():
    signs = Job().codecs[0]._signs
    assert "".join("+" if sign == 1 else "-" for sign in signs[0, :32]) == "-++------+-----+----++---+++--++"


def test_a_learner_that_has_loaded_other_weights_is_brought_back():
    job = Job()
    for _ in range(30):
        job.disturb(1e-4)
        job.exchange(1)
    job.weights[0][0].normal_()
    before = job.distance()
    job.exchange(100)
    assert job.distance() < 0.02 * before


def test_a_group_gets_no_noise_from_one_with_larger_updates():
    job = Job(groups=(0, 1, 1, 0))
    for _ in range(60):
        job.disturb(0.1, 1e-5, 1e-5, 0.1)
        job.exchange(1)
    assert job.distance(1) < 1e-4 and job.distance(2) < 5e-5  # without averaging it would be 7.7e-5


@pytest.mark.parametrize("mask", [-torch.inf, torch.finfo(torch.float32).min])
def test_masks_stay_and_their_neighbours_are_averaged(mask, soak):
    job = Job(size=4 if soak else 2)
    job.disturb(0.01)
    for weights in job.weights:
        weights[3][::2] = mask
    job.exchange(100)
    assert (job.table(3)[:, ::2] == mask).all()
    assert job.table(3)[:, 1::2].std(0).max() < 0.002


@pytest.mark.parametrize("bad", [torch.nan, torch.inf])
def test_weights_that_are_not_finite_reach_no_partner(bad):
    job = Job()
    job.disturb(0.01)
    job.weights[1][0][::3] = bad
    job.exchange(100)
    others = job.table()[[0, 2, 3]]
    assert others.isfinite().all() and others.std(0).mean() < 0.002


@pytest.mark.costly
def test_bfloat16_weights_agree_up_to_their_rounding():
    job = Job(dtype=torch.bfloat16)
    job.disturb(0.3)
    mean = job.table().mean(0)
    job.exchange(100)
    assert job.distance() < 0.02 and (job.table().mean(0) - mean).square().mean().sqrt() < 0.01


@pytest.mark.parametrize(
    ("name", "size", "sparsity"), [("matching", 2, 0.9), slow("matching", 6, 0.5), ("ring", 4, 0.01)]
)
def test_pruned_weights_stay_zero_and_the_others_come_together_at_their_mean(name, size, sparsity):
    job = Job(size, ratio=16, name=name)
    job.train(10, 0.9)
    pruned = [torch.rand(shape) < sparsity for shape in SHAPES]
    for rank, weights in enumerate(job.weights):
        for p, mask in zip(weights, pruned, strict=True):
            p.masked_fill_(mask, 0)
        weights[3][rank::size] = 0  # as in a bias or an embedding, of which each learner has trained another part
    is_zero, mean, distance = (job.table() == 0).all(0), job.table().mean(0), job.distance()
    job.exchange(50)
    assert torch.equal((job.table() == 0).all(0), is_zero) and job.distance() < 0.2 * distance
    torch.testing.assert_close(job.table().mean(0), mean, rtol=0, atol=2e-6)


@pytest.mark.parametrize(("dead", "first_update"), [(1e-12, 1e-3), (1e-8, 1e-6), (1e-35, 1e-3)])
def test_dead_filters_stay_as_they_are_from_the_start_of_a_warm_up(dead, first_update):
    job = Job(size=2, ratio=16, shapes=[(100, 90)], groups=[0])
    is_alive = torch.arange(100)[:, None] % 9 > 0
    for (p,) in job.weights:
        p.mul_(torch.where(is_alive, 0.1, dead))
    first = job.weights[0][0].clone()
    job.start()
    for step in range(20):
        for (p,) in job.weights:
            p.add_(torch.randn(100, 90) * is_alive, alpha=min(1e-3, first_update * 2**step))
        mean = job.table().mean(0)
        job.exchange(1)
        torch.testing.assert_close(job.table().mean(0), mean, rtol=0, atol=1e-7)
    assert all(torch.equal(p * ~is_alive, first * ~is_alive) for (p,) in job.weights)
    assert job.distance() < 1.6e-3  # without averaging it would be 3e-3 or more


def test_a_share_with_zeros_removes_most_of_the_distance():
    job = Job(size=2, ratio=2)
    for _ in range(8):
        job.disturb(0.01)
        for weights in job.weights:
            weights[0][:, 0] = weights[3][::100] = 0
        before = job.distance()
        job.exchange(1)
    assert job.distance() ** 2 < 0.25 * before**2


def test_corrections_are_opposite_and_keep_zeros_whatever_happens_while_messages_travel():
    job = Job(size=2)
    for weights in job.weights:
        weights[0][::2] = weights[3][:] = 0
    learners, requests = list(zip(job.codecs, job.weights, strict=True)), []
    for step in range(60):
        for weights in job.weights:
            weights[0].add_(torch.randn(SHAPES[0]) * (weights[0] != 0), alpha=0.01)
            weights[3][torch.randint(3000, (50,))] += 0.01
        share = 0.37 * step % 1, 0.1 + step % 3 / 5
        parts = [(codec.part(*share), weights) for codec, weights in learners]
        sent = [part.encode(0, own, torch.zeros(part.numel, dtype=part.dtype)) for part, own in parts]
        requests.append((share, sent))
        if len(requests) == 3:
            (share, sent), mean = requests.pop(step % 2), job.table().mean(0)
            for rank, (codec, weights) in enumerate(learners):
                codec.part(*share).correct(0, weights, sent[rank], [(sent[1 - rank], 0.5)])
            torch.testing.assert_close(job.table().mean(0), mean, rtol=0, atol=5e-7)
    assert all((weights[0][::2] == 0).all() for weights in job.weights)
    assert job.distance(0) < 0.025  # without averaging it would be 0.055


def test_another_memory_format_gives_the_same_weights():
    jobs = Job(), Job()
    for weights in jobs[1].weights[::2]:
        weights[2].data = weights[2].contiguous(memory_format=torch.channels_last)
    for job in jobs:
        torch.manual_seed(1)
        job.disturb(0.01)
        job.exchange(30)
    assert torch.equal(jobs[0].table(), jobs[1].table())


@pytest.mark.parametrize("size", [0.01, 0.02])  # grids with an odd and an even exponent
def test_a_partner_that_has_only_zeros_is_averaged_with_whatever_its_grid(size):
    weights = [torch.zeros(4096), size * torch.randn(4096, generator=torch.Generator().manual_seed(0))]
    codecs = [ModuloCodec(FlatParameters(torch.nn.Module(), [each]), 4, topology.Matching(2), [0]) for each in weights]
    codecs[1]._scales.fill_(round(4 * (44 + math.log2(0.75 * size))))
    mean, empty = weights[1] / 2, torch.zeros(codecs[0].numel, dtype=torch.uint8)
    messages = [codec.encode(0, [each], empty.clone()) for codec, each in zip(codecs, weights, strict=True)]
    for k in range(2):
        codecs[k].correct(0, [weights[k]], messages[k], [(messages[1 - k], 0.5)])
    torch.testing.assert_close(sum(weights) / 2, mean)
    assert (weights[0] - mean).norm() < 0.6 * mean.norm()
