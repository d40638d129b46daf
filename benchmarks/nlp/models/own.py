"""A user's own language model: logits [B, T, vocabulary] from tokens [B, T].

nanoGPT gets dummy `targets`, so that it returns logits for all positions. If there are more logits than tokens,
training makes the spare ones unlikely, and evaluation and `predict` leave them out.
"""

import inspect
from typing import Any

import torch
from torch import Tensor, nn

from benchmarks.common import network_trial
from benchmarks.common.own_network import OwnNetwork
from horovod_dpsgd.training import Recipe
from horovod_dpsgd.training.startup import random_state
from horovod_dpsgd.training.startup.task_checks import warn_once

TRIAL_TOKENS = 8
TARGETS = ("targets", "target", "labels", "y")  # names of the second parameter of `forward`


class OwnLanguageModel(OwnNetwork):
    _may_be_padded = True

    def __init__(self, recipe: Recipe, vocabulary: int, positions: int) -> None:
        tokens = torch.zeros(min(TRIAL_TOKENS, positions), dtype=torch.int64)
        sizes = {"vocabulary": vocabulary, "positions": positions}
        super().__init__(recipe, sizes, tokens, (len(tokens), vocabulary), outputs="vocabulary")
        self._vocabulary = vocabulary

    def build(self) -> nn.Module:
        model: Any = super().build()
        model.returns_plain_logits = True
        return model

    def _targets_parameter(self, model: nn.Module, found: list[int] | str) -> str | None:
        samples, tokens, _ = self._output_shape
        if tokens == 1 or found[:-1] != [samples, 1]:
            return None
        second = list(inspect.signature(model.forward).parameters)[1:2]
        return next((name for name in second if name in TARGETS), None)

    def _try(self, model: nn.Module) -> None:
        super()._try(model)
        if self._looks_ahead(model.eval()):
            warn_once("the model's logits depend on later tokens, so its loss will be too low: is its mask causal?")
        model.train()

    def _looks_ahead(self, model: nn.Module) -> bool:
        """Unlike the other checks this one needs no copy, so that a network of any size gets it."""
        tokens = self._inputs.to(self._recipe.device)
        other_end = torch.cat([tokens[:, :-1], tokens[:, -1:] + 1], dim=1)
        logits = []
        for inputs in (tokens, other_end):
            with random_state.preserved(model), torch.no_grad():  # so that any noise is the same
                logits.append(model(inputs)[:, :-1])
        return network_trial.differ(logits[0], logits[1], network_trial.tolerance(model, tokens))

    def _random_inputs(self, samples: int, generator: torch.Generator) -> Tensor:
        return torch.randint(self._vocabulary, (samples, self._inputs.shape[1]), generator=generator)
