"""An export is its base's folder with new weights."""

import json
import shutil
from unittest import mock

import pytest
import torch
from safetensors.torch import load_file
from support.dialogues import transformers
from support.inference_commands import refusal, train
from support.pretrained import chat_task, labelled, save_encoder, save_language_model, task_of

from horovod_dpsgd import export
from horovod_dpsgd.training.storage import base_files, portable_files, transformers_layout

pytestmark = pytest.mark.usefixtures("cache")
ROPE = {"rope_theta": 5e5, "rope_scaling": {"rope_type": "linear", "factor": 2.0}}
UNCHANGED = ("tokenizer.json", "tokenizer_config.json", "tokenizer.model", "preprocessor_config.json", "LICENSE")


def exported(run, target, *options):
    with mock.patch("sys.argv", ["export", str(run), str(target), *options]):
        export.main()
    return target


def config_in(folder):
    return json.loads((folder / "config.json").read_text())


@pytest.fixture
def base(tmp_path):
    """In the layout of transformers 4, which most models on the hub have."""
    folder = save_language_model(tmp_path / "base")
    config = {key: value for key, value in config_in(folder).items() if key not in ("rope_parameters", "dtype")}
    (folder / "config.json").write_text(json.dumps(config | ROPE | {"torch_dtype": "bfloat16"}))
    for name in (*UNCHANGED[2:], "secret.json"):
        (folder / name).write_text("{}")
    return folder


@pytest.mark.parametrize(("lora_rank", "has_copy"), [(0, True), (0, False), (2, True)])
def test_what_the_run_has_not_changed_is_the_bases(base, learners, tmp_path, lora_rank, has_copy):
    task = chat_task(base, model_options={"lora_rank": lora_rank})
    run = train(task.recipe, task, learners, tmp_path / "run")
    if has_copy:  # runs up to 0.10.0 have none
        base_files.store(run, task.recipe)
    if has_copy and not lora_rank:
        base = base.rename(tmp_path / "gone")
    model = exported(run, tmp_path / "model", "--merge")
    assert config_in(model) == config_in(base) | {"dtype": "float32", "torch_dtype": "float32"}
    assert all((model / name).read_bytes() == (base / name).read_bytes() for name in UNCHANGED)
    assert not (model / "secret.json").exists()

    small = exported(run, tmp_path / "small", "--merge", "--dtype=bfloat16")
    rounded = {name: tensor.bfloat16() for name, tensor in load_file(model / "model.safetensors").items()}
    torch.testing.assert_close(load_file(small / "model.safetensors"), rounded, rtol=0, atol=0)
    assert config_in(small) == config_in(base) | {"dtype": "bfloat16"}


def test_a_classifier_keeps_its_labels_and_its_length(learners, tmp_path):
    save_encoder(tmp_path / "base", num_labels=5)
    task = task_of("passages", tmp_path / "base", labelled("xyz"), {"max_length": 6})
    model = exported(train(task.recipe, task, learners, tmp_path / "run"), tmp_path / "model")
    assert config_in(model)["label2id"] == {"x": 0, "y": 1, "z": 2}
    assert transformers.AutoTokenizer.from_pretrained(model).model_max_length == 6


def test_the_files_of_another_tokenizer_are_not_exported(base, learners, tmp_path, capsys):
    task = chat_task(base)
    run = train(task.recipe, task, learners, tmp_path / "run")
    model = exported(run, tmp_path / "model")
    tokenizer = transformers.AutoTokenizer.from_pretrained(base)
    tokenizer.add_special_tokens({"additional_special_tokens": ["<new>"]})
    tokenizer.save_pretrained(run / "export")
    exported(run, model)
    settings = json.loads((model / "tokenizer_config.json").read_text())
    assert settings["additional_special_tokens"] == ["<new>"] and not settings.get("extra_special_tokens")
    assert settings["tokenizer_class"] == "PreTrainedTokenizerFast" and not (model / "tokenizer.model").exists()

    shutil.rmtree(base)
    config = config_in(exported(run, tmp_path / "alone"))
    assert (config["rope_theta"], config["rope_scaling"]["factor"]) == (5e5, 2)
    assert "is not found" in capsys.readouterr().err


def test_a_marker_that_the_run_has_made_of_a_known_token_stays_whole(base, learners, tmp_path):
    save_language_model(base, "gpt2", vocab_size=40)
    vocabulary = {token: index for index, token in enumerate([*"abcdefghĠĊ", "<|endoftext|>", "abc"])}
    tokenizer = transformers.GPT2Tokenizer(vocab=vocabulary, merges=[])
    tokenizer.save_pretrained(base)
    task = chat_task(base)
    run = train(task.recipe, task, learners, tmp_path / "run")
    tokenizer.add_special_tokens({"additional_special_tokens": ["abc"]})
    tokenizer.save_pretrained(run / "export")
    assert transformers.AutoTokenizer.from_pretrained(exported(run, tmp_path / "model")).tokenize("abc") == ["abc"]


def with_separator(tokenizer):
    from tokenizers.processors import TemplateProcessing

    end = tokenizer.eos_token, tokenizer.eos_token_id
    tokenizer.backend_tokenizer.post_processor = TemplateProcessing("$A", f"$A {end[0]} $B", [end])


@pytest.mark.parametrize(
    ("options", "change"),
    [
        ({}, with_separator),
        ({}, lambda tokenizer: setattr(tokenizer, "chat_template", None)),
        ({"model_input_names": ["input_ids"]}, None),
    ],
)
def test_a_tokenizer_that_the_run_has_changed_is_not_the_bases(base, tmp_path, options, change):
    files = shutil.copytree(base, tmp_path / "files")
    part = base_files.Part("tokenizer", base, base)
    transformers.AutoTokenizer.from_pretrained(base, chat_template="{{ messages }}").save_pretrained(base)
    transformers.AutoTokenizer.from_pretrained(base).save_pretrained(files)
    assert portable_files._same_tokenizer(files, part) is not None
    tokenizer = transformers.AutoTokenizer.from_pretrained(base, **options)
    if change:
        change(tokenizer)
    (files / "chat_template.jinja").unlink()
    tokenizer.save_pretrained(files)
    assert portable_files._same_tokenizer(files, part) is None


def test_an_earlier_exports_special_tokens_go_and_the_users_template_stays(base, tmp_path, capsys):
    (base / "chat_template.jinja").unlink(missing_ok=True)
    model = shutil.copytree(base, tmp_path / "model")
    for name in ("special_tokens_map.json", "chat_template.jinja"):
        (model / name).write_text("{}")
    portable_files.rewrite(base, model, {}, None)
    assert not (model / "special_tokens_map.json").exists() and (model / "chat_template.jinja").read_text() == "{}"
    assert "chat_template.jinja is no part of this export" in capsys.readouterr().err


def test_neither_the_base_is_replaced_nor_old_weights_are_served(base, learners, tmp_path):
    task = chat_task(base)
    run = train(task.recipe, task, learners, tmp_path / "run")
    for target in (base, base / "model.safetensors"):
        assert "is the base model" in refusal(exported, run, target)
    exported(run, base / "model-tuned.safetensors").unlink()  # it replaces none of the base's files
    shutil.rmtree(base / "model-tuned-files")

    before = {path: path.read_bytes() for path in base.iterdir()}
    links = tmp_path / "links"  # as in the hub's cache
    links.mkdir()
    for path in before:
        (links / path.name).symlink_to(path)
    exported(run, links)
    assert before == {path: path.read_bytes() for path in base.iterdir()}
    (links / "model.safetensors.index.json").touch()
    assert "another model's weights" in refusal(exported, run, links)


def test_a_vision_tower_that_is_left_out_is_named(base, tmp_path, capsys):
    files = shutil.copytree(base, tmp_path / "files")
    whole = {"model_type": "llava", "text_config": config_in(base), "vision_config": {"hidden_size": 8}}
    transformers_layout.write_config(base / "config.json", whole)
    portable_files.rewrite(files, tmp_path, {"model": base_files.Part("model", base, base)}, None)
    assert "vision_config" in capsys.readouterr().err and not (tmp_path / "preprocessor_config.json").exists()
    assert config_in(tmp_path).items() >= whole["text_config"].items()


def test_an_adapter_names_the_tokenizer_that_its_base_leaves_to_the_model(base, learners, tmp_path):
    """As distilgpt2 does."""
    save_language_model(base, "gpt2", vocab_size=40)
    vocabulary = {token: index for index, token in enumerate([*"abcdefghĠĊ", "<|endoftext|>"])}
    transformers.GPT2Tokenizer(vocab=vocabulary, merges=[]).save_pretrained(base)
    (base / "tokenizer_config.json").write_text("{}")
    for name in ("chat_template.jinja", "tokenizer.model"):
        (base / name).unlink(missing_ok=True)
    task = chat_task(base, model_options={"lora_rank": 2})
    adapter = exported(train(task.recipe, task, learners, tmp_path / "run"), tmp_path / "adapter")
    assert transformers.AutoTokenizer.from_pretrained(adapter).eos_token == "<|endoftext|>"


def test_the_runs_processor_and_the_users_licence_stay(base, learners, tmp_path):
    task = chat_task(base)
    run = train(task.recipe, task, learners, tmp_path / "run")
    (base / "preprocessor_config.json").write_text('{"size": 224}')
    (run / "export/preprocessor_config.json").write_text('{"size": 384}')
    model = exported(run, tmp_path / "model")
    (model / "LICENSE").write_text("mine")
    exported(run, model)
    assert [(model / name).read_text() for name in ("LICENSE", "preprocessor_config.json")] == ["mine", '{"size": 384}']
    (base / "model.safetensors").unlink()  # as for a run from scratch, which reads only the configuration
    assert (exported(run, base) / "model.safetensors").exists()
    with pytest.raises(SystemExit, match="2"):  # a pretrained run would need these weights
        exported(run, base)
    recipe = run / "config.yaml"
    recipe.write_text(recipe.read_text().replace("pretrained: true", "pretrained: false"))
    (base / "model.safetensors").write_text("older")
    assert (exported(run, base) / "model.safetensors").read_bytes() == (model / "model.safetensors").read_bytes()
    (base / "usage.py").unlink()
    (base / "model.safetensors").unlink()
    exported(run, base / "model.safetensors").write_text("older")
    assert exported(run, base / "model.safetensors").read_bytes() != b"older"


@pytest.mark.parametrize("owner", ["run/export", "model"])
def test_a_setting_that_the_bases_processor_lacks_stays(base, learners, tmp_path, owner):
    (base / "preprocessor_config.json").write_text('{"size": 224}')
    task = chat_task(base)
    run = train(task.recipe, task, learners, tmp_path / "run")
    (tmp_path / "model").mkdir()
    (tmp_path / owner / "preprocessor_config.json").write_text('{"size": 224, "do_rescale": false}')
    assert "do_rescale" in (exported(run, tmp_path / "model") / "preprocessor_config.json").read_text()


def test_the_users_processor_may_leave_out_a_setting_of_the_base(base, learners, tmp_path):
    (base / "preprocessor_config.json").write_text('{"size": 224, "do_normalize": false}')
    task = chat_task(base)
    run = train(task.recipe, task, learners, tmp_path / "run")
    (tmp_path / "model").mkdir()
    (tmp_path / "model/preprocessor_config.json").write_text('{"size": 224}')
    assert (exported(run, tmp_path / "model") / "preprocessor_config.json").read_text() == '{"size": 224}'
