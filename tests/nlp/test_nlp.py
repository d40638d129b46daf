"""Language tasks: options, cached tokens, blocks, and losses that agree with closed forms, on a generated text."""

from __future__ import annotations

import hashlib
import json
import math
import shutil
import sys
from pathlib import Path

import numpy as np
import pytest
import torch
import yaml
from conftest import error_line
from support.sample_text import PARTS, encoder_of, lines, recipe, task, tokens_in, tokens_of
from torch import nn

import benchmarks.nlp
from benchmarks.common.options import parse
from benchmarks.nlp import encoder_task, language_task, prepare, unigram
from benchmarks.nlp.language_task import DataOptions, LanguageTask
from benchmarks.nlp.loading import corpora, texts, token_files
from benchmarks.nlp.loading.texts import Text, WholeText
from benchmarks.nlp.loading.tokenizing import Encoder, TrainedTokenizer
from benchmarks.nlp.tasks import TASKS
from horovod_dpsgd.errors import DataError, RecipeError
from horovod_dpsgd.training.config.command_recipe import recipe_of
from horovod_dpsgd.training.config.from_recipe import make_schedule
from horovod_dpsgd.training.config.recipe import Recipe
from horovod_dpsgd.training.config.recipe_file import load
from horovod_dpsgd.training.task import Part, Sampler

pytest.importorskip("tokenizers")
pytestmark = pytest.mark.usefixtures("cache")
RECIPES = Path(benchmarks.nlp.__file__).parent / "recipes"


# ---- options ----


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ({"blocksize": 3}, "data_options.blocksize: unknown; known are block_size"),
        ({"block_size": 1}, "data_options.block_size: Input should be greater than or equal to 4"),
        ({"vocabulary": 100}, "data_options.vocabulary: Input should be greater than or equal to 300"),
        ({"order": "shuffled"}, "data_options.order: Input should be 'random' or 'sequential'"),
        ({"heldout": "train"}, "data_options.heldout: Input should be 'valid' or 'test'"),
        ({"heldout_blocks": 0}, "data_options.heldout_blocks"),
        ({"vocabulary": None}, "set either vocabulary (trains a tokenizer) or tokenizer"),
        ({"tokenizer": "bert"}, "set either vocabulary"),
    ],
)
def test_a_wrong_option_is_named(text, options, words):
    assert words in error_line(RecipeError, task, "text", text, **options)


def test_pretrained_weights_with_another_tokenizer_are_spoken_of(text, tmp_path, capsys):
    library = pytest.importorskip("transformers")
    config = library.GPT2Config(vocab_size=400, n_positions=16, n_embd=8, n_layer=1, n_head=2)
    library.GPT2LMHeadModel(config).save_pretrained(tmp_path / "small")
    LanguageTask(recipe("text", text, model=f"hf:{tmp_path / 'small'}", model_options={"pretrained": True}))
    assert "the pretrained weights were trained with a different tokenizer" in capsys.readouterr().err


def test_a_wrong_model_is_named_before_training(text):
    with pytest.raises(RecipeError, match="unknown model 'lstm'"):
        LanguageTask(recipe("text", text, model="lstm"))


# ---- tokens ----


def test_tokens_are_those_of_all_lines(text):
    source = Text((text / "train.txt",))
    tokenizing = TrainedTokenizer(source, 300)
    tokens = token_files.load(source, tokenizing, "train")
    expected = tokens_of(tokenizing.encoder(), lines("train"))
    assert isinstance(tokens.numbers, np.memmap) and not tokens.numbers.flags.writeable
    assert tokens.numbers.dtype == np.uint16
    np.testing.assert_array_equal(tokens.numbers, expected)
    np.testing.assert_array_equal(tokens.counts, np.bincount(expected, minlength=tokens.vocabulary))
    assert (tokens.words, tokens.lines) == (sum(len(line.split()) for line in lines("train")), PARTS["train"])


def test_large_vocabularies_take_four_bytes(text, monkeypatch):
    monkeypatch.setattr(Encoder, "encode_parts", lambda self, parts: np.full(len(parts), 70_000))
    source = Text((text / "valid.txt",))
    tokenizing = TrainedTokenizer(source, 300)
    encoder = tokenizing.encoder()
    encoder.vocabulary = 70_001
    monkeypatch.setattr(TrainedTokenizer, "encoder", lambda self: encoder)
    tokens = token_files.load(source, tokenizing, "valid")
    assert set(tokens.numbers) == {70_000} and tokens.counts[70_000] == PARTS["valid"]


def test_the_manifest_says_what_the_tokens_are_of(text, cache):
    task("text", text)
    manifests = [json.loads(path.read_text()) for path in cache.rglob("manifest.json")]
    inputs = {Path(file["path"]).name: file for manifest in manifests for file in manifest["inputs"]}
    assert inputs.keys() == {"train.txt", "valid.txt"}
    assert inputs["train.txt"]["sha256"] == hashlib.sha256((text / "train.txt").read_bytes()).hexdigest()
    assert len({manifest["tokenizer"] for manifest in manifests}) == 1


def test_text_is_tokenized_once(text, monkeypatch):
    first = task("text", text)
    monkeypatch.setattr(TrainedTokenizer, "encoder", None)
    again = LanguageTask(recipe("text", text), may_fetch=False)
    assert again.data == first.data
    np.testing.assert_array_equal(again.train, first.train)


def test_changed_text_is_tokenized_again(text):
    before = task("text", text)
    (text / "train.txt").write_text("a ship and a whale \n" * 100)
    after = task("text", text)
    assert after.data != before.data and len(after.train) != len(before.train)
    assert task("text", text, vocabulary=320).classes >= after.classes


@pytest.mark.parametrize("damage", ["shorter", "other", "no manifest", "half a manifest"])
def test_damaged_tokens_are_made_again(text, cache, damage):
    expected = np.array(task("text", text).train)
    for path in [*cache.rglob("tokens.bin")]:
        manifest = path.with_name("manifest.json")
        content = path.read_bytes()
        if damage == "shorter":
            path.write_bytes(content[:-2])
        elif damage == "other":
            path.write_bytes(content[:-1] + b"\x01")
        elif damage == "no manifest":
            manifest.unlink()
        else:
            manifest.write_text(manifest.read_text()[:40])
    np.testing.assert_array_equal(task("text", text).train, expected)


@pytest.mark.parametrize("between", ["\n", " "])
def test_tokenizing_goes_on_where_it_was_interrupted(text, between, monkeypatch):
    """With line ends between the pieces, and in a text of a single line."""
    monkeypatch.setattr(texts, "MAX_CHARACTERS", 50)
    monkeypatch.setattr(token_files, "CHARACTERS", 200)
    monkeypatch.setattr(token_files, "SAVE_SECONDS", -1.0)
    content = between.join(line for line in lines("train") if line)
    (text / "train.txt").write_text(content, encoding="utf-8")
    source = Text((text / "train.txt",))
    tokenizing = TrainedTokenizer(source, 300)
    encoder = tokenizing.encoder()
    whole = tokens_of(encoder, content.split("\n"))
    encode, calls = encoder.encode_parts, []

    def encode_until_interrupted(some):
        calls.append(len(some))
        if len(calls) == 20:
            raise KeyboardInterrupt
        return encode(some)

    encoder.encode_parts = encode_until_interrupted
    monkeypatch.setattr(TrainedTokenizer, "encoder", lambda self: encoder)
    with pytest.raises(KeyboardInterrupt):
        token_files.load(source, tokenizing, "train")
    tokens = token_files.load(source, tokenizing, "train")
    np.testing.assert_array_equal(tokens.numbers, whole)
    assert (tokens.words, tokens.lines) == (len(content.split()), 1 + content.count("\n"))
    assert sum(calls) == len(list(source.parts())) + calls[19], "only the last piece is encoded twice"


def test_a_run_of_version_0_5_resumes_on_the_tokens_in_its_cache(text, tmp_path, monkeypatch):
    source = Text((text / "train.txt",))
    earlier = TrainedTokenizer(source, 300, by_lines=True)
    assert earlier.state() == ("bpe", 2, 300, source.state()), "the key by which that version cached them"
    tokens = token_files.load(source, earlier, "text-train").numbers
    token_files.load(Text((text / "valid.txt",)), earlier, "text-valid")
    assert earlier.encoder().tokenizer.decode(tokens.tolist()).startswith(" ")
    keys = yaml.safe_load(recipe("text", text).text())
    for key in ("format", "seed_task", "init_from"):
        del keys[key]
    for name in ("config.yaml", "own.yaml"):
        (tmp_path / name).write_text(yaml.safe_dump(keys))
    monkeypatch.setattr(TrainedTokenizer, "encoder", None)
    for options in ([], [f"--recipe={tmp_path}/own.yaml"]):
        resumed = LanguageTask(recipe_of([*options, f"--output={tmp_path}", "--resume"], RECIPES))
        np.testing.assert_array_equal(resumed.train.ravel(), tokens[: resumed.train.size])


def test_only_tokens_that_occur_must_be_known_to_a_pretrained_model(text, tmp_path):
    library = pytest.importorskip("transformers")
    tokenizer = library.PreTrainedTokenizerFast(tokenizer_object=encoder_of(text).tokenizer)
    config = library.GPT2Config(vocab_size=len(tokenizer), n_positions=16, n_embd=8, n_layer=1, n_head=2)
    tokenizer.add_tokens(["<image>"])
    for part in (tokenizer, library.GPT2LMHeadModel(config)):
        part.save_pretrained(tmp_path / "base")
    options = {"model_options": {"pretrained": True}, "data_options": {"vocabulary": None}}
    chosen = recipe("text", text, model=f"hf:{tmp_path}/base", **options)
    LanguageTask(chosen)
    (text / "valid.txt").write_text("a ship <image>\n" * 20)
    assert f"but the text has {len(tokenizer)}" in error_line(RecipeError, LanguageTask, chosen)


@pytest.mark.parametrize("own_tokenizer", [False, True])
def test_a_model_with_new_weights_is_exported_with_its_end_tokens(text, tmp_path, own_tokenizer):
    library, base = pytest.importorskip("transformers"), tmp_path / "base"
    library.GPT2Config(n_positions=16, n_embd=8, n_layer=1, n_head=2, eos_token_id=7).save_pretrained(base)
    library.PreTrainedTokenizerFast(tokenizer_object=encoder_of(text).tokenizer).save_pretrained(base)
    options = {"vocabulary": None} if own_tokenizer else {}
    made = LanguageTask(recipe("text", text, model=f"hf:{base}", model_options={}, data_options=options))
    made.save_config(made.make_model(), tmp_path / "export")
    (end,) = library.AutoTokenizer.from_pretrained(tmp_path / "export").encode("<|endoftext|>")
    ends = library.GenerationConfig.from_pretrained(tmp_path / "export").eos_token_id
    assert ends == ([end, 7] if own_tokenizer else end)


def test_a_cache_that_cannot_be_written_is_named(text, cache):
    cache.write_text("a file")
    assert "set XDG_CACHE_HOME" in error_line(DataError, task, "text", text)


# ---- samples ----


def test_blocks_are_the_text_cut_up(text):
    made = task("text", text)
    numbers = tokens_in(text, "train")
    assert made.samples == len(numbers) // 16
    ((tokens,),) = made.train_batches([torch.tensor([3, 0])])
    assert tokens.dtype == torch.int64
    np.testing.assert_array_equal(tokens, numbers[: made.samples * 16].reshape(-1, 16)[[3, 0]])


@pytest.mark.parametrize("order", ["random", "sequential"])
def test_learners_together_train_on_every_block_once(text, order):
    made = task("text", text, order=order)
    batch, parts = 8, 4
    sampler = Sampler(made.samples, batch, parts, 1, made.order)
    steps = made.samples // batch
    seen = [sampler.indices(Part(step, part)) for step in range(steps) for part in range(parts)]
    assert len(torch.cat(seen).unique()) == steps * batch


def test_in_sequential_order_a_learner_reads_the_text_on(text):
    made = task("text", text, order="sequential")
    numbers = tokens_in(text, "train")
    steps = made.samples // 8
    for learner in range(4):  # each has two places in a batch of eight
        sampler = Sampler(made.samples, 8, 4, 1, made.order)
        batches = made.train_batches(sampler.indices(Part(step, learner)) for step in range(steps))
        read = torch.stack([tokens for (tokens,) in batches], 1).flatten()  # [places, steps, block size]
        first = 2 * learner * steps * 16
        np.testing.assert_array_equal(read, numbers[first : first + 2 * steps * 16])


@pytest.mark.parametrize("part", ["train", "heldout"])
def test_shards_cover_every_block_once(text, part, monkeypatch):
    monkeypatch.setitem(language_task.EVALUATION_LOGITS, "cpu", 3 * 16 * 300)
    made = task("text", text)
    blocks = made.train if part == "train" else made.heldout
    seen = np.concatenate([b[0].numpy() for shard in range(3) for b in made.shard_batches(part, shard, 3)])
    assert sorted(map(tuple, seen.tolist())) == sorted(map(tuple, blocks.tolist()))


def test_training_blocks_come_in_no_larger_batches_than_are_trained_on_at_once(text):
    made = LanguageTask(recipe("text", text, batch_size=24, accumulate=2))
    assert max(len(tokens) for (tokens,) in made.shard_batches("train", 0, 3)) == 24 // 3 // 2


def test_held_out_blocks_may_be_fewer(text):
    made = task("text", text, heldout_blocks=5)
    seen = np.concatenate([tokens.numpy() for (tokens,) in made.shard_batches("heldout", 0, 1)])
    there = len(made.heldout)
    np.testing.assert_array_equal(seen, made.heldout[np.arange(5) * there // 5])
    assert f"held out: 5 of {there:,} blocks of 16 of the valid part" in made.data
    assert len(task("text", text, heldout_blocks=10**9).evaluated) == there


# ---- losses ----


class UnigramModel(nn.Module):
    """Predicts tokens by their frequencies, without regard to the context."""

    def __init__(self, counts: np.ndarray) -> None:
        super().__init__()
        self.logits = torch.tensor((counts + 1) / (counts.sum() + len(counts))).log()

    def forward(self, tokens):
        return self.logits.expand(*tokens.shape, -1)


@pytest.fixture
def task_and_counts(text, monkeypatch):
    monkeypatch.setattr(language_task.models, "logits", lambda model, tokens: model(tokens))
    made = task("text", text)
    source = WholeText((text / "train.txt",))
    return made, token_files.load(source, TrainedTokenizer(source, 300), "text-train").counts


@pytest.mark.parametrize("blocks", [None, 5])
def test_guessing_by_frequencies_has_the_unigram_loss(text, task_and_counts, blocks):
    _, counts = task_and_counts
    made = task("text", text, heldout_blocks=blocks)
    model = UnigramModel(counts)
    scores = [made.score(model, batch) for batch in made.shard_batches("heldout", 0, 1)]
    loss, errors, tokens = (sum(getattr(score, name) for score in scores) for name in ("loss", "errors", "samples"))
    assert tokens == 15 * (blocks or len(made.heldout))
    assert loss / tokens == pytest.approx(made.unigram_loss, rel=1e-5)
    assert 0 < errors < tokens
    ((batch),) = made.train_batches([torch.arange(made.samples)])
    assert made.loss(model, batch).item() == pytest.approx(unigram.cross_entropy(counts, counts), rel=0.02)
    assert made.chance_loss == unigram.entropy(counts) < unigram.cross_entropy(counts, counts)


@torch.no_grad()
def test_loss_is_the_cross_entropy_of_the_next_token(task_and_counts):
    made, _ = task_and_counts
    model = made.make_model()
    (tokens,) = batch = next(made.train_batches([torch.arange(4)]))
    logits = model(tokens).log_softmax(-1)
    expected = -torch.stack([logits[b, t, tokens[b, t + 1]] for b in range(4) for t in range(15)])
    assert made.loss(model, batch).item() == pytest.approx(expected.mean().item(), rel=1e-5)
    assert made.score(model, batch).loss == pytest.approx(expected.sum().item(), rel=1e-5)
    wrong = sum(int(logits[b, t].argmax() != tokens[b, t + 1]) for b in range(4) for t in range(15))
    assert made.score(model, batch)[1:3] == (wrong, 60)


def test_perplexity_of_words_counts_line_ends(text):
    made = task("text", text)
    figures = made.heldout_figures(2.0)
    tokens = len(tokens_in(text, "valid"))
    words = sum(len(line.split()) + 1 for line in lines("valid"))
    assert figures["perplexity"] == pytest.approx(math.exp(2))
    assert figures["word_perplexity"] == pytest.approx(math.exp(2 * tokens / words))
    assert made.heldout_figures(1e6)["perplexity"] == math.inf
    assert math.isnan(made.heldout_figures(math.nan)["perplexity"])


def test_entropy_and_cross_entropy():
    assert unigram.entropy(np.array([5, 5, 0, 5, 5])) == pytest.approx(math.log(4))
    assert unigram.cross_entropy(np.array([1, 0, 3]), np.array([7, 0, 0])) == pytest.approx(
        -(math.log(0.8) + 3 * math.log(0.1)) / 4
    )


# ---- synthetic text, recipes, commands ----


def test_synthetic_text_needs_no_files_and_can_be_learned():
    made = LanguageTask(recipe("wikitext103", None, synthetic=True, data_options={"vocabulary": 500}))
    assert (made.classes, made.samples) == (500, language_task.SYNTHETIC_BLOCKS) and "synthetic" in made.data
    first, later = ([tokens for (tokens,) in made.train_batches([torch.tensor([n])])] for n in (3, 503))
    assert torch.equal(first[0], later[0])
    assert torch.equal(first[0][:, 1::2], (first[0][:, 0::2] * 7 + 1) % 500)
    assert made.chance_loss < math.log(500)


@pytest.mark.parametrize("path", sorted(RECIPES.glob("*.yaml")), ids=lambda path: path.stem)
def test_recipes_are_recipes_of_known_tasks(path):
    made = Recipe(**yaml.safe_load(path.read_text()))
    assert made.task in TASKS
    made.check_learners(4 if path.stem.startswith("fine-tune") else 16)
    parse(DataOptions if made.task in corpora.CORPORA else encoder_task.DataOptions, "data_options", made.data_options)


def test_the_papers_recipe_makes_the_papers_model():
    made = load("wikitext103", RECIPES, {"synthetic": True})
    with torch.device("meta"):
        model = LanguageTask(made).make_model()
    assert sum(p.numel() for p in model.parameters()) == 50_396_360
    schedule = make_schedule(made, samples=256 * 1800)
    assert [schedule(step) for step in (0, 124, 249)] == pytest.approx([1e-6, 1.25e-4, 2.5e-4])
    assert schedule(200 * 1800 - 1) < 1e-12


def test_prepare_tokenizes_beforehand(text, monkeypatch, capsys):
    words = ["prepare.py", "--recipe", "novels-cpu", "--data-dir", str(text), "--set", "data_options.block_size=16"]
    monkeypatch.setattr(sys, "argv", words)
    prepare.main()
    printed = capsys.readouterr()
    assert "unigram entropy" in printed.out
    length = len((text / "train.txt").read_text(encoding="utf-8"))
    assert f"training a tokenizer on {length:,} characters" in printed.err
    assert f"tokenizing novels-train, {length:,} characters" in printed.err
    monkeypatch.setattr(TrainedTokenizer, "encoder", None)
    prepare.main()
    monkeypatch.setattr(sys, "argv", [*words, "--set", "data_options.heldout=none"])
    with pytest.raises(SystemExit) as ended:
        prepare.main()
    assert ended.value.code == 2
    assert "prepare.py: error: data_options.heldout" in capsys.readouterr().err


@pytest.mark.parametrize("name", ["train.txt", "valid.txt"])
def test_the_checksum_that_hosts_compare_follows_the_text_and_not_its_folder(text, name):
    original = task("text", text).checksum_of_contents()
    copy = shutil.copytree(text, text.with_name("copy"))
    assert task("text", copy).checksum_of_contents() == original
    reordered = reversed((copy / name).read_text().splitlines(keepends=True))
    (copy / name).write_text("".join(reordered))
    assert task("text", copy).checksum_of_contents() != original
