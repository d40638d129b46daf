"""The codec of signs in one process: corrections keep the mean and the zeros, and learners come together."""

import copy
import io
import itertools
from functools import partial

import pytest
import torch
from conftest import slow
from support.coded_learners import SHAPES, AdamQuadratics, Job, Quadratics

from horovod_dpsgd import topology
from horovod_dpsgd.gossip import codec_class
from horovod_dpsgd.gossip.codecs import signs
from horovod_dpsgd.gossip.codecs.codec import HEADER_BYTES, CopyCodec
from horovod_dpsgd.gossip.codecs.modulo import ModuloCodec
from horovod_dpsgd.gossip.codecs.signs import SignCodec

LARGE = {"shapes": [(300, 200)], "groups": [0]}  # its anchors are in float16


def started(size=2, ratio=64, name="doubling", **options):
    job = Job(size, ratio, name, kind=SignCodec, **options)
    job.start()
    return job


@pytest.mark.parametrize(
    ("name", "size", "expected"),
    [("matching", 2, SignCodec), ("ring", 2, SignCodec), ("doubling", 7, SignCodec), ("exponential", 8, SignCodec),
     ("matching", 3, ModuloCodec), ("ring", 4, ModuloCodec), ("doubling", 1, ModuloCodec)],
)  # fmt: skip
def test_few_partners_in_a_fixed_group_take_signs(name, size, expected):
    graph = topology.create(name, size)
    assert codec_class(graph) is codec_class(topology.lazy(graph, 4, 0.5)) is expected
    assert codec_class(graph, is_elastic=True) is ModuloCodec


@pytest.mark.parametrize("ratio", [2, 28, 32, 64, 256])
def test_a_step_sends_its_share_of_the_bytes_and_not_much_less(ratio):
    sent = started(ratio=ratio, **LARGE).codecs[0].nbytes + HEADER_BYTES
    assert 0.85 * 4 * 60_000 / max(ratio, signs.MILDEST) < sent <= 4 * 60_000 / ratio


def test_one_exchange_of_all_signs_removes_most_of_the_squared_distance():
    job = started(ratio=28, extrapolates=False, **LARGE)
    job.disturb(0.01)
    before = job.distance()
    job.exchange(1)
    assert (job.distance() / before) ** 2 == pytest.approx(1 - 2 / torch.pi, abs=0.06)


@pytest.mark.parametrize(
    ("name", "size", "ratio"),
    [
        ("matching", 2, 64),
        ("doubling", 5, 64),
        ("exponential", 4, 16),
        slow("doubling", 8, 90),
        slow("exponential", 6, 64),
    ],
)
@pytest.mark.parametrize("distance", [1e-4, slow(10)])
@pytest.mark.costly
def test_learners_come_together_at_their_mean(name, size, ratio, distance):
    job = started(size, ratio, name, extrapolates=False)
    job.disturb(distance)
    mean = job.table().mean(0)
    job.exchange(20 * size)
    assert job.distance() < 0.1 * distance
    torch.testing.assert_close(job.table().mean(0), mean, rtol=0, atol=2e-6 * max(1, distance))


def test_signs_keep_learners_closer_than_four_bits_do_with_the_same_bytes():
    by_signs = started(4, **LARGE).train(40, 0.9)
    assert by_signs < 0.6 * Job(4, 64, "doubling", **LARGE).train(40, 0.9)


def test_small_tensors_stay_closer():
    job = started(ratio=256, shapes=[(2000,), (2000,), (300, 300), (300, 300)])
    job.train(24, 0.9)
    assert job.distance(0) < 0.5 * job.distance(3)


@pytest.mark.parametrize(("momentum", "most"), [(0.9, 0.7), (0, 1.5), (-0.9, 1.5)])
def test_the_prediction_keeps_learners_closer_with_momentum_and_does_little_harm_without(momentum, most):
    predicted, plain = (started(extrapolates=each).train(60, momentum) for each in (True, False))
    assert predicted < most * plain


def test_anchors_follow_a_movement_that_all_learners_share():
    distances = []
    for shared in (0, 3e-3):
        job = started(4, 28, extrapolates=False, **LARGE)
        drift = shared * torch.randn(300, 200)
        for _ in range(40):
            job.disturb(1e-3)
            for (p,) in job.weights:
                p.add_(drift)
            job.exchange(1)
        distances.append(job.distance())
    assert distances[0] < distances[1] < 3 * distances[0]  # without averaging it would be 6 times


def test_weights_near_one_are_averaged_at_a_small_learning_rate():
    """float16 has steps of 1e-3 there."""
    job = Job(2, 16, shapes=[(768,), (300, 200)], groups=[0, 0], kind=SignCodec)
    for norm, _ in job.weights:
        norm.mul_(0.1).add_(1)
    job.start()
    for _ in range(100):
        job.disturb(1e-5)
        job.exchange(1)
    assert job.distance(0) < 2e-5  # without averaging it would be 1e-4


# Stability


def spread(variances, steps):
    return variances[steps].mean(0).sqrt()


def exact(parameters, *_, **__):
    return CopyCodec(parameters)


@pytest.mark.parametrize(("size", "ratio"), [(2, 16), (4, 64), slow(3, 16), slow(8, 32), slow(8, 64), slow(16, 64)])
@pytest.mark.costly
def test_the_prediction_is_stable_up_to_the_limit_of_adam_and_after_a_surge(size, ratio, soak):
    """It costs most where all weights of a chunk swing at one frequency, and a momentum of 0.99 hardly damps that."""
    quadratics = AdamQuadratics()
    surge = 200 if soak else 60
    train = partial(quadratics.variances, size, surge + 50, ratio, name="doubling", surge=range(surge, surge + 3))
    plain, predicted = (train(extrapolates=each, kind=SignCodec) for each in (False, True))
    most = torch.tensor([6 if (beta, kind) == (0.99, "equal") else 1.3 for (_, beta), _, kind in quadratics.CASES])
    for steps in (slice(surge // 2, surge - 1), slice(surge, None)):
        factors = spread(predicted, steps) / spread(plain, steps)
        assert factors[0] < 0.95, "where the loss is flat, learners are closer"
        assert (factors < most)[~quadratics.has_constant].all(), factors


@pytest.mark.parametrize(("size", "ratio"), [(2, 16), (2, 64), slow(8, 16), slow(8, 64)])
@pytest.mark.costly
def test_every_optimizer_is_stable_wherever_it_is_with_exact_averages(size, ratio, soak):
    """Near the limit of Nesterov's momentum, eq. 2 itself drives learners apart."""
    steps = 400 if soak else 120
    quadratics = Quadratics()
    growths = []
    for kind in (exact, SignCodec):
        variances = quadratics.variances(size, steps, ratio, False, "doubling", kind=kind)
        growths.append(
            spread(variances, slice(steps * 3 // 4, None)) / spread(variances, slice(steps // 4, steps // 2))
        )
    is_stable = growths[0] < 3
    unstable = list(itertools.compress(Quadratics.CASES, is_stable & ~(growths[1] < 3)))
    assert is_stable.float().mean() > 0.8 and not unstable


# Unusual weights


@pytest.mark.parametrize("options", [{}, LARGE], ids=["float32 anchors", "float16 anchors"])
@pytest.mark.parametrize("size", [2, 3])
def test_weights_that_are_pruned_during_training_stay_zero(size, options):
    job = started(size, **options)
    job.train(10, 0.9)
    is_kept = torch.rand(job.weights[0][0].shape) < 0.5
    for _ in range(20):
        job.disturb(1e-3)
        for own in job.weights:
            own[0].mul_(is_kept)
        mean = job.table().mean(0)
        job.exchange(1)
        assert not any(own[0][~is_kept].any() for own in job.weights)
        torch.testing.assert_close(job.table().mean(0), mean, rtol=0, atol=1e-6)


@pytest.mark.parametrize(("weights", "density"), [(60_000, 0.5), (60_000, 0.02), (8, 1), (300, 1)])
def test_zeros_and_padding_do_not_slow_the_averaging_of_the_other_weights(weights, density):
    job = Job(2, 16, shapes=[weights], groups=[0], kind=SignCodec, extrapolates=False)
    is_kept = torch.rand(weights) < density
    for (p,) in job.weights:
        p.mul_(is_kept).mul_(0.1)
    job.start()
    for (p,) in job.weights:
        p.add_(torch.randn(weights) * is_kept, alpha=0.01)
    before = job.distance()
    job.exchange(10)
    assert job.distance() < 0.15 * before


@pytest.mark.parametrize("dead", [1e-8, 1e-35])
def test_dead_filters_and_frozen_rows_stay_as_they_are(dead):
    job = Job(2, 16, kind=SignCodec, **LARGE)
    kinds = torch.arange(300)[:, None] % 9  # 0 is dead, and 1 is frozen
    for (p,) in job.weights:
        p.mul_(torch.where(kinds == 0, dead, 0.1))
    first = job.weights[0][0].clone()
    job.start()
    for step in range(30):
        for (p,) in job.weights:
            p.add_(torch.randn(300, 200) * (kinds > 1), alpha=min(1e-3, 1e-6 * 2**step))
        job.exchange(1)
    assert all(torch.equal(p * (kinds < 2), first * (kinds < 2)) for (p,) in job.weights)
    assert job.distance() < 1.5e-3  # without averaging it would be 4e-3


@pytest.mark.parametrize("mask", [-torch.inf, -1e4, -1e6, -1e9, torch.finfo(torch.float32).min])
def test_masks_stay_and_their_neighbours_are_averaged(mask):
    job = Job(2, 64, kind=SignCodec, **LARGE)
    for (p,) in job.weights:
        p[:, ::2] = mask
    job.start()
    for (p,) in job.weights:
        p[:, 1::2] += 0.01 * torch.randn(300, 100)
    job.exchange(30)
    assert (job.table()[:, ::2] == torch.tensor(mask).double()).all()
    assert job.table()[:, 1::2].std(0).mean() < 0.001


@pytest.mark.parametrize("bad", [torch.nan, torch.inf])
def test_weights_that_are_not_finite_reach_no_partner_and_stay_in_no_anchor(bad):
    job = started(**LARGE)
    job.disturb(0.01)
    saved = job.weights[1][0].clone()
    job.weights[1][0][::3] = bad
    job.exchange(4)
    assert job.weights[0][0].isfinite().all()
    job.weights[1][0].copy_(saved)
    job.exchange(100)
    assert job.distance() < 0.002


def test_bfloat16_weights_agree_up_to_their_rounding():
    job = started(dtype=torch.bfloat16, extrapolates=False)
    job.disturb(0.3)
    mean = job.table().mean(0)
    job.exchange(40)
    assert job.distance() < 0.03 and (job.table().mean(0) - mean).square().mean().sqrt() < 0.01


def test_the_coarser_offsets_of_gpus_average_as_well_and_keep_frozen_and_pruned_weights():
    distances = []
    for dtype in (torch.float32, torch.bfloat16):
        torch.manual_seed(0)
        job = Job(2, 32, kind=SignCodec, **LARGE)
        for codec in job.codecs:
            codec._offset_dtype = dtype
        job.start()
        first = job.weights[0][0].clone()
        kinds = torch.randint(10, first.shape)  # 0 is frozen, and 1 is pruned later
        momenta = torch.zeros(2, *first.shape)
        for step in range(30):
            momenta.lerp_(torch.randn_like(momenta), 0.1)
            for (p,), momentum in zip(job.weights, momenta, strict=True):
                p.add_(momentum * (kinds > 0), alpha=1e-3)
                p.masked_fill_((kinds == 1) & (step >= 20), 0)
            job.exchange(1)
        for (p,) in job.weights:
            assert torch.equal(p[kinds == 0], first[kinds == 0]) and not p[kinds == 1].any()
        assert job.codecs[0]._past.units.dtype == dtype, "the weights are predicted"
        distances.append(job.distance())
    assert distances[1] == pytest.approx(distances[0], rel=0.03)


def test_another_memory_format_gives_the_same_weights():
    jobs = started(), started()
    jobs[1].weights[0][2].data = jobs[1].weights[0][2].contiguous(memory_format=torch.channels_last)
    for job in jobs:
        torch.manual_seed(1)
        job.disturb(0.01)
        job.exchange(10)
    assert torch.equal(jobs[0].table(), jobs[1].table())


# States


def saved(codec):
    file = io.BytesIO()
    torch.save(codec.state_dict(), file)
    return torch.load(io.BytesIO(file.getvalue()), weights_only=True)


@pytest.mark.parametrize("steps", [0, 1, 7])
def test_a_resume_is_exact(steps):
    job = started(4)
    resumed = started(4)
    for _ in range(steps):
        job.train(1, 0)
    resumed.weights = copy.deepcopy(job.weights)
    resumed.exchanges = job.exchanges
    for codec, before in zip(resumed.codecs, job.codecs, strict=True):
        codec.load_state_dict(saved(before))
    for each in (job, resumed):
        torch.manual_seed(1)
        each.train(5, 0.9)
    assert torch.equal(job.table(), resumed.table())


@pytest.mark.parametrize("options", [{}, LARGE], ids=["float32 anchors", "float16 anchors"])
def test_partners_whose_anchors_differ_keep_their_mean_and_come_together(options):
    """As after a resume in which each learner starts its anchors from its own weights."""
    job = Job(2, 28, kind=SignCodec, extrapolates=False, **options)
    job.disturb(0.01)
    job.start()
    mean = job.table().mean(0)
    job.exchange(40)
    assert job.distance() < 0.001
    torch.testing.assert_close(job.table().mean(0), mean, rtol=0, atol=1e-5)


def test_the_state_of_another_codec_or_of_a_mean_is_ignored():
    job = started()
    job.train(3, 0)
    whole = {"step": 3, "share 0 of 2": saved(job.codecs[0])} | saved(job.codecs[0])
    assert signs.without_anchors(whole) == {"step": 3, "share 0 of 2": {}}
    fresh = started()
    for state in (saved(Job().codecs[0]), saved(started(4).codecs[0]), signs.without_anchors(whole)):
        fresh.codecs[0].load_state_dict(state)
        assert not fresh.codecs[0].wrote(state)
        torch.testing.assert_close(saved(fresh.codecs[0]), saved(fresh.codecs[1]), rtol=0, atol=0)


@pytest.mark.parametrize(("noise", "warnings"), [(lambda step: 1e-3 * 1.1**step, 1), (lambda step: 0.01, 0)])
def test_each_learner_warns_once_if_the_distance_runs_away(caplog, noise, warnings):
    job = started(shapes=SHAPES[:1], groups=[0])
    for step in range(120):
        job.disturb(noise(step))
        job.exchange(1)
    assert ["compression" in message for message in caplog.messages] == [True] * 2 * warnings
