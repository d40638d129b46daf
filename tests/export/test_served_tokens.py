"""For each form of chat template and of tokenizer: what is trained, and with which tokens the model is served."""

import json
import runpy
import shutil
import string
from unittest import mock

import numpy as np
import pytest
from support.dialogues import tokenizers, transformers
from support.inference_commands import evaluate, predict, train
from support.pretrained import config_of, task_of

from benchmarks.nlp.chat_task import ChatTask
from benchmarks.nlp.inference import language_model
from benchmarks.nlp.loading.messages import exchange
from benchmarks.nlp.loading.tokenizing import ANSWER, TOKEN
from horovod_dpsgd import export
from horovod_dpsgd.training.config import recipe_file
from horovod_dpsgd.training.storage import run_folder
from horovod_dpsgd.training.storage.export import base_files, tokenizer_files

pytestmark = pytest.mark.usefixtures("cache")
SPECIAL = ["<unk>", "<pad>", "<s>", "</s>", "<q>", "<a>", "<think>"]
ANSWERS = ["7", "yes", "<b>", "\nno"]
TEXT = "user: it's 2345 ok.\nyes</s>no <a> 7"


def template(question, answer, prompt=None):
    """Return a chat template. {} stands for the content."""
    question, answer = (each.replace("{}", "{{ m.content }}") for each in (question, answer))
    turns = "{% for m in messages %}{% if m.role == 'user' %}" + question + "{% else %}" + answer + "{% endif %}"
    return turns + "{% endfor %}" + ("" if prompt is None else "{{ " + repr(prompt) + " if add_generation_prompt }}")


TEMPLATES = {
    "a line for the role": template("<q>{}</s>", "<a>bot\n{}</s>", "<a>bot\n"),
    "a space before the answer": template("<q> {}<a>", " {}</s>"),
    "a space after the prompt": template("<q>{}</s>", "bot: {}</s>", "bot: "),
    "no generation prompt": template("<q>{}</s>", "bot:\n{}</s>"),
    "a prompt that opens a thought": template("<q>{}</s>", "<a>{}</s>", "<a><think>"),
}


def pieces():
    """As Llama 2's: a letter joins the space before it, and a digit does not."""
    joined = [("▁", letter) for letter in string.ascii_letters]
    names = [*SPECIAL, "▁", *string.printable.replace(" ", ""), *map("".join, joined)]
    inner = tokenizers.Tokenizer(tokenizers.models.BPE({name: n for n, name in enumerate(names)}, joined))
    steps = [tokenizers.normalizers.Prepend("▁"), tokenizers.normalizers.Replace(" ", "▁")]
    inner.normalizer = tokenizers.normalizers.Sequence(steps)
    return inner


def of_bytes(pattern=None):
    joined = [("Ġ", letter) for letter in "anyZ"] + [("2", "3"), ("4", "5"), ("23", "45"), (".", "Ċ")]
    names = [*SPECIAL, *sorted(tokenizers.pre_tokenizers.ByteLevel.alphabet()), *map("".join, joined)]
    inner = tokenizers.Tokenizer(tokenizers.models.BPE({name: n for n, name in enumerate(names)}, joined))
    steps = [tokenizers.pre_tokenizers.Split(tokenizers.Regex(pattern), "isolated")] if pattern else []
    steps.append(tokenizers.pre_tokenizers.ByteLevel(add_prefix_space=False, use_regex=not pattern))
    inner.pre_tokenizer = tokenizers.pre_tokenizers.Sequence(steps)
    inner.decoder = tokenizers.decoders.ByteLevel()
    return inner


def own_rules():
    return of_bytes(r" ?\p{L}+|\d\d?|[^\s\w]+\n?|\s")


# The file's rules, the class that its settings name, and the type of the model
TOKENIZERS = {
    "plain": (of_bytes, "PreTrainedTokenizerFast", "llama"),
    "a class that overrules the file": (pieces, "LlamaTokenizer", "llama"),
    "a model that overrules the class": (own_rules, "GPT2Tokenizer", "granite"),
    "a class that only the model names": (of_bytes, None, "gpt2"),
}


def save_base(folder, kind, chat_template, model_type=None):
    make, named, own_type = TOKENIZERS[kind]
    inner = make()
    inner.add_special_tokens(SPECIAL)
    config = config_of(model_type or own_type, num_key_value_heads=2, vocab_size=300)
    transformers.AutoModelForCausalLM.from_config(config).save_pretrained(folder)
    inner.save(str(folder / "tokenizer.json"))
    settings = {"unk_token": "<unk>", "bos_token": "<s>", "eos_token": "</s>", "chat_template": chat_template}
    settings |= {"tokenizer_class": named, "legacy": False} if named else {}
    (folder / "tokenizer_config.json").write_text(json.dumps(settings))
    (folder / "tokenizer.model").write_text("for converters")
    return folder


def chat_task(base, data_options=None, **keys):
    records = [{"prompt": question, "completion": answer} for question in "ab" for answer in ANSWERS]
    return task_of("chat", base, records, {"block_size": 32} | (data_options or {}), **keys)


def first_trained(task):
    """Return the index of the first trained token of each conversation. All that follow must be trained too."""
    starts = {}
    for sample in (*task.train, *task.heldout):
        first = np.flatnonzero(sample & ANSWER)[0]
        assert (sample[first:] & ANSWER).all()
        starts[tuple(sample & TOKEN)] = first
    return starts


def tokens_of(tokenizer, chat, **options):
    return tuple(tokenizer.apply_chat_template(chat, return_dict=True, **options)["input_ids"])


def prompt_of_predict(run):
    with mock.patch.object(language_model, "Continuation", wraps=language_model.Continuation) as continuation:
        predict(run, "--prompt=a", "--max-new-tokens=1")
    return tuple(continuation.call_args.args[0])


def exported(run, target, *options):
    with mock.patch("sys.argv", ["export", str(run), str(target), *options]):
        export.main()
    return runpy.run_path(str(target / "usage.py"))["tokenizer"]


@pytest.mark.parametrize("kind", list(TOKENIZERS)[:2])
@pytest.mark.parametrize("form", TEMPLATES)
def test_every_token_after_the_generation_prompt_is_trained(tmp_path, learners, form, kind):
    task = chat_task(save_base(tmp_path / "base", kind, TEMPLATES[form]))
    starts = first_trained(task)
    tokenizer = transformers.AutoTokenizer.from_pretrained(tmp_path / "base")
    prompt = tokens_of(tokenizer, exchange("a", "")[:1], add_generation_prompt=True)
    if form in ("a space after the prompt", "a prompt that opens a thought"):  # not every answer has its last token
        prompt = prompt[:-1]
    given = prompt_of_predict(train(task.recipe, task, learners, tmp_path / "run"))
    for answer in ANSWERS:
        tokens = tokens_of(tokenizer, exchange("a", answer))
        assert tokens[: starts[tokens]] == prompt
        assert tokens[: len(given)] == given
    assert tokenizer.decode(given[len(prompt) :]) == ("bot:\n" if form == "no generation prompt" else "")


def test_a_space_after_a_prompt_without_a_template_is_trained(tmp_path):
    base = save_base(tmp_path / "base", "plain", None)
    task = task_of("chat", base, [{"prompt": "It is ", "completion": each} for each in ["7", "yes", "8", "no", "9"]])
    assert {task.marked(sample) for sample in task.train} >= {"It is[[ 7</s>]]", "It is[[ yes</s>]]"}


def test_a_run_without_whole_answers_has_its_own_masks_in_the_cache(tmp_path, learners):
    base = save_base(tmp_path / "base", "plain", TEMPLATES["a space before the answer"])
    new = chat_task(base)
    options = new.recipe.data_options | {"whole_answers": False}
    old = ChatTask(new.recipe.model_copy(update={"data_options": options}))
    run = train(old.recipe, old, learners, tmp_path / "run")
    resumed = ChatTask(recipe_file.load(str(run / "config.yaml"), run, {}))
    for task, expected in ((new, "<q> a<a>[[ 7</s>]]"), (resumed, "<q> a<a> [[7</s>]]")):
        assert expected in map(task.marked, (*task.train, *task.heldout))
    assert evaluate(run)["loss"] == pytest.approx(run_folder.read_result(run)["heldout"]["loss"])
    trained = sum(np.count_nonzero(sample & ANSWER) for sample in (*old.train, *old.heldout))
    other = tmp_path / "other.jsonl"
    other.write_text("\n" + old.recipe.data_dir.read_text())
    assert evaluate(run, "--data-dir", other)["tokens"] == trained


@pytest.mark.parametrize("kind", TOKENIZERS)
def test_an_export_has_the_tokens_of_training(tmp_path, learners, capsys, kind):
    base = save_base(tmp_path / "base", kind, TEMPLATES["a space before the answer"])
    task = chat_task(base, model_options={"lora_rank": 2})
    run = train(task.recipe, task, learners, tmp_path / "run")
    trained = tokenizers.Tokenizer.from_file(str(task.tokenizer_file)).encode(TEXT).ids
    capsys.readouterr()
    for name, options in (("adapter", []), ("merged", ["--merge"])):
        folder = tmp_path / name
        tokenizer = exported(run, folder, *options)
        assert tokenizer.encode(TEXT) == trained and tokenizer.eos_token == "</s>"
        assert tokenizers.Tokenizer.from_file(str(folder / "tokenizer.json")).encode(TEXT).ids == trained
        assert tokens_of(tokenizer, exchange("a", "7")) in first_trained(task)
        assert (folder / "tokenizer.model").read_text() == "for converters"
    assert (folder / "tokenizer_config.json").read_bytes() == (base / "tokenizer_config.json").read_bytes()
    assert "warning" not in capsys.readouterr().err


def test_usage_takes_another_class_if_the_model_overrules_all_files(tmp_path, learners, capsys):
    other = save_base(tmp_path / "other", "plain", TEMPLATES["a line for the role"])
    task = chat_task(save_base(tmp_path / "base", "plain", None, "qwen2"), {"tokenizer": str(other)})
    tokenizer = exported(train(task.recipe, task, learners, tmp_path / "run"), tmp_path / "model")
    assert tokenizer.encode(TEXT) == tokenizers.Tokenizer.from_file(str(task.tokenizer_file)).encode(TEXT).ids
    printed = capsys.readouterr()
    assert "AutoTokenizer gives other tokens" in printed.err and "PreTrainedTokenizerFast.from_" in printed.out


def with_separator(tokenizer):
    processor = tokenizers.processors.TemplateProcessing("$A", "$A </s> $B", [("</s>", tokenizer.eos_token_id)])
    tokenizer.backend_tokenizer.post_processor = processor


@pytest.mark.parametrize(
    ("options", "change"),
    [
        ({}, with_separator),
        ({}, lambda tokenizer: tokenizer.add_special_tokens({"additional_special_tokens": ["45"]})),
        ({}, lambda tokenizer: setattr(tokenizer, "chat_template", None)),
        ({}, lambda tokenizer: setattr(tokenizer, "eos_token", "<a>")),
        ({"model_input_names": ["input_ids"], "model_max_length": 99, "mask_token": "<q>"}, lambda _: None),
    ],
)
def test_what_the_run_has_changed_in_a_tokenizer_is_exported(tmp_path, options, change):
    base = save_base(tmp_path / "base", "plain", "{{ messages }}")
    (base / "special_tokens_map.json").write_text('{"eos_token": "</s>"}')
    own = transformers.AutoTokenizer.from_pretrained(base, **options)
    change(own)
    own.save_pretrained(tmp_path / "files")
    model = shutil.copytree(tmp_path / "files", tmp_path / "model")
    tokenizer_files.rewrite(tmp_path / "files", model, base_files.Part("tokenizer", base, base), "")
    served = transformers.AutoTokenizer.from_pretrained(model)
    assert served(TEXT, TEXT) == own(TEXT, TEXT)
    for name in ("chat_template", "special_tokens_map", "model_max_length"):
        assert getattr(served, name) == getattr(own, name)


def test_leftovers_and_a_missing_processor_go_and_the_users_template_stays(tmp_path, capsys):
    files = save_base(tmp_path / "files", "plain", None)
    settings = files / "tokenizer_config.json"
    settings.write_text(json.dumps(json.loads(settings.read_text()) | {"processor_class": "LlavaProcessor"}))
    model = shutil.copytree(files, tmp_path / "model")
    for name in ("special_tokens_map.json", "chat_template.jinja"):
        (model / name).write_text("{}")
    tokenizer_files.rewrite(files, model, None, "")
    assert not (model / "special_tokens_map.json").exists() and (model / "chat_template.jinja").read_text() == "{}"
    assert "processor_class" not in (model / settings.name).read_text()
    assert "chat_template.jinja is no part of this export" in capsys.readouterr().err


def test_a_tokenizer_that_cannot_be_checked_is_exported_with_a_warning(tmp_path, capsys):
    files = save_base(tmp_path / "files", "plain", None)
    (files / "tokenizer.json").write_text("{")
    assert tokenizer_files.rewrite(files, shutil.copytree(files, tmp_path / "model"), None, "code") == "code"
    assert "cannot be checked" in capsys.readouterr().err
