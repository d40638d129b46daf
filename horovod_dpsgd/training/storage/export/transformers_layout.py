"""Save a transformers model as `save_pretrained` does, but in two stages: its configuration, and later its weights.

In memory, transformers 5 renames tensors and fuses those of experts. Other readers of a model's files, such as
transformers 4, know only the original layout, and may silently initialize what they do not find.
"""

import json
import re
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

from horovod_dpsgd.system.files import write_whole
from horovod_dpsgd.terminal.progress import say


def save_config(model: nn.Module, config: Any, folder: Path) -> dict[str, str]:
    """Write the config.json of a whole model. Return the names of its exported weights, as `Task.save_config` does."""
    config.architectures = [type(model).__name__.removeprefix("FSDP")]  # sharding gives it a subclass
    config.save_pretrained(folder)
    path = folder / "config.json"
    write_config(path, with_older_rope_keys(json.loads(path.read_text())))
    tied = dict(model.named_parameters(remove_duplicate=False)).keys() - dict(model.named_parameters()).keys()
    return {key: key for key in model.state_dict() if key not in tied}


def write_config(path: Path, config: dict[str, Any]) -> None:
    write_whole(path, json.dumps(config, indent=2) + "\n")  # unlike `write_json`, this keeps an infinite limit


def with_older_rope_keys(config: dict[str, Any]) -> dict[str, Any]:
    """Repeat `rope_parameters` in the keys of transformers 4, which would silently take its defaults."""
    if isinstance(config.get("text_config"), dict):
        config = config | {"text_config": with_older_rope_keys(config["text_config"])}
    rope = config.get("rope_parameters") or {}
    if "rope_theta" not in rope:  # models with one for each type of layer have keys of their own
        return config
    older = {"rope_theta": rope["rope_theta"]}
    if rope.get("rope_type", "default") != "default":
        older["rope_scaling"] = rope
    return {key: value for key, value in config.items() if key != "rope_scaling"} | older


def with_older_tokenizer_keys(settings: dict[str, Any]) -> dict[str, Any]:
    """Return a tokenizer_config.json in words that transformers 4 knows too."""
    settings = dict(settings)
    if settings.get("tokenizer_class") == "TokenizersBackend":
        settings["tokenizer_class"] = "PreTrainedTokenizerFast"
        settings.setdefault("model_input_names", ["input_ids", "attention_mask"])  # `generate` refuses token_type_ids
    if isinstance(settings.get("extra_special_tokens"), list):
        settings["additional_special_tokens"] = settings.pop("extra_special_tokens")
    return settings


def label_options(classes: Sequence[str]) -> dict[str, Any]:
    """Return the keys of a classifier's configuration that describe its classes."""
    return {
        "id2label": dict(enumerate(classes)),
        "label2id": {name: index for index, name in enumerate(classes)},
        "problem_type": "single_label_classification",
    }


def used_conversions(model: Any) -> list[str] | None:
    """Return the names of the conversions that `from_pretrained` has applied, or None for any other model."""
    conversions = getattr(model, "_weight_conversions", None)
    return None if conversions is None else list(map(_name, conversions))


def convert(weights: dict[str, Tensor], folder: Path, used: list[str] | None) -> dict[str, Tensor]:
    """Return the weights in the layout of model files. `folder` has the model's config.json.

    Splitting the experts copies them. To free the originals, each layer is removed from `weights` as it is converted.

    Args:
        used: The `used_conversions` of the trained model, which give the layout of its base. Without them, the result
            has the default layout of its type.
    """
    try:
        import transformers
        from transformers.conversion_mapping import get_model_conversion_mapping
        from transformers.core_model_loading import revert_weight_conversion

        config = transformers.AutoConfig.from_pretrained(folder, trust_remote_code=False)
        with torch.device("meta"):
            model = getattr(transformers, config.architectures[0])(config)
    except (ImportError, ValueError, AttributeError) as error:  # the library is missing, or does not know the model
        reason = str(error).partition("\n")[0]
        say(f"warning: the tensors keep their names from training, which may need transformers 5 to load: {reason}")
        return weights
    if not weights.keys() <= model.state_dict().keys():  # the task has chosen its own names
        return weights
    known = get_model_conversion_mapping(model)
    if used is not None and set(used) <= set(map(_name, known)):  # another version may define other conversions
        model._weight_conversions = [conversion for conversion in known if _name(conversion) in used]
    converted = {}
    for keys in _by_layer(weights):
        layer = {key: weights.pop(key) for key in keys}
        converted.update(revert_weight_conversion(model, layer))
    return converted


def _by_layer(keys: Iterable[str]) -> list[list[str]]:
    """Group the keys by the number of their layer. A conversion may join several tensors of a layer."""
    layers: dict[str, list[str]] = {}
    for key in keys:
        number = re.search(r"layers\.(\d+)\.", key)
        layers.setdefault(number[1] if number else "", []).append(key)
    return list(layers.values())


def _name(conversion: Any) -> str:
    return f"{getattr(conversion, 'scope_prefix', None)}: {conversion.source_patterns} -> {conversion.target_patterns}"
