"""Jobs with chosen faults. Besides the invariants, each has to show what its function asserts."""

from dataclasses import replace
from functools import partial

import torch

from horovod_dpsgd.job.elastic.membership import PlaceTaken
from horovod_dpsgd.job.elastic.options import CUT_OFF
from horovod_dpsgd.job.elastic.peer import Stage

from .job import TIME_LIMIT
from .plan import STALL_TIMEOUT, Fault, Plan

SCENARIOS = {}
BASE = Plan(
    hosts=(1, 1, 1),
    meet=(0, 1, 2),
    has_shared_disk=True,
    quorum=1,
    keywords={"asynchronous": False, "compression": "none", "stall_timeout": STALL_TIMEOUT},
    steps=12,
    evaluate_every=6,
    checkpoint_every=4,
    step_seconds=(0.1,) * 4,
    latency=0.001,
)
fault = partial(Fault, count=1, delay=0, victim="first", seconds=0.5)


def scenario(*faults, keywords=(), **changes):
    def register(check):
        plan = replace(BASE, faults=list(faults), keywords=BASE.keywords | dict(keywords), **changes)
        SCENARIOS[check.__name__] = plan, check

    return register


def final_writers(job):
    return [script for script in job.scripts for b in script.blocks if b.written_at and b.furthest >= job.plan.steps]


def restarts(job):
    return len(job.scripts) - job.plan.places


def repeats_last_steps(job):
    """Return whether a learner has given up after its loop, and the job has started again."""
    left_at = [script.left_loop_at for script in job.scripts if script.left_loop_at and script.process.returncode == 1]
    return any(script.started_at > time for script in job.scripts for time in left_at)


def joins(job, script):
    return sum(join.script is script for join in job.history.joins)


def warnings(job, event):
    """Return the arguments of the log records of this kind. What has happened is in `job.history` and `job.scripts`."""
    return [record.args for record in job.warnings if getattr(record, "event", None) == event]


def status(script):
    return script.membership.network.status


def runs(job):
    return len({join.run for join in job.history.joins})


def has_most_training(job):
    """Return whether the final model is about as trained as any learner ever was."""
    most = max(step.after.model.training for script in job.scripts for step in script.steps)
    return all(script.blocks[-1].inside.model.training > most - 5 for script in final_writers(job))


ASYNCHRONOUS, AUTO = {"asynchronous": True}, {"asynchronous": True, "compression": "auto"}
WITHOUT_STOPS = {"evaluate_every": 1000, "checkpoint_every": 1000}


@scenario(fault("kill", "last block"), saves_in_loop=True, keywords=ASYNCHRONOUS)
def a_lost_last_block_is_repeated_from_the_checkpoint_before_it(job):
    (writer,) = final_writers(job)
    assert writer.entry.step == 8 and repeats_last_steps(job)


@scenario(fault("kill", "last block"))
def a_lost_block_after_the_final_checkpoint_is_repeated_alone(job):
    (writer,) = final_writers(job)
    assert not writer.steps


@scenario(fault("kill", "block", count=4), steps=15, saves_in_loop=True, evaluates_last_step=False, must_fail=True)
def a_lost_block_that_no_resume_would_repeat_fails_the_job(job):
    assert any(script.membership.lifecycle.writer.has_lost_earlier_block() for script in job.scripts)
    assert {host.statuses[-1] for host in job.hosts} == {2}


@scenario(steps=36, saves_in_loop=True, cannot_save=True, must_fail=True)
def the_same_error_in_two_writers_fails_the_job_at_once(job):
    assert {host.statuses[-1] for host in job.hosts} == {2}
    assert max(step.after.step for script in job.scripts for step in script.steps) <= 13


FAILS_IN_LAST_BLOCK = {"hosts": (2, 2), "meet": (0, 1), "saves_in_loop": True, "cannot_save": True, "must_fail": True}


@scenario(**FAILS_IN_LAST_BLOCK)
def a_job_that_fails_in_its_last_block_is_not_started_again(job):
    assert [host.statuses for host in job.hosts] == [[2], [2]] and restarts(job) == 1


@scenario(fault("reset", "last block", delay=0.29), **FAILS_IN_LAST_BLOCK)
def a_failure_that_no_learner_has_heard_of_ends_the_writers_launcher(job):
    assert repeats_last_steps(job) and [2] in [host.statuses for host in job.hosts]


@scenario(hosts=(3,), meet=(0,), cannot_save=True, must_fail=True)
def a_writers_error_is_remembered_when_all_learners_restart(job):
    assert job.hosts[0].statuses == [2] and len(job.crashes) == 2


@scenario(fault("kill", "save"), checkpoint_every=1000)
def the_final_checkpoint_is_saved_by_the_next_learner_if_the_first_dies_in_it(job):
    assert [script.membership.place for script in final_writers(job)] == [1] and restarts(job) == 1


@scenario(fault("kill", "save", delay=0.15), steps=20, checkpoint_every=12, evaluate_every=20)
def a_save_in_the_background_is_repeated_if_the_first_learner_dies_in_it(job):
    assert 12 < job.history.checkpoints[0].step < 20


@scenario(fault("reset", "last mean"), quorum=2, has_shared_disk=False)
def the_majority_writes_if_the_first_learner_has_averaged_alone(job):
    assert [script.membership.place for script in final_writers(job)] == [1]


@scenario(fault("reset", "last mean"), has_shared_disk=False)
def without_a_quorum_a_learner_that_has_averaged_alone_waits_to_reconnect_and_yields(job):
    assert [script.membership.place for script in final_writers(job)] == [1]


@scenario(fault("reset", "final mean of learner 0 at step 12", victim="same"), hosts=(3,), meet=(0,), latency=0.05,
          checkpoint_every=1000, evaluates_last_step=False)  # fmt: skip
def the_final_checkpoint_is_not_that_of_a_learner_that_has_averaged_alone(job):
    assert not restarts(job) and [saved.by.membership.place for saved in job.history.checkpoints] == [1]


RESET_IN_FIRST_BLOCK = fault("reset", "script mean of learner 0 at step 6", victim=0)


def first_block_writers(job):
    return [script.membership.place for script in job.scripts if script.blocks and script.blocks[0].written_at]


@scenario(RESET_IN_FIRST_BLOCK, replace(RESET_IN_FIRST_BLOCK, victim=1), saves_in_loop=True)
def one_learner_writes_if_each_has_averaged_alone(job):
    assert all(len(script.blocks[0].means[0].members) == 1 for script in job.scripts)
    assert first_block_writers(job) == [0]


@scenario(replace(RESET_IN_FIRST_BLOCK, count=4, victim="same"), saves_in_loop=True)
def a_mean_is_written_although_its_writer_is_reset_in_the_last_round(job):
    assert first_block_writers(job)


def loses_last_piece(kind, victim, sender, seconds=0.5, step=12):
    """Return faults by which the others finish a mean with the victim's weights, and it repeats that mean alone."""
    point = f"script mean of learner {sender} at step {step}"
    late = fault("late packets", point, count=3, victim=victim, seconds=0.3)
    return late, replace(late, kind=kind, delay=0.05, seconds=seconds)


def writes_only_common_means(job):
    return {len(script.blocks[-1].means[0].members) > 1 for script in final_writers(job)} == {True}


@scenario(*loses_last_piece("partition", "first", sender=1, seconds=30), evaluates_last_step=False)
def a_writer_that_is_cut_off_in_the_last_mean_yields_although_the_others_have_finished_it(job):
    assert writes_only_common_means(job)


@scenario(fault("retired host", "batch", count=8, victim=0), *loses_last_piece("reset", "first", sender=2),
          hosts=(1, 1, 1, 1), meet=(0, 1, 2, 3), has_shared_disk=False, evaluates_last_step=False,
          evaluation_seconds=3)  # fmt: skip
def a_writer_that_has_repeated_a_mean_alone_yields_to_those_that_rely_on_it(job):
    assert writes_only_common_means(job)


@scenario(*loses_last_piece("reset", "first", sender=1), steps=15, saves_in_loop=True, evaluates_last_step=False,
          evaluation_seconds=0, has_shared_disk=False, must_fail=True)  # fmt: skip
def a_last_block_that_was_left_to_a_learner_that_has_yielded_fails_the_job(job):
    assert {host.statuses[-1] for host in job.hosts} == {2}


@scenario(*loses_last_piece("reset", "first", sender=1, step=6), saves_in_loop=True, evaluation_seconds=3)
def an_earlier_block_that_was_left_to_a_learner_that_has_yielded_gets_a_warning(job):
    assert not first_block_writers(job) and len(warnings(job, "unwritten block")) == 1


@scenario(fault("reset", "script mean of learner 0 at step 12", victim="same"), saves_in_loop=True,
          evaluation_seconds=0, checkpoint_every=1000)  # fmt: skip
def a_learner_that_yields_the_last_block_relies_on_the_writer_of_the_others(job):
    assert not restarts(job) and [script.membership.place for script in final_writers(job)] == [1]


RESET_IN_LAST_BLOCK = fault("reset", "script mean of learner 0 at step 12", victim=0)


@scenario(RESET_IN_LAST_BLOCK, replace(RESET_IN_LAST_BLOCK, victim=1), averages_metric=True,
          evaluates_last_step=False, evaluation_seconds=3)  # fmt: skip
def learners_that_have_averaged_alone_keep_their_writer_through_the_mean_of_a_metric(job):
    assert not restarts(job) and len(final_writers(job)) == 1


RESET_IN_FINAL_SAVE = fault("reset", "final mean of learner 0 at step 12", victim=0)


@scenario(RESET_IN_FINAL_SAVE, replace(RESET_IN_FINAL_SAVE, victim=1), checkpoint_every=1000, evaluates_last_step=False)
def after_a_final_checkpoint_of_lone_learners_the_next_block_has_all_of_them(job):
    (writer,) = final_writers(job)
    assert not restarts(job) and len(writer.blocks[-1].means[0].members) == 3


@scenario(fault("suspension", "batch", count=6, victim="rendezvous", seconds=9),
          fault("reset", "block", victim="same"), hosts=(3,), meet=(0,), evaluation_seconds=2)  # fmt: skip
def learners_reconnect_while_the_one_at_their_rendezvous_is_suspended(job):
    *_, (_, _, reset) = job.strikes
    assert len(reset.blocks[1].means[0].members) == 2


@scenario(fault("hang", "block", seconds=4.5), fault("reset", "block", delay=4),
          quorum=2, steps=6, evaluate_every=3, checkpoint_every=1000, step_seconds=(1,) * 3, evaluates_last_step=False,
          logs_every_step=True)  # fmt: skip
def a_first_learner_that_has_to_catch_up_is_not_waited_for_at_the_end(job):
    assert any(joins(job, script) > 1 for script in job.scripts) and repeats_last_steps(job)


@scenario(fault("partition", "last block", count=2, victim="any", seconds=9), hosts=(1, 1), meet=(0, 1), quorum=2,
          saves_in_loop=True, keywords={"stall_timeout": 2 * STALL_TIMEOUT})  # fmt: skip
def a_replacement_gives_up_the_place_of_a_learner_that_waits_for_the_quorum(job):
    assert any(isinstance(error, PlaceTaken) for error in job.crashes)


@scenario(fault("reset", "end", victim="same"))
def a_reset_at_the_end_fails_nobody(job):
    assert not restarts(job)


@scenario(fault("hang", "last block", seconds=30))
def a_long_last_block_is_waited_for_with_a_warning(job):
    assert not restarts(job) and warnings(job, "waiting")


KILL, HANG = fault("kill", "batch", count=4), fault("hang", "first batch", victim="same", seconds=90)


@scenario(KILL, HANG, **WITHOUT_STOPS, steps=60, step_seconds=(0.2,) * 3)
def a_replacement_that_hangs_in_its_first_batch_is_replaced(job):
    hung = job.scripts[job.plan.places]
    assert status(hung).stage == Stage.JOINING and 0 < hung.process.ended_at - hung.entry.time - 6 * STALL_TIMEOUT < 1
    assert warnings(job, "hung") and job.scripts[-1].steps


@scenario(KILL, HANG)
def a_replacement_that_hangs_does_not_outlive_the_job(job):
    assert [host.statuses for host in job.hosts] == [[0]] * 3
    assert job.scripts[-1].process.ended_at - job.scripts[-1].started_at < 2 * STALL_TIMEOUT


@scenario(KILL, fault("compiling", "first batch", victim="same", seconds=3 * STALL_TIMEOUT), **WITHOUT_STOPS, steps=60)
def a_replacement_has_time_to_compile(job):
    assert restarts(job) == 1 and job.scripts[-1].steps


@scenario(fault("hang", "batch", count=9, seconds=60), **WITHOUT_STOPS, steps=120, keywords=ASYNCHRONOUS)
def a_learner_that_hangs_in_an_asynchronous_job_is_replaced(job):
    assert [place for place, _ in warnings(job, "hung")] == [0] and restarts(job) == 1


@scenario(logs_mean_loss=True, averages_metric=True, saves_in_loop=True, steps=24, evaluate_every=3,
          step_seconds=(0.1, 0.12, 0.1), latency=0.02, keywords=ASYNCHRONOUS)  # fmt: skip
def a_mean_loss_in_every_step_does_not_disturb_the_mean_of_the_weights(job):
    first, *others = ([block.inside.model.shares.tolist() for block in script.blocks] for script in job.scripts)
    assert len(first) == 8 and others == [first, first]


@scenario(**WITHOUT_STOPS, steps=24, step_seconds=(0.1, 0.1, 1), logs_every_step=True, keywords=ASYNCHRONOUS)
def the_latest_mean_waits_for_nobody(job):
    fast, _, slow = sorted(job.scripts, key=lambda script: script.membership.place)
    assert len(fast.steps) > 5 * len(slow.steps)
    assert fast.latest_means[0] in (0, 0.5) and fast.latest_means[-1] == 1  # each learner passes its place


@scenario(**WITHOUT_STOPS, steps=100, step_seconds=(0.1, 0.3, 0.1))
def a_straggler_is_named_once_although_all_wait_for_it(job):
    ((name, *_),) = warnings(job, "straggler")
    (slow,) = (script.membership for script in job.scripts if script.membership.place == 1)
    assert str(slow.network.address) in name, name


@scenario(**WITHOUT_STOPS, steps=120, step_seconds=(0.1, 0.1, 1), keywords=ASYNCHRONOUS)
def a_learner_with_few_of_the_batches_is_named_once(job):
    assert [place for place, *_ in warnings(job, "few batches")] == [2]


@scenario(
    fault("retired host", "batch", count=8, victim=3),
    fault("power failure", "batch", count=9, victim=1, seconds=6),
    fault("power failure", "batch", count=10, victim=2, seconds=3),
    hosts=(1,) * 4, meet=(3,), **WITHOUT_STOPS, steps=24, keywords=ASYNCHRONOUS,
)  # fmt: skip
def hosts_return_in_any_order_when_that_of_meet_is_gone(job):
    assert [bool(script.steps) for script in job.scripts[4:6]] == [True, True]


@scenario(*(fault("kill", "batch", count=count, victim=1) for count in range(4, 60, 12)), meet=(1,), **WITHOUT_STOPS,
          steps=30)  # fmt: skip
def a_replacement_on_the_host_of_meet_takes_the_free_place(job):
    """It is its own rendezvous, so it hears of the survivors only when they call."""
    assert restarts(job) == 5 and not job.crashes


@scenario(fault("kill", "batch", count=3 * 19 + 3, delay=0.05), steps=40, evaluate_every=40, logs_every_step=True)
def the_learner_that_has_trained_longest_takes_over_and_no_step_is_logged_twice(job):
    logged = {script.membership.place: script.steps_as_first for script in job.scripts if script.steps_as_first}
    assert logged == {0: list(range(1, 20)), 1: list(range(20, 41))}
    assert job.scripts[-1].membership.place == 0 and job.scripts[-1].steps, "the replacement has the lowest place"
    assert [script.membership.place for script in final_writers(job)] == [1]


PAIR = {"hosts": (1, 1), "meet": (0, 1)}


@scenario(**PAIR, steps=6, checkpoint_every=2, has_batch_norm=True)
def a_job_without_faults_restarts_nobody(job):
    assert not restarts(job) and not job.warnings, job.warnings


@scenario(fault("SIGUSR1", "batch", count=3), **PAIR, **WITHOUT_STOPS)
def a_signal_asks_for_one_mean(job):
    asked, final = (saved.step for saved in job.history.checkpoints if not saved.is_local)
    assert asked <= 4 and final == job.plan.steps


@scenario(
    fault("hang", "batch", count=8, victim=1, seconds=3),
    fault("SIGTERM", "batch", count=10, victim=0),
    fault("SIGTERM", "batch", count=10, victim=1),
    **PAIR,
    **WITHOUT_STOPS,
    steps=8,
    walking_weights=2**18,
    bytes_per_second=1e4,
    keywords={"compression": 64, "local_steps": 8},
)
def a_learner_that_stops_last_does_not_replace_the_files_of_the_others(job):
    """The link is too slow for a mean. One learner has saved and left while the other is still in its step."""
    assert [saved.is_local for saved in job.history.checkpoints[:2]] == [True, True]
    assert all(saved.is_local for saved in job.history.checkpoints if saved.step < job.plan.steps)


@scenario(
    fault("SIGTERM", "batch", count=4, victim=0),
    fault("SIGTERM", "batch", count=11, victim=1),
    **PAIR,
    **WITHOUT_STOPS,
    steps=16,
    walking_weights=2**18,
    bytes_per_second=1e4,
    keywords={"compression": 64, "local_steps": 16},
)
def a_learner_whose_signal_comes_late_does_not_replace_the_files_of_the_others(job):
    """It has already saved its own state when the other asked for that, and is alone by now."""
    early = [saved.is_local for saved in job.history.checkpoints if saved.step < job.plan.steps]
    assert len(early) >= 3 and all(early)


@scenario(fault("hang", "block", seconds=1.5), **PAIR, steps=24, evaluate_every=12, checkpoint_every=1000,
          keywords=ASYNCHRONOUS)  # fmt: skip
def a_learner_that_has_missed_a_few_steps_keeps_its_weights(job):
    assert not any(handover.state.step for handover in job.history.handovers)


@scenario(**PAIR, **WITHOUT_STOPS, steps=32, step_seconds=(0.03, 0.04), keywords=ASYNCHRONOUS)
def an_asynchronous_job_without_faults_restarts_nobody(job):
    assert not restarts(job)


@scenario(fault("kill", "exchange", count=3, victim="other"), **PAIR, steps=6, step_seconds=(0.1, 0.5))
def a_learner_trains_on_if_its_partner_dies_in_the_exchange(job):
    assert restarts(job) == 1


@scenario(fault("kill", "piece of the weights", count=4, victim="same"), **PAIR, steps=6)
def a_mean_is_repeated_without_a_learner_that_dies_in_it(job):
    assert len(job.history.means[0].members) == 1


@scenario(fault("divergence", "batch", count=12, victim="same"), **PAIR)
def a_diverged_learner_is_left_out_of_the_mean(job):
    assert [len(block.means[0].inputs) for block in job.scripts[0].blocks] == [1, 2, 2]


@scenario(fault("divergence", "batch", count=17, victim="same"), fault("kill", "join", delay=0.01, victim="other"),
          **PAIR)  # fmt: skip
def a_diverged_learner_that_loses_the_healthy_one_resumes_from_the_checkpoint(job):
    assert restarts(job) == 2 and final_writers(job)[-1].entry.step >= job.plan.checkpoint_every


@scenario(fault("suspension", "batch", count=5, victim="same", seconds=4), fault("reset", "join", victim="same"),
          **PAIR, **WITHOUT_STOPS, steps=60, step_seconds=(0.05, 0.05), keywords=ASYNCHRONOUS)  # fmt: skip
def a_learner_whose_link_is_reset_while_it_catches_up_gets_new_weights(job):
    for script in job.scripts:
        assert all(step.after.model.training > step.after.step - 3 for step in script.steps)


LOST_ANSWER = fault("reset", "exchange", count=3, victim="same")


@scenario(LOST_ANSWER, **PAIR, **WITHOUT_STOPS, keywords=ASYNCHRONOUS)
def an_answer_that_a_reset_has_lost_is_sent_again(job):
    assert not restarts(job) and len(job.scripts[0].blocks[0].means[0].inputs) == 2


@scenario(fault("busy worker", "exchange", count=3, victim="other", seconds=3),
          **PAIR, **WITHOUT_STOPS, keywords=ASYNCHRONOUS)  # fmt: skip
def a_late_answer_is_part_of_the_mean(job):
    """One learner has made its half of an average, and the other gets to its half only after the last step."""
    assert job.history.updates[-1].time < job.faults_end_at < job.history.means[0].time


@scenario(fault("power failure", "batch", count=14, victim=0, seconds=9), fault("blackout", "batch", count=18),
          **PAIR, has_shared_disk=False, checkpoint_every=2, keywords={"local_checkpoints": True})  # fmt: skip
def a_job_resumes_from_the_newest_of_its_disks(job):
    older, newer = sorted(resume.state.step for resume in job.history.resumes[2:])
    assert older < newer and [script.entry.step for script in job.scripts[2:]] == [newer, newer]


@scenario(fault("kill", "batch", count=10), fault("compiling", "first batch", victim="same", seconds=2),
          **PAIR, **WITHOUT_STOPS, steps=36, step_seconds=(0.03, 0.03))  # fmt: skip
def a_newcomer_with_old_weights_catches_up(job):
    step = job.scripts[-1].steps[0]
    assert step.index > step.before.step + 15 and step.after.model.training > step.index - 3


@scenario(fault("hang", "block", seconds=3), **PAIR, steps=90, evaluate_every=45, checkpoint_every=1000,
          step_seconds=(0.05, 0.05), keywords=ASYNCHRONOUS)  # fmt: skip
def a_learner_that_has_evaluated_for_long_sets_nobody_back(job):
    for script in job.scripts:
        assert all(step.after.model.training > step.before.model.training - 3 for step in script.steps)
    assert any(handover.has_weights and handover.state.step >= 45 for handover in job.history.handovers)


DIVERGENCE = fault("divergence", "batch", count=17, victim="same")


@scenario(DIVERGENCE, fault("kill", "divergence", victim="other"), **PAIR, steps=18)
def a_replacement_does_not_copy_the_only_survivor_if_that_has_diverged(job):
    assert restarts(job) == 2 and runs(job) == 2


@scenario(KILL, fault("overwritten weights", "join", victim="other"), **WITHOUT_STOPS, **PAIR)
def a_donor_that_diverges_hands_nothing_over(job):
    assert len(job.strikes) == 2 and not any(each.state.model.has_diverged for each in job.history.handovers)


@scenario(replace(DIVERGENCE, kind="explosion"), **WITHOUT_STOPS)
def a_learner_whose_weights_explode_copies_another(job):
    assert sorted(joins(job, script) for script in job.scripts) == [1, 1, 2]


@scenario(replace(DIVERGENCE, count=24), fault("kill", "divergence", victim="other"), **PAIR, saves_in_loop=True)
def a_diverged_learner_that_is_alone_in_the_last_mean_does_not_write(job):
    assert repeats_last_steps(job)


@scenario(KILL, **WITHOUT_STOPS, steps=6, agrees_before_training=True)
def a_replacement_gets_what_the_others_have_agreed_on_before_training(job):
    assert [(script.config, script.early_mean) for script in job.scripts] == [("of place 0", 1)] * 4


@scenario(fault("empty host", "batch", count=68, victim=0, delay=0.01),
          fault("power failure", "batch", count=68, victim=1, delay=0.01, seconds=3), **PAIR, has_shared_disk=False,
          min_learners=1, steps=40, checkpoint_every=30, evaluate_every=40)  # fmt: skip
def all_resume_from_a_checkpoint_that_comes_late(job):
    early, late = job.scripts[2:]
    assert (early.entry.step, late.entry.step) == (0, 30) and len(early.steps) < 20


# A learner sleeps through the whole job, and wakes up beside a replacement that has the final checkpoint
OVERSLEEPS = (
    fault("suspension", "batch", count=5, victim=0, seconds=9),
    fault("kill", "last block", delay=0.01, victim=1),
)


@scenario(*OVERSLEEPS, **PAIR, **WITHOUT_STOPS, steps=32)
def a_learner_that_comes_with_the_final_checkpoint_writes_the_result(job):
    assert [script.entry.step for script in final_writers(job)] == [job.plan.steps] and runs(job) == 1


@scenario(*OVERSLEEPS, fault("power failure", "last block", delay=0.01, victim=2, seconds=9), **WITHOUT_STOPS, steps=32,
          quorum=2)  # fmt: skip
def outdated_weights_do_not_begin_the_job_again_if_a_later_checkpoint_has_come(job):
    assert [script.entry.step for script in final_writers(job)] == [job.plan.steps] and runs(job) == 2


FAST_PAIR = PAIR | WITHOUT_STOPS | {"steps": 64, "step_seconds": (0.05, 0.05), "keywords": ASYNCHRONOUS}
SUSPENSION = fault("suspension", "batch", count=5, victim="same", seconds=3)


@scenario(SUSPENSION, fault("partition", "catch-up", victim="same", seconds=4.6), **FAST_PAIR | {"steps": 100})
def a_learner_that_is_cut_off_while_it_catches_up_is_not_averaged_with(job):
    assert runs(job) == 2 and not restarts(job) and has_most_training(job)


@scenario(SUSPENSION, fault("kill", "catch-up", victim="other"), **FAST_PAIR)
def outdated_weights_begin_the_job_again_at_their_own_step_if_no_others_are_left(job):
    assert runs(job) == 2 and restarts(job) == 1
    assert final_writers(job)[-1].blocks[-1].inside.model.training >= job.plan.steps


@scenario(replace(SUSPENSION, kind="partition"), replace(SUSPENSION, kind="hang", seconds=4.5), **FAST_PAIR)
def a_learner_that_has_stood_still_in_a_partition_gets_new_weights(job):
    assert not restarts(job) and has_most_training(job)


@scenario(LOST_ANSWER, replace(LOST_ANSWER, kind="suspension", seconds=3), **FAST_PAIR)
def the_lost_answer_of_a_learner_that_has_stood_still_since_is_not_sent_again(job):
    errors = [step.after.model.error for script in job.scripts for step in script.steps if step.after.step > 25]
    assert not restarts(job) and max(errors) < 0.05


LATER_LOST_ANSWER = replace(LOST_ANSWER, count=7)
FAST_THREE = FAST_PAIR | {"hosts": (1, 1, 1), "meet": (0, 1, 2), "step_seconds": (0.02,) * 3, "steps": 160}


@scenario(replace(LATER_LOST_ANSWER, kind="hang", victim=1, seconds=5.5), LATER_LOST_ANSWER,
          replace(LATER_LOST_ANSWER, kind="suspension", seconds=3), **FAST_THREE)  # fmt: skip
def a_learner_that_has_stood_still_gets_new_weights_although_another_one_hangs(job):
    *_, (_, _, suspended) = job.strikes
    assert joins(job, suspended) > 1


@scenario(fault("reset", "batch", count=100, victim="same"), quorum=2, step_seconds=(0.02, 5, 5), steps=60,
          evaluate_every=60, evaluates_last_step=False, checkpoint_every=1000,
          keywords=ASYNCHRONOUS | {"stall_timeout": 60})  # fmt: skip
def a_learner_far_ahead_keeps_its_quorum_when_slow_ones_reconnect(job):
    (writer,) = final_writers(job)
    assert not restarts(job) and writer.blocks[-1].inside.model.training > 170


SUSPENDED_EARLY = fault("suspension", "batch", count=9, delay=0.001, victim=0, seconds=4)


@scenario(SUSPENDED_EARLY, replace(SUSPENDED_EARLY, victim=1), step_seconds=(0.004,) * 3, steps=48, evaluate_every=48,
          evaluates_last_step=False, checkpoint_every=1000, keywords=ASYNCHRONOUS)  # fmt: skip
def suspended_learners_that_return_in_the_final_save_leave_the_result_to_the_one_that_has_trained(job):
    (writer,) = final_writers(job)
    assert not restarts(job) and writer.blocks[-1].inside.model.training > 130


@scenario(fault("suspension", "batch", count=30, seconds=9), hosts=(3,), meet=(0,), keywords=ASYNCHRONOUS,
          checkpoint_every=1000, saves_in_loop=True, logs_every_step=True)  # fmt: skip
def a_learner_writes_alone_after_the_others_of_its_host_have_failed(job):
    (_, _, suspended), *_ = job.strikes
    earlier, *_, last = sorted(final_writers(job), key=lambda script: script.blocks[-1].written_at)
    assert earlier.process.returncode == 1 and last is suspended


# A slow learner is cut off, and returns when the other is more than 40 steps ahead
UNEQUAL_PAIR = FAST_PAIR | {"step_seconds": (0.04, 0.3)}
SLOW_ONE_CUT_OFF = fault("partition", "batch", count=5, victim="other", seconds=4)


@scenario(SLOW_ONE_CUT_OFF, **UNEQUAL_PAIR)
def a_learner_that_has_trained_in_a_partition_keeps_its_batches(job):
    handovers = [each for each in job.history.handovers if each.state.step]
    assert [(each.keeps_exchanges, each.has_weights) for each in handovers] == [(True, False)]


@scenario(SLOW_ONE_CUT_OFF, fault("hang", "last block", victim="same", seconds=3), **UNEQUAL_PAIR | {"steps": 48})
def a_learner_that_returns_in_the_last_block_leaves_the_result_alone(job):
    assert [script.membership.place for script in final_writers(job)] == [0] and runs(job) == 1 and not restarts(job)


@scenario(SLOW_ONE_CUT_OFF, fault("kill", "catch-up", victim="other"), **UNEQUAL_PAIR | {"steps": 80})
def a_learner_that_returns_to_a_dying_one_repeats_the_missed_steps(job):
    assert runs(job) == 2 and restarts(job) == 1


DONOR_RETIRES = fault("retired host", "catch-up", victim="other", seconds=9)


@scenario(SLOW_ONE_CUT_OFF, DONOR_RETIRES, **UNEQUAL_PAIR | {"steps": 70})
def a_slow_learner_whose_only_donor_never_returns_trains_the_rest_alone(job):
    (_, _, slow_one), _ = job.strikes
    assert runs(job) == 2 and final_writers(job) == [slow_one]
    assert job.succeeded_at > job.faults_end_at + TIME_LIMIT  # it is slow, and must not be taken for hung


NO_AVERAGE = fault("busy worker", "catch-up", victim="same", seconds=9)


@scenario(SLOW_ONE_CUT_OFF, NO_AVERAGE, fault("kill", "catch-up", delay=0.2, victim="other"),
          **UNEQUAL_PAIR | {"steps": 80, "checkpoint_every": 40})  # fmt: skip
def a_learner_that_has_returned_resumes_from_the_checkpoint_if_it_is_left_alone_before_an_average(job):
    assert restarts(job) == 2 and final_writers(job)[-1].entry.step >= job.plan.checkpoint_every


@scenario(SLOW_ONE_CUT_OFF, NO_AVERAGE, fault("kill", "last mean", count=2, delay=0.1, victim="other"),
          **UNEQUAL_PAIR | {"steps": 70, "saves_in_loop": True})  # fmt: skip
def a_learner_that_has_returned_does_not_write_if_it_is_left_alone_in_the_last_mean(job):
    assert repeats_last_steps(job)


LONG_BLOCK = fault("hang", "block", seconds=5)


@scenario(LONG_BLOCK, **FAST_PAIR | {"evaluate_every": 32})
def an_outdated_learner_keeps_the_mean_of_those_that_wait_for_it(job):
    (writer,) = final_writers(job)
    assert [len(block.means[0].inputs) for block in writer.blocks] == [2, 1, 2] and has_most_training(job)


LOST_DONOR = fault("kill", "repair", victim="other", delay=0.0005)  # when the learner has seen that it is waited for


@scenario(LONG_BLOCK, LOST_DONOR, **FAST_PAIR | {"evaluate_every": 32, "checkpoint_every": 30})
def an_outdated_learner_whose_step_has_jumped_resumes_from_the_checkpoint(job):
    assert restarts(job) == 2 and final_writers(job)[-1].entry.step == 30


@scenario(LONG_BLOCK, fault("kill", "last mean", count=2, victim="other"), **FAST_PAIR | {"evaluate_every": 32},
          saves_in_loop=True)  # fmt: skip
def an_outdated_learner_that_is_alone_in_the_last_mean_does_not_write(job):
    assert repeats_last_steps(job)


@scenario(*(fault("kill", "batch", count=count, victim=1) for count in range(4, 60, 12)), meet=(1,), **WITHOUT_STOPS,
          steps=30, keywords={"topology": "ring"})  # fmt: skip
def a_ring_keeps_the_sum_while_its_learners_disagree_on_who_trains(job):
    assert job.scripts[-1].steps


@scenario(fault("broken route", "batch", count=8, seconds=30), quorum=2, saves_in_loop=True)
def a_job_is_saved_while_two_of_three_learners_cannot_reach_each_other(job):
    assert sorted(len(script.blocks[0].means[0].inputs) for script in job.scripts[:3]) == [2, 2, 3]
    assert {saved.step for saved in job.history.checkpoints} >= {4, 8, 12}


@scenario(fault("broken route", "batch", count=4, seconds=5), KILL, **WITHOUT_STOPS, steps=24)
def a_replacement_waits_until_it_reaches_every_learner(job):
    assert status(job.scripts[-1]).is_unlinked and job.scripts[-1].entry.time > job.faults_end_at


@scenario(fault("network error", "batch", count=4), **PAIR)
def an_error_on_the_network_thread_ends_only_its_learner(job):
    assert sorted(script.process.returncode for script in job.scripts) == [0, 0, 1]


@scenario(fault("network error", "save", count=2, delay=0.1, victim="other"),
          fault("kill", "save", count=2, delay=0.15), **WITHOUT_STOPS, hosts=(2,), meet=(0,), steps=6)  # fmt: skip
def an_error_on_the_network_thread_after_the_script_is_no_success(job):
    assert restarts(job) == 2


@scenario(fault("sys.exit(1)", "save"), fault("sys.exit(1)", "save", count=3), **PAIR, steps=32, evaluate_every=8,
          checkpoint_every=1000, saves_in_loop=True)  # fmt: skip
def the_same_error_in_two_writers_is_survived_if_a_save_has_succeeded_between(job):
    assert restarts(job) == 2


@scenario(fault("one-sided reset", "batch", count=4), **PAIR, quorum=2)
def a_new_link_replaces_one_whose_end_only_one_side_has_seen(job):
    assert not restarts(job) and all(len(block.means[0].inputs) == 2 for block in job.scripts[0].blocks[1:])


@scenario(fault("suspension", "batch", count=4, seconds=1.2), **PAIR, steps=6)
def a_short_suspension_breaks_no_link(job):
    assert max(script.membership.network.suspended_at for script in job.scripts) > 0 and not job.warnings


@scenario(fault("busy worker", "exchange", count=3, victim=0, seconds=1.5), replace(DIVERGENCE, count=12, victim=1),
          **PAIR, **WITHOUT_STOPS, steps=24, keywords=ASYNCHRONOUS)  # fmt: skip
def a_late_answer_does_not_change_weights_that_were_replaced_since(job):
    assert any(each.state.step and each.state.time < job.faults_end_at for each in job.history.handovers)


@scenario(fault("partition", "batch", count=4, seconds=11.8), fault("kill", "save", delay=0.25, victim="same"),
          has_shared_disk=False, steps=88, evaluate_every=88, checkpoint_every=84,
          step_seconds=(0.1, 0.19, 0.19))  # fmt: skip
def a_checkpoint_with_more_steps_but_fewer_batches_than_the_job_is_not_used(job):
    assert job.history.resumes[-1].state.step == 84 and job.scripts[-1].entry.step < 84 - 20


@scenario(fault("SystemExit(1)", "batch", count=4), **WITHOUT_STOPS, hosts=(2,), meet=(0,), steps=32)
def a_bare_system_exit_is_not_taken_for_the_end_of_the_job(job):
    assert restarts(job) == 1 and job.scripts[-1].steps


@scenario(*(fault("divergence", "batch", count=count, victim=1) for count in (4, 20)), **PAIR, steps=18)
def a_learner_that_diverges_twice_is_repaired_twice(job):
    assert sorted(joins(job, script) for script in job.scripts) == [1, 3]


@scenario(KILL, **PAIR, keywords=ASYNCHRONOUS | {"local_steps": 2})
def a_replacement_joins_a_job_with_local_steps(job):
    assert job.scripts[-1].steps


SLOW_LINK = WITHOUT_STOPS | {"bytes_per_second": 1e5, "walking_weights": 2**16}


def models_in_a_mean(job):
    """Return what all three learners send, in units of the weights. An all-reduce sends 4."""
    means = 3  # of two blocks and of the final checkpoint
    return job.history.bytes_of_means / means / (4 * job.plan.walking_weights)


@scenario(**SLOW_LINK, steps=20, walking_batches=20, keywords={"compression": 64})
def a_compressed_mean_sends_a_fifth_of_an_all_reduce(job):
    assert 0.5 < models_in_a_mean(job) < 0.8, models_in_a_mean(job)


@scenario(**SLOW_LINK, steps=20, walking_batches=20, keywords=AUTO)
def an_asynchronous_mean_sends_a_third_of_an_all_reduce(job):
    """The shares that were just averaged are closer than the others, which are out of range and are sent again."""
    assert 0.5 < models_in_a_mean(job) < 1.33, models_in_a_mean(job)


@scenario(**SLOW_LINK | {"walking_weights": 2**14}, steps=60, walking_batches=1, keywords=AUTO)
def auto_brings_learners_together_in_60_steps(job):
    one, other, _ = (script.model.walk.detach() for script in job.scripts)
    distance = float((one - other).std() / 2**0.5)
    assert distance < 1 / 8, f"{distance:.2f} of the distance after the first batch"


# The whole state would take longer than the 20 steps in which it gets outdated
SLOW_JOIN = SLOW_LINK | PAIR | {"steps": 64, "step_seconds": (0.02, 0.02), "walking_batches": 64}
SLOW_JOIN |= {"bytes_per_second": 3e4, "keywords": {"compression": 64}}
LATER_KILL = replace(KILL, count=20)  # when the learners know the job's speed


@scenario(LATER_KILL, **SLOW_JOIN)
def a_replacement_on_a_slow_link_gets_no_optimizer_state(job):
    assert job.scripts[-1].entry.step and not job.scripts[-1].entry.moments


@scenario(LATER_KILL, fault("kill", "join", count=2, delay=0.01, victim="other"), **SLOW_JOIN | {"steps": 40})
def a_replacement_that_loses_its_only_donor_on_a_slow_link_begins_the_job_again(job):
    assert restarts(job) == runs(job) == 2


@scenario(fault("partition", "last block", count=2, victim="first", seconds=9), hosts=(1, 1), meet=(0, 1), quorum=2,
          saves_in_loop=True)  # fmt: skip
def the_wait_for_the_quorum_ends_inside_averaged_too(job):
    ((_, _, victim),) = job.strikes
    assert victim.process.returncode == CUT_OFF and victim.process.ended_at < job.faults_end_at


LONE_HOST = {"hosts": (2, 1), "meet": (0, 1)}
CUT_FOR_GOOD = fault("partition", "batch", count=9, victim=1, seconds=60)
SLOW_BEHIND_THE_CUT = fault("hang", "batch", count=10, delay=3, victim=1, seconds=5)


@scenario(CUT_FOR_GOOD, SLOW_BEHIND_THE_CUT, **LONE_HOST)
def a_slower_minority_leaves_the_result_alone(job):
    (writer,) = final_writers(job)
    assert writer.process.host is job.hosts[0] and [host.statuses for host in job.hosts] == [[0], [0]]


@scenario(CUT_FOR_GOOD, replace(SLOW_BEHIND_THE_CUT, victim=0), **LONE_HOST)
def a_faster_minority_does_not_report_success(job):
    (writer,) = final_writers(job)
    assert writer.process.host is job.hosts[0] and job.hosts[1].statuses[0] == CUT_OFF


@scenario(CUT_FOR_GOOD, fault("kill", "batch", count=10, delay=3, victim=1), **LONE_HOST)
def a_replacement_behind_the_cut_leaves_the_result_alone(job):
    (writer,) = final_writers(job)
    assert writer.process.host is job.hosts[0] and restarts(job) == 1


@scenario(fault("retired host", "batch", count=9, victim=0), **LONE_HOST)
def a_minority_writes_the_result_if_the_majority_is_dead(job):
    (writer,) = final_writers(job)
    assert writer.process.host is job.hosts[1] and not restarts(job)


@scenario(fault("retired host", "batch", count=9), **WITHOUT_STOPS, saves_on_rank_0=True)
def the_job_saves_the_mean_if_the_script_saves_on_a_rank_0_that_is_gone(job):
    (path,) = job.folder.glob("*/final-model-*.pt")
    survivor = next(script for script in job.scripts if script.blocks)
    survivor.model.load_state_dict(torch.load(path))
    assert survivor.model.read().equals(survivor.blocks[-1].inside.model) and not final_writers(job)


@scenario(**WITHOUT_STOPS, saves_on_rank_0=True)
def a_job_without_faults_leaves_no_file_of_its_own(job):
    assert final_writers(job) and not list(job.hosts[0].disk.iterdir())
