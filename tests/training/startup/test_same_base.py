"""Hosts compare their tokenizers, and the files that describe their base model."""

from contextlib import nullcontext
from types import SimpleNamespace

import pytest

from benchmarks.nlp.language_task import LanguageTask
from horovod_dpsgd.errors import DataError
from horovod_dpsgd.training import Recipe
from horovod_dpsgd.training.startup import same_base

BASE = {
    "config.json": '{"size": 1, "transformers_version": "5.0"}',
    "tokenizer.json": '{"vocab": {"a": 0, "b": 1}}',
    "chat_template.jinja": "{{ text }}",
    "vocab.txt": "a b",
}
OTHER_TOKENS = {"tokenizer.json": '{"vocab": {"a": 1, "b": 0}}'}


def recipe_of(model="hf:base", **keys):
    return Recipe(task="text", model=model, lr=1, batch_size=1, max_steps=1, **keys)


def check(recipe, second, task=None):
    """Runs the check of rank 0, in a job whose other host has the digests `second`."""
    ranks = SimpleNamespace(size=3, hosts=["a", "b", "b"], gather=lambda first: [first, second, second])
    ranks.all_or_none = lambda work, _what: work()
    same_base.check_ranks(recipe, task, ranks)


@pytest.fixture
def enter_host(tmp_path, monkeypatch):
    def enter(name, files, folder="base"):
        (tmp_path / name / folder).mkdir(parents=True)
        monkeypatch.chdir(tmp_path / name)
        for file, text in files.items():
            if text is not None:
                (tmp_path / name / folder / file).write_text(text)

    return enter


@pytest.mark.parametrize(
    ("keys", "changes", "named"),
    [
        ({}, OTHER_TOKENS, "tokenizer.json"),
        ({}, {"chat_template.jinja": None}, "chat_template.jinja"),
        ({}, {"preprocessor_config.json": "{}"}, "preprocessor_config.json"),
        ({}, {"config.json": '{"size": 2}'}, "config.json"),
        ({"model": "timm/local-dir:base"}, {"config.json": '{"size": 2}'}, "config.json"),
        ({"model": "gpt2", "data_options": {"tokenizer": "base/tokenizer.json"}}, OTHER_TOKENS, "tokenizer.json"),
        ({}, {"README.md": "new", "LICENSE": "MIT", "model.safetensors": "1", "vocab.txt": None}, None),
        ({}, {"config.json": '{"_name_or_path": "/cache",\n "transformers_version": "5.1", "size": 1}'}, None),
        ({"data_options": {"vocabulary": 300}}, OTHER_TOKENS, None),
    ],
)
def test_hosts_are_refused_only_for_files_that_count(enter_host, keys, changes, named):
    recipe = recipe_of(**keys)
    enter_host("b", BASE | changes)
    second = same_base.digests(recipe, None)
    enter_host("a", BASE)
    words = f"of rank 1 on b is not that of rank 0 on a. They differ in the file base/{named}: give"
    with pytest.raises(DataError, match=words) if named else nullcontext():
        check(recipe, second)


def test_a_vocabulary_counts_if_nothing_replaces_it(enter_host):
    enter_host("b", {"vocab.txt": "b a"})
    second = same_base.digests(recipe_of(), None)
    enter_host("a", {"vocab.txt": "a b"})
    with pytest.raises(DataError, match=r"base/vocab\.txt"):
        check(recipe_of(), second)


@pytest.mark.parametrize(("changes", "is_refused"), [({"generation_config.json": "{}"}, False), (OTHER_TOKENS, True)])
def test_the_hubs_cache_may_have_more_files_but_no_other_ones(enter_host, tmp_path, monkeypatch, changes, is_refused):
    def enter_cache(host, files):
        enter_host(host, files, f"models--base/snapshots/{host}")
        (tmp_path / host / "models--base/refs").mkdir()
        (tmp_path / host / "models--base/refs/main").write_text(host)
        monkeypatch.setattr("huggingface_hub.constants.HF_HUB_CACHE", str(tmp_path / host))

    enter_cache("b", BASE | changes)
    second = same_base.digests(recipe_of(), None)
    enter_cache("a", BASE)
    with pytest.raises(DataError) if is_refused else nullcontext():
        check(recipe_of(), second)


def test_a_tokenizer_that_was_trained_on_another_text_is_refused(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))

    def task_of(host, line):
        (tmp_path / f"{host}.txt").write_text(line * 300)
        options = {"vocabulary": 300, "block_size": 8}
        return LanguageTask(recipe_of("transformer", data_dir=tmp_path / f"{host}.txt", data_options=options))

    first = task_of("a", "the cat sat on the mat\n")
    copy = task_of("b", "the cat sat on the mat\n")
    other = task_of("c", "the dog sat on the log\n")
    check(first.recipe, same_base.digests(copy.recipe, copy), first)
    with pytest.raises(DataError, match="the tokenizer that was trained on the text"):
        check(first.recipe, same_base.digests(other.recipe, other), first)
