"""A frozen rank ends the job, also in a wait without a timeout. A rank that works may take any time."""

import os
import signal
import subprocess
from types import SimpleNamespace

import pytest
from conftest import HUNG, environment

from horovod_dpsgd.elastic.__main__ import free_address
from horovod_dpsgd.job.groups import Mailbox
from horovod_dpsgd.job.pulse import MARGIN, Pulse

TIMEOUT = 40
LIMIT = TIMEOUT + MARGIN


class Lists(Mailbox):
    def __init__(self, rank, boxes):
        self.rank = rank
        self.boxes = boxes
        self.sent = 0

    def send(self, thing, rank):
        self.sent += 1
        self.boxes[rank].append((self.rank, thing))

    def receive(self):
        box = self.boxes[self.rank]
        return box.pop(0) if box else None


def three_ranks(timeout=TIMEOUT, outage_at=lambda: 0.0):
    boxes = [[], [], []]
    return [Pulse(Lists(rank, boxes), rank, ["host"] * 3, timeout, outage_at) for rank in range(3)]


def given_up(pulses, states, seconds):
    """Returns the ranks that any rank finds frozen while each "waits", "works" or is "frozen" for so long."""
    frozen = set()
    for _ in range(seconds):
        for pulse, state in zip(pulses, states.split(), strict=True):
            if state != "frozen":
                frozen.update(pulse.tick(is_waiting=state == "waits"))
                pulse.talk()
    return frozen


def test_a_frozen_rank_is_given_up_after_the_others_have_waited_for_the_timeout():
    pulses = three_ranks()
    assert not given_up(pulses, "works frozen waits", 5 * LIMIT), "rank 0 may be writing the result"
    assert not given_up(pulses, "waits frozen waits", TIMEOUT)
    assert given_up(pulses, "waits frozen waits", MARGIN + 1) == {1}


@pytest.mark.parametrize("states", ["waits works waits", "waits waits waits"])
def test_living_ranks_are_waited_for(states):
    assert not given_up(three_ranks(), states, 5 * LIMIT)


def test_a_rank_answers_as_often_as_it_is_asked_whatever_its_own_timeout():
    pulses = three_ranks(timeout=0)
    pulses[0].timeout = TIMEOUT
    assert not given_up(pulses, "waits works waits", 5 * LIMIT)
    assert not given_up(pulses, "frozen waits waits", 5 * LIMIT)


def test_nothing_is_sent_while_nobody_waits():
    pulses = three_ranks()
    given_up(pulses, "waits works works", LIMIT)
    given_up(pulses, "works works works", LIMIT)
    before = [pulse._mailbox.sent for pulse in pulses]
    given_up(pulses, "works works works", 5 * LIMIT)
    assert all(before) and [pulse._mailbox.sent for pulse in pulses] == before


def test_a_slow_transfer_goes_on_although_it_holds_up_the_beats():
    pulses = three_ranks()
    pulses[0]._transfers = SimpleNamespace(has_progressed=lambda: True)
    assert not given_up(pulses, "waits frozen waits", 5 * LIMIT)


def test_tcp_may_pause_after_an_outage():
    outages = [0.0]
    pulses = three_ranks(outage_at=lambda: outages[-1])
    given_up(pulses, "waits frozen waits", 1)
    outages.append(1.0)
    assert not given_up(pulses, "waits frozen waits", 2 * TIMEOUT)
    assert given_up(pulses, "waits frozen waits", LIMIT) == {1}


FREEZING = """
import os, signal, sys, torch, horovod_dpsgd as dpsgd
from horovod_dpsgd.job import pulse
from horovod_dpsgd.job.groups import torch_distributed
pulse.TICK = torch_distributed.ENDING_SECONDS = 0.1
job = dpsgd.init()
job.group.make_default()
job.barrier()
job.with_timeout(5)
if job.rank == int(sys.argv[1]):
    os.kill(os.getpid(), signal.SIGSTOP)
if not job.group.uses_mpi:
    torch.distributed.barrier()
"""


@pytest.mark.mpi
def test_a_job_of_mpi_ends_if_a_rank_freezes_before_its_exit(mpirun):
    done = mpirun(2, "-c", FREEZING, 1, status=1)
    assert "rank 0 ends the job: no sign of life from rank 1 on " in done.stderr


@pytest.mark.mpi
def test_a_call_of_pytorch_ends_if_the_rank_with_the_store_freezes(loaded_python):
    variables = environment() | {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(free_address().port), "WORLD_SIZE": "2"}
    words = [loaded_python, "-c", f"import os; print(os.getpid(), flush=True){FREEZING}", "0"]
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True}
    first, second = (subprocess.Popen(words, env=variables | {"RANK": rank}, **pipes) for rank in "01")
    frozen = int(first.stdout.readline())
    try:
        errors = second.communicate(timeout=HUNG)[1]
    finally:
        os.kill(frozen, signal.SIGKILL)
        first.communicate()
    assert second.returncode == 1 and "rank 1 ends the job: no sign of life from rank 0 on " in errors
