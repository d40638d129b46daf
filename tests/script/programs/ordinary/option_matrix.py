"""Each combination of the ways of averaging brings learners closer and keeps their mean, or is in `mixing.REFUSED`."""

from __future__ import annotations

import itertools
import random
import re

import pytest
import torch
from ordinary.common import RATE, learners, wrap
from torch import nn

from horovod_dpsgd.mixing import Mixing, refusal

COMPRESSIONS = ("none", "bfloat16", 8, "auto")
TOPOLOGIES = ("matching", "ring", "complete", "hierarchical")
OTHERS = (
    {},
    {"local_steps": 2},
    {"local_steps": 2, "mixing_delay": 1},
    {"mix_after_update": True, "mixing_strength": 0.5},
    {"outer_lr": 1.0, "outer_momentum": 0.0},  # any other outer optimizer is meant to move the mean
)
STEPS = 4
ROUNDS = 20  # of STEPS steps each, in which the learners must come closer. Asynchronous ones may miss each other


def distance(own: torch.Tensor) -> float:
    everyone = torch.stack(learners.gather(own.detach()))
    return (everyone - everyone.mean(0)).norm().item()


def come_closer(model: nn.Linear, optimizer: torch.optim.Optimizer, without_exchange: float) -> bool:
    """Takes steps that only average, until the learners are clearly closer than they would be without an exchange."""
    optimizer.zero_grad()
    for _ in range(ROUNDS):
        if distance(model.weight) < 0.9 * without_exchange:
            return True
        for _ in range(STEPS):
            optimizer.step()
    return False


def try_options(asynchronous: bool, together: int = 2) -> None:
    """Trains until any `together` choices have met in some combination. All refusals are checked."""
    combinations, tried = list(itertools.product(COMPRESSIONS, TOPOLOGIES, OTHERS)), set()
    random.Random(0).shuffle(combinations)  # in order, each would differ from the last in only one choice
    gradients = torch.randn(learners.size, 1, 600, dtype=torch.float64, generator=torch.Generator().manual_seed(0))
    without_exchange = distance(RATE * STEPS * gradients[learners.rank])
    for compression, topology, others in combinations:
        mixing = others | {"compression": compression}
        options = mixing | {"topology": topology, "asynchronous": asynchronous}
        model = nn.Linear(600, 1, bias=False).double()
        nn.init.zeros_(model.weight)
        if reason := refusal(Mixing(**mixing), topology, asynchronous):
            with pytest.raises(ValueError, match=re.escape(reason)):
                wrap(model, **options)
            continue
        choices = set(itertools.combinations((compression, topology, str(others)), together))
        if choices <= tried:
            continue
        tried |= choices
        optimizer = wrap(model, **options)
        for _ in range(STEPS):
            optimizer.zero_grad()
            model(gradients[learners.rank]).sum().backward()
            optimizer.step()
        assert come_closer(model, optimizer, without_exchange), options
        with optimizer.averaged():
            error = (model.weight + RATE * STEPS * gradients.mean(0)).abs().max()
        rounds_distances = (compression, topology) == ("bfloat16", "complete")  # see CompressedAllReduceExchange
        assert error < (5e-3 if rounds_distances else 1e-6), (options, error)
        optimizer.close()


def check_synchronous_options_bring_learners_closer_and_keep_the_mean() -> None:
    try_options(asynchronous=False)


def check_asynchronous_options_bring_learners_closer_and_keep_the_mean() -> None:
    if learners.group.uses_mpi:  # tests/gossip/test_elastic_pairs.py has the elastic jobs
        try_options(asynchronous=True)


def check_every_combination() -> None:
    try_options(asynchronous=False, together=3)
    if learners.group.uses_mpi:
        try_options(asynchronous=True, together=3)
