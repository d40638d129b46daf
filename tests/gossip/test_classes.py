"""How a message is divided among tensors of unlike urgency."""

import math
import random

import pytest

from horovod_dpsgd.gossip.codecs.classes import divide

LENGTH = 1024


def rates(sizes, count, urgencies):
    """Returns the fraction of each tensor that a message of `count` chunks holds."""
    classes = divide(sizes, [0] * len(sizes), LENGTH, count, urgencies)
    by_index = {index: 1 / each.interval for each in classes for index in each.groups[0]}
    return [by_index[index] for index in range(len(sizes))]


def test_rates_are_in_proportion_to_the_urgencies():
    assert rates([1000 * LENGTH] * 3, 700, [4, 1, 2]) == pytest.approx([0.4, 0.1, 0.2], rel=0.01)


def test_no_tensor_is_sent_twice_and_none_less_than_a_quarter_as_often_as_with_even_shares():
    sizes = [100 * LENGTH, 3900 * LENGTH, 4000 * LENGTH]
    assert rates(sizes, 1000, [1e9, 1, 0]) == pytest.approx([1, 775 / 3900, 1 / 32], rel=0.01)


@pytest.mark.parametrize(
    ("count", "urgencies"), [(30, None), (30, [0, 0]), (30, [3, 3]), (200, [1, 99]), (15, [1, 99])]
)
def test_shares_are_even_without_a_difference_or_with_a_message_that_holds_all_or_too_little(count, urgencies):
    (only,) = divide([100 * LENGTH] * 2, [0, 0], LENGTH, count, urgencies)
    assert only == ([[0, 1]], 200, count)


@pytest.mark.parametrize("seed", range(10))
def test_any_plan_fills_the_message_and_has_each_tensor_once_in_chunks_of_its_own_group(seed):
    draw = random.Random(seed)
    for _ in range(30):
        sizes = [1, *(int(10 ** draw.uniform(-1, 6)) for _ in range(draw.randrange(40)))]
        groups = [draw.randrange(3) for _ in sizes]
        urgencies = [draw.choice([0, 10 ** draw.uniform(-30, 2), draw.random()]) for _ in sizes]
        (even,) = divide(sizes, groups, LENGTH, math.ceil(sum(sizes) / LENGTH / 2 ** draw.uniform(-1, 6)))
        classes = divide(sizes, groups, LENGTH, even.sent, urgencies)
        members = [group for each in classes for group in each.groups]
        assert sum(each.sent for each in classes) == even.sent
        assert all(1 <= each.sent <= each.chunks for each in classes)
        assert sorted(index for group in members for index in group) == [i for i, size in enumerate(sizes) if size]
        assert all(len({groups[index] for index in group}) == 1 for group in members)
