"""A plain optimizer is refused unless the script is yet to prepare one, wherever it does that."""

import sys

from conftest import run

ENGINE = """
from horovod_dpsgd.integrations.look_ahead import will_prepare_optimizer

def search():
    return will_prepare_optimizer()

def fit():
    _set_up()

def _set_up():
    accelerator.prepare(model, optimizer)

def evaluate():
    accelerator.prepare(loader)
    evaluate()

class Fitter:
    def __init__(self, *parts):
        accelerator.prepare(*parts)
"""
SCRIPT = """
import engine

def in_another_file():
    return engine.search()
    engine.fit()

def in_a_constructor():
    return engine.search()
    engine.Fitter(model, optimizer)

def only_a_loader():
    return engine.search()
    engine.evaluate()

def only_before():
    if False:
        engine.fit()
    return engine.search()

print(in_another_file(), in_a_constructor(), only_a_loader(), only_before())
"""


def test_later_calls_are_followed_through_the_files_of_a_script(tmp_path):
    (tmp_path / "engine.py").write_text(ENGINE)
    (tmp_path / "train.py").write_text(SCRIPT)
    done = run([sys.executable, str(tmp_path / "train.py")], timeout=120, status=0)
    assert done.stdout.split() == ["True", "True", "False", "False"]
