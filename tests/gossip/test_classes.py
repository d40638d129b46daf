"""How a message is divided among tensors of unlike sizes."""

import math
import random

import pytest

from horovod_dpsgd.gossip.codecs.classes import Tensors, divide

LENGTH = 1024


def rates(sizes, count, whole_sizes=None):
    """Returns the fraction of each tensor that a message of `count` chunks holds."""
    classes = divide(Tensors(sizes, whole_sizes or sizes, [0] * len(sizes)), LENGTH, count)
    by_index = {index: 1 / each.interval for each in classes for index in each.groups[0]}
    return [by_index[index] for index in range(len(sizes))]


def test_rates_fall_with_the_root_of_the_size():
    assert rates([250 * LENGTH, 4000 * LENGTH, 1000 * LENGTH], 700) == pytest.approx([0.4, 0.1, 0.2], rel=0.01)


def test_a_part_has_the_rate_of_its_whole_tensor():
    assert rates([1000 * LENGTH] * 2, 500, whole_sizes=[10**7, 16 * 10**7]) == pytest.approx([0.4, 0.1], rel=0.01)


def test_no_tensor_is_sent_twice_and_none_less_than_a_quarter_as_often_as_the_average():
    sizes = [100 * LENGTH, 3900 * LENGTH, 4000 * LENGTH]
    assert rates(sizes, 1000, [1, 10**8, 10**14]) == pytest.approx([1, 775 / 3900, 1 / 32], rel=0.01)


@pytest.mark.parametrize(("count", "whole_sizes"), [(30, [10**6] * 2), (200, [10**5, 10**9]), (15, [10**5, 10**9])])
def test_shares_are_even_without_a_difference_or_with_a_message_that_holds_all_or_too_little(count, whole_sizes):
    (only,) = divide(Tensors([100 * LENGTH] * 2, whole_sizes, [0, 0]), LENGTH, count)
    assert only == ([[0, 1]], 200, count)


@pytest.mark.parametrize("seed", range(10))
def test_any_model_fills_the_message_and_has_each_tensor_once_in_chunks_of_its_own_group(seed):
    draw = random.Random(seed)
    for _ in range(30):
        sizes = [1, *(int(10 ** draw.uniform(-1, 6)) for _ in range(draw.randrange(40)))]
        groups = [draw.randrange(3) for _ in sizes]
        count = math.ceil(sum(sizes) / LENGTH / 2 ** draw.uniform(-1, 6))
        apart_up_to = draw.choice([0, 1000])
        classes = divide(Tensors(sizes, sizes, groups), LENGTH, count, apart_up_to)
        members = [group for each in classes for group in each.groups]
        chunks = sum(each.chunks for each in classes)
        assert sum(each.sent for each in classes) == max(len(classes), min(count, chunks))
        assert all(1 <= each.sent <= each.chunks for each in classes)
        assert sorted(index for group in members for index in group) == [i for i, size in enumerate(sizes) if size]
        assert all(len({(groups[index], sizes[index] > apart_up_to) for index in group}) == 1 for group in members)
