"""Exchanges between learners give each its row of the matrix, and no weights that are torn or stale."""

import pytest
from conftest import find_program, slow

pytestmark = pytest.mark.mpi


@pytest.mark.parametrize("nodes", ["0", "001", slow("000"), slow("0011"), slow("012"), slow("0000"), slow("00122")])
def test_mixing_matches_the_matrix_and_keeps_the_mean(mpirun, nodes, soak):
    options = [] if soak else ["--topologies", "matching", "ring", "complete", "hierarchical"]
    assert "kept" in mpirun(len(nodes), find_program("mixing_keeps_the_mean.py"), "--nodes", nodes, *options).stdout


def test_the_same_holds_under_torchrun(torchrun, soak):
    placements = ["000", "011"] if soak else ["011"]
    topologies = [] if soak else ["--topologies", "matching", "ring", "hierarchical"]
    done = torchrun(3, find_program("mixing_keeps_the_mean.py"), "--nodes", *placements, *topologies)
    assert done.stdout.count("kept") == len(placements)
    assert done.stderr.count("weights are exchanged by messages") == 1, done.stderr


def test_a_share_of_each_hosts_mean_crosses(mpirun, soak):
    placements = ["0011", "0101", "0001", "0122", "0000"] if soak else ["0011", "0122"]
    done = mpirun(4, find_program("shares_cross.py"), "--nodes", *placements)
    assert done.stdout.count("shares cross") == len(placements)
    assert "by shared memory and one-sided MPI or all-reduce and one-sided MPI" in done.stdout


def test_shares_cross_by_gloo_under_torchrun(torchrun):
    done = torchrun(3, find_program("shares_cross.py"), "--nodes", "001")
    assert "shares cross by shared memory and gloo or all-reduce and gloo" in done.stdout


def test_shared_memory_without_mpi_is_private_and_leaves_nothing(torchrun):
    assert torchrun(2, find_program("shared_files.py")).stdout.count("right") == 2


@pytest.mark.parametrize("nodes", [slow("0"), slow("000"), "01", "011", slow("00122")])
def test_bytes_are_those_of_the_matrix_and_the_nodes(mpirun, nodes):
    assert "counted" in mpirun(len(nodes), find_program("bytes_are_counted.py"), "--nodes", nodes).stdout


def test_locks_are_neither_lost_nor_shared(mpirun):
    assert "kept" in mpirun(3, find_program("locks_are_kept.py"), 20_000).stdout


@pytest.mark.slow
def test_windows_may_be_larger_than_32_bits_can_say(mpirun):
    assert "right" in mpirun(2, find_program("large_window.py")).stdout


@pytest.fixture
def no_torn_reads(mpirun, soak):
    """no_torn_reads(n, exchanges, ...): runs so many exchanges, or `longer` times as many with --soak."""

    def job(n, exchanges, *arguments, longer=10):
        count = exchanges * (longer if soak else 1)
        done = mpirun(n, find_program("no_torn_reads.py"), count, *arguments, timeout=3600)
        assert "none torn or stale" in done.stdout

    return job


@pytest.mark.parametrize(
    ("n", "topology", "exchanges"), [slow(2, "matching", 4_000), (3, "matching", 2_000), (4, "ring", 2_000)]
)
def test_many_exchanges_in_place_are_never_stale(no_torn_reads, n, topology, exchanges):
    """The vectors are short. If learners did not wait for each other, they would soon be several steps apart."""
    no_torn_reads(n, exchanges, topology, 1031, longer=250)


@pytest.mark.parametrize(("n", "topology"), [(3, "matching"), slow(4, "random-ring")])  # their partners change
def test_exchanges_of_32_mb_in_place_are_never_torn(no_torn_reads, n, topology):
    """The vectors are long. If learners did not wait for each other, they would overwrite weights during a read."""
    no_torn_reads(n, 20 * n, topology, 4_000_000, longer=20)


def test_exchanges_in_place_are_never_torn_or_stale_without_mpi(torchrun, soak):
    exchanges = 300_000 if soak else 500
    done = torchrun(3, find_program("no_torn_reads.py"), exchanges, "random-ring", 100_003, timeout=3600)
    assert "none torn or stale" in done.stdout


@pytest.mark.parametrize("nodes", [slow("000"), "00122"])
def test_exchanges_of_nodes_are_never_torn_or_stale(no_torn_reads, nodes, soak):
    no_torn_reads(len(nodes), 1500 if soak else 400, "hierarchical", 10_031, "--nodes", nodes)


@pytest.mark.parametrize(("exchanges", "numel"), [(1200, 1031), (60, 1_000_000)])
def test_exchanges_by_messages_are_never_torn_or_stale(no_torn_reads, monkeypatch, exchanges, numel):
    monkeypatch.setenv("DPSGD_TRANSPORT", "messages")  # tests/two_hosts has the one-sided transport
    no_torn_reads(3, exchanges, "random-ring", numel, "--nodes", "012")
