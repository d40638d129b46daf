"""Write a user's modules, and forget them again as a new process would."""

import sys
from pathlib import Path
from textwrap import dedent

import pytest

from benchmarks.common import user_code
from horovod_dpsgd.training.startup import task_checks


def write(files):
    for name, text in files.items():
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_text(dedent(text))


def forget(folder):
    """Removes the modules from this folder, and the memory of what was imported and said."""
    for name, module in list(sys.modules.items()):
        variables = getattr(module, "__dict__", {})
        places = [variables.get("__file__"), *getattr(variables.get("__path__"), "_path", ())]
        if any(str(place).startswith(str(folder)) for place in places):
            del sys.modules[name]
    sys.path[:] = [path for path in sys.path if not path.startswith(str(folder))]
    user_code._imported.clear()
    task_checks.warn_once.forget()
    task_checks.say_once.forget()


@pytest.fixture(autouse=True)
def in_own_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", [*sys.path])
    monkeypatch.setattr(sys, "meta_path", [*sys.meta_path])
    monkeypatch.setattr(sys, "dont_write_bytecode", True)  # tests change a file within a second
    forget(tmp_path)
    yield
    forget(tmp_path)
