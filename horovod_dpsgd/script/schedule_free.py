"""Schedule-free optimizers (Defazio et al. 2024, arXiv 2405.15682), which evaluate at other weights than they train at.

Their `eval()` and `train()` move the model between the two points, by a state that each learner has for itself. So the
mean of the learners' evaluation weights can only be taken after `eval()`.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from horovod_dpsgd.algorithms.averaging import restored
from horovod_dpsgd.pytorch.optimizers import parameters_of


def is_training(optimizer: Any) -> bool | None:
    """Return whether the model is at the training weights; None if the optimizer has only one kind."""
    if not (callable(getattr(optimizer, "train", None)) and callable(getattr(optimizer, "eval", None))):
        return None
    group: dict[str, Any] = optimizer.param_groups[0]
    mode: bool | None = group.get("train_mode", getattr(optimizer, "train_mode", None))
    return mode


@contextmanager
def evaluating(optimizer: Any) -> Iterator[None]:
    """Inside the block the model is at the evaluation weights, where calls of `eval()` change nothing.

    Afterwards it has its old weights, unless the block began after `eval()` and called `train()`.
    """
    was_training = is_training(optimizer)
    if was_training is None:
        yield
        return
    with restored(parameters_of(optimizer)):
        optimizer.eval()
        try:
            yield
        finally:
            has_begun_to_train = not was_training and is_training(optimizer)
            # The weights are restored next. Here the optimizer only has to know at which of the two points they are
            if was_training:
                optimizer.train()
            else:
                optimizer.eval()
    if has_begun_to_train:
        optimizer.train()
