"""The rule by which every kind of job finds the checkpoint to resume from."""

from itertools import permutations
from pathlib import Path

import pytest

from horovod_dpsgd.errors import DataError
from horovod_dpsgd.system.checkpoint_choice import Held, MixedRuns, NoneIntact, choose, describe

HOSTS = ["ant", "bee", "cat", "cat"]


def on(disk, *steps, run="ours", **keys):
    return [Held(disk, Path("runs/job", str(step)), step, run, **keys) for step in steps]


def half(disk, *steps, **keys):
    """Return the parts of checkpoints of two ranks, each of which has its own disk."""
    return on(disk, *steps, ranks=frozenset({disk}), size=2, **keys)


def places(held):
    return sorted((each.disk, each.step) for each in held)


# What the disks hold, and the disks and the step of the choice
NEWEST = {
    "one disk": (on(0, 10, 20), [0], 20),
    "copies on all disks": (on(0, 10, 20) + on(1, 10, 20), [0, 1], 20),
    "the first disk was emptied": (on(1, 10, 20), [1], 20),
    "the newest was deleted from the first disk": (on(0, 10) + on(1, 10, 20), [1], 20),
    "the first host returns after an outage": (on(0, 10, 20) + on(1, 30, 40), [1], 40),
    "the newest is damaged": (on(0, 10) + on(0, 20, is_intact=False), [0], 10),
    "one copy is damaged": (on(0, 20, is_intact=False) + on(1, 10, 20), [1], 20),
    "a file is too damaged to name its run": (on(0, 10) + on(1, 20, run="", is_intact=False), [0], 10),
    "more training counts, not more steps": (on(0, 90, age=(100,)) + on(1, 50, age=(200,)), [1], 50),
    "parts belong together": (half(0, 10) + half(1, 10), [0, 1], 10),
    "of one step, the complete one": (half(0, 10, save="a") + on(1, 10, save="b"), [1], 10),
    "of one step, the first disk's": (on(0, 10, save="a") + on(1, 10, save="b"), [0], 10),
    "no run is named": (on(0, 10, run="") + on(1, 20, run=""), [1], 20),
    "a host returns from before the run had a name": (on(0, 10, run="") + on(1, 30), [1], 30),
}


@pytest.mark.parametrize(("held", "disks", "step"), NEWEST.values(), ids=NEWEST)
def test_the_newest_intact_checkpoint_wins_in_any_order_of_the_list(held, disks, step):
    for shuffled in permutations(held):
        chosen = choose(shuffled, HOSTS)
        assert places(chosen.parts) == [(disk, step) for disk in disks]
        assert chosen.is_complete
        assert not chosen.abandoned


def test_empty_disks_start_a_new_run():
    assert choose([], HOSTS) is None


def test_the_newest_is_chosen_even_if_a_part_of_it_is_missing():
    chosen = choose(half(0, 10, 20) + half(1, 10), HOSTS)
    assert places(chosen.parts) == [(0, 20)]
    assert not chosen.is_complete


# What the disks hold, the step that the user names, and the error
REFUSED = {
    "an added host has a longer experiment": (
        on(0, 20) + on(1, 20) + on(2, 40, run="old"),
        None,
        MixedRuns,
        r"runs/job are of different runs \(ant has step 20, bee has step 20; cat has step 40\)",
    ),
    "or a shorter one": (on(0, 20) + on(1, 10, run="old"), None, MixedRuns, "ant has step 20; bee has step 10"),
    "or one of an earlier release": (on(0, 20) + on(1, 40, run=""), None, MixedRuns, "bee has step 40"),
    "two runs have shared a folder": (on(0, 20) + on(0, 30, run="old"), None, MixedRuns, "different runs"),
    "a step does not choose a run": (on(0, 20) + on(1, 40, run="old"), 20, MixedRuns, "different runs"),
    "all are damaged": (on(0, 10, 20, is_intact=False), None, NoneIntact, "no checkpoint in runs/job is intact"),
    "no such step": (on(0, 10) + on(1, 20), 15, DataError, r"of step 15 \(steps that have one: 10, 20\)"),
    "the step is damaged": (on(0, 10, is_intact=False) + on(0, 20), 10, DataError, "no intact checkpoint of step 10"),
    "a step of an empty folder": ([], 10, DataError, "no intact checkpoint of step 10"),
}


@pytest.mark.parametrize(("held", "step", "error", "message"), REFUSED.values(), ids=REFUSED)
def test_what_would_lose_work_is_refused(held, step, error, message):
    with pytest.raises(error, match=message):
        choose(held, HOSTS, step)


ONCE = {"rewinds": (10,)}

# What the disks hold, the step that the user names; the chosen step, its rewinds, and what is abandoned
GOING_BACK = {
    "to a step": (on(0, 10, 20) + on(1, 20, 30), 10, 10, (10,), [(0, 20), (1, 20), (1, 30)]),
    "a restart before the first save": (on(0, 10), 10, 10, (10,), []),
    "a restart of the same command": (on(0, 10) + on(0, 15, **ONCE), 10, 15, (10,), []),
    "the same, when the step is no longer kept": (on(0, 50, **ONCE), 10, 50, (10,), []),
    "a host returns that was away": (on(0, 15, **ONCE) + on(1, 10, 30), None, 15, (10,), [(1, 30)]),
    "it has an earlier release's": (on(0, 15, **ONCE) + on(1, 30, run=""), None, 15, (10,), [(1, 30)]),
    "again, to another step": (on(0, 15, 25, **ONCE) + on(1, 15), 15, 15, (10, 15), [(0, 25), (1, 15)]),
}


@pytest.mark.parametrize(("held", "named", "step", "rewinds", "abandoned"), GOING_BACK.values(), ids=GOING_BACK)
def test_a_run_goes_back_once_and_for_good(held, named, step, rewinds, abandoned):
    chosen = choose(held, HOSTS, named)
    assert (chosen.first.step, chosen.rewinds, places(chosen.abandoned)) == (step, rewinds, abandoned)


def test_disks_of_one_host_are_told_apart_by_their_ranks():
    text = describe(on(2, 20, 10) + on(3, 30), HOSTS, disks=[0, 2, 3])
    assert text == "ant has no checkpoint, cat (rank 2) has step 20, cat (rank 3) has step 30"
