"""Two learners that swap their weights agree on how much each takes of the other."""

import math

import pytest
import torch
from support.elastic_networks import Networks, until

from horovod_dpsgd.job.elastic.link import Message
from horovod_dpsgd.job.elastic.swap import WEIGHTS, Round, Swap


@pytest.mark.parametrize(("sent", "agreed"), [(0.25, 0.25), (0.75, 0.5), (-1, None), (math.nan, None), ("1", None)])
def test_the_smaller_share_counts_and_a_malformed_one_ends_the_link(sent, agreed):
    with Networks(2).add_training(2) as (own, other):
        Round(other, WEIGHTS, [0], {0: Message({"share": sent}, torch.ones(1).view(torch.uint8))})
        swap = Swap(own, WEIGHTS, [0], torch.zeros(1), [1], shares={1: 0.5})
        assert list(swap.wait()) == ([1] if agreed else [])
        if agreed:
            assert swap.shares == {1: agreed}
        else:
            until(lambda: swap.partners[1].is_lost)


def test_weights_of_another_size_are_left_out(caplog):
    with Networks(2).add_training(2) as (own, other):
        Swap(other, WEIGHTS, [0], torch.ones(2), [0])
        assert Swap(own, WEIGHTS, [0], torch.zeros(1), [1]).wait() == {}
    assert "another size from learner 1" in caplog.text
