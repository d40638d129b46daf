"""Signals that ask a run to save or to end. All learners act on them at the same step."""

import os
import signal
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest
from conftest import find_program

from horovod_dpsgd.job.signals import SIGNALS, Asked, Requests, Rounds


@pytest.mark.parametrize("number", SIGNALS, ids=lambda number: number.name)
def test_a_signal_asks_once_and_only_while_it_is_listened_for(number):
    before = signal.getsignal(number)
    requests = Requests()
    with requests.listening():
        os.kill(os.getpid(), number)
        while not (asked := requests.take()):  # another thread may get the signal
            time.sleep(0.001)
        assert asked is SIGNALS[number]
        assert requests.take() is Asked.NOTHING
        assert requests.by_signal == (number.name if SIGNALS[number] is Asked.END else "")
    assert signal.getsignal(number) is before


def test_signals_spare_whatever_a_learner_has_started():
    """mpirun sends them to its whole process group: to the workers of torch.compile and of tokenizers, to compilers."""

    def start() -> subprocess.Popen:
        return subprocess.Popen(["cat"], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)

    with Requests().listening(), ThreadPoolExecutor() as pool:
        for child in (start(), pool.submit(start).result()):
            child.send_signal(signal.SIGUSR1)
            child.send_signal(signal.SIGUSR2)
            assert child.communicate("still here")[0] == "still here"


@pytest.fixture
def sigint_is_caught():
    """A shell starts background processes with SIGINT ignored."""
    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    yield
    signal.signal(signal.SIGINT, before)


@pytest.mark.usefixtures("sigint_is_caught")
def test_the_end_counts_more_than_a_save_and_a_second_sigint_is_not_caught():
    requests = Requests()
    with requests.listening():
        os.kill(os.getpid(), signal.SIGINT)
        os.kill(os.getpid(), signal.SIGUSR1)
        assert requests.take() is Asked.END
        with pytest.raises(KeyboardInterrupt):
            os.kill(os.getpid(), signal.SIGINT)


def test_a_second_sigterm_does_not_reach_the_previous_handler():
    before = signal.signal(signal.SIGTERM, lambda *_: pytest.fail("the save would be cut short"))
    requests = Requests()
    try:
        with requests.listening():
            signal.raise_signal(signal.SIGTERM)
            signal.raise_signal(signal.SIGTERM)
    finally:
        signal.signal(signal.SIGTERM, before)
    assert requests.take() is Asked.END


@pytest.mark.parametrize("signalled_in", [5, 6, 7])
def test_with_slow_steps_a_save_follows_the_next_one(learners, monkeypatch, signalled_in):
    monkeypatch.setattr("horovod_dpsgd.job.signals.time", SimpleNamespace(monotonic=lambda: 10.0 * step))
    step = 0
    requests = Requests()
    rounds = Rounds(learners, requests, is_prompt=True)
    saved = []
    for step in range(1, 15):
        if step == signalled_in:
            requests._handle(signal.SIGUSR1, None)
        if rounds.asked(step):
            saved.append(step)
    rounds.close()
    assert saved == [signalled_in + 1]


def test_a_checkpoint_is_asked_for_when_there_was_none_for_long(monkeypatch):
    clock = SimpleNamespace(monotonic=lambda: now)
    monkeypatch.setattr("horovod_dpsgd.job.signals.time", clock)
    now = 1000
    requests = Requests(save_seconds=60)
    for seconds, expected in [(59, Asked.NOTHING), (1, Asked.SAVE), (59, Asked.NOTHING), (1, Asked.SAVE)]:
        now += seconds
        assert requests.take() is expected
        if expected:
            requests.saved()


@pytest.mark.parametrize(("saving_seconds", "interval"), [(1, 300), (12, 600), (60, 3000)])
def test_the_default_clock_spends_at_most_two_percent_on_saving(monkeypatch, saving_seconds, interval):
    monkeypatch.setattr("horovod_dpsgd.job.signals.time", SimpleNamespace(monotonic=lambda: now))
    now = 0
    requests = Requests()
    requests.save_every("auto")
    with requests.saving():
        now += saving_seconds
    now += interval - 1
    assert requests.take() is Asked.NOTHING
    now += 1
    assert requests.take() is Asked.SAVE


@pytest.mark.mpi
@pytest.mark.parametrize("n", [2, 3, 5])
def test_all_learners_act_at_the_same_step(mpirun, n):
    assert "asked together" in mpirun(n, find_program("asked_together.py")).stdout
