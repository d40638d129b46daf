"""Give every token the same weight in Trainer's loss, without waiting for the token counts of other learners.

Under DDP a step's loss is divided by the tokens of all ranks. If each learner divided by its own, a token would weigh
more in a batch that has few, and a chat model would learn to prefer short answers.

So the loss is divided by a running mean of the learner's token count, or on a single learner by the count itself.
`max_grad_norm` is multiplied by the square root of the count divided by that mean, and the logged loss is a mean per
token. Neither is corrected if the script's loss calls `num_items_in_batch.item()`.
"""

import json
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from horovod_dpsgd.algorithms.learner.multi_rank import Replicated
from horovod_dpsgd.algorithms.learner.replica import Replica

MEMORY = 100  # steps of the running mean. A batch must hardly move its own divisor
FILE = "token_count_{rank}.json"  # in a checkpoint


class TokenWeights:
    """Replaces the number of tokens in a rank's step by its running mean over the ranks of its learner."""

    def __init__(self) -> None:
        self._per_batch = 0.0
        self._steps = 0
        self._divisor: Tensor | None = None
        self._ratio = 1.0  # of this step's tokens to the divisor
        self._unlogged: list[float] = []  # the weight of each backward pass since the last log

    def divisor(self, tokens: Tensor | float, batches: int, replica: Replica | None = None) -> Tensor:
        """Return Trainer's `num_items_in_batch` for a step that has so many tokens in so many batches.

        It is collective among the ranks of `replica`, which must clip their common gradient alike.
        """
        tokens = torch.as_tensor(tokens, dtype=torch.float32)
        count = tokens.mean().item()
        memory = MEMORY
        if isinstance(replica, Replicated):
            counts, states = zip(*replica.gradients.ranks.gather((count, self.state_dict())), strict=True)
            count = sum(counts) / len(counts)
            self.load_state_dict(states[0])  # they may have resumed from different ones
            if replica.counterparts.size == 1:  # it knows the tokens of the whole job, as DDP does
                memory = 1
        self._steps += 1
        self._per_batch += (count / batches - self._per_batch) / min(self._steps, memory)
        expected = max(1 / replica.size if replica else 1, self._per_batch * batches)
        # Many losses accept this argument and ignore it. Its gradient shows whether they have used it
        self._divisor = torch.full_like(tokens, expected, requires_grad=True)
        self._ratio = count / expected
        return self._divisor

    def note_backward(self) -> float:
        """Return the weight of this step: its loss, divided by the mean loss of its tokens."""
        if self._divisor is None:
            return 1.0
        self._unlogged.append(1.0 if self._divisor.grad is None else self._ratio)
        return self._unlogged[-1]

    def pop_mean_weight(self) -> float | None:
        """Return the mean weight of the steps since the last call, or None if they have not counted tokens."""
        weights = self._unlogged
        self._unlogged = []
        return sum(weights) / len(weights) if weights else None

    def state_dict(self) -> dict[str, Any]:
        return {"per_batch": self._per_batch, "steps": self._steps}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self._per_batch = state["per_batch"]
        self._steps = state["steps"]

    def save(self, folder: Path, rank: int, batch_size: int) -> None:
        if self._steps:
            folder.mkdir(parents=True, exist_ok=True)
            state = self.state_dict() | {"batch_size": batch_size, "is_of_learner": True}
            (folder / FILE.format(rank=rank)).write_text(json.dumps(state))

    def load(self, folder: Path, rank: int, batch_size: int) -> None:
        """Continue this rank's mean, or else rank 0's. Without either the mean begins anew."""
        path = next(filter(Path.exists, (folder / FILE.format(rank=each) for each in (rank, 0))), None)
        if path:
            self.load_state_dict(state := json.loads(path.read_text()))
            self._per_batch *= batch_size / state["batch_size"]


def were_counted_by_rank(folder: Path) -> bool:
    """Return whether a checkpoint is of 0.10.0 or earlier, in which the ranks of a learner clipped differently."""
    return any("is_of_learner" not in json.loads(path.read_text()) for path in folder.glob(FILE.format(rank="*")))
