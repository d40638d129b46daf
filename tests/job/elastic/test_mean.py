"""The mean of learners that are threads of this process. Learner k has multiples of 2**k, which shows who is in it."""

import itertools
import random
import weakref
from contextlib import suppress

import pytest
import torch
from support.elastic_networks import Networks, together, until

from horovod_dpsgd.job.elastic import mean as means
from horovod_dpsgd.job.elastic import probes
from horovod_dpsgd.job.elastic.link import Message
from horovod_dpsgd.job.elastic.network import Network
from horovod_dpsgd.job.elastic.peer import Peer
from horovod_dpsgd.job.elastic.swap import MEAN, Round, advance

BASE = torch.arange(1.0, 24.0, dtype=torch.float64)


@pytest.fixture(autouse=True)
def short_segments(monkeypatch):
    monkeypatch.setattr(means, "MIN_SEGMENT", 12)


def average(network, counts=True, base=BASE):
    return means.mean(network, lambda: base * 2**network.status.place, counts)


def is_right(result, base=BASE):
    return torch.allclose(result.tensor, base * sum(2**place for place in result.places) / len(result.places))


@pytest.mark.parametrize("base", [BASE, BASE[:1], BASE[:0], torch.full([9], 3.0).bfloat16()], ids=len)
def test_all_get_the_same_mean(base):
    with Networks(5).add_training(3) as job:
        results = together(lambda network: average(network, base=base), job)
    assert all(result.places == [0, 1, 2] and is_right(result, base) for result in results)
    assert all(torch.equal(result.tensor, results[0].tensor) for result in results)


@pytest.mark.parametrize("slow_places", [[], [1]])
def test_a_mean_is_coded_unless_all_members_have_fast_links(slow_places):
    values = torch.randn(3, 2**15)

    def coded(network):
        place = network.status.place
        return means.mean(network, values[place].clone, sizes=[2**15], has_fast_links=place not in slow_places).tensor

    with Networks(3).add_training(3) as job:
        first, *others = together(coded, job)
    assert all(torch.equal(first, other) for other in others) and torch.allclose(first, values.mean(0), atol=0.2)
    assert torch.allclose(first, values.mean(0), atol=1e-6) == (not slow_places)


def test_a_link_is_probed_until_it_has_been_fast(monkeypatch):
    with Networks(2).add_training(2) as job:
        own, _ = map(probes.Probes, job)
        for allowance, is_fast in (-60, False), (60, True), (-60, True):
            monkeypatch.setattr(probes, "FAST_ALLOWANCE", allowance)
            assert own.outrun_codes(2**22, torch.float32) == is_fast


def test_a_learner_that_does_not_count_gets_the_mean_of_the_others():
    with Networks(3).add_training(3) as job:
        results = together(lambda net: average(net, False, BASE * torch.nan) if net is job[1] else average(net), job)
        assert all(result.places == [0, 2] and is_right(result) for result in results)
        for place, result in enumerate(together(lambda network: average(network, counts=False), job)):
            assert result.places == [] and torch.equal(result.tensor, BASE * 2**place)


def test_learners_that_skip_the_call_or_have_another_size_are_left_out(caplog):
    with Networks(4).add_training(4) as job:
        advance(job[3], MEAN, [1, 0])
        *pair, odd = together(lambda network: average(network, base=BASE[:5] if network is job[2] else BASE), job[:3])
    assert all(result.places == [0, 1] and is_right(result) for result in pair) and odd.places == [2]
    assert "another size" in caplog.text and "this mean is without learners [2, 3]" in caplog.text


def survivors_results(monkeypatch, learners, deaths):
    """deaths: by place, the number of the round in which a learner dies, and whom its last message still reaches."""
    rounds = {place: itertools.count() for place in deaths}

    def dying(network, kind, turn, messages):
        own = network.status.place
        if own not in deaths or next(rounds[own]) < deaths[own][0]:
            return Round(network, kind, turn, messages)
        for place, peer in network.training().items():
            if place in deaths[own][1] and place in messages:
                number = peer.post(Message(messages[place].header | {"tag": [kind, *turn]}, messages[place].payload))
                until(lambda peer=peer, number=number: peer.has_sent(number))
        network.close()
        raise SystemExit

    def work(network):
        with suppress(SystemExit):
            return average(network)

    monkeypatch.setattr(means, "Round", dying)
    with Networks(learners).add_training(learners) as job:
        results = together(work, job)
    return {place: result for place, result in enumerate(results) if result}


@pytest.mark.parametrize(("last_round", "reached"), list(itertools.product(range(6), [[], [0], [0, 2, 3]])))
def test_after_a_death_at_any_point_all_have_the_same_right_mean(monkeypatch, last_round, reached):
    """The rounds are the check-in, two for each of two segments, and the check-in that confirms."""
    first, *others = survivors_results(monkeypatch, 4, {1: (last_round, reached)}).values()
    assert len(others) == 2 and is_right(first) and first.places in ([0, 2, 3], [0, 1, 2, 3])
    assert all(other.places == first.places and torch.equal(other.tensor, first.tensor) for other in others)


def test_after_several_deaths_each_has_the_mean_that_it_reports(monkeypatch, soak):
    for seed in range(500 if soak else 10):
        draw = random.Random(seed)
        deaths = {place: (draw.randrange(9), draw.sample(range(6), 3)) for place in draw.sample(range(6), 4)}
        results = survivors_results(monkeypatch, 6, deaths)
        assert len(results) >= 2 and all(place in each.places and is_right(each) for place, each in results.items()), (
            seed
        )


def cut_first_from_last(job, monkeypatch):
    monkeypatch.setattr(Network, "_connect_all", lambda *_: None)
    job[0].training()[len(job) - 1].link.interrupt()
    until(lambda: len(job[0].peers) == len(job[-1].peers) == len(job) - 2)


def test_two_that_cannot_reach_each_other_say_whose_mean_they_have(monkeypatch):
    with Networks(3).add_training(3) as job:
        cut_first_from_last(job, monkeypatch)
        results = together(average, job)
    assert [result.places for result in results] == [[0, 1], [0, 1, 2], [1, 2]] and all(map(is_right, results))


def test_bad_weights_stay_out_although_two_cannot_reach_each_other(monkeypatch):
    with Networks(3).add_training(3) as job:
        cut_first_from_last(job, monkeypatch)
        *reached, beyond = together(lambda network: average(network, counts=network is job[0]), job)
    assert all(result.places == [0] and is_right(result) for result in reached)
    assert beyond.places == [] and torch.equal(beyond.tensor, 4 * BASE)


def test_those_that_reach_all_get_the_same_bits_although_two_others_have_no_link(monkeypatch):
    values = torch.randn(4, 1000, generator=torch.Generator().manual_seed(0))
    with Networks(4).add_training(4) as job:
        cut_first_from_last(job, monkeypatch)
        _, one, other, _ = together(lambda network: means.mean(network, values[network.status.place].clone), job)
    assert one.places == other.places == [0, 1, 2, 3] and torch.equal(one.tensor, other.tensor)


@pytest.mark.parametrize("learners", [2, 6])
def test_less_than_two_tensors_are_sent_and_half_of_one_is_in_transit(monkeypatch, learners):
    base, sent, in_transit, peaks = torch.ones(4800), [], weakref.WeakSet(), []

    def post(peer, message, whole=Peer.post):
        sent.append(len(message.payload))
        return whole(peer, message)

    def allocate(network, size, whole=Network._allocate):
        in_transit.add(payload := whole(network, size))
        peaks.append(sum(map(len, in_transit)))
        return payload

    monkeypatch.setattr(Peer, "post", post)
    monkeypatch.setattr(Network, "_allocate", allocate)
    with Networks(learners).add_training(learners) as job:
        assert all(is_right(result, base) for result in together(lambda network: average(network, base=base), job))
    assert sum(sent) == 2 * (learners - 1) * base.nbytes
    assert max(peaks) < learners * base.nbytes / 2
