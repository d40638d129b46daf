"""Learners that wait for each other report in which call each of them is."""

from __future__ import annotations

import logging
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from conftest import find_program, slow

from horovod_dpsgd.job import waiting, whereabouts
from horovod_dpsgd.job.groups import Mailbox
from horovod_dpsgd.job.waiting import CallError, StallError
from horovod_dpsgd.job.whereabouts import Busy, Script, Skip, Whereabouts

SOON = 0.4  # seconds: the stall timeout of these tests; learners report their calls after half of it


class Clock:
    """Stands still until all threads that take part sleep, so that none is late however busy the machine is."""

    def __init__(self):
        self.now, self.threads, self.asleep = 1000.0, 1, 0
        self.changed = threading.Condition()

    def perf_counter(self):
        return self.now

    def sleep(self, _seconds):
        with self.changed:
            since = self.now
            self.asleep += 1
            self._tick_if_all_sleep()
            self.changed.wait_for(lambda: self.now > since)

    def leave(self):
        with self.changed:
            self.threads -= 1
            self._tick_if_all_sleep()

    def _tick_if_all_sleep(self):
        if self.asleep == self.threads:
            self.now, self.asleep = self.now + SOON / 100, 0
            self.changed.notify_all()


@pytest.fixture(autouse=True)
def clock(monkeypatch):
    clock = Clock()
    for module in (waiting, whereabouts):
        monkeypatch.setattr(module, "time", clock)
    return clock


class Lists(Mailbox):
    """A mailbox made of a list of messages for each learner."""

    def __init__(self, rank, boxes):
        self.rank, self.boxes = rank, boxes

    def send(self, thing, rank):
        self.boxes[rank].append((self.rank, thing))

    def receive(self):
        box = self.boxes[self.rank]
        return box.pop(0) if box else None

    def close(self):
        pass


def learners(n, hosts=None):
    boxes = [[] for _ in range(n)]
    return [Whereabouts(Lists(rank, boxes), rank, hosts or ["host1"] * n) for rank in range(n)]


def never():
    return False


def late():
    return "nothing new"


def stall(job, call):
    with job.inside(call), pytest.raises(StallError) as raised:
        job.wait_for(never, late, SOON)
    return str(raised.value)


def together(*work):
    """Runs these functions at the same time, and returns their results."""
    clock = waiting.time

    def take_part(function):
        try:
            return function()
        finally:
            clock.leave()

    clock.threads = len(work)
    with ThreadPoolExecutor(len(work)) as pool:
        results = list(pool.map(take_part, work))
    clock.threads = 1
    return results


def test_those_who_wait_for_each_other_are_named_with_their_calls():
    first, second, _ = learners(3, ["host1", "host1", "host2"])
    errors = together(lambda: stall(first, "averaged()"), lambda: stall(second, "step()"))
    place = "rank 0 is in averaged(), rank 1 in step(); elsewhere: rank 2 on host2"
    assert errors == [f"{place}; nothing new; gave up after 0 s"] * 2


def test_the_outermost_call_counts():
    job, _ = learners(2)
    with job.inside("averaged()"), job.inside("a sum over learners"):
        assert job.describe().startswith("rank 0 is in averaged();")
    with job.inside("step()"):
        assert job.describe().startswith("rank 0 is in step();")


def test_who_has_gone_on_is_elsewhere(clock):
    first, second = learners(2)
    arrival = clock.now + 0.7 * SOON
    with second.inside("step()"):
        second.wait_for(lambda: clock.now > arrival, late, SOON)
    assert stall(first, "averaged()").startswith("rank 0 is in averaged(); elsewhere: rank 1 on host1")


def test_one_of_those_who_wait_warns(monkeypatch, caplog):
    monkeypatch.setattr(waiting, "FIRST_WARNING", 0.8 * SOON)
    _, *others = learners(3)
    with caplog.at_level(logging.WARNING):
        together(*[lambda job=job: stall(job, "step()") for job in others])
    assert [record.getMessage() for record in caplog.records] == [
        "ranks 1 and 2 are in step(); elsewhere: rank 0 on host1; nothing new; waiting for 0 s"
    ]


def test_messages_do_not_pile_up_at_a_learner_that_never_waits(monkeypatch):
    monkeypatch.setattr(whereabouts, "LISTEN_EVERY", 0.0)
    first, last = learners(2)
    stall(first, "step()")
    box = last._mailbox.boxes[1]
    assert len(box) == 1
    last.wait_for(lambda: True, late, SOON)
    assert not box


@pytest.mark.parametrize(
    ("ranks", "words"),
    [
        ([3], "rank 3"),
        ([0, 1], "ranks 0 and 1"),
        ([0, 2, 3, 4, 9], "ranks 0, 2 to 4 and 9"),
        (range(1000), "ranks 0 to 999"),
    ],
)
def test_many_learners_are_named_briefly(ranks, words):
    assert whereabouts._name(list(ranks)) == words


def test_a_subgroup_names_its_ranks_as_the_job_does():
    second = Whereabouts(Lists(1, [[], []]), 1, ["host1", "host2"])
    second.job_ranks = [1, 3]
    with second.inside("step()"):
        assert second.describe() == "rank 3 is in step(); elsewhere: rank 1 on host1"


JOB = """
from dataclasses import replace
from horovod_dpsgd.job import connecting
job = connecting.connect()
job.barrier()
job = replace(job, stall_timeout=3)
if job.rank == 0:
    with job.inside("averaged()"):
        job.mean_of(1)
with job.inside("step()"):
    job.wait_for(lambda: False, lambda: "nothing new")
"""


@pytest.mark.mpi
def test_learners_of_a_job_tell_each_other_where_they_wait(mpirun, tmp_path):
    (tmp_path / "job.py").write_text(JOB)
    done = mpirun(2, tmp_path / "job.py", status=None)
    assert done.returncode != 0
    assert "StallError: rank 0 is in averaged(), rank 1 in step(); " in done.stderr, done.stderr


@pytest.mark.mpi
def test_calls_of_different_kinds_are_an_error_on_all_learners(mpirun):
    assert mpirun(2, find_program("calls_differ.py")).stdout.count("went on") == 2


@pytest.mark.mpi
@pytest.mark.parametrize("status", [0, 1])
def test_a_learner_that_waits_for_one_whose_script_has_ended_ends_the_job(mpirun, status):
    done = mpirun(3, find_program("calls_differ.py"), status, status=None, timeout=60)
    assert done.returncode == 1
    assert "rank 0 is in averaged(), ranks 1 and 2 in close()" in done.stderr, done.stderr
    assert "evaluated" not in done.stdout


VALIDATING = """
import pathlib, sys, time, types, torch, horovod_dpsgd as dpsgd
from horovod_dpsgd.job import waiting
whereabouts, has_waited, notices = dpsgd.init().whereabouts, pathlib.Path(sys.argv[1]), set()

def clock():  # that of the stall timeout advances only with a notice, so a busy machine cannot make it expire
    notices.add(whereabouts.busy_at)
    if len(notices) > 7:  # four are sent in one timeout
        has_waited.touch()
    return whereabouts.busy_at

waiting.time, waiting.FIRST_WARNING = types.SimpleNamespace(perf_counter=clock, sleep=time.sleep), float("inf")
model = torch.nn.Linear(2, 2)
optimizer = dpsgd.DecentralizedOptimizer(torch.optim.SGD(model.parameters()), model, stall_timeout=1)
optimizer.step()
with optimizer.averaged():
    while dpsgd.rank() == 0 and not has_waited.exists():
        time.sleep(0.05)
for step in range(9):
    optimizer.step()
    if step == 4 and dpsgd.rank() == 0:
        print("went on", flush=True)
        with optimizer.averaged():
            pass
"""


@pytest.mark.mpi
@pytest.mark.parametrize("launcher", ["mpirun", "torchrun"])
def test_averaged_may_take_any_time_but_all_have_to_enter_it(request, launcher, tmp_path):
    done = request.getfixturevalue(launcher)(2, "-c", VALIDATING, tmp_path / "has-waited", status=1)
    assert "went on" in done.stdout, done.stderr
    assert "every rank has to enter averaged() after the same step; rank 1 is in step()" in done.stderr


@pytest.mark.mpi
@pytest.mark.parametrize(
    ("launcher", "way", "skip"),
    [
        ("torchrun", "continue, all_reduce", "skipped step() at step 5"),
        slow("torchrun", "last, continue, all_reduce, averaged", "skipped step() at step 8"),
        ("torchrun", "late, all_reduce", "skipped step() at step 5"),
        ("torchrun", "counter, averaged", "skipped step() at step 5"),
        ("mpirun", "last, continue, mean_of, averaged", "skipped step() at step 8"),
        ("mpirun", "before backward", "may have skipped step() at step 5"),
    ],
)
def test_a_job_that_cannot_go_on_after_a_skip_names_it_without_a_timeout(request, launcher, way, skip):
    done = request.getfixturevalue(launcher)(2, find_program("skips_too_much.py"), way, status=1)
    error = next(line for line in done.stderr.splitlines() if "ends the job" in line)
    assert f"rank 1 {skip}" in error and "p.grad = None" in error
    assert ("join()" in error) == skip.startswith("may"), "only a skip that was seen rules out uneven inputs"


@pytest.mark.parametrize(("calls", "is_busy"), [({"0": 3, "1": 4, "2": 9}, True), ({"0": 3, "1": 5}, False)])
def test_a_rank_is_not_busy_in_a_call_that_the_waiting_one_has_not_begun(monkeypatch, clock, calls, is_busy):
    """The waiting rank is not in group 2."""
    monkeypatch.setattr(whereabouts.common_calls, "by_group", lambda: {"0": 3, "1": 4})
    first, second = learners(2)
    start = clock.now

    def evaluate():
        if clock.now < start + 3 * SOON:
            second._tell(Busy("rank 1 is inside averaged()", calls))

    with pytest.raises(StallError) as raised:
        first.wait_for(evaluate, late, SOON)
    assert (clock.now > start + 2 * SOON) == is_busy
    assert ("must make the same calls" in str(raised.value)) != is_busy


def test_a_step_that_is_left_out_is_no_skip_until_another_learner_has_begun_it():
    first, second = learners(2)
    second.inspect_script = lambda: Script(left_out=Skip(True, 0, 1))
    assert "skip" not in together(lambda: stall(first, "mean()"), lambda: stall(second, "mean()"))[0]
    first.steps = 1
    assert "rank 1 skipped step() at step 0" in stall(first, "step()")
    second.inspect_script, second._records = Script, {}  # it takes the step, and nobody waits
    second._mailbox.boxes[1].clear()
    second.answer_peers()
    assert "skip" not in first.with_causes("a problem")


@pytest.mark.parametrize(
    ("is_seen", "spare", "error"), [(True, 0, CallError), (True, 1, StallError), (False, 0, StallError)]
)
def test_only_a_deadlock_after_a_skip_that_was_seen_ends_a_wait_early(monkeypatch, is_seen, spare, error):
    monkeypatch.setattr(whereabouts, "LISTEN_EVERY", 0.0)
    first, second = learners(2)
    first.steps, second.inspect_script = 1, lambda: Script(1, spare, Skip(is_seen, 0, 1))
    with first.inside("step()"), pytest.raises(error):
        first.wait_for(second.answer_peers, late, SOON)
