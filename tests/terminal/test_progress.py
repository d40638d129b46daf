"""Without a terminal, progress is printed in whole lines."""

import logging
import time
from contextlib import redirect_stdout
from unittest import mock

import pytest
from conftest import HUNG
from tqdm import TMonitor, tqdm

from horovod_dpsgd.errors import DataError
from horovod_dpsgd.terminal import progress


@pytest.fixture
def clock(monkeypatch):
    """The time as bars see it, which stands still until a test sets it. No monitor refreshes them."""
    clock = mock.Mock(return_value=time.time())
    monkeypatch.setattr(progress, "time", mock.Mock(time=clock))
    monkeypatch.setattr("tqdm.std.time", clock)
    monkeypatch.setattr(tqdm, "monitor_interval", 0)
    if tqdm.monitor:
        tqdm.monitor.exit()
    return clock


def test_progress_comes_in_whole_lines_every_ten_seconds(clock, capsys):
    with progress.bar("mnist dpsgd", 8, done=1) as bar:
        bar.set_postfix_str("loss 0.5", refresh=False)
        for _ in range(7):
            clock.return_value += 4
            bar.update()
    assert capsys.readouterr().err == (
        "mnist dpsgd: 4 of 8 steps, 00:16 left,  4.00s/step, loss 0.5\n"
        "mnist dpsgd: 7 of 8 steps, 00:04 left,  4.00s/step, loss 0.5\n"
        "mnist dpsgd: 8 of 8 steps, 00:00 left,  4.00s/step, loss 0.5\n"
    )


def test_other_work_may_interrupt_a_disabled_bar():
    with progress.aside(tqdm(disable=True), "evaluating", 2, "sample") as other:
        other.update(2)
    assert other.n == 2


def test_other_work_speaks_for_itself_and_takes_no_time_of_a_step(clock, capsys):
    with progress.bar("training", 4) as steps:
        clock.return_value += 3
        with progress.aside(steps, "evaluating", unit="sample") as samples:
            clock.return_value += 60
            samples.update(5)
        steps.update(2)
        assert steps.format_dict["elapsed"] == pytest.approx(3)
    assert set(capsys.readouterr().err.splitlines()) == {"evaluating: 5 samples, 12.00s/sample"}


def test_long_work_in_which_nothing_is_counted_is_named(clock, monkeypatch, capsys):
    monkeypatch.setitem(TMonitor._test, "time", clock)
    with progress.bar("saving", unit="") as bar:
        clock.return_value += 75
        monitor = TMonitor(tqdm, sleep_interval=0.01)
        end = time.monotonic() + HUNG
        while bar.miniters > 1 and time.monotonic() < end:
            time.sleep(0.01)
        monitor.exit()
    assert "saving: 01:15 so far" in capsys.readouterr().err.splitlines()


def test_short_work_is_not_reported(clock, capsys):
    with progress.bar("short", 2) as bar:
        clock.return_value += 9
        bar.update(2)
    assert capsys.readouterr().err == ""


def test_control_characters_are_spelled_out_in_all_output(capsys):
    label = "é\x1b[2K\x9b\u202e"
    shown = r"é\x1b[2K\x9b\u202e"
    progress.say(label)
    progress.show(f"{label}\udcff")
    assert capsys.readouterr() == (f"{shown}\\udcff\n", f"{shown}\n")
    assert str(DataError(label)) == progress.EscapingFormatter().format(logging.makeLogRecord({"msg": label})) == shown
    with progress.bar(label) as bar:
        assert shown in str(bar)


def test_a_result_can_be_silenced_as_print_can(capsys):
    with redirect_stdout(None):
        progress.show("unseen")
    assert capsys.readouterr().out == ""
