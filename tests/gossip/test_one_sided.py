"""The one-sided transport: its results beside those of messages, and how it reads a partner's invitation."""

from types import SimpleNamespace

import numpy as np
import pytest
import torch
from conftest import find_program, slow

from horovod_dpsgd.gossip.transports.one_sided import INVITATION, TESTED_LIBRARIES, OneSidedMessages


@pytest.mark.mpi
@pytest.mark.parametrize("placements", [["001"], slow(["01"]), slow(["00122", "01010"])], ids="-".join)
def test_results_equal_those_of_messages(mpirun, placements):
    done = mpirun(len(placements[0]), find_program("transports_agree.py"), "--nodes", *placements)
    assert done.stdout.count("the transports agree") == len(placements)


@pytest.mark.parametrize(
    ("library", "is_tested"),
    [
        ("Open MPI v5.0.11", True),
        ("MPICH Version:      4.3.2", True),
        ("Open MPI v4.1.8", False),
        ("MPICH Version:\t3.4.1", False),
        ("MPI VERSION    : CRAY MPICH version 8.1.4.31 (ANL base 3.4a2)", False),
    ],
)
def test_it_is_the_default_of_tested_libraries_only(library, is_tested):
    assert bool(TESTED_LIBRARIES.match(library)) == is_tested


def invited(step: int, offset: int, nbytes: int) -> OneSidedMessages:
    """Returns a transport without MPI, whose window holds an invitation of learner 0."""
    messages = object.__new__(OneSidedMessages)
    messages._window, messages._lines = SimpleNamespace(Sync=lambda: None), np.zeros((1, 8), np.int64)
    messages._lines[0, INVITATION] = [step, offset, nbytes, ~step, ~offset, ~nbytes]
    return messages


@pytest.mark.parametrize("step", [0, 255, 70_000])
def test_an_invitation_that_has_arrived_in_part_is_never_misread(step):
    """Weights would land in the wrong place, and nobody would notice."""
    inbox, random = (0x01FF_0140, 0x0200_FF04), np.random.default_rng(step)
    for _ in range(2000):
        messages = invited(step, *inbox)
        messages._lines.view(np.uint8)[0, random.choice(64, random.integers(1, 5))] = 0
        assert messages._take_invitation(0, step) in (None, inbox)


def test_an_invitation_counts_once_and_for_its_own_step():
    messages = invited(7, 128, 400)
    assert [messages._take_invitation(0, step) for step in (6, 8, 7, 7)] == [None, None, (128, 400), None]


def test_weights_that_do_not_fit_the_inbox_are_not_put():
    with pytest.raises(RuntimeError, match="learner 0 expects 200 bytes of weights, not 400"):
        list(invited(7, 128, 200).swap({0: torch.zeros(100)}, {}, 7))
