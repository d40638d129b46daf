"""What the training commands show of the log."""

import logging

import pytest

from horovod_dpsgd.training import cli


@pytest.mark.parametrize(
    ("name", "file", "level", "shown"),
    [
        ("httpx", "/env/site-packages/httpx/_client.py", logging.INFO, False),
        ("httpx", "/env/site-packages/httpx/_client.py", logging.WARNING, True),
        ("benchmarks.cache", "/env/site-packages/horovod_dpsgd/programs/benchmarks/cache.py", logging.INFO, True),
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
