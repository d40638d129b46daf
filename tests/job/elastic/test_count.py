"""The step of an asynchronous job, from the statuses of its learners."""

import threading
from types import SimpleNamespace

from horovod_dpsgd.job.elastic.count import BatchCount
from horovod_dpsgd.job.elastic.network import Network
from horovod_dpsgd.job.elastic.peer import Stage, Status


class Learner:
    """Stands for a network, and for a peer."""

    def __init__(self, place, step, places):
        self.status, self.changed = Status(place, {}, place, Stage.TRAINING, step), threading.RLock()
        self.options, self.peers, self.count = SimpleNamespace(places=places), {}, BatchCount(self)
        self.count.restart(step)

    def note(self, **changes):
        self.status = self.status._replace(**changes)

    announce = set_status = note
    training = Network.training
    trains, next_run_id, best_run_id = True, 0, Network.best_run_id

    def wait_for(self, done, describe, late):
        """The others hear of a request only now."""
        for peer in late():
            peer.on_the_way()
            peer.note(saves=self.status.saves)
        assert done()

    def on_the_way(self):
        pass

    def train(self, batches):
        for _ in range(batches):
            self.note(step=self.count.add_batch(self.status.step))
        return self.status.step


def linked(*steps, places=2):
    one, other = (Learner(place, step, places) for place, step in enumerate(steps))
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


def batches_until_save(learner, wants_save=False):
    for batches in range(100):
        if learner.count.is_save_due(learner.status.step, wants_save):
            return batches
        learner.train(1)


def test_saves_follow_signals_at_once_although_a_step_lasts_for_sixteen():
    one, other = linked(0, 0, places=16)
    one.train(3)
    for _ in range(2):
        assert (batches_until_save(one, wants_save=True), batches_until_save(other)) == (0, 0)
        assert one.status.step == other.status.step == 0


def test_a_learner_goes_to_the_mean_at_which_another_waits_before_it_saves():
    fast, slow = linked(0, 0)
    fast.count.stops.add(7)
    slow.count.stops.add(7)
    assert fast.train(14) == 7 and not slow.count.is_save_due(0, wants_save=True)
    fast.note(batches=[0, 100, 0])
    assert batches_until_save(slow, wants_save=True) == 1 and slow.status.step == 7


def test_all_save_at_the_step_that_one_has_reached_before_it_heard_of_the_request():
    early, late = linked(0, 0)
    late.on_the_way = lambda: late.train(4)
    assert batches_until_save(early, wants_save=True) == 1
    assert batches_until_save(late) == 0 and early.status.step == late.status.step == 2


def test_a_request_holds_the_step_only_where_the_script_can_save():
    fast, slow = linked(0, 0)
    assert fast.train(10) == 5 and not slow.count.is_save_due(0, wants_save=True)
    fast.note(batches=[0, 100, 0])
    assert (slow.train(1), slow.train(1)) == (5, 51)


def test_counts_for_another_number_of_places_are_ignored():
    one, other = linked(0, 0, places=3)
    for counts in ([0, 7], [0, 7, 7, 7, 7]):
        other.note(batches=counts)
        one.train(1)
    assert one.count.by_place == [2, 0, 0]
