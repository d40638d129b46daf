"""What a script has dropped is freed."""

from __future__ import annotations

import gc
import threading
import weakref

import torch
from ordinary.common import learners, train, wrap
from torch import nn

from tests.support import problems


def check_optimizers_that_were_not_closed_leave_with_the_next() -> None:
    models, threads = [], []
    for _ in range(4):
        model = problems.model()
        train(model, wrap(model), 0)
        models.append(weakref.ref(model))
        threads.append(threading.active_count())
    gc.collect()
    assert [model() is None for model in models] == [True, True, True, False]
    assert threads[-1] <= threads[0]


def check_an_optimizer_stays_while_one_learner_has_it() -> None:
    model = problems.model()
    kept = [wrap(model)]
    participant = kept[0].participant
    for drops, is_closed in ((learners.rank > 0, False), (True, True)):
        if drops:
            kept.clear()
        wrap(problems.model()).close()
        assert participant.is_closed == is_closed


def check_replaced_parameters_are_freed() -> None:
    model = nn.ParameterList([torch.ones(3)])
    optimizer, replaced = wrap(model), []
    for size in range(4, 8):
        replaced.append(weakref.ref(model[0]))
        optimizer.param_groups[0]["params"][0] = model[0] = nn.Parameter(torch.ones(size))
        model[0].sum().backward()
        optimizer.step()
    gc.collect()
    assert [p() for p in replaced] == [None] * 4
    optimizer.close()
