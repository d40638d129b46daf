"""The rows of embeddings that a LoRA adapter trains, by peft's `trainable_token_indices`.

Which tokens these are depends on a run's data. So a run that starts from an earlier one may have more of them.

To train even one row, peft copies the embedding matrix, and computes its whole gradient in each pass.
"""

from dataclasses import replace
from pathlib import Path
from typing import Any

from horovod_dpsgd.errors import ModelError
from horovod_dpsgd.training.storage.export import model_folder
from horovod_dpsgd.training.storage.export.saved_model import SavedModel

ROWS = ".token_adapter.trainable_tokens_delta."  # in the keys of the trained rows
WRAPPED = ".token_adapter.base_layer."  # in the keys of the frozen layers that have such rows


def of_model(model: Any) -> list[int]:
    """Return the tokens whose rows a model's adapter trains. A model without an adapter has none."""
    if not hasattr(model, "peft_config"):
        return []
    return _listed(getattr(model.peft_config.get("default"), "trainable_token_indices", None))


def of_run(run: Path) -> list[int] | None:
    """Return the tokens whose rows a run's adapter trains, or None if it has stored no adapter."""
    config = model_folder.adapter_config(run)
    return _listed(config.get("trainable_token_indices")) if config else None


def _listed(indices: dict[str, list[int]] | list[int] | None) -> list[int]:
    if isinstance(indices, dict):  # the input and the output layer have the same ones
        return next(iter(indices.values()))
    return indices or []


def extended(saved: SavedModel, model: Any) -> SavedModel:
    """Return an earlier run's adapter with the keys of `model`, which also supplies the rows that it did not train.

    Raises ModelError if `model` lacks a row that it did train.
    """
    if saved.run is None or not hasattr(model, "peft_config"):
        return saved
    earlier = of_run(saved.run)
    tokens = of_model(model)
    if earlier is None or earlier == tokens:
        return saved
    if not set(earlier) <= set(tokens):
        option = f"model_options.trained_tokens={sorted({*earlier, *tokens})}"
        raise ModelError(f"init_from: {saved.run} has trained the embeddings of other tokens: add --set '{option}'")
    own = model.state_dict()
    new_keys = {key.replace(WRAPPED, "."): key for key in own if WRAPPED in key}
    weights = {new_keys.get(key, key): value for key, value in saved.weights.items()}
    left_out = {new_keys.get(key, key): value for key, value in saved.left_out.items()}
    for key in (key for key in own if ROWS in key):
        rows = own[key].clone()
        if key in weights:
            rows[[tokens.index(token) for token in earlier]] = weights[key].to(rows)
        weights[key] = rows
    return replace(saved, weights=weights, left_out=left_out)
