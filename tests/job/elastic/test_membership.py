"""Health, the quorum and early means, with learners as threads. Whole jobs are in elastic/test_result.py."""

import asyncio
import math
import signal
import sys
import threading
from concurrent.futures import TimeoutError
from contextlib import nullcontext

import pytest
import torch
from support.elastic_jobs import PATIENCE
from support.elastic_networks import SECRET, Networks, in_thread, together, until

from horovod_dpsgd.elastic import end_watcher
from horovod_dpsgd.errors import MachineError
from horovod_dpsgd.job.elastic import membership, mesh, records, tls
from horovod_dpsgd.job.elastic.count import BatchCount
from horovod_dpsgd.job.elastic.health import Health, Survey, survey
from horovod_dpsgd.job.elastic.lifecycle import Lifecycle
from horovod_dpsgd.job.elastic.mean import mean
from horovod_dpsgd.job.elastic.membership import Membership, PlaceTaken
from horovod_dpsgd.job.elastic.peer import JobOutcome, Stage, WeightState
from horovod_dpsgd.job.elastic.timeouts import Tolerances
from horovod_dpsgd.job.signals import DeferredSignals


@pytest.mark.parametrize(
    ("values", "buffer", "is_healthy"),
    [
        ([50.0], 1e9, True),
        ([1e30], 0, False),
        ([-1e4], 0, False),
        ([30, 900], 0, False),
        ([math.nan], 0, False),
        ([math.inf], 0, False),
        ([0.1], math.nan, False),
    ],
)
def test_one_bad_number_is_noticed_beside_a_mask(values, buffer, is_healthy, caplog):
    weights = torch.full((100_000,), 0.1)
    weights[:10] = -math.inf
    with Networks(2) as networks:
        health, other = map(Health, networks.add_training(2))
        other.check(survey([weights[10:]]))
        health.accept(survey([weights]), survey([torch.zeros(2)]))
        for weights[54_321] in values:
            health.check(survey([weights]), survey([torch.tensor([0.0, buffer])]))
        assert networks[0].status.has_good_weights == is_healthy == health.check(survey([weights[:100]]))
        health.accept(survey([weights]), Survey())
        assert networks[0].status.has_good_weights != math.isnan(values[-1])
    assert caplog.text.count("left out of averages") == 1 - is_healthy


@pytest.mark.parametrize(
    ("largest", "broken"),
    [([1e6], []), ([1e6, 3e5], []), ([120, 90], []), ([1e6, 1e6, 1e30], [2]), ([1e9, 1e9, 1, 1, 1], [0, 1])],
)
def test_a_jump_is_judged_by_the_other_learners_weights_at_the_same_step(largest, broken, caplog):
    with Networks(len(largest)) as networks:
        first, *others = everyone = list(map(Health, networks.add_training(len(largest))))
        for health in everyone:
            health.accept(Survey(1), Survey())
            health.check(Survey(1), Survey())  # a mean before the update
        checks = [in_thread(first.check, Survey(largest[0]))]
        until(lambda: all(health._questions for health in others))
        checks += [in_thread(everyone[k].check, Survey(largest[k])) for k in range(1, len(largest))]
        assert [place for place, check in enumerate(checks) if not check.result(PATIENCE)] == broken
    assert caplog.text.count("have jumped") == len(broken)


def test_a_jump_is_not_judged_by_learners_with_bad_weights():
    with Networks(2).add_training(2) as networks:
        health, other = map(Health, networks)
        health.accept(Survey(1), Survey())
        other.check(Survey(1))
        other.note_outdated(since=0)
        until(lambda: not networks[0].training()[1].status.has_good_weights)
        assert health.check(Survey(1e6))


def test_a_learner_that_hears_of_the_jobs_failure_stops_and_so_does_its_replacement(monkeypatch):
    launcher = records.create_file()
    for outcome in JobOutcome.FAILED, JobOutcome.OPEN:
        monkeypatch.setenv("DPSGD_RECORD", records.Record.new(launcher).name)
        with Networks(1).add_training(1) as (network,):
            network.note(outcome=outcome)
            with pytest.raises(SystemExit, match="2"):
                Lifecycle(network).check()


def test_only_accepting_makes_bad_weights_good():
    with Networks(1) as networks:
        (network,) = networks.add_training(1)
        health = Health(network)
        health.note_outdated(since=3)
        health.note_outdated(since=9)
        assert not health.check(Survey(1)) and health.outdated_since == 3
        assert network.status.weights == WeightState.OUTDATED
        health.check(Survey(nan=1))
        health.note_outdated(since=9)
        assert not health.check(Survey(1)) and network.status.weights == WeightState.DIVERGED
        health.accept(Survey(1), Survey())
        assert health.check(Survey(1))


@pytest.mark.parametrize("state", WeightState)
def test_who_is_a_donor_and_what_a_diverged_learner_does_without_one(monkeypatch, state):
    monkeypatch.setattr(membership, "DISCOVERY_SECONDS", 0)
    with Networks(2) as networks:
        (other,) = networks.add_training(1)
        other.announce(weights=state)
        learner = Membership(network := networks.add(place=1))
        until(network.training)
        network.announce(stage=Stage.READY)
        assert bool(learner.donors()) == (state in (WeightState.GOOD, WeightState.ALL_DIVERGED))
        network.announce(stage=Stage.TRAINING, weights=WeightState.DIVERGED)
        with pytest.raises(SystemExit, match="1") if state == WeightState.OUTDATED else nullcontext():
            assert learner.fall_back() == (state != WeightState.GOOD)


def test_a_part_without_the_quorum_waits_and_then_fails(caplog):
    with Networks(3, quorum=2) as networks:
        first, second = networks.add_training(2)
        lifecycle = Lifecycle(first)
        lifecycle.note_step()
        assert lifecycle.is_first()
        second.close()
        until(lambda: not first.peers)
        answer = in_thread(lifecycle.is_first)
        until(lambda: first.status.waited > 0)
        networks.add().announce(place=2, stage=Stage.READY)
        assert answer.result(60)
        networks[2].close()
        until(lambda: not first.peers)
        first.stall_timeout = 0.1
        with pytest.raises(SystemExit, match="3"):
            lifecycle.is_first()
        assert not lifecycle.is_first() and "quorum of 2" in caplog.text


def test_a_deferred_signal_ends_the_wait_for_the_quorum():
    with Networks(2, quorum=2) as networks:
        lifecycle = Lifecycle(*networks.add_training(1))
        lifecycle.signals = DeferredSignals()
        lifecycle.signals.received.add(signal.SIGUSR1)
        waiting = in_thread(lifecycle.check)
        until(lambda: networks[0].status.waited > 0)
        lifecycle.signals.received.add(signal.SIGTERM)
        with pytest.raises(SystemExit, match="143"):
            waiting.result(PATIENCE)


@pytest.mark.parametrize(
    ("other_launcher", "done", "step", "is_back", "begins"),
    [
        ("far", None, 0, False, False),
        ("far", None, 0, True, True),
        ("far", None, 25, False, True),
        ("far", "shared/done", 0, False, True),
        ("own", None, 0, False, True),
    ],
)
def test_a_replacement_does_not_begin_a_job_again_that_may_have_ended(
    tmp_path, monkeypatch, caplog, other_launcher, done, step, is_back, begins
):
    monkeypatch.setattr(membership, "REUNION", 0)
    monkeypatch.setattr(membership, "DISCOVERY_SECONDS", 0)
    options = {"min_learners": 1, "done": done and tmp_path / done}
    launchers = {name: records.create_file() for name in ("own", "far")}
    monkeypatch.setenv("DPSGD_RECORD", records.Record.new(launchers["own"]).name)
    with Networks(2, **options) as networks:
        own, other = networks.add_training(2)
        (record := records.Record.new(launchers[other_launcher])).set(records.FOUND_JOB)
        other.announce(record=record.name)
        until(lambda: own.training()[1].status.record)
        Lifecycle(own).note_step()
    monkeypatch.setenv("DPSGD_RECORD", records.Record.new(launchers["own"]).name)
    with Networks(2, **options) as networks:
        replacement = Membership(networks.add(place=0))
        if is_back:
            networks.add().announce(place=1, stage=Stage.READY)
            until(lambda: any(peer.status.place == 1 for peer in networks[0].peers.values()))
        if not begins:
            monkeypatch.setattr(replacement, "_why_configs_are_missing", lambda: pytest.fail("it would wait forever"))
            assert replacement.configs_of_job() == []
        with nullcontext() if begins else pytest.raises(SystemExit, match="3"):
            assert not replacement.wait_for_job(step)
    assert (f"begins it again at step {step}" if begins else "it may have ended") in caplog.text


@pytest.mark.parametrize(
    ("checkpoints", "runs"),
    [
        ([(20, 1), (0, 0), (70, 2)], ("has step 20; ", "has step 70")),
        ([(70, 1), (60, 1), (20, 2)], ("has step 60", "has step 20")),
        ([(20, 1), (0, 0), (70, 0)], ("has step 20; ", "has step 70")),
        ([(20, 0), (0, 0), (70, 1)], ()),
        ([(20, 0), (0, 0), (70, 0)], ()),
    ],
)
def test_no_job_begins_with_checkpoints_of_different_runs(checkpoints, runs, caplog):
    """Each learner has a step and a run, which is 0 if an earlier release has stored none."""

    def start(network, step, run):
        member = Membership(network)
        try:
            if not member.wait_for_job(step, run):
                member.begin_job(step)
        except SystemExit as exit_:
            network.close()
            return exit_.code
        member.begin_step(70)
        return 0

    with Networks(3) as networks:
        learners = [in_thread(start, networks.add(place=place), *own) for place, own in enumerate(checkpoints)]
        assert [learner.result(PATIENCE) for learner in learners] == [2 if runs else 0] * 3
    lines = [line for line in caplog.messages if "are of different runs" in line]
    assert len(lines) == (3 if runs else 0)
    assert all(part in line for part in runs for line in lines)


def test_learners_that_were_refused_elsewhere_do_not_end_a_job_that_trains():
    with Networks(2) as networks:
        (own,) = networks.add_training(1)
        networks.add().announce(place=1, stage=Stage.READY, refusal="different runs")
        until(lambda: any(peer.status.refusal for peer in own.peers.copy().values()))
        Lifecycle(own).check()
        assert not own.status.refusal, "new learners must not hear of it"


def test_a_learner_that_began_alone_stops_when_it_hears_that_the_job_has_ended(tmp_path):
    with Networks(2, done=tmp_path / "done") as networks:
        lifecycle = Lifecycle(*networks.add_training(1))
        lifecycle.note_step()
        assert lifecycle.is_first()
        (tmp_path / "done").touch()
        with pytest.raises(SystemExit, match="0"):
            lifecycle.is_first()


def test_a_learner_that_wakes_up_alone_is_not_first(caplog):
    with Networks(2, silence=2) as networks:
        sleeper, other = networks.add_training(2)
        lifecycle = Lifecycle(sleeper)
        lifecycle.note_step()
        other.close()
        sleeper.was_suspended = True
        with pytest.raises(SystemExit, match="3"):
            lifecycle.is_first()
    assert "it was suspended" in caplog.text


def test_an_end_does_not_count_if_another_learner_has_trained_on_until_it_was_lost():
    with Networks(2).add_training(2) as (own, other):
        own.tolerances = Tolerances.of(local_steps=1)
        (lifecycle := Lifecycle(own)).note_step()
        answer = in_thread(lifecycle._finish)
        until(lambda: not other.training())
        other.announce(step=5)
        until(lambda: own.training()[1].status.step == 5)
        other.close()
        assert "trained on" in answer.result(PATIENCE)


def test_learners_that_start_together_take_different_places(monkeypatch):
    """The first answers that they get may list only the learner at the rendezvous, and not each other."""
    monkeypatch.setattr(membership, "DISCOVERY_SECONDS", 0)
    with Networks(4) as networks:
        first = Membership(networks.add(place=0))
        until(lambda: isinstance(first.network.answers.get(first.options.meet[0]), set))
        members = together(lambda _: Membership(networks.add()), range(3))
        assert sorted(member.place for member in members) == [1, 2, 3]


def test_a_learner_that_the_job_finds_first_waits_for_all_links_before_it_takes_a_place(monkeypatch):
    """Its links to learner 0, and to the rendezvous there, are slow. Learner 1 has told it of that learner."""
    with Networks(3).add_training(2) as job:
        slow, is_open, connect = {job[0].address, *job[0].options.meet}, threading.Event(), mesh.connect

        async def slow_connect(address, silence, source):
            while not is_open.is_set() and (source == "127.0.0.2" and address in slow):
                await asyncio.sleep(0.01)
            return await connect(address, silence, source)

        monkeypatch.setattr(mesh, "connect", slow_connect)
        monkeypatch.setattr(job[0], "_connect_all", lambda _: None)
        monkeypatch.setattr(job[0], "_ask_all", lambda _: None)
        job[1]._rendezvous_addresses.add(job[1].options.meet[0]._replace(host="127.0.0.2"))
        new = job.add(listen="127.0.0.2")
        until(lambda: new.training() and any(isinstance(answer, set) for answer in new.answers.values()))
        member = in_thread(Membership, new)
        with pytest.raises(TimeoutError):
            member.result(0.3)
        is_open.set()
        assert member.result(PATIENCE).place == 2


def test_a_mean_before_the_job_begins_is_the_same_for_later_learners():
    def means(member):
        return member.early_mean([10.0 * member.place, 1.0]) + member.early_mean([member.place])

    with Networks(3) as networks:
        members = together(Membership, [networks.add(place=place) for place in range(3)])
        assert together(means, members) == [[10, 1, 1]] * 3
        networks[2].close()
        until(lambda: len(networks[0].peers) == len(networks[1].peers) == 1)
        late = Membership(networks.add(place=2))
        assert means(late) == [10, 1, 1]
        with pytest.raises(MachineError, match="at most 1024"):
            late.early_mean([0.0] * 1024)


@pytest.mark.parametrize("has_finished", [True, False])
def test_a_replacement_with_a_checkpoint_waits_unless_its_launcher_has_heard_of_the_end(monkeypatch, has_finished):
    monkeypatch.setattr(membership, "REUNION", 0)
    monkeypatch.setattr(membership, "DISCOVERY_SECONDS", 0)
    record = records.Record.new(records.create_file())
    monkeypatch.setenv("DPSGD_RECORD", record.name)
    end_watcher.start(record, SECRET, PATIENCE)
    with Networks(2).add_training(2) as (own, other):
        Lifecycle(own).note_step()
        own.close()
        until(lambda: other._launchers and not other.peers)
        if has_finished:
            other.announce(stage=Stage.FINISHED, outcome=JobOutcome.SUCCEEDED)
            other.leave()
    with Networks(2) as networks:
        waiting = in_thread(lambda: Membership(networks.add()).wait_for_job(25))
        if not has_finished:
            with pytest.raises(TimeoutError):
                waiting.result(2)
            record.set(records.JOB_ENDED)
        with pytest.raises(SystemExit, match="0"):
            waiting.result(PATIENCE)


def test_the_role_of_the_first_stays_with_the_learner_that_has_trained_longest():
    with Networks(3) as networks:
        members = together(Membership, [networks.add(place=place) for place in range(3)])
        members[2].begin_job(0)
        for count, member in enumerate([members[1], members[0]], 1):
            until(lambda count=count, member=member: len(member.network.training()) == count)
            member.begin_step(0)
        until(lambda: all(len(network.training()) == 2 for network in networks))

        def firsts():
            for member in members:
                member.lifecycle.note_step()
            return [member.place for member in members if member.lifecycle.is_first()]

        assert firsts() == [2]
        members.pop().network.close()
        until(lambda: all(len(member.network.training()) == 1 for member in members))
        assert firsts() == [1]


def test_a_leader_below_the_quorum_is_not_first_and_cannot_succeed():
    with Networks(2, quorum=2) as networks:
        lifecycle = Lifecycle(*networks.add_training(1))
        lifecycle.note_step()
        assert not in_thread(lifecycle.is_first, False).result(PATIENCE)
        assert "first learner" in lifecycle._finish()


@pytest.mark.parametrize(("trained", "winner"), [((500, 3), 0), ((3, 500), 1), ((500, 510), 0)])
def test_the_run_with_more_training_prevails_and_the_older_one_in_a_tie(trained, winner):
    with Networks(2).add_training(2) as networks:
        for place, network in enumerate(networks):
            network.announce(run_id=place + 1, trained=trained[place])
        until(lambda: all(peer.status.run_id for network in networks for peer in network.peers.values()))
        for place, lifecycle in enumerate(map(Lifecycle, networks)):
            networks[place].tolerances = Tolerances.of(local_steps=1)
            lifecycle.note_step()
            assert not networks[place].training() and lifecycle.is_first() == (place == winner)
            assert lifecycle.better_run_id() == (0 if place == winner else winner + 1)


def test_records_and_tls_work_with_the_python_of_conda(monkeypatch):
    monkeypatch.delattr("os.memfd_create", raising=False)
    (record := records.Record.new(records.create_file())).set(records.EXIT_STATUS, 3)
    _, certificate = tls.server.__wrapped__()
    assert record.get(records.EXIT_STATUS) == "3" and certificate


def test_a_large_job_sends_its_tables_in_turn_and_adds_connections_when_it_needs_them(monkeypatch):
    monkeypatch.setattr("horovod_dpsgd.job.elastic.network.HEARTBEAT_PEERS", 1)
    with Networks(mesh.EAGER_PLACES + 1).add_training(3) as (own, *others):
        with own.changed:
            own.note(batches=[7])
            for informed in (1, 2):
                own._send_heartbeats()
                assert sum(peer._outbox.status.batches == [7] for peer in own.peers.values()) == informed
        assert not any(peer.urgent for peer in own.peers.values())
        together(lambda each: mean(each, lambda: torch.ones(3)), [own, *others])
        until(lambda: all(peer.urgent for peer in own.peers.values()))


def test_a_large_job_sends_fewer_heartbeats(monkeypatch):
    monkeypatch.setattr("horovod_dpsgd.job.elastic.network.HEARTBEAT_PEERS", 1)
    with Networks(3).add_training(3) as (own, *_):
        calls = []
        with own.changed:
            own._send_heartbeats, own._drop_silent = lambda: calls.append("heartbeat"), lambda: calls.append("tick")
        until(lambda: len(calls) >= 3)
    assert sorted(calls[:3]) == ["heartbeat", "tick", "tick"]


def test_a_spare_learner_waits_for_a_free_place():
    with Networks(2).add_training(2) as networks:
        spare = networks.add()
        until(lambda: len(spare.training()) == 2 and isinstance(spare.answers.get(networks.rendezvous), set))
        member = in_thread(Membership, spare)
        until(lambda: spare.status.waited > 0)
        networks[1].close()
        assert member.result(PATIENCE).place == 1


def test_of_two_runs_the_less_trained_gives_up_a_place_that_both_have():
    with Networks(2) as networks:
        less, more = together(Membership, [networks.add(place=place) for place in range(2)])
        for run_id, network in enumerate(networks, 1):
            network.announce(place=0, stage=Stage.TRAINING, run_id=run_id, trained=100 * run_id)
        until(lambda: all(any(peer.trains for peer in network.peers.values()) for network in networks))
        more.check_place()
        with pytest.raises(PlaceTaken, match="more training"):
            less.check_place()


def test_early_means_of_different_sizes_are_an_error():
    with Networks(2) as networks:
        first, second = together(Membership, [networks.add(place=place) for place in range(2)])
        second.network.announce(offer=[1.0, 2.0])
        with pytest.raises(MachineError, match="different sizes"):
            first.early_mean([1.0])


def test_a_learner_does_not_train_far_beyond_the_end_of_one_on_another_host():
    with Networks(2).add_training(2) as (own, other):
        own.tolerances = Tolerances.of(local_steps=1)
        (lifecycle := Lifecycle(own)).note_step()
        other.announce(stage=Stage.FINISHED, step=5)
        until(lambda: not own.training())
        own.note(step=25)
        lifecycle.check()
        own.note(step=26)
        with pytest.raises(SystemExit, match="2"):
            lifecycle.check()


def test_a_jump_after_the_last_batch_is_no_training_beyond_the_end_of_another_learner():
    """Each of two asynchronous learners has trained many batches before it hears of the other's."""
    with Networks(2).add_training(2) as (own, other):
        own.tolerances = other.tolerances = Tolerances.of(local_steps=1)
        (lifecycle := Lifecycle(own)).note_step()
        own.note(batches=[0, 78, 0], step=39)
        other.note(batches=[0, 0, 80], step=40)
        end = in_thread(Lifecycle(other)._finish)
        until(lambda: not own.training())
        count = BatchCount(own)
        assert count.add_batch(39) == 79
        own.announce()
        until(lambda: other.training()[0].status.step == 79)
        lifecycle.check()
        with pytest.raises(TimeoutError):  # the other still waits for the job's outcome
            end.result(0.1)

        count.add_batch(79)
        own.announce()
        assert end.result(PATIENCE) is None
        with pytest.raises(SystemExit, match="2"):
            lifecycle.check()


def test_the_exit_of_another_thread_is_not_that_of_the_script(monkeypatch):
    monkeypatch.setattr(sys, "exit", sys.exit)  # which undoes `watch_exit`
    with Networks(1).add_training(1) as (network,):
        (lifecycle := Lifecycle(network)).note_step()
        lifecycle.watch_exit()
        assert in_thread(sys.exit, 1).exception(PATIENCE).code == 1
        lifecycle.leave()
        assert network.status.outcome == JobOutcome.SUCCEEDED


def test_the_older_of_two_learners_keeps_a_place_that_both_have():
    with Networks(2) as networks:
        older, younger = together(Membership, [networks.add(place=place) for place in range(2)])
        younger.network.announce(place=0)
        until(lambda: all([peer.status.place for peer in network.peers.values()] == [0] for network in networks))
        older.check_place()
        with pytest.raises(PlaceTaken):
            younger.check_place()


def test_a_learner_that_is_first_only_after_it_has_skipped_a_save_cannot_succeed():
    with Networks(1).add_training(1) as (network,):
        (lifecycle := Lifecycle(network)).note_step()
        lifecycle.writer.note_final_save(has_writer=False)
        assert lifecycle.is_first() and lifecycle._finish() and network.status.outcome == JobOutcome.OPEN
