"""`export --merge` writes a whole model that computes what the run's adapter does."""

import json
import runpy
import shutil
from unittest import mock

import pytest
import torch
from conftest import slow
from support.dialogues import transformers
from support.inference_commands import refusal, train
from support.pretrained import chat_task, exported, labelled, save_encoder, save_language_model, task_of
from support.whisper import save_whisper, whisper_task, write_corpus

from horovod_dpsgd import export
from horovod_dpsgd.training.storage.export import saved_model

pytestmark = pytest.mark.usefixtures("cache")
TOKENS = torch.tensor([[5, 14, 16, 17, 4]])
TIED = {"tie_word_embeddings": True}
EXPERTS = {"num_experts": 4, "num_experts_per_tok": 2, "moe_intermediate_size": 8}
SHARED_EXPERT = EXPERTS | {"shared_expert_intermediate_size": 8, "num_hidden_layers": 3}


def merge(run, target):
    with mock.patch("sys.argv", ["export", str(run), str(target), "--merge"]):
        export.main()
    return runpy.run_path(str(target / "usage.py"))["model"]


def trained_model(task, learners, run):
    train(task.recipe, task, learners, run)
    model = task.make_model().eval()
    model.load_state_dict(model.state_dict() | saved_model.load([run]).weights)
    return model


def assert_same_logits(model, reference, **inputs):
    torch.testing.assert_close(model(**inputs).logits, reference(**inputs).logits, atol=1e-4, rtol=1e-4)


@pytest.mark.parametrize(
    ("model_type", "keys", "options"),
    [
        ("gemma3_text", {"head_dim": 8}, {"trained_tokens": [4, 5]}),
        ("llama", {}, {"trained_tokens": [4], "base_dtype": "bfloat16"}),
        (
            "llama",
            TIED | {"pad_token_id": None},
            {"target_modules": ["q_proj", "lm_head"], "lora_alpha": 7, "use_dora": True},
        ),
        ("qwen3_moe", EXPERTS, {"target_parameters": ["gate_up_proj", "down_proj", "gate.weight"]}),
        slow("qwen2_moe", SHARED_EXPERT, {"lora_dropout": 0.1}),
        slow("llama", TIED, {"modules_to_save": ["lm_head", "norm"], "rank_pattern": {"q_proj": 3}}),
        slow("llama", TIED, {"target_modules": ["embed_tokens"], "use_rslora": True}),
        slow("falcon", {}, {}),
        slow("gpt2", {}, {"trained_tokens": [4]}),
    ],
)
def test_a_language_model_keeps_its_logits(tmp_path, learners, model_type, keys, options):
    base = save_language_model(tmp_path / "base", model_type, **keys)
    task = chat_task(base, model_options={"lora_rank": 2} | options, max_steps=2, save_frozen=False)
    trained = trained_model(task, learners, tmp_path / "run")
    assert_same_logits(exported(tmp_path / "run", tmp_path / "adapter")["model"], trained, input_ids=TOKENS)
    merged = merge(tmp_path / "run", tmp_path / "merged")
    assert_same_logits(merged, trained.float(), input_ids=TOKENS)
    assert merged.generation_config.eos_token_id == [3, 4]
    assert not list(tmp_path.glob("merged/adapter*"))


def test_a_classifier_keeps_its_head_and_its_copy_of_the_base(tmp_path, learners):
    save_encoder(tmp_path / "base")
    task = task_of("passages", tmp_path / "base", labelled("xyz"), model_options={"lora_rank": 2, "lora_alpha": 9})
    trained = trained_model(task, learners, tmp_path / "run")
    assert trained.peft_config["default"].lora_alpha == 9
    save_encoder(tmp_path / "base")  # with other weights
    merged = merge(tmp_path / "run", tmp_path / "merged")
    assert_same_logits(merged, trained, input_ids=TOKENS)
    assert merged.config.id2label == dict(enumerate("xyz"))


def test_whisper_gets_the_files_of_the_converters(tmp_path, learners):
    base = save_whisper(tmp_path / "base")
    task = whisper_task(base, write_corpus(tmp_path / "data"), model_options={"lora_rank": 2}, max_steps=1)
    trained = trained_model(task, learners, tmp_path / "run")
    folder = tmp_path / "merged"
    features = torch.randn(1, 80, 2 * trained.config.max_source_positions)
    assert_same_logits(merge(tmp_path / "run", folder), trained, input_features=features, decoder_input_ids=TOKENS)
    files = {path.stem: json.loads(path.read_text()) for path in folder.glob("*.json")}
    assert files["vocab"] | files["added_tokens"] == transformers.AutoTokenizer.from_pretrained(base).get_vocab()
    assert files["preprocessor_config"]["nb_max_frames"] == features.shape[-1]


def test_a_merge_needs_the_base_of_the_run_and_leaves_it_alone(tmp_path, learners):
    base = save_language_model(tmp_path / "base")
    task = chat_task(base, model_options={"lora_rank": 2}, save_frozen=False)
    run = train(task.recipe, task, learners, tmp_path / "run")
    assert "is the base model" in refusal(merge, run, base)
    assert "writes a folder" in refusal(merge, run, tmp_path / "merged.pt")
    save_language_model(base, untrained=[4])
    assert "lm_head.weight differs" in refusal(merge, run, tmp_path / "merged")
    shutil.rmtree(base)
    assert "cannot read the base model" in refusal(merge, run, tmp_path / "merged")
    assert not (tmp_path / "merged").exists()
