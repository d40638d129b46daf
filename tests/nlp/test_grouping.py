"""Texts are computed in groups of similar length, with the gradient and the predictions of the whole batch."""

from itertools import combinations, pairwise

import pytest
import torch
from support.chats import COUNTING, chat_task, small_model
from support.dialogues import transformers
from support.inference_commands import predict, train
from support.labelled_texts import TOKENS, as_csv
from torch.utils._python_dispatch import TorchDispatchMode

from benchmarks.nlp import grouping, models
from benchmarks.nlp.tasks import classification
from horovod_dpsgd.pytorch.batches import count_samples, loss_divisors, split
from horovod_dpsgd.training import Recipe
from horovod_dpsgd.training.evaluation import evaluate_alone

pytestmark = pytest.mark.usefixtures("cache")
ROWS = torch.tensor([0, 17, 1, 9, 16, 2, 3, 4])


@pytest.fixture(autouse=True)
def cheap_passes(monkeypatch):
    monkeypatch.setitem(grouping.PASS_COST, "cpu", 4)


def chats(folder):
    return chat_task(folder, COUNTING, equal_token_weights=True), small_model()


def encoder_recipe(folder):
    sizes = {"hidden_size": 8, "num_hidden_layers": 1, "num_attention_heads": 2, "intermediate_size": 8}
    config = transformers.BertConfig(vocab_size=len(TOKENS), initializer_range=0.5, **sizes)
    transformers.BertModel(config).save_pretrained(folder / "bert")
    (folder / "bert/vocab.txt").write_text("\n".join(TOKENS))
    (folder / "data").mkdir()
    rows = [("calm " * words + "gale sea"[: 4 + 4 * (words % 2)], words % 2) for words in range(20)]
    (folder / "data/train.csv").write_text(as_csv(rows))
    (folder / "data/valid.csv").write_text(as_csv([(f"sea {text}", label) for text, label in rows]))
    return Recipe(task="passages", model=f"hf:{folder}/bert", data_dir=folder / "data", lr=1, epochs=1, batch_size=8)


def labelled_texts(folder):
    task = classification(encoder_recipe(folder))
    return task, task.make_model().eval()


@pytest.fixture(params=[chats, labelled_texts])
def task_and_model(request, tmp_path):
    return request.param(tmp_path)


def loss_and_gradient(task, model, parts):
    loss = sum(task.loss(model, part) / divisor for part, divisor in zip(parts, loss_divisors(parts), strict=True))
    return loss, torch.autograd.grad(loss, list(model.parameters()))


@pytest.mark.parametrize("parts", [1, 2, 3])
def test_no_other_groups_cost_less(parts):
    lengths = torch.tensor([3, 40, 7, 7, 21, 1, 19, 8])

    def cost(groups):
        return sum(len(group) * max(group) + grouping.PASS_COST["cpu"] for group in groups)

    ordered = sorted(lengths.tolist())
    cuts = (cut for count in range(8) for cut in combinations(range(1, 8), count))
    possible = [[ordered[start:stop] for start, stop in pairwise([0, *cut, 8])] for cut in cuts]
    allowed = [groups for groups in possible if max(map(len, groups)) <= -(-8 // parts)]
    found = grouping.by_length(lengths, parts, "cpu")
    assert sorted(torch.cat(found).tolist()) == list(range(8))
    assert cost([lengths[rows].tolist() for rows in found]) == min(map(cost, allowed))
    assert len(grouping.by_length(lengths, parts, "cuda")) == parts


def test_groups_have_the_gradient_of_the_batch_and_are_no_larger_than_in_the_trial(task_and_model):
    task, model = task_and_model
    (batch,) = task.train_batches([ROWS])
    expected = loss_and_gradient(task, model, [batch])
    for accumulate in (1, 2, 4):
        groups = task.micro_batches(batch, accumulate)
        assert len(groups) > accumulate and max(map(count_samples, groups)) <= 8 // accumulate
        torch.testing.assert_close(loss_and_gradient(task, model, groups), expected)

        tried = task.micro_batches(task.largest_batch(8), accumulate)
        longest = max(part[0].shape[1] for part in task.micro_batches(next(task.shard_batches("train", 0, 1)), 1))
        assert [count_samples(part) for part in tried] == [8 // accumulate] * accumulate
        assert tried[0][0].shape[1] >= max(longest, *(group[0].shape[1] for group in groups))


def test_an_evaluation_is_the_same_without_groups(task_and_model):
    task, model = task_and_model
    in_groups = evaluate_alone(model, task).metrics()
    task.micro_batches = split
    assert evaluate_alone(model, task).metrics() == pytest.approx(in_groups, rel=1e-5)


class Waits(TorchDispatchMode):
    """Records the operators whose results a host would have to wait for, if they ran on a GPU."""

    def __init__(self):
        super().__init__()
        self.operators = []

    def __torch_dispatch__(self, operator, types, args=(), kwargs=None):
        if "aten.index" in str(operator):  # tagged for any indices, but only a mask has to be counted
            indices = args[1] if isinstance(args[1], list | tuple) else []
            waits = any(index is not None and index.dtype == torch.bool for index in indices)
        else:
            waits = {torch.Tag.data_dependent_output, torch.Tag.dynamic_output_shape} & set(operator.tags)
        if waits:
            self.operators.append(operator)
        return operator(*args, **(kwargs or {}))


@pytest.mark.parametrize("model_type", ["llama", "granite"])  # with and without a separable output layer
def test_a_chats_pass_waits_no_more_often_than_its_model(tmp_path, model_type):
    sizes = {"hidden_size": 8, "intermediate_size": 8, "num_attention_heads": 2, "num_key_value_heads": 2}
    config = transformers.AutoConfig.for_model(model_type, num_hidden_layers=1, logits_scaling=0.1, **sizes)
    config.save_pretrained(tmp_path / "m")
    task, model = chat_task(tmp_path, COUNTING), models.find(f"hf:{tmp_path}/m", 258, 64, {})()
    (batch,) = task.train_batches([ROWS])
    group = task.micro_batches(batch, 1)[0]
    with Waits() as bare:
        model(input_ids=group.tokens, use_cache=False).logits.sum().backward()
    with Waits() as prepared:
        task.loss(model, group).backward()
    with Waits() as unprepared:
        task.loss(model, batch).backward()
    assert prepared.operators == bare.operators and len(unprepared.operators) > len(bare.operators)


def test_predictions_keep_the_order_of_the_input(tmp_path, learners):
    recipe = encoder_recipe(tmp_path).model_copy(update={"lr": 0.001})
    folder = train(recipe, classification(recipe), learners, tmp_path / "run")
    texts = ["sea", "calm gale " * 9, "gale gale", "sea calm " * 5]
    together = predict(folder, *(f"--prompt={text}" for text in texts))
    alone = [predict(folder, f"--prompt={text}")[0] for text in texts]
    assert [(each["text"], each["class"]) for each in together] == [(each["text"], each["class"]) for each in alone]
    probabilities = [each["probability"] for each in together]
    assert probabilities == pytest.approx([each["probability"] for each in alone], abs=1e-5)
    assert len(set(probabilities)) == len(texts)
