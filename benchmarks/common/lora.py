"""LoRA (Hu et al. 2021, arXiv 2106.09685), by the peft library: the weights are frozen, and adapters are trained.

Learners exchange only what is trained. peft is imported only for such models.

The run reports layers that adapters cannot affect, such as Swin's attention.

A run refuses to start if a target matches nothing, or if the new adapters change the model's logits (not checked for
text classifiers).
"""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, Literal

from pydantic import Field, PositiveFloat, PositiveInt, model_validator
from torch import nn

from benchmarks.common.options import Options
from benchmarks.common.pretrained import LIBRARY_ERRORS
from horovod_dpsgd.errors import RecipeError
from horovod_dpsgd.terminal.installed import require
from horovod_dpsgd.training.storage.export import adapters, trained_tokens

# Conv1D is GPT-2's linear layer. Other subclasses of Linear, such as routers, may not compute what an adapter assumes.
# A stored run has adapters at these layers, so a new entry must not match any model that could be adapted without it
LAYER_TYPES = ("Linear", "FalconLinear", "Conv1D", "Conv2d")
ALL_LINEAR = "all-linear"
# Mamba's kernels read the weights of these layers directly, past any adapter. peft refuses out_proj in these models
MAMBA_LAYERS = (".out_proj", ".x_proj", ".dt_proj")
MAMBA_TYPES = ("mamba", "mamba2", "falcon_mamba", "falcon_h1", "nemotron_h")


class PeftOptions(Options):
    """The arguments of peft's LoraConfig that `model_options` may set.

    Initializations such as PiSSA are missing because they change the base, which checkpoints and adapters leave out.
    """

    lora_alpha: PositiveInt | PositiveFloat | None = None  # None: twice the rank
    lora_dropout: float = Field(default=0.0, ge=0, lt=1)
    target_modules: list[str] | str = ALL_LINEAR
    exclude_modules: list[str] | str = Field(default=[])
    target_parameters: list[str] = Field(default=[])
    modules_to_save: list[str] = Field(default=[])
    rank_pattern: dict[str, PositiveInt] = Field(default={})
    alpha_pattern: dict[str, PositiveInt | PositiveFloat] = Field(default={})
    use_rslora: bool = False
    use_dora: bool = False
    init_lora_weights: Literal[True, "gaussian"] = True

    def given(self) -> dict[str, Any]:
        """Return those that differ from their defaults, without the options that a subclass adds."""
        return self.model_dump(include=set(PeftOptions.model_fields), exclude_defaults=True)


DEFAULTS = PeftOptions()


class Tuning(PeftOptions):
    """The model_options that select a model's initial weights, and which of them are trained."""

    pretrained: bool = False
    lora_rank: int = Field(0, ge=0)  # 0: all weights are trained

    @model_validator(mode="after")
    def _freezes_no_random_weights(self) -> Tuning:
        if self.lora_rank and not self.pretrained:
            raise ValueError("lora_rank freezes the weights: it needs pretrained: true")
        return self

    @model_validator(mode="after")
    def _has_adapters_for_its_options(self) -> Tuning:
        if self.given() and not self.lora_rank:
            raise ValueError(f"{min(self.given())} has no effect without lora_rank")
        return self


def layers(model: nn.Module) -> list[str]:
    """Return the names of the linear layers and of the convolutions without groups. The last is the output layer."""
    return [
        name
        for name, module in model.named_modules()
        if type(module).__name__ in LAYER_TYPES and getattr(module, "groups", 1) == 1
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
    model: Any,
    rank: int,
    head: Sequence[str] = (),
    without: Collection[str] = (),
    tokens: Sequence[int] = (),
    options: PeftOptions = DEFAULTS,
    probe: adapters.Probe | None = None,
) -> nn.Module:
    """Return a PeftModel, or for rank 0 the model itself. By default, all `layers` but the last get an adapter.

    Raises UserError if peft is not installed, or cannot adapt this model with these options.

    Args:
        head: The names of new modules, which are trained in full.
        without: Layers that get no adapter, even if the options name them.
        tokens: For a language model of transformers, those whose rows of the input and output embeddings are trained.
        probe: Computes logits, which the new adapters must not change.
    """
    if not rank:
        return model
    peft = require("peft", "model_options.lora_rank")
    whole = [*head, *_select(dict(model.named_modules()), options, "modules_to_save")]
    arguments = options.given()
    arguments.update(
        r=rank,
        lora_alpha=options.lora_alpha or 2 * rank,
        target_modules=_targets(model, options, without=[*whole, *without]),
        exclude_modules=None,  # `_targets` has applied it
        target_parameters=_select(dict(model.named_parameters()), options, "target_parameters") or None,
        modules_to_save=list(dict.fromkeys(whole)),
        trainable_token_indices=_token_indices(model, tokens),
        fan_in_fan_out=any(type(module).__name__ == "Conv1D" for module in model.modules()),
    )
    if not (arguments["target_modules"] or arguments["target_parameters"]):
        raise RecipeError("LoRA finds no layer to adapt: name some in model_options.target_modules")
    if tokens and options.given():
        _check_embeddings_are_free(model, [*arguments["target_modules"], *whole])
    try:
        add_adapters = partial(peft.get_peft_model, model, peft.LoraConfig(**arguments))
        if probe is None:
            return add_adapters()
        return adapters.keeping_logits(model, add_adapters, probe, "a new adapter")
    except (*LIBRARY_ERRORS, re.error) as error:
        advice = ". It may help to freeze all embeddings: --set 'model_options.trained_tokens=[]'" if tokens else ""
        raise RecipeError(f"peft {peft.__version__} cannot adapt this model: {error}{advice}") from error


def _targets(model: nn.Module, options: PeftOptions, without: Collection[str]) -> list[str]:
    """Return the full names of the modules that get adapters. peft's reading of short ones varies with its version."""
    modules = dict(model.named_modules())
    if options.target_modules == ALL_LINEAR:
        targets = layers(model)[:-1]
    else:
        targets = _select(modules, options, "target_modules")
    if getattr(getattr(model, "config", None), "model_type", None) in MAMBA_TYPES:
        targets = [name for name in targets if not name.endswith(MAMBA_LAYERS)]
    skipped: set[nn.Module] = set()
    for name in (*without, *_select(modules, options, "exclude_modules")):
        skipped.update(model.get_submodule(name).modules())
    return [name for name in targets if modules[name] not in skipped]


def _select(names: Collection[str], options: PeftOptions, option: str) -> list[str]:
    """Return the names that an option selects. As in peft, it lists ends of names, or is one regular expression.

    Raises RecipeError for an entry that matches nothing, which peft would ignore.
    """
    value = getattr(options, option)
    patterns = {value: value} if isinstance(value, str) else {end: rf"(.*\.)?{re.escape(end)}" for end in value}
    selected = []
    for given, pattern in patterns.items():
        place = f"model_options.{option}: {given!r}"
        try:
            matches = [name for name in names if re.fullmatch(pattern, name)]
        except re.error as error:
            raise RecipeError(f"{place} is neither a list nor a regular expression: {error}") from error
        if not matches:
            ends = {name.rpartition(".")[2] for name in names}
            known = ", ".join(sorted(filter(str.isidentifier, ends)))
            raise RecipeError(f"{place} matches nothing. Give a list; this model's names end in {known}")
        selected += matches
    return selected


def _check_embeddings_are_free(model: Any, trained: Sequence[str]) -> None:
    """Raise RecipeError if the embeddings are among the `trained` modules. peft cannot also train rows of them."""
    for name in trained:
        if model.get_submodule(name) in (model.get_input_embeddings(), model.get_output_embeddings()):
            advice = "add --set 'model_options.trained_tokens=[]'"
            raise RecipeError(f"LoRA cannot train both {name} and the embeddings of single tokens: {advice}")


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
    if any(weight.dim() == 3 and "expert" in name for name, weight in model.named_parameters()):
        # peft has shortened the names. On loading, it would take a shared expert's "up_proj" for that of all experts
        config = replace(config, target_modules=model.targeted_module_names)
    replace(config, base_model_name_or_path=base, task_type=task_type, inference_mode=True).save_pretrained(str(folder))
    frozen = {key for key, weight in model.named_parameters(remove_duplicate=False) if not weight.requires_grad}
    tied = dict(model.named_parameters(remove_duplicate=False)).keys() - dict(model.named_parameters()).keys()
    return {
        re.sub(r"(\.modules_to_save)?\.default(?=\.|$)", "", key): key  # the file has no adapter names
        for key in model.state_dict()
        if key not in frozen or key.removeprefix("base_model.model.").replace(".base_layer.", ".") in new
        if not (key in tied and trained_tokens.ROWS in key)
    }
