"""Which parts of a language model get adapters, and which models and options are refused."""

import re

import pytest
import torch
from conftest import error_line
from support.dialogues import transformers
from support.inference_commands import train
from support.pretrained import TEMPLATE, chat_task, save_language_model, save_tokenizer

from benchmarks.nlp import models
from benchmarks.nlp.chat_task import ChatTask
from benchmarks.nlp.encoder_task import make_classifier
from benchmarks.nlp.language_task import LanguageTask
from benchmarks.nlp.models import experts
from horovod_dpsgd.algorithms.dpsgd import DPSGD
from horovod_dpsgd.errors import RecipeError
from horovod_dpsgd.training import Recipe
from horovod_dpsgd.training.config.recipe_file import parse_settings
from horovod_dpsgd.training.startup import initial_model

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
    recipe = chat_task(base, model_options={"lora_rank": 2}).recipe
    recipe.stored_run = tmp_path / "run"
    assert ChatTask(recipe).make_model().peft_config  # a stored run still opens


def test_an_encoder_decoder_model_is_refused_unless_an_earlier_run_has_trained_its_decoder(tmp_path):
    base = tmp_path / "base"
    config = transformers.BartConfig(vocab_size=512, d_model=16, encoder_layers=0, decoder_layers=1, decoder_ffn_dim=8)
    transformers.BartForConditionalGeneration(config).save_pretrained(base)
    save_tokenizer(base, eos_token="</s>", chat_template=TEMPLATE)
    assert "encoder-decoder" in error_line(RecipeError, chat_task, base)
    assert isinstance(chat_task(base, init_from=tmp_path).make_model(), transformers.BartForCausalLM)


def test_the_decoder_of_whisper_takes_adapters_as_a_language_model(tmp_path):
    sizes = {"decoder_layers": 1, "decoder_attention_heads": 2, "decoder_ffn_dim": 8}
    assert adapted(save_language_model(tmp_path / "base", "whisper", **sizes)).targeted_module_names


def test_starting_from_an_adapter_of_another_scale_warns(tmp_path, learners, capsys):
    base = save_language_model(tmp_path / "base")
    task = chat_task(base, model_options={"lora_rank": 2, "lora_alpha": 9})
    earlier = train(task.recipe, task, learners, tmp_path / "run")
    for alpha in (9, None):
        task = chat_task(base, model_options={"lora_rank": 2, "lora_alpha": alpha}, init_from=earlier)
        initial_model.make(task.recipe, task, learners, tmp_path / "next")
        assert ("lora_alpha=9" in capsys.readouterr().err) == (alpha is None)


def test_adapters_leave_big_bird_its_sparse_attention(tmp_path):
    config = transformers.BigBirdConfig(vocab_size=80, hidden_size=12, intermediate_size=8, num_hidden_layers=1)
    transformers.BigBirdModel(config).save_pretrained(tmp_path)
    model = make_classifier(str(tmp_path), 2, lora_rank=2, may_fetch=False)
    assert model.bert.attention_type == "block_sparse"


INJECTED = """
import peft
from torch import nn

def make(vocabulary, lora_alpha):
    model = nn.Sequential(nn.Embedding(vocabulary, 4), nn.Linear(4, vocabulary))
    return peft.inject_adapter_in_model(peft.LoraConfig(lora_alpha=lora_alpha, target_modules=["1"]), model)
"""


def test_a_users_network_may_inject_its_own_adapters(tmp_path):
    (tmp_path / "injected.py").write_text(INJECTED)
    recipe = Recipe(
        task="text", model=f"{tmp_path}/injected.py:make", model_options={"lora_alpha": 3}, synthetic=True,
        data_options={"block_size": 8, "vocabulary": 300}, lr=0.1, batch_size=2, max_steps=1,
    )  # fmt: skip
    assert LanguageTask(recipe).make_model().peft_config["default"].lora_alpha == 3


def test_an_algorithm_may_override_state_dict_and_the_base_is_not_copied(tmp_path, learners, monkeypatch):
    inherited = DPSGD.state_dict
    is_copied = {}

    def state_dict(self):
        state = inherited(self)
        for name, weight in self.model.named_parameters():
            is_copied[name] = state["model"][name].data_ptr() != weight.data_ptr()
        return state

    monkeypatch.setattr(DPSGD, "state_dict", state_dict)
    base = save_language_model(tmp_path / "base")
    task = chat_task(base, model_options={"lora_rank": 2, "trained_tokens": []}, algo="dpsgd")
    train(task.recipe, task, learners, tmp_path / "run")
    assert is_copied and is_copied == {name: "lora_" in name for name in is_copied}
