"""LoRA (Hu et al. 2021, arXiv 2106.09685), by the peft library: the weights are frozen, and adapters are trained.

Learners exchange only what is trained. peft is imported only for such models.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from pydantic import Field, model_validator
from torch import nn

from benchmarks.common.options import Options
from horovod_dpsgd.terminal.installed import require
from horovod_dpsgd.training.storage import trained_tokens

# Mamba's kernels read the weights of these layers directly, past any adapter. peft refuses out_proj in these models
MAMBA_LAYERS = (".out_proj", ".x_proj", ".dt_proj")
MAMBA_TYPES = ("mamba", "mamba2", "falcon_mamba", "falcon_h1", "nemotron_h")


class Tuning(Options):
    """The model_options that select a model's initial weights, and which of them are trained."""

    pretrained: bool = False
    lora_rank: int = Field(0, ge=0)  # 0: all weights are trained

    @model_validator(mode="after")
    def _freezes_no_random_weights(self) -> Tuning:
        if self.lora_rank and not self.pretrained:
            raise ValueError("lora_rank freezes the weights: it needs pretrained: true")
        return self


def layers(model: nn.Module) -> list[str]:
    """Return the names of the linear layers and of the convolutions without groups. The last is the output layer."""
    return [
        name
        for name, module in model.named_modules()
        # Conv1D is GPT-2's linear layer. Subclasses are skipped: their forward may not be what an adapter assumes
        if type(module).__name__ in ("Linear", "Conv1D", "Conv2d") and getattr(module, "groups", 1) == 1
    ]


def never_called(model: nn.Module, forward: Callable[[], object]) -> list[str]:
    """Return those of the `layers` that `forward` does not call, so that their adapters would have no effect.

    Swin's attention, for one, passes the weights of its layers to a function.
    """
    called: set[nn.Module] = set()
    modules = {name: model.get_submodule(name) for name in layers(model)}
    hooks = [module.register_forward_pre_hook(lambda module, _: called.add(module)) for module in modules.values()]
    forward()
    for hook in hooks:
        hook.remove()
    return [name for name, module in modules.items() if module not in called]


def adapted(
    model: Any, rank: int, head: Sequence[str] = (), without: Collection[str] = (), tokens: Sequence[int] = ()
) -> nn.Module:
    """Return a PeftModel with an adapter at each of the `layers` but the last, or for rank 0 the model itself.

    Raises UserError if peft is not installed.

    Args:
        head: The names of new modules, which are trained in full.
        without: Layers that get no adapter.
        tokens: For a language model of transformers, those whose rows of the input and output embeddings are trained.
    """
    if not rank:
        return model
    peft = require("peft", "model_options.lora_rank")
    skipped = {module for name in (*head, *without) for module in model.get_submodule(name).modules()}
    targets = [name for name in layers(model)[:-1] if model.get_submodule(name) not in skipped]
    if getattr(getattr(model, "config", None), "model_type", None) in MAMBA_TYPES:
        targets = [name for name in targets if not name.endswith(MAMBA_LAYERS)]
    config = peft.LoraConfig(
        r=rank,
        lora_alpha=2 * rank,
        target_modules=targets,
        modules_to_save=list(head),
        trainable_token_indices=_token_indices(model, tokens),
        fan_in_fan_out=any(type(module).__name__ == "Conv1D" for module in model.modules()),
    )
    return peft.get_peft_model(model, config)


def _token_indices(model: Any, tokens: Sequence[int]) -> dict[str, list[int]] | None:
    if not tokens:
        return None
    embeddings = [model.get_input_embeddings()]
    if not getattr(model.config, "tie_word_embeddings", False):  # otherwise peft ties the output layer's rows
        embeddings.append(model.get_output_embeddings())
    return {name: list(tokens) for name, module in model.named_modules() if module in embeddings}


def adapted_as_saved(model: nn.Module, folder: Path) -> nn.Module:
    """Return a PeftModel with new adapters at the layers that the adapter_config.json in `folder` names."""
    peft = require("peft", "model_options.lora_rank")
    return peft.get_peft_model(model, replace(peft.LoraConfig.from_pretrained(str(folder)), inference_mode=False))


def save_config(model: Any, folder: Path, task_type: str | None = None, new: Collection[str] = ()) -> dict[str, str]:
    """Write a PeftModel's adapter_config.json. Return the state dict's key for each tensor of peft's weights file.

    These are all that the base model cannot supply: the trained weights, buffers such as BatchNorm's statistics, and
    frozen weights that were initialized at random, whose names in the base model are `new`.
    """
    config = model.peft_config["default"]
    base = config.base_model_name_or_path
    base = str(Path(base).resolve()) if base and Path(base).is_dir() else base
    replace(config, base_model_name_or_path=base, task_type=task_type, inference_mode=True).save_pretrained(str(folder))
    frozen = {key for key, weight in model.named_parameters(remove_duplicate=False) if not weight.requires_grad}
    tied = dict(model.named_parameters(remove_duplicate=False)).keys() - dict(model.named_parameters()).keys()
    return {
        re.sub(r"(\.modules_to_save)?\.default(?=\.|$)", "", key): key  # the file has no adapter names
        for key in model.state_dict()
        if key not in frozen or key.removeprefix("base_model.model.").replace(".base_layer.", ".") in new
        if not (key in tied and trained_tokens.ROWS in key)
    }
