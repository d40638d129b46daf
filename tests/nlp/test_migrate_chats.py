"""An old run on conversations keeps its split, records it by tokens, and is recognized by runs that start from it."""

import math
import shutil
import zlib

import numpy as np
import pytest
import yaml
from support.chats import COUNTING, SPACED, chat_task
from support.dialogues import write

from benchmarks.nlp.chat_task import ChatTask
from benchmarks.nlp.migrate import chats
from horovod_dpsgd.training.config import recipe_file
from horovod_dpsgd.training.startup.task_checks import is_built_in
from horovod_dpsgd.training.storage import run_folder
from horovod_dpsgd.training.storage.data_changes import Changes
from horovod_dpsgd.training.storage.user_files import RECORDS

pytestmark = pytest.mark.usefixtures("cache")

SUMS = [{"prompt": f"{number}+1", "completion": f"is {number + 1}, I think"} for number in range(100, 220)]
FORMAT_OF_KIND = {1: {"format": 20}, 2: {"format": 21, "data_version": 3}, 3: {}}


def opened(run):
    recipe = recipe_file.load(str(run / "config.yaml"), run, {})
    recipe.stored_run = run
    return chats.open_task(recipe)


def stored_as(run, recipe, recorded=None, **keys):
    """Returns the task of a run that has stored this recipe, and a record of so many samples in its own format."""
    (run / RECORDS).mkdir(parents=True)
    (run / "config.yaml").write_text(yaml.safe_dump(recipe.model_dump(mode="json") | keys))
    task = opened(run)
    if recorded:
        record = task.samples_in_use()
        train = record.train._replace(digests=task.digests(task.train[:recorded]))
        heldout = record.heldout._replace(digests=task.digests(task.heldout))
        record._replace(train=train, heldout=heldout, format=1).save(run / RECORDS)
    return task


def started(run, recipe, init_from, block_size):
    """Returns the task of a new run, and stores what the run would."""
    options = recipe.data_options | {"block_size": block_size}
    task = chats.open_task(recipe.model_copy(update={"data_options": options, "init_from": init_from}))
    run_folder.write_recipe(run, task.recipe, task)
    return task


def questions(task):
    return {task.marked(sample)[:5] for sample in task.heldout}


def parts(task):
    return [[sample.tolist() for sample in part] for part in (task.train, task.heldout)]


@pytest.mark.parametrize(("kind", "recorded"), [(1, None), (1, 114), (2, 114)])
def test_a_resume_records_the_old_split_and_then_keeps_to_the_record(tmp_path, kind, recorded):
    new = chat_task(tmp_path, SUMS, SPACED)
    stored_as(tmp_path / "run", new.recipe, recorded, **FORMAT_OF_KIND[kind])
    old = opened(tmp_path / "run")
    checksums = sorted(zlib.crc32(sample.tobytes()) for sample in (*old.train, *old.heldout))
    assert [zlib.crc32(sample.tobytes()) for sample in old.heldout] == checksums[: math.ceil(len(SUMS) / 20)]
    assert questions(old) != questions(new) and not old.heldout_has_changed and is_built_in(old)
    assert (":[[ is" in old.marked(old.train[0])) == (kind == 2)

    old.save_data_record(tmp_path / "run" / RECORDS)
    before_its_recipe_is_stored = opened(tmp_path / "run")
    run_folder.write_recipe(tmp_path / "run", old.recipe, old)
    for resumed in (before_its_recipe_is_stored, opened(tmp_path / "run")):
        assert type(resumed) is ChatTask and not resumed.heldout_has_changed
        assert parts(resumed) == parts(old) and resumed.checksum_of_contents() == old.checksum_of_contents()


def test_a_host_without_the_run_takes_its_split_from_the_job(tmp_path):
    new = chat_task(tmp_path, SUMS, SPACED)
    old = stored_as(tmp_path / "run", new.recipe, 114, **FORMAT_OF_KIND[2])
    assert new.checksum_of_contents() != old.checksum_of_contents()
    assert not Changes.between(old.record_of_run(), new.record_of_run()).gone.any()
    new.recipe.record_of_job = old.record_of_run()
    assert parts(chats.open_task(new.recipe)) == parts(old)


@pytest.mark.parametrize(("kind", "block_size", "recorded"), [(1, 64, 114), (2, 20, 114), (3, 20, 114), (1, 64, 70)])
def test_a_run_holds_out_only_what_its_initial_weights_have_not_seen(tmp_path, monkeypatch, kind, block_size, recorded):
    """Earlier releases recorded only the first samples."""
    monkeypatch.setattr(chats, "RECORDED", 70)
    fresh = chat_task(tmp_path, SUMS, SPACED)
    options = fresh.recipe.data_options | {"block_size": block_size}
    first = stored_as(tmp_path / "first", fresh.recipe, recorded, data_options=options, **FORMAT_OF_KIND[kind])
    assert len(questions(first)) == 6 and questions(first) != questions(fresh)
    assert questions(started(tmp_path / "second", fresh.recipe, tmp_path / "first", 64)) == questions(first)

    shutil.rmtree(tmp_path / "first")
    resumed = opened(tmp_path / "second")
    assert questions(resumed) == questions(first) and not resumed.heldout_has_changed
    assert questions(started(tmp_path / "third", fresh.recipe, tmp_path / "second", 30)) == questions(first)


def test_a_run_that_ignored_groups_keeps_its_split_and_passes_it_on(tmp_path, capsys):
    new = chat_task(tmp_path, [record | {"user_id": number % 20} for number, record in enumerate(SUMS)])
    old = stored_as(tmp_path / "run", new.recipe, 114, format=25, chat_version=3)
    assert questions(opened(tmp_path / "run")) == questions(old) != questions(new)
    later = started(tmp_path / "later", new.recipe, tmp_path / "run", 64)
    assert questions(later) == questions(old) and "groups are on both sides" in capsys.readouterr().err


@pytest.mark.parametrize("recorded", [None, 20])
def test_a_run_that_trained_on_copies_of_held_out_conversations_keeps_them(tmp_path, recorded):
    recipe = chat_task(tmp_path, COUNTING).recipe
    recipe.data_dir = tmp_path / "splits"
    recipe.data_dir.mkdir()
    write(recipe.data_dir / "train.jsonl", COUNTING)
    write(recipe.data_dir / "valid.jsonl", COUNTING[:3])
    old = stored_as(tmp_path / "run", recipe, recorded, format=25, chat_version=3)
    resumed = opened(tmp_path / "run")
    assert resumed.samples == 20 and np.array_equal(resumed.digests(resumed.train), old.digests(old.train))
