"""The split of a run's time, on a virtual clock."""

from types import SimpleNamespace

import pytest
import torch

from horovod_dpsgd.pytorch import timeline


class Stream:
    """A GPU and its host, each with its own clock. Its events cannot be waited for."""

    host = gpu = 0.0

    def launch(self, seconds):
        self.gpu = max(self.gpu, self.host) + seconds

    def record_event(self, _event):
        at = max(self.gpu, self.host)
        return SimpleNamespace(at=at, query=lambda: at <= self.host, elapsed_time=lambda end: 1e3 * (end.at - at))


@pytest.mark.parametrize(("loading", "starved"), [(4, 0), (7, 2)])
def test_only_the_time_in_which_the_gpu_idles_counts_as_waiting(monkeypatch, loading, starved):
    stream = Stream()
    monkeypatch.setattr(torch.cuda, "current_stream", lambda: stream)
    monkeypatch.setattr(torch.cuda, "Event", dict)
    measured = timeline.Timeline("cuda")
    with measured.recording():
        measured.restart()
        for _ in range(10):
            stream.launch(5)
            with timeline.section("waiting_for_data"):
                stream.host += loading
            assert sum(measured.seconds().values()) <= stream.host
    stream.host += 100
    assert (measured.seconds()["computing"], measured.seconds()["waiting_for_data"]) == (50, 10 * starved)


def test_a_wait_inside_an_evaluation_belongs_to_that(monkeypatch):
    clock = SimpleNamespace(now=0, perf_counter=lambda: clock.now)
    monkeypatch.setattr(timeline, "time", clock)
    measured = timeline.Timeline("cpu")
    with measured.recording(), timeline.section("evaluating"), timeline.section("waiting_for_partners"):
        clock.now += 3
    assert {name: seconds for name, seconds in measured.seconds().items() if seconds} == {"evaluating": 3}


def test_a_section_without_an_activity_counts_nowhere(monkeypatch):
    clock = SimpleNamespace(now=0, perf_counter=lambda: clock.now)
    monkeypatch.setattr(timeline, "time", clock)
    measured = timeline.Timeline("cpu")
    with measured.recording():
        measured.restart()
        clock.now += 2
        with timeline.section(None), timeline.section("waiting_for_partners"):
            clock.now += 3
    assert {name: seconds for name, seconds in measured.seconds().items() if seconds} == {"computing": 2}
