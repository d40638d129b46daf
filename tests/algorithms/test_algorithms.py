"""Each algorithm in an MPI job agrees with a reference in one process. The comparisons are in programs/."""

import pytest
import torch
from conftest import find_program, placements, slow

pytestmark = pytest.mark.mpi


def test_buckets_hold_every_parameter_once_in_backward_order():
    ssgd = pytest.importorskip("horovod_dpsgd.algorithms.gradients.with_horovod")
    parameters = [torch.zeros(size) for size in (10, 300, 5, 5, 40)]
    groups = ssgd.buckets(parameters, nbytes=4 * 50)
    assert [[p.numel() for p in group] for group in groups] == [[40, 5, 5], [300], [10]]


def test_quick_two_learners_match_equation_2(mpirun):
    assert mpirun(2, find_program("dpsgd_matches_reference.py"), "--nodes", "01", "00").stdout.count("equal") == 18


@placements
def test_dpsgd_matches_equation_2(mpirun, placements):
    done = mpirun(len(placements[0]), find_program("dpsgd_matches_reference.py"), "--nodes", *placements)
    assert done.stdout.count("equal") == 9 * len(placements)


def test_dpsgd_matches_equation_2_without_mpi(torchrun):
    assert torchrun(3, find_program("dpsgd_matches_reference.py")).stdout.count("equal") == 9


def test_variants_of_dpsgd_match_their_equations(mpirun, soak):
    nodes = "0011" if soak else "01"
    assert mpirun(len(nodes), find_program("variants_match_reference.py"), "--nodes", nodes).stdout.count("equal") == 15


@pytest.mark.parametrize("placements", [slow(["0"]), ["01"], slow(["011"]), slow(["000"])], ids="-".join)
def test_dpsgd_mixes_moments_as_the_weights(mpirun, placements):
    done = mpirun(len(placements[0]), find_program("moments_match_reference.py"), "--nodes", *placements)
    assert done.stdout.count("equal") == 8 * len(placements)


@pytest.mark.parametrize("n", [slow(1), 2, slow(3), slow(5)])
def test_ssgd_matches_single_process_and_complete_dpsgd(mpirun, n):
    pytest.importorskip("horovod")
    assert "equal" in mpirun(n, find_program("ssgd_matches_single_process.py")).stdout


@placements
def test_adpsgd_keeps_the_mean_to_the_last_bit(mpirun, placements):
    done = mpirun(len(placements[0]), find_program("adpsgd_keeps_the_mean.py"), 12, 10_000, "--nodes", *placements)
    assert done.stdout.count("exact") == len(placements)


@pytest.mark.parametrize("nodes", ["000", slow("0011")])
def test_adpsgd_averages_long_vectors_as_a_whole(mpirun, nodes, soak):
    """The vectors are long enough to detect two learners that average with a third one at the same time."""
    done = mpirun(len(nodes), find_program("adpsgd_keeps_the_mean.py"), 12 if soak else 4, 2_000_000, "--nodes", nodes)
    assert "exact" in done.stdout
