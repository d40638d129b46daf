"""Without a terminal, progress is printed in whole lines, also while a part of the work takes long."""

import logging
import time
from contextlib import redirect_stdout
from unittest import mock

import pytest
from conftest import HUNG
from tqdm import tqdm

from horovod_dpsgd.errors import DataError
from horovod_dpsgd.terminal import progress


@pytest.fixture
def written(monkeypatch, capsys):
    """Returns the lines written until one begins with the given words."""
    monkeypatch.setattr(progress, "SECONDS_BETWEEN_LINES", 0.01)

    def lines_until(start):
        text, end = "", time.monotonic() + HUNG
        while not any(line.startswith(start) for line in text.splitlines()):
            assert time.monotonic() < end, text
            time.sleep(0.01)
            text += capsys.readouterr().err
        assert "\r" not in text and "\x1b" not in text and text.endswith("\n")
        return text.splitlines()

    return lines_until


@pytest.fixture
def clock(monkeypatch):
    """The module `time` as bars see it. The time that they show stands still until a test sets it."""
    clock = mock.Mock(wraps=time)
    clock.time.return_value = 1000.0
    monkeypatch.setattr(progress, "time", clock)
    monkeypatch.setattr("tqdm.std.time", clock.time)
    return clock


def test_progress_comes_in_whole_lines(written):
    with progress.bar("mnist dpsgd", 4, done=1) as bar:
        assert written("mnist dpsgd: 1 of 4 steps, ")[-1].endswith(" so far"), "nothing has moved yet"
        bar.update(1)
        bar.set_postfix_str("loss 0.5", refresh=False)
        assert written("mnist dpsgd: 2 of 4 steps, ")[-1].endswith("loss 0.5")
        bar.update(2)
    assert written("mnist dpsgd: 4 of 4 steps, ")[-1].endswith("loss 0.5")


def test_other_work_may_interrupt_a_disabled_bar():
    with progress.aside(tqdm(disable=True), "evaluating", 2, "sample") as other:
        other.update(2)
    assert other.n == 2


def test_progress_without_a_known_end_counts(written):
    with progress.bar("tokenizing", unit="line") as bar:
        bar.update(3)
        written("tokenizing: 3 lines, ")


def test_other_work_speaks_for_itself_and_takes_no_time_of_a_step(written, clock):
    with progress.bar("training", 4) as steps:
        steps.update(2)
        clock.time.return_value += 3
        with progress.aside(steps, "evaluating", 10, "sample") as samples:
            written("evaluating: ")
            samples.update(5)
            lines = written("evaluating: 5 of 10 samples, ")
            assert not any(line.startswith("training") for line in lines[1:])
            clock.time.return_value += 60
        assert steps.format_dict["elapsed"] == 3
        written("training: 2 of 4 steps, ")


def test_work_in_which_nothing_is_counted_takes_time(written, clock):
    with progress.bar("saving", unit=""):
        clock.time.return_value += 75
        written("saving: 01:15 so far")


def test_short_work_is_not_reported(capsys, clock):
    clock.monotonic.return_value = time.monotonic()
    with progress.bar("short", 2) as bar:
        bar.update(2)
    assert capsys.readouterr().err == ""


def test_much_short_work_is_not_silent(monkeypatch, capsys):
    monkeypatch.setattr(progress, "SECONDS_BETWEEN_LINES", 0.5)
    monkeypatch.setattr(progress, "SHORT", 0.01)
    text, end = "", time.monotonic() + HUNG
    while "piece" not in text and time.monotonic() < end:
        with progress.bar("piece", 2) as bar:
            time.sleep(0.1)
            bar.update(2)
        text += capsys.readouterr().err
    assert "piece: " in text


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
