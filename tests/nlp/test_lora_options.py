"""Which parts of a language model get adapters, and which models and options are refused."""

import re

import pytest
import torch
from conftest import error_line
from support.inference_commands import train

from benchmarks.nlp import models
from benchmarks.nlp.models import experts
from horovod_dpsgd.algorithms import base as algorithm
from horovod_dpsgd.errors import RecipeError
from horovod_dpsgd.training.config.recipe_file import parse_settings
from horovod_dpsgd.training.startup import initial_model
from nlp.test_pretrained import chat_task, save_language_model, save_tokenizer, transformers

peft = pytest.importorskip("peft")
pytestmark = pytest.mark.usefixtures("cache")


def adapted(base, **options):
    return models.find(f"hf:{base}", 8, 8, {"pretrained": True, "lora_rank": 2} | options)()


@pytest.mark.parametrize(
    ("model_type", "options", "expected"),
    [
        ("falcon", {}, "query_key_value dense dense_h_to_4h dense_4h_to_h"),
        ("llama", {"target_modules": ".*[qv]_proj"}, "q_proj v_proj"),
        ("llama", {"exclude_modules": ["self_attn"], "modules_to_save": ["up_proj"]}, "gate_proj down_proj"),
    ],
)
def test_the_layers_that_get_adapters(tmp_path, model_type, options, expected):
    model = adapted(save_language_model(tmp_path, model_type), **options)
    assert [name.rpartition(".")[2] for name in model.targeted_module_names] == expected.split()


def test_options_that_cannot_work_are_refused(tmp_path):
    base = save_language_model(tmp_path)
    assert "'vproj' matches nothing" in error_line(RecipeError, adapted, base, target_modules=["q_proj", "vproj"])
    assert "no layer to adapt" in error_line(RecipeError, adapted, base, target_modules=[])
    assert "cannot adapt" in error_line(RecipeError, adapted, base, target_modules=["norm"])
    assert "needs base_dtype" in error_line(RecipeError, adapted, base, modules_to_save=["norm"], base_dtype="bfloat16")
    assert "trained_tokens=[]" in error_line(RecipeError, adapted, base, target_modules=["lm_head"], trained_tokens=[4])
    assert "without lora_rank" in error_line(RecipeError, adapted, base, lora_rank=0, lora_alpha=4)


def test_the_remark_on_frozen_experts_names_the_option_that_trains_them(tmp_path):
    pytest.importorskip("transformers", minversion="5")
    base = save_language_model(tmp_path, "mixtral")
    setting = re.search("--set '(.*)'", experts.remark_on_lora(adapted(base)))[1]
    model = adapted(base, **parse_settings([setting])["model_options"])
    assert not experts.remark_on_lora(model)
    model(input_ids=torch.tensor([[5, 6, 7]])).logits.sum().backward()
    gradients = [weight.grad for name, weight in model.named_parameters() if ".mlp." in name and "lora_B" in name]
    assert [gradient.any() for gradient in gradients] == [True] * 3


def test_an_adapter_that_changes_the_logits_is_refused(tmp_path, monkeypatch):
    base = save_language_model(tmp_path, tie_word_embeddings=True)  # DoRA divides by the padding's row, which is zero
    assert "NaN" in error_line(RecipeError, adapted, base, target_modules=["lm_head"], use_dora=True)
    monkeypatch.setattr(peft.tuners.lora.LoraLayer, "reset_lora_parameters", lambda *_, **__: None)
    assert "changes the model's logits" in error_line(RecipeError, adapted, base)


def test_an_encoder_decoder_model_is_refused(tmp_path):
    save_tokenizer(tmp_path / "base", eos_token="</s>")
    transformers.BartConfig().save_pretrained(tmp_path / "base")
    assert "encoder-decoder" in error_line(RecipeError, chat_task, tmp_path / "base")


def test_starting_from_an_adapter_of_another_scale_warns(tmp_path, learners, capsys):
    base = save_language_model(tmp_path / "base")
    task = chat_task(base, model_options={"lora_rank": 2, "lora_alpha": 9})
    earlier = train(task.recipe, task, learners, tmp_path / "run")
    for alpha in (9, None):
        task = chat_task(base, model_options={"lora_rank": 2, "lora_alpha": alpha}, init_from=earlier)
        initial_model.make(task.recipe, task, learners, tmp_path / "next")
        assert ("lora_alpha=9" in capsys.readouterr().err) == (alpha is None)


def test_saving_a_lora_run_copies_nothing_of_its_base(learners, tmp_path, monkeypatch):
    task = chat_task(save_language_model(tmp_path / "base"), model_options={"lora_rank": 2})
    model = task.make_model()
    task.maker = lambda: model
    copied = set()
    copy = algorithm._copy_to_host

    def note_and_copy(value):
        if torch.is_tensor(value):
            copied.add(value.data_ptr())
        return copy(value)

    monkeypatch.setattr(algorithm, "_copy_to_host", note_and_copy)
    run = train(task.recipe, task, learners, tmp_path / "run")
    assert (run / "frozen.pt").exists()
    assert all((p.data_ptr() in copied) == p.requires_grad for p in model.parameters())
