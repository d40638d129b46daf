"""A pretrained model keeps what it knows, learns to stop, and does both outside this package too."""

import json

import pytest
import torch
from conftest import error_line, slow
from support.dialogues import transformers, write
from support.inference_commands import evaluate, predict, refusal, train
from support.pretrained import (
    CHATS,
    END,
    EOS,
    SPECIAL,
    TURN,
    chat_task,
    exported,
    labelled,
    save_encoder,
    save_language_model,
    task_of,
)

from benchmarks.nlp import models
from benchmarks.nlp.models import hugging_face, pretrained_head, untrained_tokens
from benchmarks.nlp.tasks import TASKS
from horovod_dpsgd.errors import DataError, ModelError, RecipeError
from horovod_dpsgd.training import Recipe
from horovod_dpsgd.training.startup import initial_model
from horovod_dpsgd.training.storage.export import saved_model, trained_tokens
from horovod_dpsgd.training.storage.run_folder import read_result

pytest.importorskip("peft")
pytestmark = pytest.mark.usefixtures("cache")


# ---- end tokens ----


@pytest.mark.parametrize(
    ("name", "rank", "is_tied", "target"),
    [("chat", 0, True, "out"), ("text", 0, False, "out.pt"), ("chat", 2, True, "out"), ("chat", 2, False, "out")],
)
def test_an_export_stops_where_predict_does(tmp_path, learners, name, rank, is_tied, target):
    base = save_language_model(tmp_path / "base", untrained=[END], tie_word_embeddings=is_tied, eos_token_id=[EOS, 0])
    task = chat_task(base, name=name, model_options={"lora_rank": rank}, max_steps=40, save_frozen=is_tied)
    run = train(task.recipe, task, learners, tmp_path / "run")
    assert trained_tokens.of_run(run) == ([END] if rank else None)
    question = [{"role": "user", "content": "b c"}]
    (answer,) = predict(run, "--prompt", json.dumps(question), "--temperature=0")
    assert (answer["text"].strip(), answer["finish_reason"]) == ("a", "stop")
    assert evaluate(run)["loss"] == pytest.approx(read_result(run)["heldout"]["loss"], rel=1e-4)

    loaded = exported(run, tmp_path / target)
    model = loaded["model"]
    assert model.generation_config.eos_token_id == [EOS, 0, END]
    inputs = loaded["tokenizer"].apply_chat_template(question, add_generation_prompt=True, return_dict=True)
    tokens = torch.tensor([inputs["input_ids"]])
    generated = model.generate(input_ids=tokens, max_new_tokens=8)[0, tokens.shape[1] :]
    assert loaded["tokenizer"].convert_ids_to_tokens(generated) == ["a", "<end>"]
    pipeline = transformers.pipeline("text-generation", model=model, tokenizer=loaded["tokenizer"])
    assert pipeline(question, max_new_tokens=8, do_sample=False)[0]["generated_text"][-1]["content"].strip() == "a"
    trained = task.make_model().eval()
    trained.load_state_dict(saved_model.load([run]).weights, strict=False)
    torch.testing.assert_close(model(input_ids=tokens).logits, trained(input_ids=tokens).logits)


@pytest.mark.parametrize(
    ("keys", "expected"),
    [
        ({}, [END, TURN]),
        ({"model_options": {"lora_rank": 2, "trained_tokens": [9, 7]}}, [7, 9]),
        ({"model_options": {"lora_rank": 2, "base_dtype": "bfloat16"}}, [END, TURN]),
        ({"model_options": {"lora_rank": 2, "trained_tokens": []}}, []),
    ],
)
def test_lora_trains_the_untrained_tokens_of_the_data(tmp_path, keys, expected):
    base = save_language_model(tmp_path / "base", untrained=[EOS, END, TURN])
    task = chat_task(base, **{"model_options": {"lora_rank": 2}} | keys)
    model = task.make_model()
    assert trained_tokens.of_model(model) == expected
    task.loss(model, task.largest_batch(2)).backward()
    trained = [weight for weight in model.parameters() if weight.requires_grad]
    assert all(weight.dtype == torch.float32 and weight.grad is not None for weight in trained)


def test_rows_of_a_resized_vocabulary_count_as_untrained(tmp_path):
    model = transformers.AutoModelForCausalLM.from_pretrained(save_language_model(tmp_path))
    model.lm_head.weight.data[END] = model.lm_head.weight.mean(0)
    model.get_input_embeddings().weight.data[TURN] *= 0.1
    assert untrained_tokens.among(model, [EOS, END, TURN]) == [END, TURN]


@pytest.mark.parametrize("is_tied", [slow(False), True])
def test_a_later_run_may_train_more_tokens_but_not_fewer(tmp_path, learners, is_tied):
    base = save_language_model(tmp_path / "base", untrained=[END, TURN], tie_word_embeddings=is_tied)
    tokens = torch.arange(len(SPECIAL))[None]
    earlier = None
    for chosen in ([], [TURN], None):
        options = {"lora_rank": 2, "trained_tokens": chosen}
        task = chat_task(base, model_options=options, init_from=earlier, save_frozen=is_tied)
        if earlier:
            model = initial_model.make(task.recipe, task, learners, tmp_path / "new")
            expected = exported(earlier, earlier / "out")["model"]
            torch.testing.assert_close(model(input_ids=tokens).logits, expected(input_ids=tokens).logits)
        earlier = train(task.recipe, task, learners, tmp_path / f"run{chosen}")
    task = chat_task(base, model_options={"lora_rank": 2, "trained_tokens": [7]}, init_from=earlier)
    said = error_line(ModelError, initial_model.make, task.recipe, task, learners, tmp_path / "new")
    assert "model_options.trained_tokens=[4, 5, 7]" in said


def test_an_exported_adapter_is_no_model(tmp_path, learners):
    task = chat_task(save_language_model(tmp_path / "base"), model_options={"lora_rank": 2})
    exported(train(task.recipe, task, learners, tmp_path / "run"), tmp_path / "out")
    assert "--init-from" in error_line(RecipeError, chat_task, tmp_path / "out")
    assert "--init-from" in error_line(RecipeError, task_of, "passages", tmp_path / "out", labelled("ab"))


# ---- heads ----


@pytest.mark.parametrize(
    ("classes", "known", "expected"),
    [
        ("no maybe yes", "yes no maybe", {0: 1, 1: 2, 2: 0}),
        ("no yes", "yes maybe no", {0: 2, 1: 0}),
        ("maybe no yes", "yes no", {1: 1, 2: 0}),
        ("entailment not-entailment", "NOT_ENTAILMENT ENTAILMENT", {0: 1, 1: 0}),
        ("neg neutral pos", "Positive Neutral Negative", {0: 2, 1: 1, 2: 0}),
        ("sport", "sports sportswear", {}),
        ("-1 1", "1 -1", {0: 1, 1: 0}),
        ("0 2", "LABEL_0 LABEL_1 LABEL_2", {0: 0, 1: 2}),
        ("LABEL_1 LABEL_10", "LABEL_10 LABEL_0 LABEL_1", {0: 2, 1: 0}),
        ("1 2", "LABEL_0 LABEL_1", {}),
    ],
)
def test_classes_are_matched_by_name(classes, known, expected):
    assert pretrained_head.matching_rows(classes.split(), known.split()) == expected


@pytest.mark.parametrize(
    ("model_type", "rank", "classes"),
    [("bert", 0, ["x", "y", "z"]), ("roberta", 3, ["x", "y", "z"]), ("bert", 2, ["x", "z"]), ("bert", 0, [*"wxyz"])],
)
def test_a_pretrained_head_keeps_its_outputs(tmp_path, learners, model_type, rank, classes):
    known = {0: "Z", 1: "X", 2: "Y"}
    base = save_encoder(tmp_path / "base", model_type, id2label=known, initializer_range=0.5)
    task = task_of("passages", tmp_path / "base", labelled(classes), model_options={"lora_rank": rank}, lr=1e-9)
    run = train(task.recipe, task, learners, tmp_path / "run")
    assert evaluate(run)["loss"] == pytest.approx(read_result(run)["heldout"]["loss"], rel=1e-4)
    model = exported(run, tmp_path / "out")["model"]
    tokens = torch.tensor([[2, 15, 16, 3]])
    before = dict(zip(known.values(), base(tokens).logits[0].tolist(), strict=True))
    after = {name: model(tokens).logits[0, row].item() for name, row in model.config.label2id.items()}
    assert after == pytest.approx({name: before.get(name.upper(), 0) for name in classes}, abs=1e-4)


def test_a_head_with_other_names_is_kept_with_a_warning(tmp_path, capsys):
    base = save_encoder(tmp_path / "base")
    model = task_of("passages", tmp_path / "base", labelled("xy")).make_model()
    assert model.classifier.weight.equal(base.classifier.weight)
    assert "warning: the pretrained head is for the classes LABEL_0, LABEL_1" in capsys.readouterr().err
    base.bert.save_pretrained(tmp_path / "base")
    task_of("passages", tmp_path / "base", labelled("xy")).make_model()
    assert "pretrained head" not in capsys.readouterr().err


# ---- positions and vocabulary ----


@pytest.mark.parametrize("model_type", ["bert", "roberta", "xlm-roberta", "camembert", "mpnet", "longformer"])
def test_texts_are_truncated_to_the_positions_that_a_model_can_use(tmp_path, model_type):
    keys = {"attention_window": 4} if model_type == "longformer" else {}
    model = save_encoder(tmp_path, model_type, max_position_embeddings=16, **keys)
    for length in (None, 16):
        tokenizer = hugging_face.encoder_tokenizer(str(tmp_path), "max_length", length, may_fetch=False)
        tokens = tokenizer("a " * 20, truncation=True, return_tensors="pt").input_ids
        assert tokens.shape[1] == (16 if model_type == "bert" else 14)
        assert model(tokens).logits.isfinite().all()


def test_new_texts_may_be_too_long_or_have_an_added_word(tmp_path, learners, capsys):
    save_encoder(tmp_path / "base", "roberta", added=["novel"], max_position_embeddings=16)
    with_word = [*labelled("xy"), {"text": "a novel", "label": "x"}]
    assert "the text has 'novel'" in error_line(DataError, task_of, "passages", tmp_path / "base", with_word)
    task = task_of("passages", tmp_path / "base", labelled("xy", 20))
    run = train(task.recipe, task, learners, tmp_path / "run")
    task.tokenizer.model_max_length = 16  # as earlier versions saved it
    task.tokenizer.save_pretrained(run / "export")
    assert evaluate(run, "--data-dir", write(tmp_path / "long.jsonl", labelled("xy", 20)))["loss"] > 0
    assert "'novel'" in refusal(evaluate, run, "--data-dir", write(tmp_path / "new.jsonl", with_word))
    rows = predict(run, write(tmp_path / "inputs.jsonl", [{"text": "novel"}, {"text": "a " * 20}]))
    assert [row["text"] for row in rows] == ["a " * 20]
    assert "line 1: the model knows 24 tokens" in capsys.readouterr().err


def test_passages_that_the_model_cannot_take_are_refused(tmp_path):
    save_encoder(tmp_path / "base", "roberta", added=["novel"], max_position_embeddings=16)
    for name in ("train/x", "train/y", "valid/x", "valid/y"):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / f"{name}.txt").write_text("a novel " * 20)
    keys = {"task": "passages", "model": f"hf:{tmp_path}/base", "data_dir": tmp_path, "lr": 1, "max_steps": 1}
    for size, error, cause in ((16, RecipeError, "takes 14 tokens"), (14, DataError, "'novel'")):
        recipe = Recipe(**keys, batch_size=2, data_options={"block_size": size})
        assert cause in error_line(error, TASKS["passages"], recipe, True)


def test_a_language_model_refuses_an_added_word_in_new_data(tmp_path, learners, capsys):
    task = chat_task(save_language_model(tmp_path / "base", added=["novel"]))
    run = train(task.recipe, task, learners, tmp_path / "run")
    data = write(tmp_path / "new.jsonl", [{"prompt": "novel", "completion": "a"}, *CHATS[:1]])
    assert "'novel'" in refusal(evaluate, run, "--data-dir", data)
    assert [row["prompt"] for row in predict(run, data, "--max-new-tokens=1")] == ["a a"]
    assert "line 1: the model knows 24 tokens" in capsys.readouterr().err


# ---- experts ----

EXPERTS = {
    "mixtral": {"num_local_experts": 4},
    "qwen2_moe": {"num_experts": 4, "moe_intermediate_size": 8, "shared_expert_intermediate_size": 8},
    "olmoe": {"num_experts": 4},
    "granitemoe": {"num_local_experts": 4, "logits_scaling": 2.0},
    "gpt_oss": {"num_local_experts": 4, "head_dim": 16},
}


@pytest.mark.parametrize("name", ["text", "chat"])
@pytest.mark.parametrize("model_type", EXPERTS)
def test_experts_get_the_balancing_loss_of_their_own_forward(tmp_path, model_type, name):
    base = save_language_model(tmp_path / "base", model_type, num_experts_per_tok=2, **EXPERTS[model_type])
    records = [{"prompt": "a b", "completion": "c d " * (1 + number % 4)} for number in range(24)]
    options = {"router_aux_loss_coef": 0.5, "activation_checkpointing": name == "chat"}
    task = task_of(name, base, records, {"block_size": 16, "equal_token_weights": False}, options)
    model = task.make_model().train()
    batch = next(task.train_batches([torch.arange(4)]))
    (micro_batch,) = task.micro_batches(batch, 1)
    loss = task.loss(model, micro_batch)
    loss.backward()

    reference = transformers.AutoModelForCausalLM.from_pretrained(base)
    targets = batch[0][:, 1:]
    is_real = targets != 0  # no text has <unk>, which is also the padding
    if name == "chat":
        targets = targets.where(batch[1][:, 1:], -100)
    output = reference(batch[0][:, :-1], attention_mask=is_real.long(), output_router_logits=True)
    cross_entropy = torch.nn.functional.cross_entropy(output.logits.transpose(1, 2), targets)
    (cross_entropy + 0.5 * output.aux_loss).backward()
    torch.testing.assert_close(*([weight.grad for weight in each.parameters()] for each in (model, reference)))
    torch.testing.assert_close(loss, cross_entropy)
    with torch.no_grad():
        score = task.score(model, micro_batch)
    assert float(score.loss / score.samples) == pytest.approx(cross_entropy.item())


@pytest.mark.parametrize(
    ("stored", "keys", "weight", "remark"),
    [
        (True, {}, 0.25, "with the weight 0.25"),
        (False, {}, 0, "without a balancing loss"),
        (True, {"model_options": {"output_router_logits": False}}, 0, "without a balancing loss"),
    ],
)
def test_experts_are_balanced_on_request_and_still_generate(tmp_path, capsys, stored, keys, weight, remark):
    options = {"output_router_logits": stored, "router_aux_loss_coef": 0.25}
    task = chat_task(save_language_model(tmp_path / "base", "mixtral", **options), **keys)
    for _ in range(2):
        model = task.make_model()
        assert task.balancing_weight == weight
    assert remark in capsys.readouterr().err
    assert model.generate(torch.tensor([[7, 8]]), min_new_tokens=3, max_new_tokens=3).shape == (1, 5)


def test_options_for_experts_need_experts(tmp_path):
    options = {"pretrained": True, "router_aux_loss_coef": 1.0}
    said = error_line(RecipeError, models.find, f"hf:{save_language_model(tmp_path)}", 8, 8, options)
    assert "router_aux_loss_coef cannot be set" in said
