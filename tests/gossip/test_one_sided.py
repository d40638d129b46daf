"""The one-sided transport: its results beside those of messages, and where it is the default."""

import pytest
from conftest import find_program, slow

from horovod_dpsgd.gossip.transports.one_sided import TESTED_LIBRARIES


@pytest.mark.mpi
@pytest.mark.parametrize("placements", [["01"], slow(["001"]), slow(["00122", "01010"])], ids="-".join)
def test_results_equal_those_of_messages(mpirun, placements):
    done = mpirun(len(placements[0]), find_program("transports_agree.py"), "--nodes", *placements)
    assert done.stdout.count("the transports agree") == len(placements)


@pytest.mark.parametrize(
    ("library", "is_tested"),
    [
        ("Open MPI v5.0.11", True),
        ("MPICH Version:      4.3.2", True),
        ("MPICH Version:      5.0.2", True),
        ("Open MPI v5.1.0", True),
        ("Open MPI v5.0.9", False),
        ("Open MPI v4.1.8", False),
        ("MPICH Version:\t3.4.1", False),
        ("MPI VERSION    : CRAY MPICH version 8.1.4.31 (ANL base 3.4a2)", False),
    ],
)
def test_it_is_the_default_of_tested_libraries_only(library, is_tested):
    assert bool(TESTED_LIBRARIES.match(library)) == is_tested
