"""Learners take and release each other's locks without a pause: no lock is lost, and no lock has two holders.

The holder of a lock reads and writes a plain counter, so two holders at the same time would lose a count.

usage: locks_are_kept.py TIMES
"""

import random
import sys
from functools import partial

import torch

from horovod_dpsgd.gossip.transports.window import Window
from horovod_dpsgd.job.waiting import wait_until
from tests.support import problems

learners, times = problems.start(stall_timeout=10.0), int(sys.argv[1])
window = Window(learners, lambda _: [1], torch.float32)
learners.barrier()
choices = random.Random(learners.rank)
taken = [0] * learners.size
for _ in range(times):
    rank = choices.randrange(learners.size)
    wait_until(partial(window.try_lock, rank), partial("learner {} has it".format, rank), learners.stall_timeout)
    assert window.holder(rank) == learners.rank
    window.count(rank, 0)
    taken[rank] += 1
    window.unlock(rank)
learners.barrier()
counted = window.counters(learners.rank)[0]
assert counted == sum(each[learners.rank] for each in learners.gather(taken)), counted
learners.barrier()
window.free(window.learners)
if learners.rank == 0:
    print("kept")
