"""Supply the model, loss and options for text classification by a pretrained encoder such as BERT."""

from abc import abstractmethod
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any, Literal

import torch
from pydantic import Field
from torch import Tensor, nn
from torch.nn import functional as F

from benchmarks.common import lora, pretrained
from benchmarks.common.loading.labels import MISSING
from benchmarks.common.options import Column, Options, parse
from benchmarks.common.wording import say_nothing
from benchmarks.nlp import exporting, grouping
from benchmarks.nlp.loading.tokenizing import SavedTokenizer
from benchmarks.nlp.models import hugging_face, pretrained_head, vocabulary
from horovod_dpsgd.errors import RecipeError
from horovod_dpsgd.terminal.progress import say
from horovod_dpsgd.training import Batch, Recipe, Score, Task

EVALUATION_BATCH = 64


class DataOptions(Options):
    """The `data_options` of a recipe that classifies text.

    Attributes:
        class_files: How train/CLASS.txt is read: as running text that is cut into "passages", or as "lines" with one
            sample each. "auto" means passages in a folder of that name, and lines elsewhere.
    """

    class_files: Literal["passages", "lines", "auto"] = "passages"
    # For passages
    block_size: int = Field(128, ge=4)  # tokens in a passage, with [CLS] and [SEP]
    heldout_blocks: int | None = Field(None, gt=0)  # at most this many of each class
    tokenize: Literal["whole", "lines"] = "whole"  # a text as one string, or each line by itself
    # For labelled texts
    max_length: int | None = Field(None, ge=4)  # tokens; default: what the model takes, up to 512
    text_column: Column = "text"
    label_column: Column = "label"
    group_column: Column | None = None  # its rows stay on one side of the run's own split; "": none
    missing_labels: list[str] = Field(list(MISSING))
    heldout: Literal["valid", "test"] = "valid"
    interim_samples: int | None = Field(2_000, gt=0)  # held-out texts in an evaluation during training; null: all


class ModelOptions(lora.Tuning):
    pretrained: Literal[True] = True


class EncoderTask(Task):
    """Fine-tune a pretrained encoder as a classifier. Subclasses supply the samples, by `read` and `batch`.

    A batch holds tokens [B, T], labels [B], and an attention mask [B, T] if the samples are padded.

    Args:
        recipe: The run's recipe. Its model is hf:NAME_OR_FOLDER.
        may_fetch: Whether this rank downloads the model and prints remarks. One rank of each host does.
    """

    pretrained = True
    heldout_samples: int
    tokenizer: Any

    def __init__(self, recipe: Recipe, may_fetch: bool = True) -> None:
        self.recipe = recipe
        self.options = parse(DataOptions, "data_options", recipe.data_options)
        self._tuning = parse(ModelOptions, "model_options", recipe.model_options)
        self.lora_rank = self._tuning.lora_rank
        if recipe.synthetic or recipe.data_dir is None or not recipe.model.startswith(hugging_face.PREFIX):
            raise RecipeError("task passages needs a model hf:NAME_OR_FOLDER and --data-dir, and has no --synthetic")
        self.encoder = recipe.model.removeprefix(hugging_face.PREFIX)
        self.by_lines = self.options.tokenize == "lines"
        self.say = say if may_fetch else say_nothing

        self.read(recipe.data_dir, may_fetch)
        self.classes = len(self.class_names)
        if may_fetch:
            hugging_face.classifier(self.encoder, self.classes, may_fetch)  # puts it into the cache for the others

    @abstractmethod
    def read(self, data_dir: Path, may_fetch: bool) -> None:
        """Read the data, and set `tokenizer`, `class_names`, `samples`, `heldout_samples` and `data`."""

    @abstractmethod
    def batch(self, part: str, indices: Tensor) -> Batch:
        """Return these samples of "train", "heldout" or "interim"."""

    def make_model(self) -> nn.Module:
        model = make_classifier(self.encoder, self.classes, self.lora_rank, may_fetch=False, options=self._tuning)
        if not (self.recipe.stored_run or self.recipe.init_from):  # these bring their own head
            remark = pretrained_head.match(model, self.encoder, self.class_names)
            if remark:
                self.say(remark)
        return model

    def known_tokens(self) -> int:
        """Return the number of tokens for which the encoder has an embedding."""
        return vocabulary.size_of(pretrained.read("AutoConfig", self.encoder, may_fetch=False))

    def check_init_from(self, folder: Path) -> None:
        if self.tokenizer.is_fast and SavedTokenizer(folder).differs_from(self.tokenizer.backend_tokenizer):
            advice = "name the model of its config.yaml with --set model=hf:NAME"
            raise RecipeError(f"init_from: {folder.parent} was trained with another tokenizer: {advice}")

    def save_config(self, model: nn.Module, folder: Path) -> dict[str, str]:
        return exporting.save_config(model, self.tokenizer, folder, self.class_names)

    def loading_code(self, model: nn.Module, single_file: bool) -> str:
        code = exporting.loading_code(model, self.tokenizer, single_file, self.class_names)
        if not code:
            return ""
        return f"{code}# model(**tokenizer(text.strip(), truncation=True, return_tensors='pt')).logits\n"

    def train_batches(self, indices: Iterable[Tensor]) -> Iterator[Batch]:
        return (self.batch("train", chosen) for chosen in indices)

    def shard_batches(self, part: str, shard: int, shards: int) -> Iterator[Batch]:
        sizes = {"train": self.samples, "heldout": self.heldout_samples, "interim": self.interim_samples or 0}
        indices = torch.arange(sizes[part])[shard::shards]
        return (self.batch(part, chosen) for chosen in indices.split(EVALUATION_BATCH) if len(chosen))

    def micro_batches(self, batch: Batch, parts: int) -> list[Batch]:
        if len(batch) == 2:
            return super().micro_batches(batch, parts)
        return [group for _, group in grouped(batch, parts, self.recipe.device)]

    def loss(self, model: nn.Module, batch: Batch) -> Tensor:
        labels = batch[1]
        return F.cross_entropy(logits_of(model, batch).float(), labels)

    def score(self, model: nn.Module, batch: Batch) -> Score:
        logits = logits_of(model, batch)
        labels = batch[1]
        by_class = []
        for label in range(len(self.groups)):
            in_class = labels == label
            by_class.append(Score.of(logits[in_class], labels[in_class]))
        return Score.of(logits, labels)._replace(groups=tuple(by_class))


def make_classifier(
    encoder: str, classes: int, lora_rank: int, may_fetch: bool, options: lora.PeftOptions = lora.DEFAULTS
) -> nn.Module:
    """Return the encoder with a classification head. With LoRA, the head is trained in full."""
    model = hugging_face.classifier(encoder, classes, may_fetch)
    head = [name for name, part in model.named_children() if part is not model.base_model and lora.layers(part)]
    # No probe: a short input changes some encoders for good. BigBird would switch from sparse to full attention
    return lora.adapted(model, lora_rank, head, options=options)


def grouped(batch: Batch, parts: int, device: str) -> Iterator[tuple[Tensor, Batch]]:
    """Yield the groups of similar length in a padded batch, each cut to its longest text, and their rows in the batch.

    Padding on the left stays, since it decides the positions of the tokens.
    """
    tokens, labels, attention_mask = batch
    lengths = grouping.ends(attention_mask)
    for rows in grouping.by_length(lengths, parts, device):
        width = int(lengths[rows].max())
        yield rows, (tokens[rows, :width], labels[rows], attention_mask[rows, :width])


def logits_of(model: nn.Module, batch: Batch) -> Tensor:
    attention_mask = batch[2] if len(batch) > 2 else None
    return model(input_ids=batch[0], attention_mask=attention_mask).logits
