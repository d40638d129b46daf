"""A part of an elastic job yields to a larger one that it finds on the disk, but to none that is over."""

from types import SimpleNamespace

import pytest

from horovod_dpsgd.job.elastic.parts import PREFIX, Parts
from horovod_dpsgd.job.elastic.peer import Stage, Status
from horovod_dpsgd.job.elastic.records import Record

RUN_ID = 7


def status(name, step=0):
    return Status(ord(name), {}, stage=Stage.TRAINING, step=step, run_id=RUN_ID)


def two_learners(folder, history):
    """Returns the `Parts` of "a" and "d". history: their members at each step, as in "abcd/abcd abc/d"."""
    learners = []
    for name in "ad":
        network = SimpleNamespace(status=status(name), options=SimpleNamespace(places=4), record=Record(""))
        learners.append(Parts(network))
        learners[-1].folders.add(folder)
    for step, both in enumerate(history.split()):
        for name, parts, members in zip("ad", learners, both.split("/"), strict=True):
            if members:  # else it is dead
                parts._network.status = status(name, step)
                peers = {other: SimpleNamespace(status=status(other), is_lost=other not in members) for other in "abcd"}
                parts.note_partners(peers.values())
                parts.note_members(peers[other] for other in members)
    return learners


@pytest.mark.parametrize(
    ("history", "must_yield"),
    [
        ("abcd/abcd abc/d", True),
        ("abcd/abcd abc/abcd abc/bcd abc/d", True),  # it notices the cut later, and link by link
        ("abcd/abcd ab/cd", False),  # equal halves
        ("abcd/abcd /d", False),  # the others have died
        ("abcd/abcd abd/abd /d", False),  # it was in the larger part
        ("abcd/abcd abc/d abcd/abcd /d", False),  # the cut was mended, and then the others have died
        ("abcd/abcd abc/d abcd/abcd abc/d", True),
    ],
)
def test_who_yields(tmp_path, history, must_yield):
    first, last = two_learners(tmp_path, history)
    first.read()
    last.read()
    assert last.must_yield() == must_yield and not first.must_yield()


@pytest.mark.parametrize(("history", "is_kept"), [("abcd/abcd a/cd", False), ("abcd/abcd ab/cd", True)])
def test_a_result_stays_unless_a_larger_part_has_another(tmp_path, history, is_kept):
    first, last = two_learners(tmp_path, history)
    with open(tmp_path / f"{PREFIX}{RUN_ID}", "ab") as file:
        file.write(b"[[1, \0\xff\n")  # a damaged line
    first.note_success()
    last.read()
    assert last.must_yield() == last.has_other_succeeded() == is_kept
