"""Models of transformers: GPT-2 in the paper's size, and language models or classifiers by name or folder."""

from __future__ import annotations

from contextlib import nullcontext
from copy import deepcopy
from itertools import cycle, islice
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, Any

import torch
from torch import nn

from benchmarks.common.pretrained import (
    LIBRARY_ERRORS,
    PREFIX,
    is_local,
    library,
    only_errors,
    read,
    read_model,
)
from benchmarks.nlp.models import experts
from horovod_dpsgd.errors import DataError, RecipeError

if TYPE_CHECKING:
    from transformers import PretrainedConfig

PAPER = {"n_embd": 410, "n_inner": 2100, "n_head": 10, "n_layer": 16}  # as in `transformer.Shape`
USUAL_LENGTH = 512  # tokens that an encoder such as BERT takes
DROPOUTS = ("resid_pdrop", "embd_pdrop", "attn_pdrop")
NAMED_TOKENS = ("bos_token_id", "eos_token_id", "pad_token_id")


def gpt2_config(vocabulary: int, positions: int, options: dict[str, Any]) -> PretrainedConfig:
    """Return a GPT2Config in the paper's size. `options` are keys of GPT2Config that override it."""
    config = library().GPT2Config()
    sizes = PAPER | {"n_positions": positions} | dict.fromkeys(DROPOUTS, 0.1)
    config = _fitted(config, vocabulary, sizes | options)
    _check_positions(config, "gpt2", positions)
    return config


def named_config(
    name: str, vocabulary: int, positions: int, options: dict[str, Any], pretrained: bool, may_fetch: bool
) -> PretrainedConfig:
    """Return the configuration of a model on the hub, or in a folder written by `save_pretrained`.

    Models with new weights get the vocabulary of the text; pretrained ones keep their own. Raises RecipeError if the
    model cannot be read, or if the options, the vocabulary or the number of positions do not fit it.
    """
    config = read("AutoConfig", name, may_fetch)
    if pretrained and may_fetch:  # puts it into the cache for the others. In its stored type it takes least memory
        read_model("AutoModelForCausalLM", name, may_fetch, dtype="auto")
    options = experts.completed(options)
    if pretrained:
        _configure_pretrained(config.get_text_config(), name, vocabulary, options)
    else:
        config = _fitted(language_part(config), vocabulary, options)
    _check_positions(config, PREFIX + name, positions)
    return config


def check_has_no_encoder(name: str, may_fetch: bool) -> None:
    """Raise RecipeError for a model such as BART, of which AutoModelForCausalLM would load only the decoder."""
    config = read("AutoConfig", name, may_fetch)
    if config.is_encoder_decoder:
        raise RecipeError(
            f"model {PREFIX}{name} is an encoder-decoder model ({config.model_type}): "
            "choose a decoder-only model, such as Llama or GPT-2"
        )


def _configure_pretrained(config: PretrainedConfig, name: str, vocabulary: int, options: dict[str, Any]) -> None:
    refused = [key for key in options if key not in experts.OPTIONS or not hasattr(config, key)]
    if refused:
        raise RecipeError(f"model_options: {', '.join(refused)} cannot be set for pretrained weights")
    if config.vocab_size < vocabulary:
        raise RecipeError(
            f"model {PREFIX}{name} knows {config.vocab_size} tokens, but the text has {vocabulary}: "
            "set data_options.tokenizer to the model's own, or save the model after "
            "resize_token_embeddings(len(tokenizer))"
        )
    try:
        config.update(options)
    except Exception as error:  # the checks of its fields have their own exception classes
        raise RecipeError(f"model_options: {error}") from error


def model_type(name: str, may_fetch: bool) -> str:
    """Return the type that a model on the hub or in a folder has with new weights."""
    return language_part(read("AutoConfig", name, may_fetch)).model_type


def end_tokens(name: str) -> list[int]:
    """Return the tokens at which a model stops generating, according to its files."""
    try:
        ends = read("GenerationConfig", name, may_fetch=True).eos_token_id
    except RecipeError:  # that file is optional
        ends = getattr(read("AutoConfig", name, may_fetch=False).get_text_config(), "eos_token_id", None)
    return listed(ends)


def listed(ends: int | list[int] | None) -> list[int]:
    """Return the `eos_token_id` of a configuration as a list."""
    if ends is None:
        return []
    return ends if isinstance(ends, list) else [ends]


def saved_tokenizer(folder: Path) -> Any:
    """Return a run's tokenizer. AutoTokenizer might apply other rules than were saved, or run code from the folder."""
    transformers = library()
    try:
        return transformers.PreTrainedTokenizerFast.from_pretrained(folder, local_files_only=True)
    except Exception as error:  # tokenizers raises plain Exception
        raise DataError(f"the tokenizer in {folder} cannot be read ({error})") from error


def language_part(config: PretrainedConfig) -> PretrainedConfig:
    """Return the configuration of the language model in a model that also reads images, or else `config` itself."""
    text = config.get_text_config()
    return text if type(text) in library().MODEL_FOR_CAUSAL_LM_MAPPING else config


def make(config: PretrainedConfig, pretrained_name: str | None = None, dtype: torch.dtype = torch.float32) -> nn.Module:
    """Return a model with new weights, or with those of `pretrained_name`. Raises RecipeError if it is not causal."""
    config = deepcopy(config)  # the model may change it
    try:
        if pretrained_name is None:
            model = library().AutoModelForCausalLM.from_config(config, dtype=dtype)
        else:
            model = read_model("AutoModelForCausalLM", pretrained_name, may_fetch=False, config=config, dtype=dtype)
        if dtype == torch.float32:
            model = model.float()  # some models create tensors of another type, but learners average only one
        if model.config.get_text_config() is not model.config:  # the parts for images would get no gradients
            model.requires_grad_(False)
            for part in (model.get_decoder(), model.get_output_embeddings()):
                part.requires_grad_(True)
        experts.take_switch(model)
        causal = is_causal(model)
    except LIBRARY_ERRORS as error:
        raise RecipeError(f"transformers cannot make this {config.model_type} model: {error}") from error
    if not causal:
        raise RecipeError(f"a {config.model_type} model is not causal: it sees the tokens that it should predict")
    return model


def tokenizer_of(name: str, may_fetch: bool) -> Any:
    """Return the tokenizer in a folder or on the hub. Raises DataError if it cannot be read."""
    transformers = library()
    try:
        tokenizer = transformers.AutoTokenizer.from_pretrained(name, local_files_only=is_local(name, may_fetch))
        if len(tokenizer) <= len(tokenizer.all_special_ids):  # what transformers makes up if the files are missing
            raise FileNotFoundError("it has no tokenizer files")
    except Exception as error:  # files, the network, the hub and the library raise many types
        advice = "save one there with save_pretrained. A language model can also train one: data_options.vocabulary"
        raise DataError(f"the tokenizer of {name} cannot be read ({error}): {advice}") from error
    return tokenizer


def reloaded_tokenizer(tokenizer: Any, model_type: str) -> Any:
    """Return what AutoTokenizer makes of a tokenizer that was saved beside a model of this type."""
    transformers = library()
    with TemporaryDirectory() as folder:
        tokenizer.save_pretrained(folder)
        return transformers.AutoTokenizer.from_pretrained(folder, config=transformers.AutoConfig.for_model(model_type))


def encoder_tokenizer(name: str, option: str, length: int | None, may_fetch: bool) -> Any:
    """Return the tokenizer of a pretrained encoder. It truncates to `length`, or to what the model takes.

    Raises RecipeError if the model is no encoder, or has fewer positions than `length`.

    Args:
        option: The name of `length` in data_options.
    """
    config = read("AutoConfig", name, may_fetch)
    tokenizer = tokenizer_of(name, may_fetch)
    if tokenizer.cls_token_id is None or tokenizer.sep_token_id is None:
        raise RecipeError(f"model {PREFIX}{name} is not an encoder like BERT: its tokenizer lacks [CLS] or [SEP]")
    positions = getattr(config, "max_position_embeddings", USUAL_LENGTH)
    tokenizer.model_max_length = length or min(positions, tokenizer.model_max_length, USUAL_LENGTH)
    _check_positions(config, PREFIX + name, tokenizer.model_max_length, option)
    try:
        with torch.device("meta"):
            limit_length(tokenizer, library().AutoModelForSequenceClassification.from_config(config))
    except LIBRARY_ERRORS as error:
        raise RecipeError(f"transformers cannot make a classifier of model {PREFIX}{name}: {error}") from error
    return tokenizer


def limit_length(tokenizer: Any, encoder: nn.Module) -> None:
    """Let the tokenizer truncate to the positions that an encoder can use, if it allows more.

    RoBERTa and its kin number the tokens from the position after that of the padding. No configuration says so.
    """
    for name, table in encoder.named_modules():
        padding = getattr(table, "padding_idx", None)
        if name.endswith(".position_embeddings") and padding is not None:
            usable = len(table.get_parameter("weight")) - padding - 1
            tokenizer.model_max_length = min(tokenizer.model_max_length, usable)


def classifier(name: str, classes: int, may_fetch: bool) -> Any:
    """Return a pretrained model with a head for `classes` classes. Raises RecipeError if it cannot be read.

    The library reports which weights are new. Only a learner that may fetch shows that.
    """
    options = {"num_labels": classes, "ignore_mismatched_sizes": True, "dtype": torch.float32}
    with nullcontext() if may_fetch else only_errors():
        return read_model("AutoModelForSequenceClassification", name, may_fetch, **options)


@torch.no_grad()
def is_causal(model: nn.Module) -> bool:
    """Return whether logits do not depend on later tokens. (AutoModelForCausalLM also builds a BERT.)"""
    training = model.training
    model.eval()
    tokens = torch.tensor([[1, 2, 3, 4], [1, 2, 3, 0]])
    one, other = model(input_ids=tokens).logits[:, :3]
    model.train(training)
    rounding = 8 * torch.finfo(one.dtype).eps * float(one.abs().max())  # experts compute the rows in different batches
    return torch.allclose(one, other, atol=max(1e-5, rounding))


def _fitted(config: PretrainedConfig, vocabulary: int, options: dict[str, Any]) -> PretrainedConfig:
    """Set these keys and the vocabulary. Special tokens may exceed it, so an export takes them from the tokenizer."""
    for key in options:
        if not hasattr(config, key):
            raise RecipeError(f"model_options: a {config.model_type} model's configuration has no {key!r}")
        if key == "vocab_size":
            raise RecipeError("model_options: vocab_size cannot be set: it is the tokenizer's")
    layers = getattr(config, "num_hidden_layers", None)
    lists = {key: value for key, value in vars(config).items() if isinstance(value, list) and key not in options}
    try:
        for key, value in (options | {"vocab_size": vocabulary} | dict.fromkeys(NAMED_TOKENS)).items():
            setattr(config, key, value)
        for key, value in lists.items():
            if "layer" in key and len(value) == layers:  # such as layer_types, with an entry for each layer
                setattr(config, key, list(islice(cycle(value), config.num_hidden_layers)))
        type(config).from_dict(config.to_dict())  # makes the checks that saving and loading would make later
    except Exception as error:  # those checks have their own exception classes
        raise RecipeError(f"transformers cannot make this {config.model_type} model: {error}") from error
    return config


def _check_positions(config: PretrainedConfig, name: str, positions: int, option: str = "block_size") -> None:
    longest = getattr(config.get_text_config(), "max_position_embeddings", None)
    if longest is not None and longest < positions:
        raise RecipeError(f"model {name} has {longest} positions: data_options.{option} must not be larger")
