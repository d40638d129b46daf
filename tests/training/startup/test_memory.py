"""A model that fits neither the GPUs nor the hosts is refused before it is built, and ranks build it in turns."""

import fcntl
import multiprocessing
from dataclasses import replace
from types import SimpleNamespace
from unittest import mock

import pytest
import torch
from conftest import REPOSITORY, error_line

from benchmarks.nlp.language_task import LanguageTask
from horovod_dpsgd.errors import MachineError
from horovod_dpsgd.training.config.command_recipe import recipe_of
from horovod_dpsgd.training.shardable_task import ModelSize
from horovod_dpsgd.training.startup import device, initial_model, memory

SEVEN_BILLION = ModelSize(7 * 10**9, trained_bytes=28 * 10**9, frozen_bytes=0)


def recipe(words):
    return recipe_of(words.split(), REPOSITORY / "benchmarks/nlp/recipes")


@pytest.fixture
def budget(monkeypatch, learners):
    """budget(is_sharded): for 7 billion weights on two hosts, each with 512 GB and eight GPUs of 40 GB."""
    monkeypatch.setattr(memory.machine, "free_memory", lambda: 512e9)
    monkeypatch.setattr(memory.machine, "free_swap", lambda: 0)
    monkeypatch.setattr(memory.cgroups, "free_memory", lambda: 512e9)
    monkeypatch.setattr(torch.cuda, "is_available", lambda: True)
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 8)
    monkeypatch.setattr(torch.cuda, "get_device_properties", lambda _: SimpleNamespace(total_memory=40e9))
    job = replace(learners, node_of=(0,) * 8 + (1,) * 8, hosts=("a",) * 8 + ("b",) * 8)
    words = "--recipe=fine-tune-full --set=shard_model="
    return lambda is_sharded: memory.Budget(recipe(f"{words}{is_sharded}"), SEVEN_BILLION, job)


def test_a_refusal_gives_the_sizes_and_the_options_that_fit(budget):
    assert budget(True).lack_on_gpu() is None
    whole = budget(False)
    line = error_line(MachineError, whole.check_cpus, whole.lack_on_gpu())
    for words in ("each has 40.0 GB", "over 112.0 GB", "8 ranks would need 1,568.0 GB"):
        assert words in line
    assert "a has at most 512.0 GB free" in line
    assert "shard_model=true (17.5 GB per rank)" in line
    assert "bfloat16 (14.0 GB per rank)" in line


def test_memory_of_other_elastic_learners_and_swap_count_as_available(monkeypatch, learners):
    """Each rank needs 112 GB. A host of 512 GB has 150 free, as it would while three such ranks are training."""
    monkeypatch.setattr(memory.machine, "total_memory", lambda: 512e9)
    monkeypatch.setattr(memory.machine, "free_memory", lambda: 150e9)
    monkeypatch.setattr(memory.machine, "free_swap", lambda: 100e9)
    monkeypatch.setattr(memory.cgroups, "free_memory", lambda: 512e9)

    def check(ranks, is_elastic):
        job = SimpleNamespace(rank=0, local_rank=0, size=ranks, local_size=ranks, node_of=(0,) * ranks, hosts=["a"])
        job.fixed_group = learners if is_elastic else job
        memory.Budget(recipe("--recipe=wikitext103"), SEVEN_BILLION, job).check_cpus(None)

    check(2, is_elastic=False)
    assert "at most 250.0 GB" in error_line(MachineError, check, 4, is_elastic=False)
    check(4, is_elastic=True)
    assert "at most 612.0 GB" in error_line(MachineError, check, 8, is_elastic=True)


def test_a_huge_model_is_refused_without_being_built(learners, tmp_path):
    huge = recipe("--recipe=wikitext103 --synthetic --set=model_options.width=1000000 --set=model_options.layers=1")
    assert "Use a smaller model" in error_line(MachineError, device.choose, huge, learners, LanguageTask, tmp_path)


@pytest.mark.parametrize(("free", "at_once"), [(512e9, 8), (256e9, 4), (70e9, 1)])
def test_as_many_ranks_load_at_once_as_the_host_has_room_for(free, at_once, tmp_path):
    task = mock.Mock(LanguageTask, estimate_model_size=lambda: SEVEN_BILLION)
    for rank in range(8):
        job = mock.Mock(local_rank=rank, local_size=8, gather_on_node=lambda _: [free, 2 * free])
        job.group.host = "a"
        job.fixed_group.without_timeout.return_value = job
        with memory.loading_turn(recipe("--recipe=fine-tune-full"), task, job, tmp_path):
            pass
    assert len(list(tmp_path.glob(".lock-model-*"))) == at_once


def test_a_ranks_turn_lasts_until_its_model_is_on_its_gpu(learners, tmp_path):
    def try_lock():
        (path,) = tmp_path.glob(".lock-model-*")
        with path.open("a") as file, pytest.raises(BlockingIOError):
            fcntl.lockf(file, fcntl.LOCK_EX | fcntl.LOCK_NB)

    other_rank = multiprocessing.get_context("fork").Process(target=try_lock)

    class Model(torch.nn.Module):
        def to(self, _device):
            other_rank.start()
            other_rank.join()

    task = LanguageTask(recipe("--recipe=wikitext103 --synthetic"))
    task.maker = Model
    initial_model.make(task.recipe.model_copy(update={"device": "cuda"}), task, learners, tmp_path)
    assert other_rank.exitcode == 0


@pytest.mark.parametrize(
    ("topology", "ranks", "ranks_per_learner", "copies"),
    [
        ("matching", 2, 1, 1),
        ("matching", 8, 1, 1),
        ("doubling", 8, 1, 2),
        ("doubling", 64, 1, 4),
        ("doubling", 64, 8, 1),
    ],
)
def test_the_anchors_of_signs_count_beside_adams_moments(topology, ranks, ranks_per_learner, copies):
    compressed = recipe(f"--recipe=fine-tune-gpt2 --topology={topology} --set=compression=64")
    assert memory.copies_of_weights(compressed, ranks, ranks_per_learner) == 2 + copies
