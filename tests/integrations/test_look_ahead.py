"""A plain optimizer is refused unless the script is yet to prepare one, wherever it does that."""

import sys

from conftest import run

ENGINE = """
from horovod_dpsgd.integrations.accelerate.look_ahead import will_prepare_optimizer

class Answer(Exception):
    pass

def search():
    raise Answer(will_prepare_optimizer())

def fit(lr=None):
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
import sys
import engine

def in_another_file():
    engine.search()
    engine.fit()

def in_a_constructor():
    engine.search()
    engine.Fitter(model, optimizer)

def with_the_result():
    engine.fit(lr=engine.search())

def in_a_loop():
    for is_final in False, True:
        if is_final:
            engine.fit()
        engine.search()

def train():
    if False:
        engine.fit()
    for fold in range(2):
        if fold:
            accelerator.prepare(Net(opt.width)).train()
        engine.search()

class Solver:
    def train(self):
        accelerator.prepare(opt.RMSprop())

def by_a_method():
    for is_final in False, True:
        if is_final:
            Solver().train()
        engine.search()

def only_a_loader():
    engine.search()
    engine.evaluate()

def only_before():
    def train(_size):
        if False:
            engine.fit()
        engine.search()
    train(len(""))

for name in sys.argv[1:]:
    try:
        globals()[name]()
    except engine.Answer as answer:
        print(answer)
"""
WILL_PREPARE = {
    "in_another_file": True,
    "in_a_constructor": True,
    "with_the_result": True,
    "in_a_loop": True,
    "by_a_method": True,
    "train": False,
    "only_a_loader": False,
    "only_before": False,
}


def test_later_calls_are_followed_through_the_files_of_a_script(tmp_path):
    (tmp_path / "engine.py").write_text(ENGINE)
    (tmp_path / "train.py").write_text(SCRIPT)
    done = run([sys.executable, str(tmp_path / "train.py"), *WILL_PREPARE], timeout=120, status=0)
    assert done.stdout.split() == list(map(str, WILL_PREPARE.values()))
