"""A task is made under the run's seed, and one whose held-out data differ nevertheless gets a warning."""

import os
import random
from types import SimpleNamespace

import numpy as np
import pytest
import torch

from horovod_dpsgd.job.seeds import seed_everything
from horovod_dpsgd.training import Recipe, Task
from horovod_dpsgd.training.startup import isolated, same_heldout, seeded
from horovod_dpsgd.training.storage import upgrade

KEYS = dict(task="table", model="mlp", lr=1, batch_size=2, epochs=1)
ROWS = torch.arange(400.0).view(100, 4).sin()


class Table(Task):
    make_model = train_batches = loss = score = None
    samples = 60

    def __init__(self, rows=ROWS[:40], batch_size=16):
        self.rows = rows
        self.batch_size = batch_size

    def shard_batches(self, part, shard, shards):
        return ({"rows": rows, "path": str(id(self))} for rows in self.rows[shard::shards].split(self.batch_size))


class Noisy(Table):
    def __init__(self):
        super().__init__()
        self.generators = [np.random.default_rng(), torch.Generator(), random.Random()]

    def draw(self):
        numpy, own, python = self.generators
        return [numpy.random(), torch.rand(1, generator=own).item(), python.random(), torch.rand(1).item()]

    def shard_batches(self, part, shard, shards):
        return ((rows, torch.tensor([self.draw()] * len(rows))) for rows in self.rows.split(16))


@pytest.fixture(autouse=True)
def nothing_said_yet():
    same_heldout._warn.cache_clear()


def draws(recipe, _may_fetch=False):
    return random.random(), np.random.rand(), torch.rand(1).item()


def test_a_task_draws_by_the_seed_of_its_run():
    made = [seeded.make_task(Recipe(**KEYS, seed=seed), draws, False) for seed in (0, 1, 0)]
    assert made[0] == made[2] and not set(made[0]) & set(made[1])


def test_the_task_of_an_older_run_draws_by_the_seed_of_its_script(tmp_path):
    recipe = Recipe(**upgrade.recipe(KEYS | {"format": 14}, tmp_path / "config.yaml"))
    seed_everything(42)
    expected = draws(recipe)
    seed_everything(42)
    assert seeded.make_task(recipe, draws, False) == expected


@pytest.mark.parametrize(
    ("first", "second", "warns"),
    [
        (Table(), Table(ROWS[40:80]), True),
        (Table(), Table(ROWS[:40].flip(0)), True),
        (Table(), Table(torch.cat([ROWS[:39], ROWS[99:]])), True),
        (Table(), Table(batch_size=7), False),
        (Table(), Table(ROWS[:40] * (1 + 2e-7)), False),
        (Noisy(), Noisy(), False),
    ],
)
def test_ranks_with_other_heldout_data_get_a_warning(first, second, warns, tmp_path, capsys):
    ranks = SimpleNamespace(broadcast=lambda _: same_heldout.sketch_of(first), gather=lambda own: [False, own])
    ranks.by_first = lambda work: work()
    ranks.rank = 0
    learners = SimpleNamespace(size=1, fixed_group=SimpleNamespace(without_timeout=lambda: ranks))
    same_heldout.check(second, Recipe(**KEYS), learners, tmp_path)
    assert ("warning: rank 1 has other held-out data" in capsys.readouterr().err) == warns


def test_a_resume_and_an_evaluation_compare_with_the_start(learners, tmp_path, capsys):
    recipe = Recipe(**KEYS)
    same_heldout.check(Table(), recipe, learners, tmp_path)
    recipe.stored_run = tmp_path
    same_heldout.check(Table(), recipe, learners, tmp_path)
    same_heldout.check_stored(Table(), tmp_path)
    assert not capsys.readouterr().err
    same_heldout.check(Table(ROWS[1:]), recipe, learners, tmp_path)
    assert "than the run began with" in capsys.readouterr().err
    same_heldout._warn.cache_clear()
    same_heldout.check_stored(Table(ROWS[1:]), tmp_path)
    assert "than the run began with" in capsys.readouterr().err


def test_a_large_set_is_read_only_in_part_and_the_task_does_not_notice():
    class Switching(Table):
        augments = True

        def shard_batches(self, part, shard, shards):
            self.augments = False
            yield from super().shard_batches(part, shard, shards)
            raise AssertionError("read to the end")

    task = Switching(torch.rand(5000, 1))
    (values,) = same_heldout.sketch_of(task).values()
    assert len(values) == same_heldout.SAMPLES and task.augments


@pytest.mark.parametrize(("earlier", "phrase"), [(Table(), ""), (Table(ROWS[1:]), "had other"), (None, "is unknown")])
def test_init_from_warns_unless_the_split_is_known_to_be_the_same(earlier, phrase, learners, tmp_path, capsys):
    first = tmp_path / "first"
    first.mkdir()
    if earlier:
        three_ranks = SimpleNamespace(size=3, fixed_group=learners)
        same_heldout.check(earlier, Recipe(**KEYS), three_ranks, first)
    same_heldout.check(Table(), Recipe(**KEYS, init_from=first), learners, tmp_path)
    said = capsys.readouterr().err
    assert phrase in said and ("warning" in said) == bool(phrase)


def test_a_stream_is_not_used_up():
    task = Table()
    task.streams = {"heldout": iter([(ROWS,)])}
    task.shard_batches = lambda part, *_: task.streams[part]
    assert not same_heldout.sketch_of(task) and len(list(task.streams["heldout"])) == 1


def test_the_comparison_consumes_no_random_numbers():
    tasks = [Noisy(), Noisy()]
    for task in tasks:
        task.generators = [np.random.default_rng(1), torch.Generator().manual_seed(1), random.Random(1)]
    torch.manual_seed(1)
    expected = tasks[0].draw()
    torch.manual_seed(1)
    same_heldout.sketch_of(tasks[1])
    assert tasks[1].draw() == expected


def test_a_cache_on_disk_is_not_left_half_filled(tmp_path, monkeypatch):
    class Caching(Table):
        def shard_batches(self, part, shard, shards):
            for index, batch in enumerate(super().shard_batches(part, shard, shards)):
                torch.save(batch, tmp_path / f"{index}.pt")
                yield batch

    written = isolated.bytes_written(os.getpid())
    (tmp_path / "probe").write_text("counted?")
    if isolated.bytes_written(os.getpid()) == written:
        pytest.skip("the kernel does not count writes to this file system")
    monkeypatch.setattr(same_heldout, "SAMPLES", 16)
    assert same_heldout.sketch_of(Caching())
    assert len(list(tmp_path.glob("*.pt"))) == 3
