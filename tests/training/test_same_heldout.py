"""A task is made under the run's seed, and one whose held-out data differ nevertheless gets a warning."""

import json
import random
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from conftest import HUNG, run

from horovod_dpsgd.job.seeds import generator, seed_everything
from horovod_dpsgd.training import Recipe, same_heldout
from horovod_dpsgd.training.heldout_sketch import Sketch, overlap
from horovod_dpsgd.training.startup import seeded, task_checks

KEYS = dict(task="table", model="mlp", lr=1, batch_size=2, epochs=1)
ROWS = torch.randn(5000, 4, generator=torch.Generator().manual_seed(0))
HELD = ROWS[:40]


def sketched(rows, shards=1, batch=lambda rows: (rows, rows.argmax(1))):
    """Returns the sketch of each shard."""
    sketches = [Sketch(shards) for _ in range(shards)]
    for shard, sketch in enumerate(sketches):
        for part in rows[shard::shards].split(16):
            sketch.add(batch(part))
    return sketches


def noisy(rows):
    return {"rows": rows + torch.randn_like(rows), "labels": rows.argmax(1), "path": str(id(rows))}


def padded(rows):
    return torch.nn.functional.pad(rows, (0, int(rows.argmax())), value=7), rows.argmax(1)


def draws(recipe, _may_fetch=False):
    return random.random(), np.random.rand(), torch.rand(1).item()


def test_large_samples_have_their_stored_projections_and_need_little_memory():
    samples = [torch.randn(1, 1_000_000 + extra, generator=torch.Generator().manual_seed(0)) for extra in range(3)]
    sketch = Sketch(1)
    with torch.profiler.profile(profile_memory=True) as profile:
        for sample in samples:
            sketch.add(sample)
    allocations = [event.self_cpu_memory_usage for event in profile.events()]
    assert 0 < max(allocations) < samples[0].nbytes / 10
    assert sum(allocations) == 0, "nothing is kept"

    def projection(sample):  # onto the whole direction, as in the sketches of stored runs
        direction = torch.rand(sample.numel(), generator=generator("sketch", 0), dtype=torch.float64) - 0.5
        return float(sample.double() @ direction)

    assert sorted(sketch.fields[""].counts) == pytest.approx(sorted(map(projection, samples)), rel=1e-9)


def test_a_task_draws_by_the_seed_of_its_run():
    made = [seeded.make_task(Recipe(**KEYS, seed=seed), draws, False) for seed in (0, 1, 0)]
    assert made[0] == made[2] and not set(made[0]) & set(made[1])


def test_without_seed_task_a_task_draws_by_the_seed_of_its_script():
    recipe = Recipe(**KEYS, seed_task=False)
    seed_everything(42)
    expected = draws(recipe)
    seed_everything(42)
    assert seeded.make_task(recipe, draws, False) == expected


@pytest.mark.parametrize(
    ("now", "before", "is_within"),
    [
        (sketched(ROWS[40:80]), sketched(HELD), False),
        (sketched(ROWS[1:41]), sketched(HELD), False),
        (sketched(ROWS[:3000], 2), sketched(ROWS[2000:], 3), False),
        (sketched(ROWS.flip(0), 2), sketched(ROWS, 3), True),
        (sketched(HELD * (1 + 2e-7)), sketched(HELD), True),
        (sketched(HELD, 2, lambda rows: (rows.tolist(),)), sketched(HELD, 1, lambda rows: (rows.tolist(),)), True),
        # Format 18 has taken each number of an inner list for a sample
        (sketched(HELD, 1, lambda rows: (rows.tolist(),)), sketched(HELD, 1, lambda rows: (rows.flatten(),)), None),
        (sketched(HELD, 1, noisy), sketched(HELD, 2, noisy), True),
        (sketched(HELD, 1, padded), sketched(HELD, 2, padded), True),
        (sketched(HELD, 1, lambda _: (["text"],)), sketched(HELD), None),
    ],
)
def test_a_sketch_shows_other_samples_but_no_other_order_noise_or_padding(now, before, is_within):
    assert Sketch.merged(now).is_within(Sketch.merged(before)) is is_within


@pytest.mark.parametrize("ranks", [2, 16])
def test_shards_overlap_only_if_the_ranks_have_split_differently(ranks):
    torch.manual_seed(0)
    assert overlap([sketched(ROWS[torch.randperm(5000)[:1000]], ranks)[rank] for rank in range(ranks)])
    assert not overlap(sketched(ROWS[torch.randint(5000, (1000,))], ranks)), "duplicates"
    assert not overlap(sketched(torch.cat([ROWS[:97], ROWS[: ranks - 1]]), ranks)), "as DistributedSampler pads"
    assert not overlap(sketched(HELD) * ranks)


@pytest.fixture
def said(learners, capsys):
    def evaluate(rows, folder, is_stored=False, **keys):
        task_checks.warn_once.forget()
        recipe = Recipe(**KEYS, **keys)
        recipe.stored_run = folder if is_stored else None
        with same_heldout.HeldoutCheck(SimpleNamespace(), recipe, folder).watching(learners) as sketches:
            sketches += sketched(rows)
        return capsys.readouterr().err

    return evaluate


@pytest.mark.parametrize("is_of_format_18", [False, True])
def test_a_stored_run_is_compared_with_its_start(said, tmp_path, is_of_format_18):
    assert not said(HELD, tmp_path)
    if is_of_format_18:
        projections = list(sketched(HELD, 2)[0].fields["/0"].counts)
        (tmp_path / same_heldout.FILE).write_text(json.dumps({"shard 0 of 2: /0": projections}))
    assert not said(HELD, tmp_path, is_stored=True)
    assert "than the run began with" in said(ROWS[1:41], tmp_path, is_stored=True)
    (tmp_path / same_heldout.FILE).write_text("[")
    assert "cannot be read" in said(HELD, tmp_path, is_stored=True)


@pytest.mark.parametrize(("earlier", "phrase"), [(HELD, ""), (ROWS[1:41], "had other"), (None, "is unknown")])
def test_init_from_warns_unless_the_split_is_known_to_be_the_same(said, earlier, phrase, tmp_path):
    if earlier is not None:
        said(earlier, tmp_path / "first")
    line = said(HELD, tmp_path, init_from=tmp_path / "first")
    assert phrase in line and ("warning" in line) == bool(phrase)


SPLIT_BY_RANK = """
from pathlib import Path
import torch, horovod_dpsgd
from horovod_dpsgd.training import Score, Task, main
class Table(Task):
    data, samples = "rows", 8
    def __init__(self, recipe, may_fetch):
        self.rows = torch.randn(200, 4)[recipe.data_options["shift"] * horovod_dpsgd.rank() :][:40]
    def make_model(self): return torch.nn.Linear(4, 1)
    def train_batches(self, indices): return ((self.rows[chosen],) for chosen in indices)
    def shard_batches(self, part, shard, shards): yield (self.rows[shard::shards],)
    def loss(self, model, batch): return model(batch[0]).sum()
    def score(self, model, batch): return Score(1.0, None, 1)
main("", {"table": Table}, Path("."), "table")
"""


@pytest.mark.mpi
@pytest.mark.parametrize(("is_elastic", "shift"), [(False, 1), (False, 100), (True, 1), (True, 0)])
def test_a_job_warns_of_ranks_with_other_splits(mpirun, loaded_python, tmp_path, is_elastic, shift):
    """With a shift of 100 the shards do not overlap, so only the evaluation of the ranks' own models shows it."""
    (tmp_path / "train.py").write_text(SPLIT_BY_RANK)
    (tmp_path / "table.yaml").write_text(json.dumps(KEYS | dict(data_options={"shift": shift}, eval_own=shift != 1)))
    if is_elastic:
        done = run([loaded_python, "-m", "horovod_dpsgd.elastic", "--learners=2", "train.py"], HUNG, 0, cwd=tmp_path)
    else:
        done = mpirun(2, "train.py", cwd=tmp_path)
    assert ("other held-out data than rank 0" in done.stdout + done.stderr) == bool(shift)
