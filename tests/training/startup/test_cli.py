"""What the training commands show of the log, of errors and of a slow start."""

import logging

import pytest
from conftest import error_line

from horovod_dpsgd.errors import MachineError
from horovod_dpsgd.job import waiting
from horovod_dpsgd.job.whereabouts import Whereabouts
from horovod_dpsgd.training import Recipe
from horovod_dpsgd.training.startup import cli


@pytest.mark.parametrize(
    ("name", "file", "level", "shown"),
    [
        ("httpx", "/env/site-packages/httpx/_client.py", logging.INFO, False),
        ("httpx", "/env/site-packages/httpx/_client.py", logging.WARNING, True),
        ("benchmarks.tasks", "/env/site-packages/horovod_dpsgd/programs/benchmarks/tasks.py", logging.INFO, True),
        ("root", "/home/ann/task.py", logging.INFO, True),
    ],
)
def test_of_other_libraries_only_warnings_are_shown(monkeypatch, capsys, tmp_path, name, file, level, shown):
    root = logging.RootLogger(logging.WARNING)
    monkeypatch.setattr("sys.argv", ["train.py", "--help"])
    with monkeypatch.context() as patch:
        patch.setattr(logging, "root", root)
        with pytest.raises(SystemExit):
            cli.main("", {}, tmp_path, "")
    root.handle(logging.LogRecord(name, level, file, 1, "a line", (), None))
    assert ("a line" in capsys.readouterr().err) == shown


def test_a_torchvision_that_does_not_fit_is_one_line_and_other_errors_stay_as_they_are(learners):
    def failing_import(name):
        return lambda *_: exec("raise RuntimeError('operator nms does not exist')", {"__name__": name})

    recipe = Recipe(task="t", model="m", lr=1, batch_size=1, max_steps=1)
    line = error_line(MachineError, cli.make_task, recipe, failing_import("torchvision"), learners)
    assert "operator nms" in line and "pip install torchvision torch==" in line
    with pytest.raises(RuntimeError):
        cli.make_task(recipe, failing_import("my_task"), learners)


def test_a_slow_start_is_one_plain_line(learners, monkeypatch, caplog):
    monkeypatch.setattr(waiting, "FIRST_WARNING", 0.0)  # a warning at every poll
    whereabouts = Whereabouts(learners.group.mailbox(), 0, ["host1", "host2"])

    def wait():
        whereabouts.wait_for(iter([False] * 9 + [True]).__next__, lambda: "it waits", 0)

    with whereabouts.starting():
        wait()
        wait()
    assert caplog.messages == ["still loading the data and the model on host2"]
    wait()
    assert "elsewhere: rank 1 on host2" in caplog.messages[-1]
