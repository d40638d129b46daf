"""The compression that fits a link, on simulated links and a virtual clock."""

from types import SimpleNamespace
from unittest import mock

import pytest
import torch

from horovod_dpsgd.algorithms.traffic import codec_trial, link_fit
from horovod_dpsgd.gossip.codecs import signs
from horovod_dpsgd.gossip.codecs.codec import CopyCodec
from horovod_dpsgd.gossip.codecs.modulo import ModuloCodec
from horovod_dpsgd.gossip.codecs.signs import SignCodec
from horovod_dpsgd.gossip.exchange import ExchangeTimes
from horovod_dpsgd.gossip.transports import link_trial
from horovod_dpsgd.gossip.transports.link_trial import Link
from horovod_dpsgd.job.placement import Placement
from horovod_dpsgd.pytorch import timeline
from horovod_dpsgd.topology import Matching


@pytest.mark.parametrize(
    ("link", "nbytes", "expected"),
    [
        (Link(0, 1.25e9), 27e9, 128),  # 7B at 10 Gbit/s
        (Link(0, 1.25e9), 80e6, 7),  # its adapter
        (Link(0, 1e6), 3.1e6, 16),
        (Link(0, 1e6), 3.3e6, 32),
        (Link(0.15, 1e6), 3.1e6, 64),
        (Link(0.4, 1e9), 80e6, 7),  # no compression would help
        (Link(0, 1e6), 27e9, 256),
    ],
)
def test_the_least_compression_that_fits_a_step(link, nbytes, expected):
    assert link_fit.least_compression(link, nbytes, seconds=0.2) == expected


@pytest.mark.parametrize(
    ("nbytes", "seconds", "mildest", "expected"),
    [
        (1e6, 1.1, 1, 1),
        (1e6, 0.9, 1, 7),
        (4e4, 0, 1, 1),  # too short a wait to give up exact weights
        (1e6, 0.3, 4, 4),
        (1e6, 0.05, 4, 32),
    ],
)
def test_exact_weights_are_kept_while_they_fit(nbytes, seconds, mildest, expected):
    assert link_fit.least_compression(Link(0, 1e6), nbytes, seconds, mildest) == expected


def test_equally_many_ranks_of_unequal_hosts_measure_their_link():
    node_of = (0, 1, 0, 0, 1)
    ranks = [Placement(rank, node_of, ()) for rank in range(5)]
    assert [link_trial.partners_on(each, [1 - node_of[each.rank]]) for each in ranks] == [[1], [0], [4], [], [2]]


@pytest.mark.parametrize("link", [Link(1e-3, 4e4), Link(0.1, 4e5), Link(1e-4, 1e10)])
@pytest.mark.parametrize("burst", [0, 2**17])
def test_a_link_is_measured_in_seconds_whatever_its_burst(link, burst):
    times = []

    def seconds_for(nbytes):
        nonlocal burst
        free = min(burst, nbytes)
        burst -= free
        times.append(link.seconds(nbytes - free))
        return times[-1]

    assert link_trial.probe(seconds_for, 2**25).bytes_per_second == pytest.approx(link.bytes_per_second, rel=0.02)
    assert sum(times) < 8


def hints(monkeypatch, caplog, waits, ratio, round_trip=0):
    """Learners compute for a second in each step, and then wait for `waits[rank](step)` seconds."""
    monkeypatch.setattr(link_fit.tcp, "round_trip_seconds", lambda: round_trip)
    reports = []
    mailbox = SimpleNamespace(send=lambda thing, _: reports.append((1, thing)))
    mailbox.receive = lambda: reports.pop() if reports else None

    def moment(seconds):
        monkeypatch.setattr(timeline, "time", SimpleNamespace(perf_counter=lambda: seconds))
        return timeline.Moment(None)

    learners = []
    for rank, wait in enumerate(waits):
        times = []
        now = 0
        for step in range(link_fit.TIMED):
            times.append(ExchangeTimes(moment(now), moment(now + 1), moment(now + 1 + wait(step))))
            now += 1 + wait(step)
        group = mock.Mock(rank=rank, training=lambda: range(2), mailbox=lambda *_: mailbox)
        group.whereabouts.of_job.rank = rank
        exchange = mock.Mock(topology=Matching(2), delay=0, time_next=mock.Mock(return_value=times))
        exchange.parameters.nbytes = 10**6
        exchange.codec.dtype = torch.uint8 if ratio else torch.float32
        learners.append((link_fit.SlowLinkHint(group), exchange))
    for step in range(3 * link_fit.TIMED_EVERY):
        for hint, exchange in learners:
            exchange.step = step
            hint.end_step(exchange, ratio, overlaps=True)
    return caplog.messages


def test_exchanges_are_timed_again_soon_after_a_first_burst_and_then_rarely():
    hint = link_fit.SlowLinkHint(mock.Mock(rank=1, training=lambda: range(2)))
    begun = []
    exchange = mock.Mock(topology=Matching(2), time_next=lambda _: begun.append(exchange.step) or [])
    for exchange.step in range(250):
        hint.end_step(exchange, None, overlaps=True)
    assert begun == [0, 15, 100, 200]


@pytest.mark.parametrize(
    ("ratio", "wait", "expected"),
    [(16, 2.5, ": compression=64 would"), (None, 9, ": compression=16 would"), (64, 9, "not even compression=256")],
)
def test_learners_that_keep_waiting_are_told_once_what_would_fit(monkeypatch, caplog, ratio, wait, expected):
    (message,) = hints(monkeypatch, caplog, [lambda _: wait] * 2, ratio)
    assert expected in message


@pytest.mark.parametrize(
    ("round_trip", "wait", "expected"),
    [
        (2, 1, "start a new run with local_steps=4, mixing_delay=3"),
        (20, 9, "start a new run with local_steps=8, mixing_delay=7"),
        (2, 21, "start a new run with local_steps=4, mixing_delay=3, compression=16"),
        (0.5, 9, ": compression=32 would fit"),
    ],
)
def test_a_latency_needs_more_time_and_only_bytes_need_compression(monkeypatch, caplog, round_trip, wait, expected):
    (message,) = hints(monkeypatch, caplog, [lambda _: wait] * 2, None, round_trip)
    assert message.endswith(expected)


@pytest.mark.parametrize(
    "waits",
    [(lambda _: 3, lambda _: 0), (lambda _: 0, lambda _: 3), [lambda step: 60 * (step == 5)] * 2],
    ids=["a straggler", "the first is a straggler", "one long pause"],
)
def test_other_waits_are_not_blamed_on_the_link(monkeypatch, caplog, waits):
    assert not hints(monkeypatch, caplog, waits, 16)


@pytest.mark.parametrize(
    ("transfer", "coding", "mildest", "expected"),
    [
        (1.4, (0.44, 7), 7, 32),  # low bits for all weights would nearly double the step
        (1.4, (0.08, 30), 7, 7),  # signs are cheap, and more compression would cost more steps than it saves time
        (40, (0.44, 7), 7, 128),  # never less than the link needs
        (0.55, (0.08, 30), 1, 1),  # waiting for exact weights is quicker than coding them
        (0.6, (0.08, 30), 1, 7),
    ],
)
def test_the_choice_counts_the_time_of_the_codec(transfer, coding, mildest, expected):
    link = Link(0, 1e6 / transfer)
    assert link_fit.least_compression(link, 10**6, 0.5, mildest, link_fit.CodingTime(*coding)) == expected


@pytest.mark.parametrize(
    ("kind", "mildest"), [(ModuloCodec, 7), (SignCodec, signs.MILDEST), (CopyCodec, signs.MILDEST)]
)
def test_a_trial_of_the_codec_is_scaled_to_the_part_and_draws_no_global_random_numbers(kind, mildest, monkeypatch):
    monkeypatch.setattr(codec_trial, "CPU_WEIGHTS", 2**14)
    monkeypatch.setattr(codec_trial, "time_when_idle", mock.Mock(side_effect=[0, 9, 10, 12, 20, 23]))
    weights = SimpleNamespace(numel=2**20, nbytes=2**22, device=torch.device("cpu"))
    algorithm = mock.Mock(part=weights, parameters=weights)
    algorithm.exchange.codec = mock.Mock(kind)
    algorithm.rescaler.traits.is_like_adam = True
    before = torch.get_rng_state()
    assert codec_trial.measure(algorithm) == (2 * 64, mildest)
    assert torch.equal(torch.get_rng_state(), before)
