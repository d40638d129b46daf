"""A part of an elastic job yields to a larger one that it finds on the disk, but to none that is over."""

from types import SimpleNamespace

import pytest

from horovod_dpsgd.job.elastic.parts import PREFIX, Parts
from horovod_dpsgd.job.elastic.peer import Stage, Status
from horovod_dpsgd.job.elastic.records import Record

RUN_ID = 7


def status(name, step=0):
    return Status(ord(name), {}, stage=Stage.TRAINING, step=step, run_id=RUN_ID)


def learner(name, folder, history):
    """history: the members of its part at each step, such as "abc ab"."""
    network = SimpleNamespace(status=status(name), options=SimpleNamespace(places=4), record=Record(""))
    parts = Parts(network)
    parts.folders.add(folder)
    peers = {other: SimpleNamespace(status=status(other)) for other in set(history) - {name, " "}}
    parts.note_partners(peers.values())
    for step, members in enumerate(history.split()):
        network.status = status(name, step)
        for other, peer in peers.items():
            peer.is_lost = other not in members
        parts.note_members(peers[other] for other in members if other != name)
    return parts


@pytest.mark.parametrize(
    ("of_a", "of_d", "must_yield"),
    [
        ("abcd abc", "abcd d", True),
        ("abcd ab", "abcd cd", False),  # equal halves
        ("abcd", "abcd d", False),  # the others have died
        ("abcd abd", "abcd abd d", False),  # it was in the larger part
        ("abcd abc abcd", "abcd d abcd d", False),  # the cut was mended, and then the others have died
        ("abcd abc abcd abc", "abcd d abcd d", True),
    ],
)
def test_who_yields(tmp_path, of_a, of_d, must_yield):
    first = learner("a", tmp_path, of_a)
    last = learner("d", tmp_path, of_d)
    first.read()
    last.read()
    assert last.must_yield() == must_yield and not first.must_yield()


@pytest.mark.parametrize(("history", "is_kept"), [("abcd a", False), ("abcd ab", True)])
def test_a_result_stays_unless_a_larger_part_has_another(tmp_path, history, is_kept):
    (tmp_path / f"{PREFIX}{RUN_ID}").write_bytes(b"[[1, \0\xff\n")  # a damaged line
    learner("a", tmp_path, history).note_success()
    other = learner("d", tmp_path, "abcd cd")
    other.read()
    assert other.must_yield() == other.has_other_succeeded() == is_kept
