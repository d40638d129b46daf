"""What `horovod-dpsgd status` shows of a job's health, and the warnings about it."""

import time
from types import SimpleNamespace

import pytest
import torch
from support.elastic_networks import Networks, until

from horovod_dpsgd.gossip.codecs.codec import CopyCodec
from horovod_dpsgd.gossip.codecs.modulo import ModuloCodec
from horovod_dpsgd.gossip.transports import elastic
from horovod_dpsgd.job.elastic import monitoring
from horovod_dpsgd.job.elastic.options import Address
from horovod_dpsgd.job.elastic.peer import Stage, Status
from horovod_dpsgd.job.elastic.status import describe
from horovod_dpsgd.parameters import FlatParameters
from horovod_dpsgd.topology import Matching


@pytest.fixture
def clock(monkeypatch):
    clock = SimpleNamespace(now=1.0, monotonic=lambda: clock.now, perf_counter=lambda: clock.now)
    for module in (monitoring, elastic):
        monkeypatch.setattr(module, "time", clock)
    return clock


def test_status_shows_recent_shares_distances_and_the_time_since_the_last_average(clock):
    paces, counts = [monitoring.TrainingMonitor(), monitoring.TrainingMonitor()], [0, 0]
    paces[0].note_average()
    for second in range(40):  # the second learner was as fast as the first for a long time
        clock.now, counts = clock.now + 1, [counts[0] + 3, counts[1] + (3 if second < 15 else 1)]
        statuses = [Status(k, {}, k, Stage.TRAINING, sum(counts) // 2, batches=[0, *counts]) for k in range(2)]
        statuses = [each._replace(**pace.measure(each, False)) for each, pace in zip(statuses, paces, strict=True)]
    statuses[0] = statuses[0]._replace(distance=0.0123)
    rows = describe(monitoring.report({Address("a", k): each for k, each in enumerate(statuses)}, [])).splitlines()
    assert rows[1].split()[-6:] == ["75%", "1.23%", "40", "s", "ago", "-"]
    assert rows[2].split()[-4:] == ["25%", "-", "-", "-"]


@pytest.mark.parametrize(
    ("has_partners", "averages", "batch_seconds", "warnings"),
    [(True, False, 1, 1), (False, False, 1, 0), (True, True, 1, 0), (True, False, 10, 0)],
)
def test_a_learner_that_does_not_average_warns_once(clock, caplog, has_partners, averages, batch_seconds, warnings):
    pace = monitoring.TrainingMonitor()
    for second in range(100):
        clock.now += 1
        if averages and second % 25 == 0:
            pace.note_average()
        pace.measure(Status(0, {}, 0, Stage.TRAINING, second // batch_seconds), has_partners)
    assert caplog.text.count("has not averaged") == warnings


@pytest.mark.parametrize("compression", [None, "bfloat16", 16])
def test_the_distance_is_estimated_from_the_messages(compression):
    weights, noise = torch.randn(2, 2**20, generator=torch.Generator().manual_seed(0))
    parameters = FlatParameters(torch.nn.Module(), [weights])
    is_copy = compression != 16
    codec = CopyCodec(parameters, bool(compression)) if is_copy else ModuloCodec(parameters, 16, Matching(2), [0])
    pair = weights, weights + noise / 20
    messages = [codec.encode(0, [each], torch.zeros(codec.numel, dtype=codec.dtype)) for each in pair]
    assert codec.distance(*(message.view(torch.uint8) for message in messages)) == pytest.approx(0.05, rel=0.15)


def test_the_newest_checkpoint_is_shown_after_its_writer_has_died():
    with Networks(2) as networks:
        writer, other = networks.add_training(2)
        writer.announce(checkpoint={"step": 5, "path": "/runs/5", "host": "far", "time": time.time()})
        until(lambda: other.training()[0].status.checkpoint)
        writer.close()
        until(lambda: not other.peers)
        line = describe(other._report()).splitlines()[-1]
    assert line.startswith("last checkpoint: /runs/5, step 5, ") and line.endswith(" s ago, on far")


@pytest.mark.parametrize(("slow_places", "named"), [([1, 1, 2, 2, 3, 3, 1, 1], []), ([1, 2, 2, 2, 2, 2], ["2"])])
def test_only_a_learner_that_stays_slow_is_named(clock, caplog, slow_places, named):
    with Networks(1) as networks:
        (network,) = networks.add_training(1)
        check = elastic.StragglerCheck(network, local_steps=1)
        for slow in slow_places:
            network.training = lambda slow=slow: {k: Partner(k, 2.0 if k == slow else 0.5) for k in (1, 2, 3)}
            for _ in range(elastic.TIMING_WINDOW):
                clock.now += 0.5
                check.begin_wait(may_warn=True)
                check.end_wait()
    assert [line.split()[1] for line in caplog.messages if "is a straggler" in line] == named


class Partner:
    def __init__(self, place, seconds):
        self.status = Status(place, {}, place, compute=seconds)

    def __str__(self):
        return f"learner {self.status.place}"
