"""`intervals()` and short epochs read on in the data. examples/test_gpt.py has stragglers and replacements."""

import itertools
from contextlib import closing
from types import SimpleNamespace

import pytest
import torch
from torch.utils.data import DataLoader, DistributedSampler, IterableDataset

import horovod_dpsgd as dpsgd
from horovod_dpsgd.script.reader import Reader
from horovod_dpsgd.script.state.data_positions import DataPositions


class Stream(IterableDataset):
    def __iter__(self):
        return iter(range(17))


def shuffled():
    return DataLoader(range(17), sampler=DistributedSampler(range(17), 1, 0))


LOADERS = {
    "stream": lambda: DataLoader(Stream()),
    "shuffled": shuffled,
    "list": lambda: list(range(17)),
    "iterator": lambda: itertools.cycle(range(17)),
    "function": lambda: lambda skipped: range(skipped % 17, 17),
}


def by_intervals(optimizer, loader):
    return ((batch for _, batch in interval) for interval in optimizer.intervals(20, loader, every=3))


def by_epochs(optimizer, loader, count=5, steps=4):
    for epoch, batches in optimizer.epochs(count, loader, steps):
        if isinstance(getattr(loader, "sampler", None), DistributedSampler):
            loader.sampler.set_epoch(epoch)
        yield batches


def train(loop, loader, state=None):
    """Accumulates two batches in a step. Returns the batches, the state after each step, and the intervals' ends."""
    model, seen, states, ends = torch.nn.Linear(1, 1), [], {}, []
    with closing(dpsgd.DecentralizedOptimizer(torch.optim.SGD(model.parameters()), model)) as optimizer:
        if state:
            optimizer.load_state_dict(state)
        for batches in loop(optimizer, loader):
            for number, batch in enumerate(batches, 1):
                seen.append(int(batch))
                if number % 2 == 0:
                    optimizer.step()
                    states[optimizer.steps_taken] = optimizer.state_dict()
            ends.append(optimizer.steps_taken)
    return seen, states, ends


@pytest.mark.parametrize(
    ("loop", "kind"), [*((by_intervals, kind) for kind in LOADERS), *((by_epochs, kind) for kind in list(LOADERS)[:3])]
)
def test_no_batch_is_repeated_within_a_pass_wherever_the_run_resumes(loop, kind):
    seen, states, ends = train(loop, LOADERS[kind]())
    assert ends == ([3, 6, 9, 12, 15, 18, 20] if loop is by_intervals else [4, 8, 12, 16, 20])
    assert sorted(seen[:17]) == sorted(seen[17:34]) == list(range(17))
    assert (seen[:17] != seen[17:34]) == (kind == "shuffled")
    for step, state in states.items():
        assert train(loop, LOADERS[kind](), state)[0] == seen[2 * step :]


def test_epochs_that_fill_a_pass_by_accumulation_begin_a_new_one():
    def loop(optimizer, loader):
        return by_epochs(optimizer, loader, count=2, steps=8)

    seen, states, _ = train(loop, range(17))
    assert seen == 2 * list(range(16))
    assert train(loop, range(17), states[3])[0] == seen[6:]
    del states[11]["decentralized"]["data_positions"]  # as version 0.5 saves it
    assert train(loop, range(17), states[11])[0] == seen[22:]


def test_the_loader_of_a_second_phase_is_read_from_its_start():
    def loop(optimizer, loaders):
        for last, loader in zip((2, 4), loaders, strict=True):
            for interval in optimizer.intervals(last, loader, every=10):
                yield (batch + 1000 * step for step, batch in interval)

    loaders = range(100), range(100, 200)
    seen, states, _ = train(loop, loaders)
    assert seen == [0, 1, 1002, 1003, 2100, 2101, 3102, 3103]
    assert train(loop, loaders, states[3])[0] == seen[6:]


def test_an_iterator_that_runs_out_is_an_error():
    with pytest.raises(RuntimeError, match="run out of data"):
        train(by_intervals, iter(range(9)))


@pytest.mark.parametrize(("size", "batch_size"), [(1, 2), (3, 2), (4, 1)])
def test_other_learners_continue_after_the_samples_that_were_read(size, batch_size):
    before, after = (DataPositions(SimpleNamespace(rank=0, size=n), False) for n in (2, size))
    before.set_width(4)
    before.note_step(6, batches=1)
    after.load_state_dict(before.state_dict(), 6)
    loader = DataLoader(range(0, 96, size), batch_size)
    assert next(Reader(loader, after, size).rest_of_pass())[0] == 24
