"""Checks of `checkpointing` that need only one learner: checkpointed_alone.py FOLDER."""

import signal
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from unittest import mock

import pytest
import torch

import horovod_dpsgd as dpsgd
from horovod_dpsgd.errors import DataError
from horovod_dpsgd.script.elastic.handover import Download, answer


class Counter(dict):
    def state_dict(self):
        return dict(self)

    load_state_dict = dict.update


class Timer(Counter):
    pass


def train(name, steps, before=(), inside=(), after_step=lambda step: None):
    """The weight counts the steps. Returns those of the saved checkpoints."""
    folder, model = Path(sys.argv[1], name), torch.nn.ParameterList([torch.zeros(1)])
    optimizer = dpsgd.DecentralizedOptimizer(torch.optim.SGD(model.parameters(), 1.0), model)
    optimizer.register_state(*before)
    try:
        with optimizer.checkpointing(folder, every=10):
            optimizer.register_state(*inside)
            while optimizer.steps_taken < steps:
                model[0].grad = -torch.ones(1)
                optimizer.step()
                after_step(optimizer.steps_taken)
    finally:
        optimizer.close()
    return [torch.load(path, weights_only=True)["model"]["0"].item() for path in sorted(folder.iterdir())]


def slow_save(state, file, save=torch.save):
    assert threading.current_thread() is threading.main_thread() or has_trained_on.wait(120)
    save(state, file)


has_trained_on = threading.Event()
with mock.patch("torch.save", slow_save):
    assert train("slow disk", 17, after_step=lambda step: step == 15 and has_trained_on.set()) == [10, 17]

with ThreadPoolExecutor() as threads:
    assert threads.submit(train, "thread", 12).result() == [10, 12]

signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
with pytest.raises(SystemExit, match="0"):
    train("handler", 10**6, after_step=lambda step: step == 1 and signal.raise_signal(signal.SIGTERM))
assert 1 <= train("handler", 0)[-1] < 10**6

train("order", 3, before=[Counter(n=1), Timer(n=2)])
for things in ({"before": [Timer(), Counter()]}, {"inside": [Timer(), Counter()]}):
    with pytest.raises(DataError, match="keep the order"):
        train("order", 5, **things)
train("order", 5, before=[counter := Counter()], inside=[timer := Timer(), Counter()])
assert (counter, timer) == ({"n": 1}, {"n": 2})

for things in ({"before": [Counter(n=object())]}, {"inside": [Counter(n=object())]}):
    with pytest.raises(TypeError, match="object"):
        train("unsavable", 20, after_step=pytest.fail, **things)


def with_frozen_base():
    model = torch.nn.ParameterList([torch.zeros(1), *(torch.nn.Parameter(torch.ones(5000), False) for _ in range(2))])
    return model, dpsgd.DecentralizedOptimizer(torch.optim.SGD([model[0]], 1.0), model)


# A learner that has taken over a whole state leaves out only the part of the base that training has never changed
(model, donor), (_, newcomer) = with_frozen_base(), with_frozen_base()
donor.step()
model[1].add_(1)
newcomer.load_state_dict(donor._run.optimizer_state(with_base=True))
newcomer.step()
assert list(newcomer.state_dict()["decentralized"]["model"]) == ["0", "1"]

# Of the base it is sent only what it lacks
(_, donor), (own, newcomer) = with_frozen_base(), with_frozen_base()
own[2].zero_()
download = Download(newcomer._run.optimizer_state(with_base=True))
sent, codes = answer(donor._run.optimizer_state(with_base=True), download.wishes, donor=0, donors=1)
download.receive({"state": sent, "codes": codes})
newcomer.load_state_dict(download.result())
assert list(map(torch.is_tensor, sent["decentralized"]["model"].values())) == [True, False, True]
assert own[1].all() and own[2].all()
