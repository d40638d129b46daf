"""Define `Task`, which gives the training loop its data, model and loss, and `Sampler`, which orders the data."""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Iterable, Iterator
from itertools import islice
from pathlib import Path
from typing import Any, Literal, NamedTuple

import torch
from torch import Tensor, nn

from horovod_dpsgd.job.seeds import generator
from horovod_dpsgd.pytorch.batches import Batch, split, to_device

__all__ = ["Batch", "Order", "Part", "Sampler", "Score", "Task", "split", "to_device"]

Order = Literal["random", "sequential"]
"""The order of the training samples: reshuffled every epoch, or consecutive."""


class Score(NamedTuple):
    """Sums over a batch, which evaluation adds up over batches and learners.

    Attributes:
        loss: The sum of the samples' losses, in nats.
        errors: The number of wrong predictions, or `None` if the task counts none.
        samples: The number of predictions.
        groups: The same sums for each of `Task.groups`.
        other_errors: The number of errors for each of `Task.other_errors`.
        errors_among: The denominators for `errors` and for each of `other_errors`, in that order, if they are not
            `samples`. This lets a task report its loss per token and its errors per word.
    """

    loss: float
    errors: float | None
    samples: float
    groups: tuple[Score, ...] = ()
    other_errors: tuple[float, ...] = ()
    errors_among: tuple[float, ...] = ()

    @classmethod
    def of(cls, logits: Tensor, labels: Tensor) -> Score:
        """Return the cross-entropy and the errors of `logits` [N, classes] for the class indices `labels` [N]."""
        loss = nn.functional.cross_entropy(logits.float(), labels, reduction="sum")
        errors = (logits.argmax(1) != labels).sum()
        return cls(float(loss), float(errors), len(labels))


class Task(ABC):
    """The data, model and loss of a training run. Subclass it, and set `samples` and `data` in `__init__`.

    Attributes:
        samples: The size of the training set.
        classes: The number of classes K. Leave it at 0 if this is not a classification task.
        data: The name of the data set in results.
        heldout_samples: The size of the held-out set, for the progress bar; `None` if unknown.
        interim_samples: If set, evaluations during training read the part `"interim"`, a subset of the held-out set
            with this many samples. The final evaluation always reads the whole set.
        tokens_per_sample: If set, the speed is shown in tokens per second.
        reported_as: The name of the task in results, if its name in the recipe would mislead.
        network: A description of the model, if its name in the recipe is not enough.
        groups: Names of subsets of the held-out samples that are also scored separately.
        other_errors: Names of further errors to count, such as `"top5"`.
        order: The order of the training samples.
        class_names: The name of each class, by index, if the data have names.
        pretrained: Whether the model starts from pretrained weights.
        evaluates_at_start: Whether the model is also evaluated before the first step, to show what training gains.
        best_by: The key of `heldout` in `result.json` whose lowest value chooses `best.pt`. The loss breaks ties.
    """

    samples: int
    classes: int = 0
    data: str
    heldout_samples: int | None = None
    interim_samples: int | None = None
    tokens_per_sample: int | None = None
    reported_as: str = ""
    network: str = ""
    groups: tuple[str, ...] = ()
    other_errors: tuple[str, ...] = ()
    order: Order = "random"
    class_names: tuple[str, ...] = ()
    pretrained: bool = False
    evaluates_at_start: bool = False
    best_by: str = "loss"

    @abstractmethod
    def make_model(self) -> nn.Module:
        """Create the model. PyTorch's random state is the same on all learners before the call."""

    @abstractmethod
    def train_batches(self, indices: Iterable[Tensor]) -> Iterator[Batch]:
        """Yield one augmented training batch for each element of `indices`, which is a 1-D tensor of sample indices.

        A batch is a tuple or a dictionary. Its tensors and lists have the samples along their first dimension, and its
        other fields describe the whole batch. Fields may differ in length, and may be empty if the loss stays finite.
        """

    @abstractmethod
    def shard_batches(self, part: str, shard: int, shards: int) -> Iterator[Batch]:
        """Yield unaugmented batches with every `shards`-th sample of `part`, starting at index `shard`.

        `part` is "train" or "heldout", or "interim" if `interim_samples` is set.
        """

    @abstractmethod
    def loss(self, model: nn.Module, batch: Batch) -> Tensor:
        """Return the mean loss of `model` on a training `batch`, as a scalar tensor for `backward()`."""

    @abstractmethod
    def score(self, model: nn.Module, batch: Batch) -> Score:
        """Return the summed losses and errors of `model` on an evaluation `batch`."""

    def micro_batches(self, batch: Batch, parts: int) -> list[Batch]:
        """Split a batch into the micro-batches for `loss` or `score`, before it is copied to the device.

        In a step, each micro-batch has its own forward and backward pass, and its loss is weighted by its share of the
        samples. The number of micro-batches may differ between ranks. The default keeps the order of the samples.
        Override it to group samples of similar length, or to keep rows together in fields of different lengths. Then
        put the largest first, because the check for enough GPU memory runs only the first two. Diagnostics also call
        `loss` on small batches that were not split.

        Args:
            batch: A nonempty batch from `train_batches` or `shard_batches`.
            parts: The recipe's `accumulate`, or 1 in evaluation. To save memory as intended, a micro-batch should have
                at most `1 / parts` of the samples, rounded up.
        """
        return split(batch, parts)

    def largest_batch(self, samples: int) -> Batch:
        """Return a training batch of this many `samples`, which is used to check that a step fits in GPU memory.

        The default takes the first samples. Override it if some need more memory than others, as longer texts do.
        """
        batches = self.train_batches(iter([torch.arange(samples)]))
        (batch,) = islice(batches, 1)
        return batch

    @property
    def chance_loss(self) -> float:
        """The loss at chance level, which is used to detect divergence.

        The default is ln K, for a uniform guess. With fewer than two classes it is 0, which stands for no chance level:
        the run then diverges only if its loss is not finite.
        """
        return math.log(self.classes or 1)

    def known_by(self) -> dict[str, float]:
        """Return a fingerprint of the data set that does not depend on its location. Checkpoints store it."""
        return {"samples": self.samples, "loss of guessing": self.chance_loss}

    def continues(self, data: dict[str, float]) -> bool:
        """Return whether a run whose checkpoint has the fingerprint `data` may be resumed with this task's data."""
        return data == self.known_by()

    def heldout_figures(self, loss: float) -> dict[str, float]:
        """Return further metrics that follow from the mean held-out `loss`, such as perplexity."""
        return {}

    def describe_heldout(self, figures: dict[str, Any]) -> str:
        """Return what is printed after the loss of each evaluation.

        The default is "top-1 91.20 %, top-5 99.10 %" for a classifier, and "error 8.80 %" for a task without classes.

        Args:
            figures: The metrics of the evaluation, in the format of `heldout` in `result.json`.
        """
        parts = []
        error = figures["error_percent"]
        if self.classes > 1 and not math.isnan(error):
            parts.append(f"top-1 {100 - error:.2f} %")
        elif not self.classes and not math.isnan(error):  # such errors may exceed 100 %, as word errors do
            parts.append(f"error {error:.2f} %")
        for name in self.other_errors:
            percent = figures[f"{name}_error_percent"]
            if name == "top5":
                parts.append(f"top-5 {100 - percent:.2f} %")
            else:
                parts.append(f"{name} error {percent:.2f} %")
        return ", ".join(parts)

    def save_config(self, model: nn.Module, folder: Path) -> dict[str, str]:
        """Write all files that are needed to use `model`, except its weights, to `folder`.

        Return a mapping from the name of each weight in an exported folder to its key in the state dict. The default
        writes nothing, and such a model can only be exported to a single file.
        """
        return {}

    def load_config(self, folder: Path) -> None:  # noqa: B027 (optional)
        """Read what `save_config` wrote to `folder`, if anything. Called before `make_model` when a run is resumed."""

    def save_data_record(self, folder: Path) -> None:  # noqa: B027 (optional)
        """Write a record of the task's data to `folder`. Called whenever a run starts or resumes.

        The folder is `.horovod_dpsgd` in `Recipe.stored_run`, and is not exported.
        """

    def check_init_from(self, folder: Path) -> None:  # noqa: B027 (optional)
        """Raise `UserError` if the weights of another run, whose `save_config` wrote `folder`, do not suit this task.

        Names and shapes are checked already. Override it to detect other mismatches, such as a different tokenizer.
        """

    def loading_code(self, model: nn.Module, single_file: bool) -> str:
        """Return the Python code that `export` prints: it loads the exported `model` and prepares its inputs.

        The code may use two variables: `folder`, the path (a string) of the folder that `save_config` wrote, and
        `state_dict`, the exported weights. Return an empty string if the model cannot be loaded from that kind of
        export.

        Args:
            model: The model that was passed to `save_config`.
            single_file: If true, `state_dict` is the model's whole state dict. Otherwise it has the names that
                `save_config` returned, and `folder` holds it too.
        """
        return ""


class Part(NamedTuple):
    """One learner's share of one global batch."""

    step: int
    part: int  # 0 to n-1


class Sampler:
    """Choose the samples that each learner trains on in each step.

    All learners together take the same samples whatever their number, each at most once an epoch, and a resumed run
    continues where it stopped. Samples that do not fill a global batch are left out for that epoch.

    Args:
        samples: The size of the training set.
        batch: The size of the global batch.
        parts: The number of learners, each of which gets an equal part of the global batch.
        seed: The seed of the random order.
        order: With "random", each epoch has its own permutation, drawn from (seed, epoch), and step s takes its s-th
            `batch` samples. With "sequential", each position in the global batch reads consecutive samples, one a step,
            and an epoch begins after the last sample of the one before.
    """

    def __init__(self, samples: int, batch: int, parts: int, seed: int, order: Order = "random") -> None:
        self.samples = samples
        self.batch = batch
        self.seed = seed
        self.order = order
        self.local = batch // parts  # samples in one part
        self.steps = samples // batch  # in one epoch
        self._permutation = torch.empty(0)
        self._epoch = -1  # of that permutation

    def indices(self, part: Part) -> Tensor:
        """Return the indices of the samples of one part, [batch / parts]."""
        epoch, step = divmod(part.step, self.steps)
        offset = part.part * self.local  # of this part in the global batch
        if self.order == "sequential":
            positions = torch.arange(offset, offset + self.local)
            epoch_start = epoch * self.steps * self.batch
            return (epoch_start + positions * self.steps + step) % self.samples

        if epoch != self._epoch:
            self._permutation = torch.randperm(self.samples, generator=generator("data", self.seed, epoch))
            self._epoch = epoch
        start = step * self.batch + offset
        return self._permutation[start : start + self.local]
