"""An elastic script that reads its step before `checkpointing()` has joined the job before it loads."""

from contextlib import nullcontext
from pathlib import Path
from unittest import mock

import pytest

from horovod_dpsgd.script.checkpoints.same_run import SameRun
from horovod_dpsgd.script.state.progress import Progress
from horovod_dpsgd.system.checkpoint_choice import MixedRuns


def learner_in(job_run, job_step):
    run = mock.Mock(progress=Progress(1))
    run.progress.run = job_run
    run.algorithm.step = job_step
    run.algorithm.topology.local_steps = 1
    return run, SameRun(run, Path("runs/job"), every=100)


@pytest.mark.parametrize(
    ("job_step", "progress", "is_refused"),
    [(100, {"run": 2}, True), (100, {"run": 1}, False), (100, {}, False), (99, {"run": 2}, False)],
)
def test_only_a_job_without_a_checkpoint_takes_that_of_another_run(job_step, progress, is_refused):
    _, guard = learner_in(1, job_step)
    with pytest.raises(MixedRuns, match="runs/job") if is_refused else nullcontext():
        guard.before_loading({"step": 500, "progress": progress})


def test_a_learner_stops_if_another_run_replaces_the_one_that_it_has_loaded():
    run, guard = learner_in(1, 0)
    guard.before_loading({"step": 500, "progress": {"run": 1}})
    guard.check()
    run.progress.run = 2
    with pytest.raises(MixedRuns):
        guard.check()


def test_a_job_that_has_a_checkpoint_requires_its_run_of_late_learners():
    run, guard = learner_in(7, 99)
    guard.check()
    run.require_equal.assert_not_called()
    guard.note_save()
    guard.check()
    assert 7 in run.require_equal.call_args.args[0].values()
