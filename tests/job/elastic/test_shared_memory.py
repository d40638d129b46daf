"""The collective operations among the ranks of an elastic learner."""

from pathlib import Path

import pytest


@pytest.mark.mpi
def test_all_ranks_get_the_exact_sum_maximum_and_broadcast(torchrun):
    assert torchrun(3, Path(__file__).with_name("sums_of_ranks.py")).stdout.count("equal") == 3
