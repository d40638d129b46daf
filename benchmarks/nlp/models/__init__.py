"""Language models by name:

transformer         the paper's model, as in the tutorial that the paper follows (options: `transformer.Shape`)
gpt2                GPT-2 of the transformers library in the same size (options: any key of GPT2Config)
hf:NAME_OR_FOLDER   any causal model of that library, with new weights, or with its own by the option pretrained: true
                    (options: any key of its configuration)

All have the option layer_norm_init: whether the gains of LayerNorms start at 1 ("ones") or are random like other
weights ("normal", N(0, 0.02)). The tutorial has random gains, and this may be why it needs a warm-up.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any, Literal, NamedTuple

import torch
from pydantic import NonNegativeInt, model_validator
from torch import Tensor, nn

from benchmarks.common import lora, pretrained
from benchmarks.common.options import parse
from benchmarks.nlp.models import hugging_face, output_layer, untrained_tokens
from benchmarks.nlp.models.transformer import Shape, Transformer
from horovod_dpsgd.errors import RecipeError
from horovod_dpsgd.terminal.progress import say
from horovod_dpsgd.training.shardable_task import ModelSize
from horovod_dpsgd.training.storage.export import adapters, trained_tokens

GAIN_STD = 0.02
Maker = Callable[[], nn.Module]  # returns a new model, whose weights depend on PyTorch's current random state


class CommonOptions(lora.Tuning):
    """Options of all models, except that `pretrained` and those of LoRA are for hf: models only.

    Attributes:
        base_dtype: The type of the weights that LoRA freezes. Trained weights are always float32.
        activation_checkpointing: Recompute activations in the backward pass, to save memory.
        trained_tokens: The tokens whose embeddings LoRA trains too (default: those that `find` finds untrained).
    """

    layer_norm_init: Literal["normal", "ones"] | None = None  # None: the model's default
    base_dtype: Literal["float32", "bfloat16"] = "float32"
    activation_checkpointing: bool = False
    trained_tokens: list[NonNegativeInt] | None = None

    @model_validator(mode="after")
    def _trains_in_float32(self) -> CommonOptions:
        if self.base_dtype != "float32" and not self.lora_rank:
            raise ValueError("base_dtype is for frozen weights: set lora_rank, or use --amp to compute in bfloat16")
        if self.base_dtype != "float32" and self.modules_to_save:
            raise ValueError("modules_to_save needs base_dtype=float32, because peft trains them in the base's type")
        return self

    @model_validator(mode="after")
    def _selects_tokens_for_lora(self) -> CommonOptions:
        if self.trained_tokens and not self.lora_rank:
            raise ValueError("trained_tokens is for LoRA: without lora_rank, all embeddings are trained")
        return self


def find(
    name: str,
    vocabulary: int,
    positions: int,
    options: dict[str, Any],
    may_fetch: bool = True,
    added_tokens: Sequence[int] = (),
    is_stored: bool = False,
) -> Maker:
    """Return a function that makes the model with this name and these options, for blocks of up to `positions` tokens.

    Raises RecipeError for an unknown name, and for an unknown or invalid option.

    Args:
        may_fetch: Whether `hf:` models may be downloaded from the hub.
        added_tokens: The special and added tokens in the data. LoRA trains the embeddings of those that look untrained.
        is_stored: Whether it is a stored run's. Its adapter is then not checked, since it was trained as it is.
    """
    common = _common(options)
    others = _others(options)
    named = name.startswith(hugging_face.PREFIX)
    if common.pretrained and not named:
        raise RecipeError(
            f"model_options.pretrained: {name} has no weights, only {hugging_face.PREFIX} models have; "
            "--set model_options.pretrained=false trains it from scratch"
        )
    if name == "transformer":
        shape = parse(Shape, "model_options", others)
        common = common.model_copy(update={"layer_norm_init": common.layer_norm_init or "normal"})
        return partial(_make, partial(Transformer, vocabulary, positions, shape), common)
    place = name.removeprefix(hugging_face.PREFIX)
    config = _config(name, vocabulary, positions, options, may_fetch)
    maker = partial(hugging_face.make, config, place if common.pretrained else None, getattr(torch, common.base_dtype))
    return partial(_make, maker, common, added_tokens, is_stored)


def size_of(name: str, vocabulary: int, positions: int, options: dict[str, Any]) -> ModelSize | None:
    """Return the size of the model that `find` has found, without allocating it. LoRA's adapters are not counted.

    Returns None if its constructor does not work on the meta device.
    """
    common = _common(options)
    others = _others(options)
    if name == "transformer":
        with torch.device("meta"):
            model: nn.Module = Transformer(vocabulary, positions, parse(Shape, "model_options", others))
    else:
        config = _config(name, vocabulary, positions, options, may_fetch=False)
        try:
            model = pretrained.without_weights(config)
        except pretrained.LIBRARY_ERRORS:  # any other cause is reported when the real model is built
            return None
    weights = sum(p.numel() for p in model.parameters())
    nbytes = weights * getattr(torch, common.base_dtype).itemsize
    if common.lora_rank:
        return ModelSize(weights, trained_bytes=0, frozen_bytes=nbytes)
    return ModelSize(weights, trained_bytes=nbytes, frozen_bytes=0)


def _config(name: str, vocabulary: int, positions: int, options: dict[str, Any], may_fetch: bool) -> Any:
    """Return the configuration of a model of transformers."""
    others = _others(options)
    if name == "gpt2":
        return hugging_face.gpt2_config(vocabulary, positions, others)
    if not name.startswith(hugging_face.PREFIX):
        raise RecipeError(f"unknown model {name!r}: choose transformer, gpt2, hf:NAME_OR_FOLDER or FILE.py:NAME")
    place = name.removeprefix(hugging_face.PREFIX)
    return hugging_face.named_config(place, vocabulary, positions, others, _common(options).pretrained, may_fetch)


def from_config(config: Any, options: dict[str, Any]) -> Maker:
    """Like `find`, for a configuration that a run has stored. Its optimizer holds any parts for images too."""
    return partial(_make, lambda: hugging_face.make(config).requires_grad_(True), _common(options))


def _others(options: dict[str, Any]) -> dict[str, Any]:
    return {key: value for key, value in options.items() if key not in CommonOptions.model_fields}


def _common(options: dict[str, Any]) -> CommonOptions:
    given = {key: value for key, value in options.items() if key in CommonOptions.model_fields}
    return parse(CommonOptions, "model_options", given)


def _make(maker: Maker, options: CommonOptions, added_tokens: Sequence[int] = (), is_stored: bool = False) -> nn.Module:
    model: Any = maker()
    for gain in layer_norm_gains(model):
        if options.layer_norm_init == "normal":
            nn.init.normal_(gain, std=GAIN_STD)
        elif options.layer_norm_init == "ones":
            nn.init.ones_(gain)
    if not isinstance(model, Transformer):
        output_layer.probe(model)
    if options.activation_checkpointing:
        if getattr(model, "supports_gradient_checkpointing", False):
            pretrained.checkpoint_activations(model)
        else:
            say(f"warning: {type(model).__name__} has no activation checkpointing, so all activations are kept")
    frozen = [name for name in lora.layers(model) if not model.get_submodule(name).weight.requires_grad]
    tokens = _trained_tokens(model, options, added_tokens)
    probe = None if is_stored else partial(adapters.sample_logits, tokens=tokens)
    return lora.adapted(model, options.lora_rank, without=frozen, tokens=tokens, options=options, probe=probe)


def _trained_tokens(model: Any, options: CommonOptions, added_tokens: Sequence[int]) -> list[int]:
    if not options.lora_rank:
        return []
    if options.trained_tokens is None:
        return untrained_tokens.among(model, added_tokens)
    known = len(model.get_output_embeddings().weight)
    if max(options.trained_tokens, default=0) >= known:
        raise RecipeError(f"model_options.trained_tokens: the model's tokens are numbered below {known}")
    return sorted(set(options.trained_tokens))


def with_tokens_of(run: Path | None, options: dict[str, Any]) -> dict[str, Any]:
    """Return a model's options with the `trained_tokens` that a stored run has chosen, if there is one."""
    tokens = trained_tokens.of_run(run) if run else None
    if tokens is None:
        return options
    return options | {"trained_tokens": tokens}


def layer_norm_gains(model: nn.Module) -> list[Tensor]:
    """Return the gains of all LayerNorms, and of the RMSNorm classes that libraries define themselves."""
    norms = [m for m in model.modules() if isinstance(m, nn.LayerNorm) or type(m).__name__.endswith("RMSNorm")]
    weights = (getattr(m, "weight", None) for m in norms)
    return [weight for weight in weights if isinstance(weight, Tensor)]


def is_plain(model: nn.Module) -> bool:
    """Return whether `model(tokens)` gives logits, unlike a model of transformers. The model may be wrapped."""
    inner = _unwrapped(model)
    return isinstance(inner, Transformer) or any(hasattr(each, "returns_plain_logits") for each in (model, inner))


def logits(model: nn.Module, tokens: Tensor) -> Tensor:
    """Return logits [B, T, vocabulary] for tokens [B, T]. The model may be compiled, and in DistributedDataParallel."""
    return model(tokens) if is_plain(model) else model(input_ids=tokens, use_cache=False).logits


class Features(NamedTuple):
    """A model's output at some positions.

    Attributes:
        values: Hidden states [N, -] if the model allows it, so that only a few logits need to exist at a time.
        to_logits: The function that makes logits of them.
        aux_loss: The balancing loss of its experts, if that was requested.
    """

    values: Tensor
    to_logits: Callable[[Tensor], Tensor]
    aux_loss: Tensor | None = None


def features_at(model: nn.Module, tokens: Tensor, positions: Tensor, **inputs: Any) -> Features:
    """Return the features at these indices into `tokens.flatten()`. A model of transformers also gets `inputs`."""
    inner = _unwrapped(model)
    if is_plain(model):
        return Features(_select(model(tokens), positions), nn.Identity())
    if output_layer.is_separable(inner):
        output = output_layer.forward_without(model, tokens, **inputs)
        values = output.hidden_states[-1]
        to_logits: Callable[[Tensor], Tensor] = partial(output_layer.logits, inner)
    else:
        output = model(input_ids=tokens, use_cache=False, **inputs)
        values = output.logits
        to_logits = nn.Identity()
    return Features(_select(values, positions), to_logits, getattr(output, "aux_loss", None))


def _select(values: Tensor, positions: Tensor) -> Tensor:
    return values.flatten(0, 1).index_select(0, positions)


def _unwrapped(model: nn.Module) -> nn.Module:
    inner = getattr(model, "module", model)
    return getattr(inner, "_orig_mod", inner)
