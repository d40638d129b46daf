"""`intervals()` and short epochs read on in the data. examples/test_gpt.py has stragglers and replacements."""

import itertools
from contextlib import closing
from types import SimpleNamespace

import pytest
import torch
from torch.utils.data import BatchSampler, DataLoader, DistributedSampler, IterableDataset

import horovod_dpsgd as dpsgd
from horovod_dpsgd import upgrade
from horovod_dpsgd.script import epochs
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
    "function of one pass": lambda: lambda skipped: range(skipped, 17),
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
def test_no_batch_is_repeated_within_a_pass_wherever_the_run_resumes(loop, kind, soak):
    seen, states, ends = train(loop, LOADERS[kind]())
    assert ends == ([3, 6, 9, 12, 15, 18, 20] if loop is by_intervals else [4, 8, 12, 16, 20])
    assert sorted(seen[:17]) == sorted(seen[17:34]) == list(range(17))
    assert (seen[:17] != seen[17:34]) == (kind == "shuffled")
    for step, state in list(states.items())[:: 1 if soak else 3]:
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
    before.set_division(ranks=2, batch_size=2)
    before.note_step(6, batches=1)
    after.load_state_dict(before.state_dict(), 6)
    loader = DataLoader(range(0, 96, size), batch_size)
    assert next(Reader(loader, after, size).rest_of_pass())[0] == 24


@pytest.mark.parametrize(
    ("ranks", "saved_size", "size", "skipped", "is_known"),
    [
        (4, 12, 6, 10, True),
        (4, 12, 12, 5, True),
        (2, None, 12, 10, True),
        (4, None, 6, 5, False),
        (4, 12, None, 5, False),
    ],
)
@pytest.mark.parametrize("is_of_0_5", [False, True])
def test_more_ranks_need_the_batch_size(caplog, ranks, saved_size, size, skipped, is_known, is_of_0_5):
    def stream(skipped):
        return itertools.count(skipped)

    before, after = (DataPositions(SimpleNamespace(rank=0, size=n), False) for n in (2, ranks))
    before.set_division(2, None if is_of_0_5 else saved_size)
    before.note_step(10, batches=1)
    state = before.state_dict()
    if is_of_0_5:
        del state["data_positions"]["ranks"], state["data_positions"]["has_batch_size"]
        skipped, is_known = 20 // ranks, ranks == 2
    after.load_state_dict(upgrade.algorithm_state(state), 10)
    assert next(Reader(stream, after, ranks, size).rest_of_pass()) == skipped
    assert ("position in the data is not known" in caplog.text) != is_known


@pytest.fixture
def optimizer():
    model = torch.nn.Linear(1, 1)
    with closing(dpsgd.DecentralizedOptimizer(torch.optim.SGD(model.parameters()), model, stall_timeout=60)) as result:
        yield result


def in_one_tensor():
    buffer = torch.zeros(())
    for number in itertools.count():
        yield buffer.fill_(number)


@pytest.mark.parametrize("accumulate", [1, 3, 300])
def test_a_step_gets_its_micro_batches_one_by_one(optimizer, caplog, accumulate):
    seen = {}
    for interval in optimizer.intervals(5, in_one_tensor(), every=2, accumulate=accumulate):
        for step, batches in interval:
            seen[step] = [int(batch) for batch in batches]
            optimizer.step()
    assert seen == {step: list(range(step * accumulate, (step + 1) * accumulate)) for step in range(5)}
    assert optimizer.state_dict()["decentralized"]["data_positions"]["batches"] == [5 * accumulate]
    assert not caplog.text


def test_a_loop_that_never_steps_is_warned_and_then_ended(optimizer, caplog, monkeypatch):
    monkeypatch.setattr(epochs, "ENDLESS_ITERATIONS", 300)
    numbers = iter(range(1000))
    monkeypatch.setattr(epochs, "time", SimpleNamespace(monotonic=lambda: -numbers.__length_hint__()))  # 1 s a batch
    with pytest.raises(RuntimeError, match=r"in step 0 without calling optimizer.step.*accumulate=4"):
        list(next(optimizer.intervals(10, numbers, every=10)))
    assert next(numbers) == epochs.MANY_ITERATIONS + 62 and len(caplog.messages) == 1


def test_a_long_and_slow_accumulation_trains_with_one_warning(optimizer, caplog, monkeypatch):
    monkeypatch.setattr(epochs, "time", SimpleNamespace(monotonic=itertools.count().__next__))
    for _, number in next(optimizer.intervals(2, itertools.count(1), every=2)):
        if number % 600 == 0:
            optimizer.step()
    assert optimizer.steps_taken == 2 and caplog.text.count("without calling") == 1


class Stateful:
    """Like torchdata's loader, it saves its position in the pass, but not the number of the pass."""

    def __init__(self, position=None):
        self.epoch, self.next_iter_state = 0, position

    def set_epoch(self, epoch):
        self.epoch = epoch

    def __iter__(self):
        first, self.next_iter_state = self.next_iter_state or 0, None
        return iter(range(100 * self.epoch + first, 100 * self.epoch + 8))


class SizedStateful(Stateful):
    def __len__(self):
        return 8


@pytest.mark.parametrize("kind", [Stateful, SizedStateful])
def test_a_loader_with_a_loaded_state_continues_in_its_pass(kind):
    seen, states, _ = train(by_intervals, kind())
    for step in (1, 4, 8, 9):
        assert train(by_intervals, kind((2 * step - 1) % 8 + 1), states[step])[0] == seen[2 * step :]


@pytest.mark.parametrize("loop", ["intervals", "epochs", "unknown size"])
def test_a_resume_with_smaller_micro_batches_continues_at_the_same_row(loop, caplog):
    def three_steps(size, state=None):
        model, rows, sampler = torch.nn.Linear(1, 1), [], BatchSampler(range(60), size, drop_last=True)
        loader = DataLoader(range(60), batch_sampler=list(sampler) if loop == "unknown size" else sampler)
        with closing(dpsgd.DecentralizedOptimizer(torch.optim.SGD(model.parameters()), model)) as optimizer:
            if state:
                optimizer.load_state_dict(state)
            parts = by_epochs(optimizer, loader, 1, 10) if loop == "epochs" else by_intervals(optimizer, loader)
            for batch in itertools.islice(next(parts), 18 // size):
                rows += batch.tolist()
                if len(rows) % 6 == 0:
                    optimizer.step()
            return rows, optimizer.state_dict()

    rows, _ = three_steps(2, three_steps(6)[1])
    assert ("position in the data is not known" in caplog.text) == (loop == "unknown size")
    assert loop == "unknown size" or rows == list(range(18, 36))
