"""The Llama of `step_quality` as a network for `train.py`, to check the benchmark with whole jobs (see llama.yaml)."""

import time

import torch
from torch import Tensor, nn

from benchmarks.measurements.step_quality.llama import Llama


class SleepingLlama(nn.Module):
    """A Llama that sleeps in training, as if it waited for a GPU."""

    def __init__(self, vocabulary: int, width: int, seconds_per_sequence: float) -> None:
        super().__init__()
        self._llama = Llama(vocabulary, width)
        self._seconds_per_sequence = seconds_per_sequence
        initial = self._llama.initial(torch.initial_seed())
        self.weights = nn.ParameterList(part.clone() for part in self._llama.split(initial))

    def forward(self, tokens: Tensor) -> Tensor:
        if self.training:
            time.sleep(self._seconds_per_sequence * len(tokens))
        weights = nn.utils.parameters_to_vector(self.weights)
        return self._llama.logits(weights[None], tokens[None]).view(*tokens.shape, -1)
