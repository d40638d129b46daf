"""The step of an asynchronous job, from the statuses of its learners."""

import threading
from types import SimpleNamespace

from horovod_dpsgd.job.elastic.count import BatchCount
from horovod_dpsgd.job.elastic.peer import Stage, Status


class Learner:
    """Stands for a network of two places, and for a peer."""

    def __init__(self, place, step):
        self.status, self.changed = Status(place, {}, place, Stage.TRAINING, step), threading.RLock()
        self.options, self.peers, self.count = SimpleNamespace(places=2), {}, BatchCount(self)
        self.count.restart(step)

    def note(self, **changes):
        self.status = self.status._replace(**changes)

    def train(self, batches):
        for _ in range(batches):
            self.note(step=self.count.add_batch(self.status.step))
        return self.status.step


def linked(*steps):
    one, other = (Learner(place, step) for place, step in enumerate(steps))
    one.peers[1], other.peers[0] = other, one
    return one, other


def test_the_step_goes_on_from_a_late_checkpoint():
    early, late = linked(0, 1000)
    assert early.train(20) == 10, "it must stay behind until it has taken over the state"
    assert late.train(2) == 1001
    early.note(step=1001)
    assert early.train(4) == late.train(1) == 1003


def test_a_straggler_skips_the_stops_at_which_nobody_waits():
    fast, slow = linked(0, 0)
    slow.count.stops.add(10)
    assert fast.train(60) == 30
    assert slow.train(1) == 29
    slow.count.stops.add(30)
    assert slow.train(1) == 30


def test_a_requested_checkpoint_is_a_stop():
    fast, slow = linked(0, 0)
    fast.note(save_at=7)
    fast.train(14)
    slow.train(1)
    assert slow.status.step == 7
    fast.note(batches=[0, 100, 0], save_at=9)
    assert slow.train(1) == 9
