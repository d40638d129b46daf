"""Read the files of a model of the transformers library, by its name on the hub or from a folder.

transformers is imported only when it is needed, because that takes seconds in every learner.
"""

from __future__ import annotations

import json
import os
from collections.abc import Iterator
from contextlib import contextmanager
from copy import deepcopy
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor, nn

from horovod_dpsgd.errors import DataError, RecipeError
from horovod_dpsgd.terminal.installed import require
from horovod_dpsgd.training.storage.export import model_folder

if TYPE_CHECKING:
    from transformers import PretrainedConfig

PREFIX = "hf:"  # of names and folders
LIBRARY_ERRORS = (OSError, ValueError, TypeError, KeyError, AttributeError, ImportError, RuntimeError, ArithmeticError)


def library() -> Any:
    """Return the module transformers. Raises UserError if it is not installed."""
    transformers = require("transformers", "this model or tokenizer", "pip install 'transformers>=4.56,<6'")
    transformers.utils.logging.disable_progress_bar()
    return transformers


@contextmanager
def only_errors() -> Iterator[None]:
    """Inside the block transformers logs nothing but errors."""
    logging = library().logging
    verbosity = logging.get_verbosity()
    logging.set_verbosity_error()
    try:
        yield
    finally:
        logging.set_verbosity(verbosity)


def is_local(name: str, may_fetch: bool) -> bool:
    """Return whether the files of a model must be read without asking the hub."""
    return not may_fetch or os.path.isdir(name)


def read(kind: str, name: str, may_fetch: bool, **options: Any) -> Any:
    """Call `from_pretrained` of this class of transformers. Raises RecipeError if that fails."""
    load = getattr(library(), kind).from_pretrained
    try:
        return load(name, local_files_only=is_local(name, may_fetch), **options)
    except LIBRARY_ERRORS as error:
        _check_is_no_adapter(name)
        raise RecipeError(f"model {PREFIX}{name} cannot be read: {error}") from error


def _check_is_no_adapter(name: str) -> None:
    """Raise RecipeError if a folder that was given as the model holds an adapter instead."""
    folder = Path(name)
    if os.path.exists(folder / model_folder.ADAPTER_CONFIG) and not os.path.exists(folder / model_folder.MODEL_CONFIG):
        raise RecipeError(
            f"model {PREFIX}{name} is a LoRA adapter, not a whole model. To train it further, give the run that it was "
            "exported from as --init-from RUN, in place of the model. Or export that run with --merge"
        )


def read_model(kind: str, name: str, may_fetch: bool, **options: Any) -> Any:
    """Load a model, and note in `new_weights` which weights its files lack, as many lack BERT's pooler."""
    options |= _without_hub_kernels()
    model, report = read(kind, name, may_fetch, output_loading_info=True, **options)
    model.new_weights = set(report["missing_keys"])
    return model


def _without_hub_kernels() -> dict[str, bool]:
    """On a GPU, transformers 5 would download and run kernels of the hub, and fail on a host that cannot reach it."""
    return {} if "USE_HUB_KERNELS" in os.environ else {"use_kernels": False}


def saved_config(folder: Path) -> PretrainedConfig:
    return read("AutoConfig", str(folder), may_fetch=False, trust_remote_code=False)


def saved_model(kind: str, folder: Path) -> nn.Module:
    """Return the model of a run's config.json, with new weights.

    Args:
        kind: An Auto class of transformers.
    """
    config = saved_config(folder)
    try:
        return getattr(library(), kind).from_config(config, dtype=torch.float32, trust_remote_code=False).float()
    except LIBRARY_ERRORS as error:
        raise RecipeError(f"transformers cannot make the model of {folder}: {error}") from error


def without_weights(config: PretrainedConfig) -> Any:
    """Return a causal language model on the meta device."""
    with torch.device("meta"), only_errors():
        return library().AutoModelForCausalLM.from_config(deepcopy(config), trust_remote_code=False)


def saved_language_model(folder: Path, weights: dict[str, Tensor]) -> nn.Module:
    """Like `saved_model`, but the model takes over the memory of `weights`, so that no second copy exists.

    transformers may rename keys as if they came from a file. So load the weights again, strictly, which copies only
    those that it has not taken over.
    """
    config = saved_config(folder)
    try:
        empty = without_weights(config)  # for the class and the part of the configuration that the Auto class chooses
        with only_errors():
            options = {"config": empty.config, "state_dict": dict(weights), "dtype": torch.float32}
            return type(empty).from_pretrained(None, **options, **_without_hub_kernels()).float()
    except LIBRARY_ERRORS:  # some models, such as Marian, have other shapes until they are tied. Any other error recurs
        return saved_model("AutoModelForCausalLM", folder)


def with_saved_base(model: str, folder: Path) -> str:
    """Return a recipe's `model`, whose path may be relative to where the run was started, as its adapter names it.

    Args:
        folder: The run's export, which need not hold an adapter.
    """
    adapter = folder / model_folder.ADAPTER_CONFIG
    if not adapter.exists():
        return model
    try:
        base = json.loads(adapter.read_text())["base_model_name_or_path"]
    except (OSError, ValueError, KeyError) as error:
        raise DataError(f"cannot read {adapter}: {error}") from error
    if os.path.isdir(base):  # false for a folder that cannot be entered, where Path raises
        return PREFIX + base
    return model


def checkpoint_activations(model: Any) -> None:
    """Make the model recompute the activations of each layer in the backward pass."""
    name = "activation" if hasattr(model, "activation_checkpointing_enable") else "gradient"  # its older name
    getattr(model, f"{name}_checkpointing_enable")({"use_reentrant": False})
