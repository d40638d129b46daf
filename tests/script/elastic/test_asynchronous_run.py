"""Means of numbers in an asynchronous job."""

import pytest
from conftest import HUNG, find_program, run


@pytest.mark.mpi
def test_the_mean_after_an_epoch_has_all_learners(loaded_python):
    launcher = [loaded_python, "-m", "horovod_dpsgd.elastic", "--learners=2", "--max-restarts=0"]
    assert "AssertionError" not in run([*launcher, str(find_program("epoch_means.py"))], HUNG, 0).stderr
