"""What a learner takes of another's registered dataset or sampler."""

import random

import torch
from support.epochs import Learner
from torch.utils.data import DataLoader, Dataset, Sampler

from horovod_dpsgd import upgrade
from horovod_dpsgd.job.elastic.state import pack, unpack
from horovod_dpsgd.script.state.registered import DataState


class Stateful:
    def __init__(self, **entries):
        vars(self).update(entries)

    def state_dict(self):
        return dict(vars(self))

    def load_state_dict(self, state):
        assert state.keys() == vars(self).keys()
        vars(self).update(state)


class Lessons(Stateful, Dataset):
    pass


class Resumable(Stateful, Sampler):
    def __iter__(self):
        while self.done < 8:
            self.done += 1
            yield self.done - 1


def hand_over(sender, receiver):
    receiver.load_state_dict(unpack(pack(sender.state_dict())))
    receiver.warn()


def test_the_jobs_entries_are_handed_over_and_a_learners_own_stay(caplog):
    first, second = (
        Lessons(stage=0, weights=torch.ones(3), rank=rank, chance=random.Random(rank).getstate(), unsendable=object())
        for rank in range(2)
    )
    states, own = [DataState(first), DataState(second)], second.state_dict()
    first.stage, first.chance = 4, random.Random(7).getstate()
    first.weights[0] = 5
    hand_over(*states)
    hand_over(*states)
    assert (second.stage, second.weights.tolist()) == (4, [5, 1, 1])
    assert (second.rank, second.chance, second.unsendable) == (1, own["chance"], own["unsendable"])
    assert caplog.text.count("Lessons keeps this learner's own rank, chance, unsendable") == 1


def test_a_state_need_not_be_a_dictionary():
    class Stage(Dataset):
        stage = 0

        def state_dict(self):
            return self.stage

        def load_state_dict(self, state):
            self.stage = state

    first, second = Stage(), Stage()
    states = DataState(first), DataState(second)
    first.stage = 2
    hand_over(*states)
    assert second.stage == 2
    (of_format_3,) = upgrade.checkpoint({"registered": [None]}, "a.pt")["registered"]
    states[1].load_state_dict(of_format_3)
    assert second.stage == 2


def test_a_position_is_not_applied_twice():
    samplers = [Resumable(done=0, stage=0) for _ in range(2)]
    states, first = [DataState(sampler) for sampler in samplers], Learner()
    loaders = [DataLoader(range(8), sampler=sampler, collate_fn=list) for sampler in samplers]
    first.train(loaders[0], steps=3, count=1)
    samplers[0].stage = 1
    hand_over(*states)
    assert samplers[1].stage == 1
    assert Learner(state=first.states[2]).train(loaders[1], steps=3, count=1) == ["0", [2]]


def test_the_state_of_a_loader_is_never_asked_for(caplog):
    hand_over(DataState(DataLoader(range(8))), DataState(DataLoader(range(8))))
    assert "DataLoader keeps this learner's own position" in caplog.text
