"""The guarantees of an elastic job hold in simulated jobs, and each check can fail."""

import datetime
import math
import sys
from unittest.mock import Mock

import pytest
import torch
from conftest import HUNG, run

from simulation.__main__ import report_coverage
from simulation.history import Mean
from simulation.invariants import INVARIANTS
from simulation.planted import BUGS
from simulation.scenarios import SCENARIOS
from simulation.script import Script

pytestmark = pytest.mark.mpi

COMMAND = ["-m", "tests.simulation"]
QUICK_SEEDS, FIXED_SEEDS, NIGHTLY_SEEDS = 4, 54, 2000
NIGHTLY_PARTS = 4  # so that the workers of `pytest -n` share the seeds
SCENARIO_PARTS = 13
FAULTS_BY_SEED = {  # none of them varies a scenario, so new scenarios do not change them
    1479980474: "the job begins again, and waits for the place of a learner that was cut off",
    1479980708: "the same in an asynchronous job with a quorum",
    1479981388: "a learner that is still joining trains alone, and replaces the model of those that have finished",
    1479980539: "a learner saves at a signal while it catches up, with its old position in the data",
    1479982432: "a learner leaves the final checkpoint to a group that has yielded too",
}


def simulate(python, jobs, status=0):
    """Return the lines of the output. The jobs share a command, whose start costs more than one of them."""
    return run([python, *COMMAND, *map(str, jobs)], HUNG + 10 * len(jobs), status).stdout.splitlines()


def assert_all_hold(python, jobs):
    assert simulate(python, jobs)[-1] == f"{len(jobs)} of {len(jobs)} jobs hold"


def test_quick_seeds(loaded_python):
    assert_all_hold(loaded_python, range(QUICK_SEEDS))


def test_seeds_that_have_found_a_fault(loaded_python):
    assert_all_hold(loaded_python, FAULTS_BY_SEED)


@pytest.mark.slow  # test_quick_seeds is its short form
def test_the_invariants_hold_and_none_is_rare(loaded_python):
    assert_all_hold(loaded_python, range(QUICK_SEEDS, QUICK_SEEDS + FIXED_SEEDS))


@pytest.mark.slow
@pytest.mark.parametrize("part", range(NIGHTLY_PARTS))
def test_new_seeds_every_day(loaded_python, part):
    count = NIGHTLY_SEEDS // NIGHTLY_PARTS  # consecutive seeds, so that each part has every kind of plan
    first = NIGHTLY_SEEDS * datetime.date.today().toordinal() + part * count
    assert_all_hold(loaded_python, range(first, first + count))


@pytest.mark.parametrize("part", range(SCENARIO_PARTS))
def test_scenarios(loaded_python, part):
    assert_all_hold(loaded_python, list(SCENARIOS)[part::SCENARIO_PARTS])


@pytest.mark.slow
def test_no_scenario_depends_on_the_order_of_the_threads(loaded_python):
    simulate(loaded_python, [*SCENARIOS, "--schedule", 1])


def test_every_invariant_finds_a_planted_bug(loaded_python, soak):
    name_for_invariant = {bug.invariant: name for name, bug in reversed(BUGS.items())}
    bugs = BUGS if soak else {name: BUGS[name] for name in name_for_invariant.values()}
    lines = simulate(loaded_python, bugs, status=1)
    for name, bug in bugs.items():
        replay = f"Replay: python -m tests.simulation {bug.scenario} --plant {name} --verbose"
        assert any(line.startswith(f"{bug.invariant}: ") and line.endswith(replay) for line in lines), name
    assert {bug.invariant for bug in bugs.values()} == set(INVARIANTS)


def test_an_invariant_that_rarely_applies_fails_the_run(capsys):
    applied = dict.fromkeys(INVARIANTS, FIXED_SEEDS)
    assert report_coverage(applied, FIXED_SEEDS)
    assert not report_coverage(applied | {"one_writer": 1}, FIXED_SEEDS)
    assert capsys.readouterr().out.count("too rare") == 1


@pytest.mark.parametrize(("diverged_at", "holds"), [(4.0, True), (5.0, True), (6.0, False), (None, False)])
def test_a_mean_may_be_nan_once_its_only_member_has_diverged(monkeypatch, tmp_path, diverged_at, holds):
    monkeypatch.setattr("simulation.script.current", Mock())
    script = Script(Mock(), tmp_path)
    script.diverged_at = diverged_at
    nan = torch.tensor([math.nan])
    mean = Mean(5.0, script, index=(), members=frozenset([script]), inputs={script: nan}, result=nan, furthest=1)
    job = Mock(scripts=[script], history=Mock(means=[mean]))
    assert all(is_right for is_right, _ in INVARIANTS["means_are_right"](job)) == holds


def test_a_replay_repeats_every_packet(loaded_python, soak):
    after_others = run([loaded_python, *COMMAND, "4", "3", "--verbose"], HUNG, 0).stdout.splitlines()
    alone = run(
        [sys.executable if soak else loaded_python, *COMMAND, "3", "--verbose"], HUNG, 0, env={"PYTHONHASHSEED": "7"}
    ).stdout.splitlines()
    assert "the checksum of all packets" in alone[-2] and alone[-2] in after_others
