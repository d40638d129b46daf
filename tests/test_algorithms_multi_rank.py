"""Learners of several ranks (`ranks_per_learner`)."""

import pytest
from conftest import PROGRAMS

PROGRAM = PROGRAMS / "several_ranks.py"


@pytest.mark.mpi
def test_learners_of_two_ranks_train_by_equation_2(torchrun, soak):
    assert torchrun(6 if soak else 4, PROGRAM).stdout.count("passed") == 13


@pytest.mark.mpi
def test_they_do_under_mpirun_and_with_a_learner_that_has_no_partner(mpirun, soak):
    checks = () if soak else ("rescaled", "uneven")
    assert mpirun(6, PROGRAM, *checks).stdout.count("passed") == (len(checks) or 13)
