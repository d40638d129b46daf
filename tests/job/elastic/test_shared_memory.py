"""The collective operations among the ranks of an elastic learner."""

import pytest
from conftest import find_program


@pytest.mark.mpi
def test_all_ranks_get_the_exact_sum_maximum_and_broadcast(torchrun):
    assert torchrun(3, find_program("sums_of_ranks.py")).stdout.count("equal") == 3
