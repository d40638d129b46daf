"""Replicas of models that are sharded by `fully_shard` average."""

import re

import pytest
from conftest import REPOSITORY, find_program


@pytest.mark.mpi
def test_replicas_of_a_sharded_model_train_by_equation_2(torchrun, soak):
    assert torchrun(4, find_program("sharded_matches_reference.py")).stdout.count("equal") == (4 if soak else 1)


@pytest.mark.mpi
@pytest.mark.slow
def test_the_example_of_a_sharded_model_learns(torchrun):
    done = torchrun(2, REPOSITORY / "examples/sharded_transformer.py")
    assert float(re.search(r"accuracy ([\d.]+) %", done.stdout).group(1)) > 95
