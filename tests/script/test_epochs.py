import itertools
from types import SimpleNamespace

import pytest
from support.epochs import Learner
from torch.utils.data import DataLoader, DistributedSampler

from horovod_dpsgd import upgrade
from horovod_dpsgd.script import epochs


class Stream:
    def __iter__(self):
        return iter("abcdefgh")


@pytest.mark.parametrize(
    ("make", "steps", "accumulate", "whole", "from_step_5"),
    [
        (lambda: "abcd", None, 1, "0abcd1abcd2abcd", "1bcd2abcd"),
        (lambda: "abcd", 2, 2, "0abcd1abcd2abcd", "2cd"),
        (lambda: "abc", 4, 1, "0abca1abca2abca", "1bca2abca"),
        (Stream, 3, 2, "0abcdef1abcdef2abcdef", "1ef2abcdef"),
        (lambda: itertools.cycle("abcdefg"), 3, 1, "0abc1def2gab", "1a2bcd"),
    ],
    ids=["plain", "accumulated", "short loader", "stream", "iterator"],
)
def test_a_learner_reads_on_where_the_job_is(make, steps, accumulate, whole, from_step_5):
    first = Learner()
    assert "".join(first.train(make(), steps, accumulate)) == whole
    assert "".join(Learner(state=first.states[5]).train(make(), steps, accumulate)) == from_step_5


def test_after_a_jump_an_epoch_ends_where_that_of_the_others_does():
    others = Learner()
    others.train("abcd")
    assert "".join(Learner().train("abcd", jumps={0: others.states[2]})) == "0ad1abcd2abcd"
    assert "".join(Learner().train("abcd", jumps={2: others.states[5]})) == "0abccd2abcd"


def test_an_iterator_is_never_read_ahead(caplog):
    others = Learner()
    others.train(itertools.count(), 100)
    assert Learner().train(itertools.count(), 100, jumps={2: others.states[298]}) == ["0", 0, 1, 2, 3]
    assert not caplog.text
    assert Learner(state=others.states[298]).train(itertools.count(), 100) == ["2", 0, 1]
    assert "does not skip the batches of an iterator" in caplog.text


@pytest.mark.parametrize(("meet", "after_the_jump"), [("127.0.0.1:29400", 14), ("", 998)], ids=["elastic", "fixed"])
def test_a_stream_is_skipped_only_briefly_while_a_partner_waits(monkeypatch, meet, after_the_jump):
    class SlowStream:
        seconds = 0

        def __iter__(self):
            for number in itertools.count():
                self.seconds += epochs.SKIPPING / 4
                yield number

    others, stream = Learner(), SlowStream()
    others.train(stream, 1000, count=1)
    monkeypatch.setenv("DPSGD_MEET", meet)
    monkeypatch.setattr(epochs, "time", SimpleNamespace(monotonic=lambda: stream.seconds))
    seen = Learner(state=others.states[9]).train(stream, 1000, count=1, jumps={9: others.states[997]})
    assert seen == ["0", 9, after_the_jump, after_the_jump + 1]


class Samples(list):
    """Counts how many are loaded."""

    loaded = 0

    def __getitem__(self, index):
        self.loaded += 1
        return index


def shuffled(size, rank, batch_size, state=None, jumps=()):
    """Returns a learner, what it sees of three epochs of 48 samples, and how many samples it loads."""
    learner, samples = Learner(size, state), Samples(range(48))
    sampler = DistributedSampler(samples, size, rank)
    loader = DataLoader(samples, batch_size, sampler=sampler, collate_fn=list)
    return learner, learner.train(loader, jumps=jumps, begin_epoch=sampler.set_epoch), samples.loaded


@pytest.mark.parametrize(("size", "batch_size"), [(2, 2), (4, 2), (1, 2), (4, 1)])
def test_with_any_number_of_learners_just_the_rest_is_trained(size, batch_size):
    before = [shuffled(2, rank, 2) for rank in range(2)]
    after = [shuffled(size, rank, batch_size, before[0][0].states[16]) for rank in range(size)]  # a third of epoch 1
    seen = [sample for _, batches, _ in before for batch in batches[14:18] for sample in batch]
    for _, batches, loaded in after:
        assert [epoch for epoch in batches if isinstance(epoch, str)] == ["1", "2"] and loaded == (32 + 48) / size
        seen += [sample for batch in batches[1 : batches.index("2")] for sample in batch]
    assert sorted(seen) == list(range(48))


def test_a_jump_into_another_epoch_shuffles_as_the_others_do():
    others, expected, _ = shuffled(2, 0, 2)
    assert shuffled(2, 0, 2, jumps={3: others.states[16]})[1][5:] == expected[19:]


def test_a_state_of_version_0_1_gives_the_position_by_its_step(caplog):
    old = 6, upgrade.algorithm_state({"step": 6, "saved_by": "learner 0 of 2, topology matching, seed 0"})["progress"]
    assert old[1]["batches"] == 12
    assert "".join(Learner(2, old).train("abcd")) == "1cd2abcd" and not caplog.text
    assert Learner(4, old).train("abcd") and "does not record its epoch" in caplog.text


def test_a_loop_without_steps_is_an_error():
    with pytest.raises(RuntimeError, match="no step was taken in epoch 0"):
        Learner().train("abcd", accumulate=5)
