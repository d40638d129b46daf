"""The base class of tasks whose models may be too large for one GPU."""

from abc import abstractmethod
from typing import NamedTuple

from horovod_dpsgd.training.task import Task


class ModelSize(NamedTuple):
    """The number of a model's weights, and the bytes that its trained and its frozen ones take."""

    weights: int
    trained_bytes: int
    frozen_bytes: int

    @property
    def nbytes(self) -> int:
        return self.trained_bytes + self.frozen_bytes


class ShardableTask(Task):
    """A task that works with the recipe key `shard_model`.

    Each forward pass of a sharded model is collective, so `loss` and `score` must call the model exactly once.
    `make_model` must not communicate, because the ranks of a host may call it one after the other.
    """

    @abstractmethod
    def estimate_model_size(self) -> ModelSize | None:
        """Return the size of the model without allocating its weights, or None if that is not possible."""
