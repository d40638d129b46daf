"""Scores and predictions of a classifier, of images or of texts."""

from collections.abc import Iterable, Iterator, Sequence

import torch
from torch import Tensor
from torch.nn import functional as F

from benchmarks.common.trained_model import Evaluation, Prediction, progress
from horovod_dpsgd.errors import DataError
from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.training import Score

TOP = 5
MAX_CONFUSION_CLASSES = 2_000  # the matrix of ImageNet-21K would take 4 GB


@torch.no_grad()
def evaluate(
    batches: Iterable[tuple[Tensor, Tensor]], classes: Sequence[str], data: str, samples: int | None, learners: Learners
) -> Evaluation:
    """Score this rank's `batches` of logits [B, K] and labels [B], which together have `samples`. Collective."""
    size = len(classes)
    has_matrix = size <= MAX_CONFUSION_CLASSES
    loss = torch.zeros(1, dtype=torch.float64)
    by_class = torch.zeros(size, 4, dtype=torch.float64)
    confusion = torch.zeros((size, size) if has_matrix else 1, dtype=torch.int64)
    with progress(learners, samples) as advance:
        for logits, labels in batches:
            loss += Score.of(logits, labels).loss  # rounded as in training, unlike the sum over the classes
            predicted = logits.argmax(1)
            ones = torch.ones_like(labels)
            misses_top = (logits.topk(min(TOP, size)).indices != labels[:, None]).all(1)
            columns = ones, F.cross_entropy(logits.float(), labels, reduction="none"), predicted != labels, misses_top
            by_class.index_add_(0, labels.cpu(), torch.stack(columns, 1).cpu().double())
            if has_matrix:
                confusion.index_put_((labels.cpu(), predicted.cpu()), ones.cpu(), accumulate=True)
            advance(len(labels))
    loss, by_class, confusion = map(learners.sum, (loss, by_class, confusion))
    count, _, errors, top_errors = by_class.sum(0).tolist()
    if not count:
        raise DataError(f"none of {data} can be read")
    groups = {
        name: {"samples": int(row[0]), "loss": float(row[1] / row[0]), "error_percent": float(100 * row[2] / row[0])}
        for name, row in zip(classes, by_class, strict=True)
    }
    error = 100 * errors / count
    top_error = 100 * top_errors / count
    figures = {"samples": int(count), "loss": float(loss) / count, "error_percent": error}
    summary = f"top-1 {100 - error:.2f} %" + (f", top-5 {100 - top_error:.2f} %" if size > TOP else "")
    more = {"top5_error_percent": top_error, "groups": groups}
    return Evaluation(data, summary, {**figures, **more}, confusion if has_matrix else None)


def predictions(
    inputs: Sequence[dict[str, str]], logits: Tensor, classes: Sequence[str], top: int
) -> Iterator[Prediction]:
    """Yield the `top` most probable classes of each input.

    Args:
        inputs: Their fields, of which the last is shown.
    """
    best = logits.float().softmax(1).topk(min(top, len(classes)))
    for about, indices, probabilities in zip(inputs, best.indices.tolist(), best.values.tolist(), strict=True):
        fields: dict[str, str | int | float] = dict(about)
        shown = []
        for place, (index, probability) in enumerate(zip(indices, probabilities, strict=True), 1):
            suffix = f"_{place}" if place > 1 else ""
            fields |= {f"class{suffix}": classes[index], f"probability{suffix}": round(probability, 6)}
            shown.append(f"{classes[index]} {100 * probability:.1f} %")
        yield Prediction(fields, f"{list(about.values())[-1]}: {', '.join(shown)}")
