"""An export is its base's folder with new weights."""

import json
import os
import shutil
from pathlib import Path
from unittest import mock

import pytest
import torch
from safetensors.torch import load_file
from support.dialogues import transformers
from support.inference_commands import predict, refusal, train
from support.pretrained import chat_task, labelled, save_encoder, save_language_model, task_of

from horovod_dpsgd import export
from horovod_dpsgd.training.storage.export import base_files, base_layout, transformers_layout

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
    assert "would replace" in refusal(exported, run, links)
    assert before == {path: path.read_bytes() for path in base.iterdir()}
    (links / "model.safetensors.index.json").touch()
    assert "another model's weights" in refusal(exported, run, links)


def test_a_vision_tower_that_is_left_out_is_named(base, tmp_path, capsys):
    files = shutil.copytree(base, tmp_path / "files")
    (files / "tensors.json").write_text("{}")
    whole = {"model_type": "llava", "text_config": config_in(base), "vision_config": {"hidden_size": 8}}
    transformers_layout.write_config(base / "config.json", whole)
    base_layout.rewrite(files, tmp_path, {"model": base_files.Part("model", base, base)}, None)
    assert "vision_config" in capsys.readouterr().err and not (tmp_path / "preprocessor_config.json").exists()
    assert config_in(tmp_path).items() >= whole["text_config"].items()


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
    assert "config.json" in refusal(exported, run, base)


def test_only_a_run_from_scratch_may_displace_an_export_in_the_folder_of_its_base(base, learners, tmp_path):
    weights = base / "model.safetensors"
    weights.unlink()
    task = chat_task(base, model_options={"pretrained": False})
    first, second = (train(task.recipe, task, learners, tmp_path / name) for name in ("first", "second"))
    for dtype in ("bfloat16", "float32"):
        exported(first, weights, "--dtype", dtype)
    of_first = weights.read_bytes()

    task = chat_task(base)
    tuned = train(task.recipe, task, learners, tmp_path / "tuned")
    for target in (weights, base / "model.pt"):
        assert "which the run still needs" in refusal(exported, tuned, target)
    assert weights.read_bytes() == of_first
    exported(second, weights)
    assert (base / "model-earlier-1/model.safetensors").read_bytes() == of_first

    of_second = weights.read_bytes()
    shutil.rmtree(base / "model-files")  # then model.pt is in nobody's way
    exported(tuned, base / "model.pt")
    assert weights.read_bytes() == of_second
    exported(second, weights)


def export_beside(base, learners, name):
    """Export a first run of `base` to that name in its parent folder."""
    (base.parent / "out").mkdir()
    task = chat_task(base)
    return exported(train(task.recipe, task, learners, base.parent / "first"), base.parent / name)


def link(path, to):
    path.unlink(missing_ok=True)
    path.symlink_to(os.path.relpath(to, path.parent))


@pytest.mark.parametrize(
    ("first", "name", "linked", "second"),
    [
        ("out", "model.safetensors", "out/model.safetensors", "out"),
        ("out/model.safetensors", "model.safetensors", "out/model.safetensors", "out/model.pt"),
        ("out/model.safetensors", "model-00001-of-00001.safetensors", "out/model.safetensors", "out/model.pt"),
        ("out/model.pt", "pytorch_model.bin", "out/model.pt", "out/model.safetensors"),
    ],
)
def test_an_export_to_which_the_base_links_stays(base, learners, tmp_path, first, name, linked, second):
    export_beside(base, learners, first)
    if "-of-" in name:
        index = {"metadata": {}, "weight_map": dict.fromkeys(load_file(tmp_path / linked), name)}
        (base / "model.safetensors.index.json").write_text(json.dumps(index))
    (base / "model.safetensors").unlink()
    link(base / name, tmp_path / linked)
    task = chat_task(base)
    tuned = train(task.recipe, task, learners, tmp_path / "tuned")
    assert f"{linked} aside, which the run still needs" in refusal(exported, tuned, tmp_path / second)
    assert (base / name).exists()


def test_a_file_to_which_the_base_links_may_be_replaced_only_by_its_copy(base, learners, tmp_path):
    out = export_beside(base, learners, "out")
    link(base / "tokenizer.json", out / "tokenizer.json")
    task = chat_task(base)
    exported(train(task.recipe, task, learners, tmp_path / "second"), out)

    link(base / "config.json", out / "config.json")
    task = chat_task(base)
    third = train(task.recipe, task, learners, tmp_path / "third")
    assert "out/config.json aside, which the run still needs" in refusal(exported, third, out, "--dtype=bfloat16")


def test_a_link_in_an_export_is_moved_unless_the_base_leads_through_it(base, learners, tmp_path):
    out = export_beside(base, learners, "out")
    stored = (out / "model.safetensors").rename(tmp_path / "stored")
    link(out / "model.safetensors", stored)
    link(base / "model.safetensors", out / "model.safetensors")
    task = chat_task(base)
    tuned = train(task.recipe, task, learners, tmp_path / "tuned")
    assert "which the run still needs" in refusal(exported, tuned, out)

    link(base / "model.safetensors", stored)
    of_first = stored.read_bytes()
    exported(tuned, out)
    assert (base / "model.safetensors").read_bytes() == of_first != (out / "model.safetensors").read_bytes()


@pytest.mark.parametrize("name", ["pytorch_model.bin", "model-00001-of-00001.safetensors"])
def test_a_run_from_scratch_does_not_hide_the_weights_of_its_base(base, learners, tmp_path, name):
    weights = base / "model.safetensors"
    weights.rename(base / name)
    task = chat_task(base, model_options={"pretrained": False})
    run = train(task.recipe, task, learners, tmp_path / "run")
    exported(run, base / "model.pt")
    assert name in refusal(exported, run, weights)
    assert not weights.exists()


def test_only_an_export_of_the_same_run_is_replaced(base, learners, tmp_path):
    task = chat_task(base)
    run = train(task.recipe, task, learners, tmp_path / "run")
    model = exported(run, tmp_path / "model")
    exported(run, model, "--dtype=bfloat16")
    for own in (run / "export", run / "export/model.pt", next(run.glob("checkpoints/*/learner-000.pt"))):
        assert "run" in refusal(exported, run, own)
    other = train(task.recipe, task, learners, tmp_path / "other")
    weights = (model / "model.safetensors").read_bytes()
    exported(other, model)
    assert (tmp_path / "model-earlier-1/model.safetensors").read_bytes() == weights
    assert str(model) in (model / "usage.py").read_text()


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


@pytest.mark.parametrize(
    ("keys", "expected"),
    [
        ({"mtp_num_hidden_layers": 1}, {"mtp_num_hidden_layers": 0}),
        ({"use_mtp": True, "num_mtp_modules": 3}, {"use_mtp": False, "num_mtp_modules": 0}),
        (
            {"num_nextn_predict_layers": 1, "layer_limits": [5, 7], "sizes": [5, 7]},
            {"num_nextn_predict_layers": 0, "layer_limits": [5], "sizes": [5, 7]},
        ),
        ({"auto_map": {"A": "lost.A", "B": "modeling_b.B"}}, {"auto_map": {"B": "modeling_b.B"}}),
    ],
)
def test_an_export_announces_nothing_that_it_lacks(base, learners, tmp_path, keys, expected):
    transformers_layout.write_config(base / "config.json", config_in(base) | keys)
    (base / "modeling_b.py").touch()
    task = chat_task(base)
    model = exported(train(task.recipe, task, learners, tmp_path / "run"), tmp_path / "model")
    assert config_in(model).items() >= expected.items()


@pytest.mark.parametrize("closed", ["home", "home/base", "home/base/tokenizer.json"])
def test_a_base_that_cannot_be_read_counts_as_gone(learners, tmp_path, monkeypatch, capsys, closed):
    task = chat_task(save_language_model(tmp_path / "home/base"))
    run = train(task.recipe, task, learners, tmp_path / "run")
    (tmp_path / "home/base/tokenizer.model").touch()

    def refusing(call, is_refused):  # no mode of a file would stop root
        def checked(path, *args, **options):
            if isinstance(path, str | Path) and is_refused(Path(path)):
                raise PermissionError(13, "Permission denied", str(path))
            return call(path, *args, **options)

        return checked

    place = tmp_path / closed
    monkeypatch.setattr(os, "stat", refusing(os.stat, lambda path: place in path.parents))
    for owner, name in ((os, "scandir"), (Path, "open")):
        monkeypatch.setattr(owner, name, refusing(getattr(owner, name), lambda path: path.is_relative_to(place)))
    model = exported(run, tmp_path / "model")
    assert (model / "model.safetensors").exists() and not (model / "tokenizer.model").exists()
    assert ("is not found or not readable" in capsys.readouterr().err) == (place.name != "tokenizer.json")
    assert predict(run, "--prompt=a", "--max-new-tokens=1")
