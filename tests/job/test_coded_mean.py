"""The mean by codes, among learners that are threads of this process, and in fixed groups."""

import itertools
from contextlib import suppress

import pytest
import torch
from conftest import find_program, slow
from support.elastic_networks import Networks, together

from horovod_dpsgd.job import coded_mean, codes
from horovod_dpsgd.job.elastic import mean as means
from horovod_dpsgd.job.elastic.peer import Peer
from horovod_dpsgd.job.elastic.swap import Round

SIZE = 200_001


def rms(t):
    return t.double().square().mean().sqrt()


def learners_at(distance, count=3):
    torch.manual_seed(0)
    return torch.randn(SIZE) + distance * torch.randn(count, SIZE)


@pytest.fixture
def average(monkeypatch):
    """Returns the mean of the rows, which all must agree on, and the bits per weight that an all-reduce has 32 of."""
    sent = []
    monkeypatch.setattr(Peer, "post", lambda peer, m, post=Peer.post: sent.append(len(m.payload)) or post(peer, m))
    monkeypatch.setattr(coded_mean, "MIN_SEGMENT", 120_000)

    def average(rows, sizes=(SIZE,), left_out=()):
        def work(network):
            place = network.status.place
            return means.mean(network, rows[place].clone, place not in left_out, sizes).tensor

        with Networks(len(rows)).add_training(len(rows)) as job:
            first, *others = together(work, job)
        assert all(torch.equal(first.view(torch.uint8), other.view(torch.uint8)) for other in others)
        return first, 8 * sum(sent) / (2 * (len(rows) - 1) * SIZE)

    return average


@pytest.mark.parametrize(("count", "distance"), [(2, 0.03), (3, 1e-5), (7, 1e-2)])
def test_close_learners_send_less_than_six_bits_for_a_tenth_of_their_distance(average, count, distance):
    result, bits = average(rows := learners_at(distance, count))
    assert bits < 6 and rms(result - rows.double().mean(0)) < 0.13 * distance


@pytest.mark.parametrize("which", [slice(None), 0], ids=["all", "one"])
def test_distant_learners_get_a_right_mean_with_more_bits(average, which):
    rows = learners_at(1e-3)
    rows[which] = 30 * torch.randn_like(rows[which])
    result, bits = average(rows)
    assert 6 < bits < 12 and rms(result - rows.mean(0)) < 0.015 * rms(rows.mean(0))


def test_weights_far_beyond_the_range_of_the_codes_are_right(average):
    rows = learners_at(1e-3)
    rows[1, ::5000] += 0.1
    rows[2, 1000:1100] -= 0.05
    result, bits = average(rows)
    assert bits < 7 and (result - rows.mean(0)).abs().max() < 1e-3


@pytest.mark.parametrize("dtype", codes.DTYPES)
def test_zeros_masks_and_equal_tensors_keep_their_values(average, dtype):
    rows = learners_at(0.02).to(dtype)
    rows[:, 50_000::3], rows[:, :50_000] = 0, rows[0, :50_000].clone()
    rows[:, 60_000], rows[:, 70_000] = -torch.inf, max(torch.finfo(dtype).min, -1e30) * (dtype != torch.float16)
    result, _ = average(rows, [50_000, SIZE - 50_000])
    for part in (slice(50_000), slice(50_000, None, 3), 60_000, 70_000):
        assert torch.equal(result[part], rows[0, part])
    torch.testing.assert_close(result.double(), rows.double().mean(0), atol=0.02, rtol=0.01)


def test_each_tensor_has_its_own_grid_and_a_small_one_is_exact(average):
    rows = learners_at(1e-4)
    rows[:, 90_000:] += torch.randn(3, SIZE - 90_000)
    error = average(rows, [90_000, 0, 10, SIZE - 90_010])[0] - rows.mean(0)
    assert error[:90_000].abs().max() < 1e-4 and error[90_000:90_010].abs().max() < 1e-6


def test_rounding_does_not_shift_weights_that_all_have_one_value(average):
    result, _ = average(torch.tensor([[0.3], [0.9], [1.7]]).repeat(1, SIZE))
    assert result.mean() == pytest.approx(2.9 / 3, abs=4e-3), "half a step of the grid is 0.015"


@pytest.mark.parametrize("count", [2, 3])
@pytest.mark.parametrize("value", [torch.nan, 1e6])
def test_a_broken_learner_gets_the_mean_and_does_not_spoil_it(average, count, value):
    rows = learners_at(1e-3, count)
    rows[0] = value
    assert rms(average(rows, left_out=[0])[0] - rows[1:].mean(0)) < 1.5e-4


@pytest.mark.parametrize("last_round", [1, 3, 5, 7])
def test_the_survivors_of_a_death_get_their_mean(monkeypatch, last_round):
    rows, rounds = learners_at(0.01), itertools.count()

    def dying(network, *arguments):
        if network.status.place == 2 and next(rounds) == last_round:
            network.close()
            raise SystemExit
        return Round(network, *arguments)

    def work(network):
        with suppress(SystemExit):
            return means.mean(network, rows[network.status.place].clone, sizes=[SIZE]).tensor

    monkeypatch.setattr(means, "Round", dying)
    with Networks(3).add_training(3) as job:
        one, other, _ = together(work, job)
    assert torch.equal(one, other) and rms(one - rows[:2].mean(0)) < 1.3e-3


def test_resuming_from_the_mean_again_and_again_is_stable(average):
    """Its rounding errors add up like independent noise, and do not feed on each other."""
    weights = exact = learners_at(0)[0]
    for _ in range(9):
        noise = 0.01 * torch.randn(2, SIZE)
        weights, exact = average(weights + noise)[0], exact + noise.mean(0)
    assert rms(weights - exact) < 3 * 0.11 * 0.01


@pytest.mark.parametrize("bits", range(17))
def test_a_chunk_arrives_rounded_whatever_the_first_request(bits):
    torch.manual_seed(bits)
    sent = torch.randn(1 + 311 * bits)
    own, request = sent + 1e-3 * torch.empty_like(sent).cauchy_(), codes.Request(1e-3, bits)
    while request:
        payload = codes.encode(sent, request)
        assert len(payload) == request.nbytes(sent)
        own, request = codes.decode(payload, own, request)
    assert torch.equal(own, codes.rounded(sent, 1e-3)) and (own - sent).abs().max() < 0.57e-3


@pytest.mark.mpi
@pytest.mark.parametrize("launcher", ["mpirun", slow("torchrun")])
def test_a_fixed_group_sends_little_to_start_evaluate_save_and_resume(request, launcher, tmp_path):
    request.getfixturevalue(launcher)(4, find_program("fixed_slow_link.py"), tmp_path)
