"""`evaluate`, `predict` and `init_from` with language models, chat models and text classifiers."""

import json
import math
import shlex
import shutil
from itertools import pairwise

import pytest
import tokenizers
import torch
from conftest import error_line, slow
from support import sample_text
from support.chats import TEMPLATE, small_model
from support.dialogues import save_tokenizer, transformers, write
from support.inference_commands import evaluate, predict, refusal, train
from support.sample_text import TOKENS

from benchmarks.nlp.inference.spelling import Spelling
from benchmarks.nlp.loading.messages import exchange
from benchmarks.nlp.loading.tokenizing import Encoder, ExistingTokenizer
from benchmarks.nlp.tasks import TASKS
from horovod_dpsgd.errors import UserError
from horovod_dpsgd.training import Recipe
from horovod_dpsgd.training.config import recipe_file
from horovod_dpsgd.training.storage.run_folder import read_result

pytestmark = pytest.mark.usefixtures("cache")
VERSE = "one two\nthree föur\n"
TRAINING = {"optimizer": "adam", "lr": 0.02, "max_steps": 100, "batch_size": 8, "eval_every": 0}
SIZES = {
    "transformer": {"width": 32, "hidden": 16, "heads": 2, "layers": 1, "init_std": 0.2, "layer_norm_init": "ones"},
    "gpt2": {"n_embd": 32, "n_inner": 16, "n_head": 2, "n_layer": 1, "initializer_range": 0.2},
}


@pytest.fixture
def make_run(tmp_path, learners):
    def make_run(task, data, model, data_options, name="run", **keys):
        keys = TRAINING | {"model_options": SIZES.get(model, {})} | keys
        recipe = Recipe(task=task, data_dir=data, model=model, data_options=data_options, **keys)
        return train(recipe, TASKS[task](recipe, True), learners, tmp_path / name)

    return make_run


def write_files(folder, files):
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)
    return folder


def assert_figures_of_result(run, *words, without=()):
    scores = evaluate(run, *words)
    expected = {key: value for key, value in read_result(run)["heldout"].items() if key not in ("groups", *without)}
    assert {key: scores[key] for key in expected} == pytest.approx(expected)
    return scores


def texts(*words):
    return [row["text"] for row in predict(*words)]


@pytest.mark.parametrize(
    ("model", "tokenize"), [("transformer", "lines"), slow("transformer", "whole"), ("gpt2", "whole")]
)
def test_a_language_model_is_scored_and_continues_beyond_its_context(make_run, tmp_path, capsys, model, tokenize):
    data = write_files(tmp_path / "data", {"train.txt": VERSE * 99, "valid.txt": VERSE * 9})
    run = make_run("text", data, model, {"block_size": 13, "vocabulary": 300, "tokenize": tokenize})
    assert_figures_of_result(run)
    assert evaluate(run, "--split=train")["tokens"] == 99 * 6 // 13 * 12
    assert "no test split" in refusal(evaluate, run, "--split=test")
    shutil.rmtree(data)
    for code in run.rglob("*.py"):
        code.write_text("raise SystemExit")

    files = {"a/test.txt": VERSE * 9, "b/1.txt": VERSE * 4, "b/2.txt": VERSE * 5, "short": "one\ntwo €\n", "empty": ""}
    other = write_files(tmp_path / "other", files)
    for place in ("a", "b", "a/test.txt"):
        assert_figures_of_result(run, "--data-dir", other / place, without=["unigram_loss"])
    short = evaluate(run, "--data-dir", other / "short")
    assert short["bytes"] == len("\ntwo €\n".encode())
    assert 2 ** (short["bits_per_byte"] * short["bytes"] / short["tokens"]) == pytest.approx(math.exp(short["loss"]))
    assert "fewer than two tokens" in refusal(evaluate, run, "--data-dir", other / "empty")

    greedy = texts(run, "--prompt", VERSE, "--prompt", VERSE * 5, "--temperature=0", "--max-new-tokens=30")
    assert greedy == [VERSE * 5] * 2
    assert "prompt 2 has 30 tokens, and the model reads only the last 12" in capsys.readouterr().err
    sampled = [texts(run, "--prompt=", "--temperature=9", "--max-new-tokens=9", f"--seed={seed}") for seed in (1, 1, 2)]
    assert sampled[0] == sampled[1] != sampled[2]


@pytest.mark.parametrize(
    ("model", "template"), [("transformer", TEMPLATE), ("gpt2", TEMPLATE.replace("</s>", "<s>")), ("gpt2", None)]
)
def test_a_chat_model_answers_and_stops_as_it_was_trained(make_run, tmp_path, capsys, model, template):
    save_tokenizer(tmp_path, template)
    records = [{"prompt": "q", "completion": "yés"}]
    options = {"block_size": 32, "tokenizer": str(tmp_path / "tokenizer")}
    run = make_run("chat", write(tmp_path / "a.jsonl", records * 20), model, options)
    scores = assert_figures_of_result(run)
    assert (scores["tokens"], scores["bytes"]) == (5, 4)
    shutil.rmtree(tmp_path / "tokenizer")
    assert_figures_of_result(run, "--data-dir", write(tmp_path / "b.jsonl", records), without=["unigram_loss"])

    chats = write(tmp_path / "c.jsonl", [{"messages": [{"role": "?"}]}, {}, {"messages": exchange("q", "no")}])
    rows = predict(run, "--prompt=q", tmp_path / "b.jsonl", chats, "--temperature=0")
    assert [(row["text"], row["finish_reason"]) for row in rows] == [("yés", "stop")] * (3 if template else 2)
    assert "c.jsonl, line 2 has no text" in capsys.readouterr().err


def test_a_language_model_is_scored_on_exactly_the_text_that_was_named(make_run, tmp_path):
    data = write_files(tmp_path / "data", {"train.txt": VERSE * 99})
    run = make_run("text", data, "transformer", {"block_size": 6, "vocabulary": 300}, max_steps=1)
    assert_figures_of_result(run, "--data-dir", shutil.copytree(data, tmp_path / "copy"))
    write_files(data, {"val.txt": VERSE * 2, "dev.txt": VERSE * 3, "other/test.txt": VERSE})
    assert_figures_of_result(run)
    assert [evaluate(run, f"--split={name}")["training_samples"] for name in ("val", "dev")] == [2, 3]
    assert "no test split" in refusal(evaluate, run, "--split=test")


def test_evaluations_during_a_run_are_bounded(tmp_path):
    data = write_files(tmp_path, {"train.txt": VERSE * 99, "eval.txt": VERSE * 9})
    options = {"block_size": 6, "vocabulary": 300, "interim_samples": 4}
    recipe = Recipe(task="text", data_dir=data, model="transformer", data_options=options, **TRAINING)
    task = TASKS["text"](recipe, True)
    assert [len(next(task.shard_batches(part, 0, 1))[0]) for part in ("interim", "heldout")] == [4, 9]


def test_an_adapter_finds_its_base_from_another_folder(make_run, tmp_path, monkeypatch):
    pytest.importorskip("peft")
    monkeypatch.chdir(tmp_path)
    save_tokenizer(tmp_path, TEMPLATE)
    small_model().save_pretrained("tokenizer")
    data, tuning = sample_text.write(tmp_path / "data"), {"pretrained": True, "lora_rank": 2}
    run = make_run("text", data, "hf:tokenizer", {"block_size": 16}, model_options=tuning, max_steps=3)
    monkeypatch.chdir(data)
    assert_figures_of_result(run, "--split=valid", without=["unigram_loss"])


@pytest.mark.parametrize("model", SIZES)
def test_init_from_names_the_options_that_reuse_the_tokenizer(make_run, tmp_path, model):
    options, data = {"block_size": 8, "vocabulary": 300}, sample_text.write(tmp_path / "data")
    first = make_run("text", data, model, options, "first run", max_steps=3)
    write_files(data, {"train.txt": VERSE * 99})
    assert "no longer gives the tokenizer" in refusal(evaluate, first, "--split=train")
    line = error_line(UserError, make_run, "text", data, model, options, "refused", init_from=first)
    options |= recipe_file.parse_settings(shlex.split(line.partition(", add ")[2])[1::2])["data_options"]
    second = make_run("text", data, model, options, init_from=first, lr=1e-12, max_steps=1)
    assert read_result(second)["heldout"]["loss"] == pytest.approx(read_result(first)["heldout"]["loss"])


def test_word_pieces_and_single_bytes_are_spelled(tmp_path):
    words = ["[UNK]", "[CLS]", "[SEP]", "a", "##b"]
    tokenizers.BertWordPieceTokenizer({word: k for k, word in enumerate(words)}).save(str(tmp_path / "bert.json"))
    vocabulary = {piece: k for k, piece in enumerate(["▁", "a", "<0x0A>", "<0xC3>", "<0xA9>"])}
    llama = tokenizers.Tokenizer(tokenizers.models.BPE(vocabulary, [], byte_fallback=True))
    llama.pre_tokenizer, llama.decoder = tokenizers.pre_tokenizers.Metaspace(), tokenizers.decoders.Metaspace()
    bert = ExistingTokenizer(str(tmp_path / "bert.json"), False, adds_line_ends=True).encoder()
    for encoder, text in ((bert, "ab a\nab"), (Encoder(llama), " aé\n a")):
        spelling, tokens = Spelling(encoder, by_lines=False, is_chat=False), encoder.tokenizer.encode(text).ids
        assert b"".join(spelling(*pair) for pair in pairwise(tokens)) == text[1:].encode()


@pytest.mark.parametrize(("kind", "rank"), [slow("lines", 0), ("lines", 2), ("passages", 0)])
def test_a_classifier_keeps_its_classes_by_name(make_run, tmp_path, capsys, kind, rank):
    pytest.importorskip("peft")
    torch.manual_seed(0)
    sizes = {"hidden_size": 8, "num_hidden_layers": 1, "num_attention_heads": 2, "intermediate_size": 8}
    config = transformers.BertConfig(vocab_size=len(TOKENS), max_position_embeddings=8, **sizes)
    transformers.BertModel(config).save_pretrained(tmp_path / "bert")
    write_files(tmp_path, {"bert/vocab.txt": "\n".join(TOKENS)})
    lines = {name: f"{name} " * 4 + "\n" for name in ("ship", "whale")}
    files = {f"train/{name}.txt": line * 9 for name, line in lines.items()}
    longer = "{0} " * (4 if kind == "passages" else 5) + "\n"  # a line that is held out is not trained on
    files |= {f"valid/{name}.txt": longer.format(name) * 9 for name in lines}
    data, options = write_files(tmp_path / "data", files), {"class_files": kind, "block_size": 6, "max_length": 6}
    run = make_run("passages", data, f"hf:{tmp_path}/bert", options, model_options={"lora_rank": rank})
    assert assert_figures_of_result(run)["confusion"] == [[9, 0], [0, 9]]
    assert_figures_of_result(run, "--split=valid")
    write_files(tmp_path, {"bert/vocab.txt": "\n".join(reversed(TOKENS))})
    again = "passages", data, f"hf:{tmp_path}/bert", options, "refused"
    line = error_line(UserError, make_run, *again, model_options={"lora_rank": rank}, init_from=run)
    assert "another tokenizer" in line
    shutil.rmtree(data)

    files = dict.fromkeys(["a/test/whale.txt", "b/whale.txt", "c/whale/1.txt"], lines["whale"])
    files |= {"d.csv": f"label,text\nwhale,{lines['whale']}", "e.jsonl": json.dumps({"text": "ship", "label": "boat"})}
    other = write_files(tmp_path / "other", files | {"damaged.txt": "\0"})
    for place in ("a", "b", "c", "d.csv"):
        assert evaluate(run, "--data-dir", other / place)["confusion"] == [[0, 0], [0, 1]]
    assert "the labels boat, but the run only ship, whale" in refusal(evaluate, run, "--data-dir", other / "e.jsonl")
    assert [row["class"] for row in predict(run, "--prompt", "ship " * 99, other)] == ["ship", *["whale"] * 4, "ship"]
    renamed = write(tmp_path / "renamed.jsonl", [{"review": "ship", "label": "ship"}])
    assert "name the columns as in the run's data" in refusal(evaluate, run, "--data-dir", renamed)
    said = capsys.readouterr().err
    assert "damaged.txt is not UTF-8" in said and "by their first 6 tokens" in said
