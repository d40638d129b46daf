"""The guarantees of an elastic job hold in simulated jobs, and each check can fail."""

import datetime
import sys

import pytest
from conftest import HUNG, run

from simulation.invariants import INVARIANTS
from simulation.planted import BUGS
from simulation.scenarios import SCENARIOS

pytestmark = pytest.mark.mpi

COMMAND = ["-m", "tests.simulation"]
PARTS = 4  # so that the workers of `pytest -n` share the seeds
FIXED_SEEDS, NIGHTLY_SEEDS = 100, 2000


@pytest.mark.parametrize("part", range(PARTS))
def test_the_invariants_hold(loaded_python, soak, part):
    """With --soak every day has new seeds."""
    count = (NIGHTLY_SEEDS if soak else FIXED_SEEDS) // PARTS
    first = part * count + (NIGHTLY_SEEDS * datetime.date.today().toordinal() if soak else 0)
    done = run([loaded_python, *COMMAND, f"{first}-{first + count - 1}"], HUNG + 10 * count, 0)
    assert done.stdout == f"{count} of {count} jobs hold\n"


@pytest.mark.parametrize("name", SCENARIOS)
def test_scenario(loaded_python, name):
    assert run([loaded_python, *COMMAND, name], HUNG, 0).stdout == "1 of 1 jobs hold\n"


@pytest.mark.parametrize("invariant", [invariant.__name__ for invariant in INVARIANTS])
def test_a_planted_bug_breaks_its_invariant(loaded_python, invariant):
    words = [BUGS[invariant][1], "--plant", invariant]
    lines = run([loaded_python, *COMMAND, *words], HUNG, 1).stdout.splitlines()
    (line,) = (line for line in lines if line.startswith(f"{invariant}: "))
    assert line.endswith(f"Replay: python -m tests.simulation {' '.join(words)} --verbose")


def test_a_replay_repeats_every_packet(loaded_python):
    after_others = run([loaded_python, *COMMAND, "4", "3", "--verbose"], HUNG, 0).stdout.splitlines()
    alone = run([sys.executable, *COMMAND, "3", "--verbose"], HUNG, 0, env={"PYTHONHASHSEED": "7"}).stdout.splitlines()
    assert "the checksum of all packets" in alone[-2] and alone[-2] == after_others[-2]
