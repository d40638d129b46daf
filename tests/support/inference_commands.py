"""Train a run, and call `evaluate` and `predict` on it, all in this process."""

import io
import json
import tempfile
from contextlib import closing, redirect_stderr
from functools import partial
from importlib import import_module
from pathlib import Path
from unittest import mock

import pytest

from horovod_dpsgd.training.loop import Trainer
from horovod_dpsgd.training.storage import run_folder


def train(recipe, task, learners, folder):
    folder.mkdir()
    with closing(Trainer(recipe, task, learners, folder)) as trainer:
        run_folder.write_task(folder, task, trainer.model)
        trainer.train()
    return folder


def _command(name, *words):
    """Returns the command's JSON, unless the words name another --output."""
    with tempfile.TemporaryDirectory() as folder:
        output = Path(folder, "output.json")
        with mock.patch("sys.argv", [name, f"--output={output}", *map(str, words)]):
            import_module(f"benchmarks.inference.{name}").main()
        return json.loads(output.read_text()) if output.exists() else None


evaluate, predict = partial(_command, "evaluate"), partial(_command, "predict")


def refusal(command, *words):
    """Returns the line with which a command ends with status 2."""
    with redirect_stderr(io.StringIO()) as said, pytest.raises(SystemExit) as end:
        command(*words)
    (line,) = [line for line in said.getvalue().splitlines() if "error:" in line]
    assert end.value.code == 2
    return line
