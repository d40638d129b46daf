"""Each conversation is one sample, and only its answers are trained on."""

import pytest
import torch
from conftest import HUNG, REPOSITORY, error_line, run
from support.chats import COUNTING, TEMPLATE, TURNS, chat_task, small_model
from support.dialogues import save_tokenizer, transformers, write

from benchmarks.nlp import chat_task as chat_module
from benchmarks.nlp import models
from benchmarks.nlp.chat_task import ChatTask
from benchmarks.nlp.loading.chat_template import Conversation
from benchmarks.nlp.loading.messages import exchange
from horovod_dpsgd.errors import UserError
from horovod_dpsgd.training.task import split

pytestmark = pytest.mark.usefixtures("cache")
THINKS_LAST = TEMPLATE.replace(":{{", ":{{ 'hm ' if loop.last and m.role == 'assistant' }}{{")
NUMBERED = (
    "{% for m in messages %}{{ loop.index }}:{{ m.content }}</s>{% endfor %}"
    "{{ (messages | length + 1) ~ ':' if add_generation_prompt }}"
)
FIRST, SECOND = exchange("a", "a"), exchange("b", "c")
BOTH, LAST = "u:a</s> a:[[a</s>]] u:b</s> a:[[c</s>]] ", "u:a</s> a:a</s> u:b</s> a:[[c</s>]] "
CALL = {"role": "assistant", "tool_calls": [{"function": {"name": "a", "arguments": {}}}]}


@pytest.mark.parametrize(
    ("template", "record", "expected"),
    [
        (TEMPLATE, {"text": "not read", "messages": FIRST + SECOND}, BOTH),
        (TURNS, {"messages": FIRST + SECOND}, BOTH.replace("a:[[", "[[a:")),
        (THINKS_LAST, {"messages": FIRST + SECOND}, BOTH.replace("[[c", "[[hm c")),
        (NUMBERED, {"messages": FIRST + SECOND}, "1:a</s>2:[[a</s>]]3:b</s>4:[[c</s>]]"),
        (TEMPLATE.replace("content", "content | trim"), {"messages": exchange("a\n", "a ") + SECOND}, BOTH),
        (TEMPLATE, {"instruction": "b", "output": "c", "history": [["a", "a"]]}, BOTH),
        (TEMPLATE, {"messages": [FIRST[0], FIRST[1] | {"weight": 0}, *SECOND]}, LAST),
        (TEMPLATE, {"prompt": [*FIRST, SECOND[0]], "completion": SECOND[1:]}, LAST),
        (None, {"prompt": "é", "completion": "ü"}, "<s>é\n[[ü</s>]]"),
    ],
)
def test_the_answers_are_trained_on_and_shown(tmp_path, capsys, template, record, expected):
    chat_task(tmp_path, [record] * 2, template)
    assert repr(expected) in capsys.readouterr().err


@pytest.mark.parametrize("between", ["user", "tool"])
def test_preparing_a_chat_takes_time_linear_in_its_length(tmp_path, monkeypatch, between):
    tokenizer, render, rendered = save_tokenizer(tmp_path, TEMPLATE), Conversation._variant, []
    monkeypatch.setattr(Conversation, "_variant", lambda *a, **k: rendered.append(len(a[1])) or render(*a, **k))
    chat = FIRST + [{"role": between, "content": "b "}, SECOND[1]] * 100
    conversation = Conversation(tokenizer, chat, {"tools": None})
    spans = conversation.spans(range(1, len(chat), 2), ("</s>",))
    assert [conversation.text[slice(*span)] for span in spans] == ["a</s>"] + ["c</s>"] * 100
    assert sum(rendered) < 10 * len(chat)


def questions(task):
    return {task.marked(sample)[:8] for sample in task.heldout}


def test_the_split_does_not_depend_on_the_masks(tmp_path):
    def held_out(weight):
        chats = [[FIRST[0] | {"content": f"{n:05}"}, FIRST[1] | {"weight": weight}, *SECOND] for n in range(60)]
        (tmp_path / str(weight)).mkdir()
        task = chat_task(tmp_path / str(weight), [{"messages": chat} for chat in chats])
        return questions(task)

    assert held_out(0) == held_out(1)


def test_named_columns_are_read_and_cuts_are_counted(tmp_path, capsys):
    records = [{"q": "a", "input": "bcdefg"}] * 2 + [{"q": "too long", "input": "b"}]
    made = chat_task(tmp_path, records, prompt_column="q", answer_column="input", block_size=9)
    assert [made.marked(sample) for sample in made.train] == ["u:a</s> a:[[bc]]"]
    assert "3 of 3 conversations are cut to 9 tokens (data_options.block_size), and 1 are" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("record", "warning", "is_kept"),
    [
        ({"messages": [FIRST[0], CALL, *SECOND]}, "leaves out tool_calls", False),
        ({"messages": exchange("a", " ")}, "an answer is empty", False),
        ({"messages": FIRST, "tools": [{"name": "a"}]}, "leaves out tools", True),
        ({"messages": [FIRST[0], FIRST[1] | {"thinking": "a"}]}, "the thinking of assistant messages", True),
        ({"messages": FIRST, "images": ["a.png"]}, "the column 'images' is not read", True),
    ],
)
def test_what_is_lost_is_named_also_with_cached_tokens(tmp_path, capsys, record, warning, is_kept):
    made = chat_task(tmp_path, [{"messages": FIRST}, {"messages": SECOND}, record])
    ChatTask(made.recipe)
    assert capsys.readouterr().err.count(f"{warning} (1 of 3 records, first in {tmp_path}/a.jsonl, line 3)") == 2
    assert made.samples == 1 + is_kept


@pytest.mark.parametrize(
    ("answer", "options", "cause"),
    [
        (CALL, {}, "no answer to train on; the model's chat template leaves out tool_calls"),
        (FIRST[1] | {"weight": 0.5}, {}, "must be 0 or 1"),
        (FIRST[1] | {"content": [{"type": "image"}]}, {}, "message 2 has a part other than text"),
        (FIRST[1], {"prompt_column": "q"}, "both prompt_column and answer_column"),
    ],
)
def test_bad_input_is_refused(tmp_path, answer, options, cause):
    assert cause in error_line(UserError, chat_task, tmp_path, [{"messages": [FIRST[0], answer]}], **options)


@pytest.mark.parametrize("accumulate", [1, 2])
def test_the_loss_is_that_of_transformers(tmp_path, accumulate):
    made, model = chat_task(tmp_path, COUNTING), small_model()
    tokens, is_answer, _ = batch = next(made.train_batches([torch.tensor([0, 1, 9, 17])]))
    expected = model(tokens, attention_mask=tokens > 0, labels=tokens.where(is_answer, -100)).loss
    torch.testing.assert_close(sum(made.loss(model, part) for part in split(batch, accumulate)) / accumulate, expected)


@pytest.mark.parametrize("are_equal", [True, False])
def test_a_token_weighs_the_same_in_every_learners_batch(tmp_path, are_equal):
    made, model = chat_task(tmp_path, COUNTING[:19], equal_token_weights=are_equal), small_model()
    everything = torch.arange(made.samples)
    whole, *halves = made.train_batches([everything, *everything.chunk(2)])  # short answers, and long ones
    references = [whole] if are_equal else halves
    expected = [model(tokens, labels=tokens.where(is_answer, -100)).loss for tokens, is_answer, _ in references]
    actual, weights = [made.loss(model, half) for half in halves], list(model.parameters())
    torch.testing.assert_close(*(torch.autograd.grad(torch.stack(each).mean(), weights) for each in (actual, expected)))


@pytest.mark.parametrize(
    ("model_type", "options", "most_logits"),
    [("llama", {}, 8), ("gemma2", {"final_logit_softcapping": 0.1}, 8), ("granite", {"logits_scaling": 0.1}, None)],
)
def test_saving_memory_leaves_the_gradients_as_they_are(tmp_path, monkeypatch, model_type, options, most_logits):
    monkeypatch.setattr(chat_module, "LOGITS_AT_ONCE", 8)
    sizes = {"hidden_size": 8, "intermediate_size": 8, "num_attention_heads": 2, "num_key_value_heads": 2}
    config = transformers.AutoConfig.for_model(model_type, num_hidden_layers=1, **sizes, **options)
    config.save_pretrained(tmp_path / "m")
    made = chat_task(tmp_path, COUNTING, equal_token_weights=False)  # as transformers weighs them
    model = models.find(f"hf:{tmp_path}/m", 258, 64, {})()
    saving = models.find(f"hf:{tmp_path}/m", 258, 64, {"activation_checkpointing": True})()
    saving.load_state_dict(model.state_dict())
    logits, passes = [], []
    saving.lm_head.register_forward_hook(lambda _layer, _inputs, output: logits.append(output.shape[:-1].numel()))
    saving.model.layers[0].mlp.register_forward_pre_hook(lambda *_: passes.append(1))
    tokens, is_answer, _ = batch = next(made.train_batches([torch.tensor([0, 1, 9, 17])]))
    model(tokens, labels=tokens.where(is_answer, -100)).loss.backward()
    made.loss(saving, batch).backward()
    torch.testing.assert_close(*([weight.grad for weight in each.parameters()] for each in (saving, model)))
    assert len(passes) == 2 and most_logits in (None, max(logits))


@pytest.mark.mpi
def test_the_recipe_resumes_exactly_without_saving_the_base(mpirun, tmp_path, soak):
    pytest.importorskip("peft")
    save_tokenizer(tmp_path, TEMPLATE)
    small_model().save_pretrained(tmp_path / "tokenizer")
    command = [REPOSITORY / "benchmarks/nlp/train.py", "--recipe=fine-tune-chat", "--set=checkpoint_every=4"]
    command += ["--set=model_options.base_dtype=bfloat16"] * soak
    command += [f"--set=model=hf:{tmp_path}/tokenizer", "--data-dir", write(tmp_path / "a.jsonl", COUNTING)]
    mpirun(1, *command, f"--output={tmp_path}/run")
    whole = (last := tmp_path / "run/checkpoints/step-00000006").rename(tmp_path / "whole")
    mpirun(1, *command, f"--output={tmp_path}/run", "--resume")
    resumed, expected = (torch.load(folder / "learner-000.pt")["algorithm"]["model"] for folder in (last, whole))
    torch.testing.assert_close(resumed, expected, rtol=0, atol=0)
    assert all(".lora_" in name for name in resumed) and not (tmp_path / "run/frozen.pt").exists()


@pytest.mark.mpi
def test_an_elastic_job_saves_only_the_adapter_and_peft_loads_it(loaded_python, tmp_path):
    peft = pytest.importorskip("peft")
    save_tokenizer(tmp_path, TEMPLATE)
    small_model().save_pretrained(tmp_path / "tokenizer")
    command = [loaded_python, "-m", "horovod_dpsgd.elastic", "--learners=2", "--max-restarts=0"]
    command += [f"{REPOSITORY}/benchmarks/nlp/train.py", "--recipe=fine-tune-chat", f"--output={tmp_path}/run"]
    command += [f"--set=model=hf:{tmp_path}/tokenizer", f"--data-dir={write(tmp_path / 'a.jsonl', COUNTING)}"]
    run(command, HUNG, 0)
    saved = torch.load(max(tmp_path.glob("run/checkpoints/checkpoint-*.pt")))["model"]
    run([loaded_python, "-m", "horovod_dpsgd.export", f"{tmp_path}/run", f"{tmp_path}/adapter"], HUNG, 0)
    loaded = peft.PeftModel.from_pretrained(small_model(), tmp_path / "adapter").state_dict()
    torch.testing.assert_close([value for name, value in loaded.items() if ".lora_" in name], list(saved.values()))
    assert all(value.any() for value in saved.values())


def test_the_conversations_of_a_user_stay_on_one_side(tmp_path):
    records = [
        {"prompt": f"{number % 20} {number}", "completion": "x", "user_id": number % 20} for number in range(100)
    ]
    unanswered = {"prompt": "0 0", "completion": "", "user_id": 0}
    task = chat_task(tmp_path, [unanswered, *records])

    def shared_users(task):
        train, heldout = ({task.marked(each).split()[0] for each in part} for part in (task.train, task.heldout))
        return train & heldout

    assert len(task.heldout) == 5 and not shared_users(task)


def test_copies_of_held_out_conversations_are_not_trained_on(tmp_path):
    recipe = chat_task(tmp_path, COUNTING).recipe
    recipe.data_dir = tmp_path / "splits"
    recipe.data_dir.mkdir()
    write(recipe.data_dir / "train.jsonl", COUNTING)
    write(recipe.data_dir / "valid.jsonl", COUNTING[:3])
    assert ChatTask(recipe).samples == 17
