"""Models of the transformers library: GPT-2 in the paper's size, and language models or classifiers by name or folder.

transformers is imported only for these models, because it takes seconds in every learner.
"""

from __future__ import annotations

from collections.abc import Sequence
from copy import deepcopy
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch
from torch import nn

from benchmarks import lora
from horovod_dpsgd.errors import DataError, RecipeError
from horovod_dpsgd.terminal.installed import require

if TYPE_CHECKING:
    from transformers import PretrainedConfig

PREFIX = "hf:"  # of names and folders
PAPER = {"n_embd": 410, "n_inner": 2100, "n_head": 10, "n_layer": 16}  # as in `transformer.Shape`
USUAL_LENGTH = 512  # tokens that an encoder such as BERT takes
DROPOUTS = ("resid_pdrop", "embd_pdrop", "attn_pdrop")
NAMED_TOKENS = ("bos_token_id", "eos_token_id", "pad_token_id")
LIBRARY_ERRORS = (
    OSError, ValueError, TypeError, KeyError, AttributeError, ImportError, RuntimeError, ArithmeticError
)  # fmt: skip


def gpt2_config(vocabulary: int, positions: int, options: dict[str, Any]) -> PretrainedConfig:
    """Return a GPT2Config in the paper's size. `options` are keys of GPT2Config that override it."""
    config = _transformers().GPT2Config()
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
    config = _read("AutoConfig", name, may_fetch)
    config.dtype = torch.float32  # many are stored in bfloat16, and new weights would have that type
    if pretrained and may_fetch:
        _pretrained("AutoModelForCausalLM", name, may_fetch, config=config)  # puts it into the cache for the others
    if not pretrained:
        config = _fitted(config, vocabulary, options)
    elif options:
        raise RecipeError(f"model_options: {', '.join(options)} cannot be set for pretrained weights")
    elif config.vocab_size < vocabulary:
        raise RecipeError(
            f"model {PREFIX}{name} knows {config.vocab_size} tokens, but the text has {vocabulary}: "
            "set data_options.tokenizer to the model's own"
        )
    _check_positions(config, PREFIX + name, positions)
    return config


def make(config: PretrainedConfig, pretrained_name: str | None = None) -> nn.Module:
    """Return a model with new weights, or with those of `pretrained_name`. Raises RecipeError if it is not causal."""
    try:
        if pretrained_name is None:
            model = _transformers().AutoModelForCausalLM.from_config(config)
        else:
            model = _pretrained("AutoModelForCausalLM", pretrained_name, may_fetch=False, config=config)
        model = model.float()  # learners store and average float32 weights; --amp computes in bfloat16
        causal = is_causal(model)
    except LIBRARY_ERRORS as error:
        raise RecipeError(f"transformers cannot make this {config.model_type} model: {error}") from error
    if not causal:
        raise RecipeError(f"a {config.model_type} model is not causal: it sees the tokens that it should predict")
    return model


def tokenizer_of(name: str, may_fetch: bool) -> Any:
    """Return the tokenizer in a folder or on the hub. Raises DataError if it cannot be read."""
    library = _transformers()
    try:
        tokenizer = library.AutoTokenizer.from_pretrained(name, local_files_only=_is_local(name, may_fetch))
        if len(tokenizer) <= len(tokenizer.all_special_ids):  # what transformers makes up if the files are missing
            raise FileNotFoundError("it has no tokenizer files")
    except Exception as error:  # files, the network, the hub and the library raise many types
        advice = "save one there with save_pretrained. A language model can also train one: data_options.vocabulary"
        raise DataError(f"the tokenizer of {name} cannot be read ({error}): {advice}") from error
    return tokenizer


def encoder_tokenizer(name: str, option: str, length: int | None, may_fetch: bool) -> Any:
    """Return the tokenizer of a pretrained encoder. It truncates to `length`, by default to what the model takes.

    option: the name of `length` in data_options. Raises RecipeError if the model is no encoder, or takes fewer tokens.
    """
    config, tokenizer = _read("AutoConfig", name, may_fetch), tokenizer_of(name, may_fetch)
    if tokenizer.cls_token_id is None or tokenizer.sep_token_id is None:
        raise RecipeError(f"model {PREFIX}{name} is not an encoder like BERT: its tokenizer lacks [CLS] or [SEP]")
    positions = getattr(config, "max_position_embeddings", USUAL_LENGTH)
    tokenizer.model_max_length = length or min(positions, tokenizer.model_max_length, USUAL_LENGTH)
    _check_positions(config, PREFIX + name, tokenizer.model_max_length, option)
    return tokenizer


def classifier(name: str, classes: int, may_fetch: bool) -> Any:
    """Return a pretrained model with a head for `classes` classes. Raises RecipeError if it cannot be read.

    The library reports which weights are new. Only a learner that may fetch shows that.
    """
    library = _transformers()
    verbosity = library.logging.get_verbosity()
    library.logging.set_verbosity(verbosity if may_fetch else library.logging.ERROR)
    try:
        options = {"num_labels": classes, "ignore_mismatched_sizes": True, "dtype": torch.float32}
        return _pretrained("AutoModelForSequenceClassification", name, may_fetch, **options)
    finally:
        library.logging.set_verbosity(verbosity)


def save_config(model: Any, tokenizer: Any, folder: Path, class_names: Sequence[str] = ()) -> dict[str, str]:
    """Implement `Task.save_config` for a classifier or a language model, with or without adapters."""
    if tokenizer is not None:
        tokenizer.save_pretrained(folder)
    if hasattr(model, "peft_config"):  # no config.json: with one, transformers would load it as a full model
        return lora.save_config(model, folder, "SEQ_CLS" if class_names else "CAUSAL_LM", model.new_weights)
    config = deepcopy(model.config)
    config.architectures = [type(model).__name__]
    if class_names:
        config.id2label = dict(enumerate(class_names))
        config.label2id = {name: index for index, name in enumerate(class_names)}
        config.problem_type = "single_label_classification"
    config.save_pretrained(folder)
    if model.can_generate():
        model.generation_config.to_json_file(folder / "generation_config.json")
    tied = dict(model.named_parameters(remove_duplicate=False)).keys() - dict(model.named_parameters()).keys()
    return {key: key for key in model.state_dict() if key not in tied}


@torch.no_grad()
def is_causal(model: nn.Module) -> bool:
    """Return whether logits do not depend on later tokens. (AutoModelForCausalLM also builds a BERT.)"""
    training = model.training
    model.eval()
    tokens = torch.tensor([[1, 2, 3, 4], [1, 2, 3, 0]])
    one, other = model(input_ids=tokens).logits[:, :3]
    model.train(training)
    return torch.allclose(one, other, atol=1e-5)


def _fitted(config: PretrainedConfig, vocabulary: int, options: dict[str, Any]) -> PretrainedConfig:
    """Set these keys and the vocabulary, and remove special tokens, whose numbers may exceed the vocabulary."""
    for key, value in options.items():
        if not hasattr(config, key):
            raise RecipeError(f"model_options: a {config.model_type} model's configuration has no {key!r}")
        if key == "vocab_size":
            raise RecipeError("model_options: vocab_size cannot be set: it is the tokenizer's")
        setattr(config, key, value)
    config.vocab_size = vocabulary
    for name in NAMED_TOKENS:
        setattr(config, name, None)
    return config


def _check_positions(config: PretrainedConfig, name: str, positions: int, option: str = "block_size") -> None:
    longest = getattr(config, "max_position_embeddings", None)
    if longest is not None and longest < positions:
        raise RecipeError(f"model {name} has {longest} positions: data_options.{option} must not be larger")


def _read(kind: str, name: str, may_fetch: bool, **options: Any) -> Any:
    """Call `from_pretrained` of this class of transformers. Raises RecipeError if that fails."""
    load = getattr(_transformers(), kind).from_pretrained
    try:
        return load(name, local_files_only=_is_local(name, may_fetch), **options)
    except LIBRARY_ERRORS as error:
        raise RecipeError(f"model {PREFIX}{name} cannot be read: {error}") from error


def _pretrained(kind: str, name: str, may_fetch: bool, **options: Any) -> Any:
    """Load a model, and note in `new_weights` which weights its files lack, as many lack BERT's pooler."""
    model, report = _read(kind, name, may_fetch, output_loading_info=True, **options)
    model.new_weights = set(report["missing_keys"])
    return model


def _is_local(name: str, may_fetch: bool) -> bool:
    return not may_fetch or Path(name).is_dir()


def _transformers() -> Any:
    transformers = require("transformers", "this model or tokenizer", "pip install 'transformers>=4.56,<6'")
    transformers.utils.logging.disable_progress_bar()
    return transformers
