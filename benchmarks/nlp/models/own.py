"""A user's own language model: logits [B, T, vocabulary] from tokens [B, T]."""

from typing import Any

import torch
from torch import nn

from benchmarks.common.own_network import OwnNetwork
from horovod_dpsgd.training import Recipe
from horovod_dpsgd.training.startup.task_checks import warn_once

TRIAL_TOKENS = 8
TOLERANCE = 1e-4  # for rounding errors in a logit


class OwnLanguageModel(OwnNetwork):
    def __init__(self, recipe: Recipe, vocabulary: int, positions: int) -> None:
        tokens = torch.zeros(min(TRIAL_TOKENS, positions), dtype=torch.int64)
        super().__init__(recipe, {"vocabulary": vocabulary, "positions": positions}, tokens, (len(tokens), vocabulary))

    def make(self) -> nn.Module:
        model: Any = super().make()
        model.returns_plain_logits = True
        if self._looks_ahead(model.eval()):
            warn_once("the model's logits depend on later tokens, so its loss will be too low: is its mask causal?")
        return model.train()

    @torch.no_grad()
    def _looks_ahead(self, model: nn.Module) -> bool:
        tokens = self._inputs.to(self._device)
        other_end = torch.cat([tokens[:, :-1], tokens[:, -1:] + 1], dim=1)
        return bool(((model(tokens) - model(other_end))[:, :-1].abs() > TOLERANCE).any())
