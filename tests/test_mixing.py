"""The table of options that exclude each other."""

import pytest

from horovod_dpsgd.mixing import Mixing, refusal


@pytest.mark.parametrize("compression", ["none", "bfloat16", 64, "auto"])
def test_asynchronous_jobs_take_every_compression(compression):
    assert refusal(Mixing(compression, local_steps=2), "ring", asynchronous=True, elastic=True) is None


@pytest.mark.parametrize(
    ("keys", "topology", "mode", "words"),
    [
        ({"compression": "auto"}, "matching", {"elastic": True}, "needs asynchronous=True"),
        ({"mixing_strength": 0.5}, "matching", {"asynchronous": True}, "but not mixing_strength"),
        ({"compression": 8, "outer_lr": 0.7}, "matching", {}, "outer_lr needs the average of all weights"),
        ({"compression": "bfloat16"}, "hierarchical", {}, "no weights in bfloat16"),
        ({}, "hierarchical", {"elastic": True}, "use matching"),
        ({}, "matching", {"ranks_per_learner": 2, "mesh": True}, "each replica is a learner"),
        ({}, "hierarchical", {"ranks_per_learner": "host"}, "use matching"),
        ({}, "matching", {"ranks_per_learner": 2, "asynchronous": True}, "one rank each"),
        *[({}, "ring", {"ranks_per_learner": bad}, "a whole number") for bad in (0, True, 2.0, "node", [2])],
    ],
)
def test_a_refusal_gives_its_reason(keys, topology, mode, words):
    assert words in refusal(Mixing(**keys), topology, **mode)
