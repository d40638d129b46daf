"""The files of an export, made in one process from models that were not trained."""

import json
import runpy
import sys
from types import SimpleNamespace

import pytest
import torch
from PIL import Image
from safetensors.torch import load_file, save_file

from benchmarks.cv.image_task import ImageTask
from benchmarks.nlp.language_task import LanguageTask
from export.language import TRAINING, save_base
from horovod_dpsgd.export import _write
from horovod_dpsgd.training import Recipe
from horovod_dpsgd.training.storage.export import model_folder
from horovod_dpsgd.training.storage.export.target import Target

transformers = pytest.importorskip("transformers")


@pytest.fixture(autouse=True)
def own_imports(monkeypatch):
    monkeypatch.setattr(sys, "path", list(sys.path))  # usage.py extends it


def language_task(model, **model_options):
    options = {"model_options": model_options, "data_options": {"block_size": 4, "vocabulary": 300}}
    return LanguageTask(Recipe(task="text", synthetic=True, model=model, **options, **TRAINING))


def image_task():
    return ImageTask(Recipe(task="cifar10", synthetic=True, model="mlp", **TRAINING))


def export(task, run, name):
    """Export a new model to run/name, and return it."""
    model = task.make_model()
    model_folder.prepare(run, task, model)
    _write(model.state_dict(), {}, Target(run / name, "run"), run, "", {}, None)
    return model


@pytest.mark.parametrize("suffix", ["", ".pt", ".safetensors"])
def test_a_renamed_export_loads_its_own_weights(tmp_path, suffix):
    task = image_task()
    first = export(task, tmp_path, f"model{suffix}")
    (tmp_path / "kept").mkdir()
    for path in list(tmp_path.glob("model*")):
        path.rename(tmp_path / "kept" / path.name.replace("model", "first"))
    export(task, tmp_path, f"model{suffix}")
    (usage,) = tmp_path.glob("kept/*/usage.py")
    torch.testing.assert_close(runpy.run_path(str(usage))["model"].state_dict(), first.state_dict())


def test_two_exports_of_a_built_in_network_each_use_their_own_copy(tmp_path):
    for name in "first", "second":
        export(image_task(), tmp_path, name)
        with open(tmp_path / name / "exported_network/mlp.py", "a") as copy:
            copy.write(f"\nEXPORT = {name!r}\n")
        runpy.run_path(str(tmp_path / name / "usage.py"))
        assert name == sys.modules["exported_network.mlp"].EXPORT


@pytest.mark.parametrize("version", ["current", "0.6.0"])
def test_a_photo_is_resized_and_cropped(tmp_path, monkeypatch, version):
    task = image_task()
    if version == "0.6.0":
        monkeypatch.setattr(model_folder, "FORMAT", 10)
        code = task.loading_code(task.make_model(), False).replace("    v2.Resize(32),\n    v2.CenterCrop(32),\n", "")
        task.loading_code = lambda *_: code.replace("any size", "32 x 32 pixels")
    export(task, tmp_path, "model")
    pasted = {"__file__": __file__}  # into another script
    exec((tmp_path / "model/usage.py").read_text(), pasted)
    transform = pasted["transform"]
    photo = Image.new("RGB", (300, 100), "white")
    photo.paste("teal", (90, 0, 210, 100))
    assert transform(photo).equal(transform(Image.new("RGB", (32, 32), "teal")))


@pytest.mark.parametrize("version", ["current", "0.6.0"])
def test_a_single_file_keeps_all_end_tokens(tmp_path, monkeypatch, version):
    task = language_task(save_base(tmp_path, "llama"), pretrained=True)
    transformers.GenerationConfig(eos_token_id=[1, 9]).save_pretrained(tmp_path / "base")
    if version == "0.6.0":
        monkeypatch.setattr(model_folder, "FORMAT", 10)
        task.loading_code = lambda *_: (
            "from transformers import AutoConfig, AutoModelForCausalLM\n"
            "model = AutoModelForCausalLM.from_config(AutoConfig.from_pretrained(folder)).eval()\n"
            "model.load_state_dict(state_dict)\n"
        )
    export(task, tmp_path, "model.pt")
    assert runpy.run_path(f"{tmp_path}/model-files/usage.py")["model"].generation_config.eos_token_id == [1, 9]


@pytest.mark.parametrize("pretrained", [True, False])
@pytest.mark.parametrize("model_type", ["gpt_neox", "mixtral", "gemma3", "qwen3_5"])
def test_a_folder_has_the_tensors_of_save_pretrained(tmp_path, model_type, pretrained):
    name, file = save_base(tmp_path, model_type), tmp_path / "base/model.safetensors"
    published = {key.replace("vision_tower.", "vision_tower.vision_model."): w for key, w in load_file(file).items()}
    save_file({key: weight.clone() for key, weight in published.items()}, file)
    model = export(language_task(name, pretrained=pretrained), tmp_path, "model")
    model.save_pretrained(tmp_path / "reference")
    exported = load_file(tmp_path / "model/model.safetensors")
    torch.testing.assert_close(exported, load_file(tmp_path / "reference/model.safetensors"), rtol=0, atol=0)
    assert not pretrained or exported.keys() <= published.keys()
    torch.testing.assert_close(runpy.run_path(f"{tmp_path}/model/usage.py")["model"].state_dict(), model.state_dict())


def test_without_transformers_the_names_stay_with_a_warning(tmp_path, monkeypatch, capsys):
    weights = export(language_task(save_base(tmp_path, "gpt_neox")), tmp_path, "model").state_dict()
    monkeypatch.setitem(sys.modules, "transformers", None)
    assert model_folder.in_file_layout(tmp_path, weights) is weights
    assert "keep their names" in capsys.readouterr().err


@pytest.mark.parametrize("creates_folder", [False, True])
def test_a_task_may_create_its_folder_or_expect_it(tmp_path, creates_folder):
    def save_config(model, folder):
        if creates_folder:
            folder.mkdir()
        (folder / "names.json").write_text(json.dumps(task.class_names))
        return {"weight": "weight"}

    for names in ["ash", "elm"], ["ash", "oak"]:  # a start, and a resume that writes the files again
        task = SimpleNamespace(class_names=names, save_config=save_config, loading_code=lambda *_: "")
        model_folder.prepare(tmp_path, task, torch.nn.Linear(1, 2))
        assert json.loads((tmp_path / "export/names.json").read_text()) == model_folder.saved_classes(tmp_path) == names
    assert {path.name for path in tmp_path.iterdir()} == {"export", ".horovod_dpsgd"}


@pytest.mark.parametrize("model_type", ["gemma3", "qwen3_5"])
def test_a_resumed_run_keeps_the_model_that_its_version_built(tmp_path, model_type):
    name = save_base(tmp_path, model_type)
    config = transformers.AutoConfig.from_pretrained(tmp_path / "base")
    config.text_config.vocab_size = 310
    config.save_pretrained(tmp_path / "base")
    for model in transformers.AutoModelForCausalLM.from_config(config), language_task(name).make_model():
        model.config.save_pretrained(tmp_path / "export")
        task = language_task(name)
        task.load_config(tmp_path / "export")
        trained = {key: weight.shape for key, weight in task.make_model().named_parameters() if weight.requires_grad}
        assert trained == {key: weight.shape for key, weight in model.named_parameters()}


def test_all_adapters_of_mamba_get_gradients(tmp_path):
    task = language_task(save_base(tmp_path, "mamba"), pretrained=True, lora_rank=2)
    model = export(task, tmp_path, "model").train()
    task.loss(model, (torch.tensor([[5, 6, 7, 8]]),)).backward()
    assert all(weight.grad is not None for weight in model.parameters() if weight.requires_grad)


def test_the_export_of_a_write_protected_run_can_be_written_to_and_stays_private(tmp_path):
    source = tmp_path / "export"
    (source / "code").mkdir(parents=True)
    for folder in (source / "code", source):
        (folder / model_folder.TENSORS).write_text("{}")
        folder.chmod(0o500)
    target = tmp_path / "copy"
    model_folder.copy_files(source, target)
    assert sorted(target.rglob("*")) == [target / "code", target / "code" / model_folder.TENSORS]
    assert all(folder.stat().st_mode & 0o777 == 0o700 for folder in (target, target / "code"))
