"""Compare our training loop with SFTTrainer and Trainer. All get the same model, tokens and kind of optimizer."""

import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import torch
import transformers
from torch import Tensor, nn
from torch.optim.optimizer import register_optimizer_step_post_hook

from benchmarks import nlp
from benchmarks.measurements.harness import loops
from benchmarks.measurements.language_speed.comparison import CHAT_MODEL, Comparison, Measured, conversations
from benchmarks.nlp.chat_task import ChatTask
from benchmarks.nlp.labelled_task import LabelledTask
from benchmarks.nlp.loading.tokenizing import ANSWER, TOKEN
from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.training import Recipe, Task
from horovod_dpsgd.training.config import recipe_file
from horovod_dpsgd.training.task import Part, Sampler

ENCODER = "sentence-transformers/all-MiniLM-L6-v2"  # only its tokenizer is used
SIZES: dict[str, Any] = {"hidden_size": 256, "num_hidden_layers": 2, "num_attention_heads": 4}
CHAT_VOCABULARY = 4096  # with the whole one, the output layer of so small a model would take most of the time
CHAT_BATCH = 8
CHAT_STEPS = 8
LABELLED_BATCH = 16
LABELLED_STEPS = 50  # `group_by_length` sorts this many batches at a time, so fewer would all be long ones
PADDING = 0  # the token that both tokenizers, and our chats, pad with
QUIET_CPU: dict[str, Any] = {"use_cpu": True, "report_to": "none", "save_strategy": "no", "disable_tqdm": True}


class Meter:
    """Counts the tokens that a model is trained on, and the CPU time from its first input to its last update."""

    def __init__(self, make_model: Callable[[], Any]) -> None:
        self._make_model = make_model
        self._real = 0
        self._padded = 0
        self._start = 0.0
        self._end = 0.0

    def make_model(self) -> Any:
        model = self._make_model()
        model.get_input_embeddings().register_forward_pre_hook(self._count)
        return model

    def measure(self, train: Callable[[], object]) -> Measured:
        """Call `train`, which must train a model of `make_model`."""
        with register_optimizer_step_post_hook(self._note_update):
            train()
        return Measured(self._real, self._end - self._start, self._padded)

    def _count(self, embedding: nn.Module, inputs: tuple[Tensor, ...]) -> None:
        if embedding.training and torch.is_grad_enabled():
            self._start = self._start or time.process_time()
            self._real += int((inputs[0] != PADDING).sum())
            self._padded += inputs[0].numel()

    def _note_update(self, *_: object) -> None:
        self._end = time.process_time()


def chats(path: Path, folder: Path, learners: Learners) -> Comparison:
    """Train a Llama as the recipe fine-tune-chat does: with LoRA and activation checkpointing."""
    import datasets
    import trl

    original = transformers.AutoTokenizer.from_pretrained(CHAT_MODEL, pad_token="<|endoftext|>")
    rendered = original.apply_chat_template(conversations(path), tokenize=False)
    tokenizer = original.train_new_from_iterator(rendered, CHAT_VOCABULARY, show_progress=False)
    config = transformers.LlamaConfig(vocab_size=CHAT_VOCABULARY, intermediate_size=704, **SIZES)
    _save(transformers.LlamaForCausalLM(config), tokenizer, folder)
    recipe = _recipe("fine-tune-chat", folder, path, CHAT_BATCH, CHAT_STEPS, {"heldout_blocks": 1})
    task = ChatTask(recipe, may_fetch=False)

    sampler = Sampler(task.samples, CHAT_BATCH, 1, recipe.seed)
    trained = torch.cat([sampler.indices(Part(step, 0)) for step in range(CHAT_STEPS)])
    rows = []
    for sample in task.train[trained.numpy()]:
        numbers = torch.from_numpy(sample.astype("int64"))
        tokens = numbers & TOKEN
        rows.append({"input_ids": tokens.tolist(), "labels": tokens.where(numbers & ANSWER > 0, -100).tolist()})

    def packed() -> Measured:
        meter = Meter(task.make_model)
        options = trl.SFTConfig(
            str(folder / "trl"),
            packing=True,
            per_device_train_batch_size=1,  # about our tokens in a step. More rows are slower, as they attend as one
            num_train_epochs=1,
            bf16=False,
            **QUIET_CPU,
        )
        data = datasets.Dataset.from_list(rows)
        trainer = trl.SFTTrainer(meter.make_model(), options, train_dataset=data, processing_class=tokenizer)
        return meter.measure(trainer.train)

    contenders = _ours(ChatTask, recipe, CHAT_STEPS, learners)
    contenders["SFTTrainer with `packing`"] = packed
    return Comparison(f"chats, {CHAT_BATCH} in a step", "real tokens", contenders)


def labelled(path: Path, folder: Path, learners: Learners) -> Comparison:
    """Train all weights of a BERT, as the recipe fine-tune-encoder does."""
    tokenizer = transformers.AutoTokenizer.from_pretrained(ENCODER)
    _save(transformers.BertModel(transformers.BertConfig(intermediate_size=1024, **SIZES)), tokenizer, folder)
    recipe = _recipe("fine-tune-encoder", folder, path, LABELLED_BATCH, LABELLED_STEPS, {})
    task = LabelledTask(recipe, may_fetch=False)
    rows = [{**task.tokenizer(text, truncation=True), "label": task.index[name]} for text, name in task.parts["train"]]

    def grouped_by_length() -> Measured:
        meter = Meter(task.make_model)
        options = transformers.TrainingArguments(
            str(folder / "trainer"),
            train_sampling_strategy="group_by_length",
            per_device_train_batch_size=LABELLED_BATCH,
            max_steps=LABELLED_STEPS,
            **QUIET_CPU,
        )
        trainer = transformers.Trainer(meter.make_model(), options, train_dataset=rows, processing_class=tokenizer)
        return meter.measure(trainer.train)

    contenders = _ours(LabelledTask, recipe, LABELLED_STEPS, learners)
    contenders["Trainer with `group_by_length`"] = grouped_by_length
    return Comparison(f"labelled text, {LABELLED_BATCH} in a step", "real tokens", contenders)


def _ours(
    kind: Callable[..., Task], recipe: Recipe, steps: int, learners: Learners
) -> dict[str, Callable[[], Measured]]:
    """Return our loop as it is, and with batches that are not grouped by length."""

    def train(own_recipe: Recipe, is_grouped: bool = True) -> Measured:
        task: Any = kind(own_recipe, may_fetch=False)
        if not is_grouped:
            task.micro_batches = partial(Task.micro_batches, task)
        task.heldout_samples = 1  # shortens the final evaluation, which is not timed
        meter = Meter(task.make_model)
        task.make_model = meter.make_model
        return meter.measure(partial(loops.train_ours, own_recipe, loops.Timed(task), learners))

    half_the_steps = steps // 2  # since they take twice as long
    shorter = recipe.model_copy(update={"max_steps": half_the_steps})
    return {"ours": partial(train, recipe), "ours without groups": partial(train, shorter, is_grouped=False)}


def _save(model: Any, tokenizer: Any, folder: Path) -> None:
    if tokenizer.pad_token_id != PADDING:
        raise ValueError(f"the tokenizer pads with {tokenizer.pad_token_id}, which would count as a real token")
    model.save_pretrained(folder)
    tokenizer.save_pretrained(folder)


def _recipe(name: str, model: Path, data: Path, batch: int, steps: int, data_options: dict[str, Any]) -> Recipe:
    keys = {"model": f"hf:{model}", "data_dir": data, "data_options": data_options, "device": "cpu"}
    keys |= {"batch_size": batch, "max_steps": steps, "eval_own": False, "checkpoint_at_end": False}
    return recipe_file.load(name, Path(nlp.__file__).parent / "recipes", keys)
