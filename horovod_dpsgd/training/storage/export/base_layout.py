"""Make an exported model of transformers its base's folder with new weights.

A run's own files are as its version of transformers has saved them. Other versions and converters misread these, or
miss files that only they need. So whatever the run has not changed becomes the base's own file or value.
`tokenizer_files` does that for the tokenizer.
"""

import json
import re
from copy import deepcopy
from pathlib import Path
from typing import Any

from horovod_dpsgd.errors import UserError
from horovod_dpsgd.terminal.progress import say
from horovod_dpsgd.training.storage.export import transformers_layout
from horovod_dpsgd.training.storage.export.base_files import Part
from horovod_dpsgd.training.storage.export.model_folder import MODEL_CONFIG, TENSORS, copy_file, read_json

Keys = dict[str, Any]

PROCESSOR_CONFIG = "processor_config.json"
PREPROCESSOR_CONFIG = "preprocessor_config.json"
# Some readers prefer these to model.safetensors
PREFERRED_WEIGHTS = (
    "*model*.index.json",
    "model-*-of-*.safetensors",
    "pytorch_model*.bin",
    "consolidated*.safetensors",
)
OTHER_WEIGHTS = ("*.safetensors", "*.gguf", "*.onnx", "tf_model.h5", "flax_model.msgpack")
# Keys of a configuration that count the layers for multi-token prediction, or switch them on
PREDICTION_KEY = re.compile(r"(num_(mtp|nextn)\w*|mtp\w*)_(layers|modules)|use_mtp")
PREDICTION_TENSOR = re.compile(r"mtp|nextn")
INCIDENTAL = ("dtype", "torch_dtype", "transformers_version", "_name_or_path")  # keys of a configuration


def check_target(files: Path, target: Path) -> None:
    """Raise UserError if a reader could take older weights in `target` for the model that `files` describe."""
    if not _is_of_transformers(files):
        return
    refuse_preferred_weights(target)
    for path in _matching(target, OTHER_WEIGHTS):
        if path.name != "model.safetensors":
            say(f"warning: {path} is no part of this export, and keeps its older weights")


def refuse_preferred_weights(target: Path) -> None:
    """Raise UserError if readers would disagree on whether to load a new model.safetensors or older weights."""
    for path in _matching(target, PREFERRED_WEIGHTS):
        raise UserError(
            f"{target} holds another model's weights, which some programs would read instead ({path.name}): "
            "choose a new folder. The export brings the base's other files along"
        )


def has_weights(folder: Path) -> bool:
    return bool(_matching(folder, PREFERRED_WEIGHTS + OTHER_WEIGHTS))


def inputs(part: Part) -> list[Path]:
    """Return the files from which transformers loads a part of a base."""
    weights = _matching(part.folder, ("model.safetensors", *PREFERRED_WEIGHTS)) if part.kind == "model" else []
    return [*weights, *(part.folder / name for name in part.files())]


def rewrite(files: Path, target: Path, base: dict[str, Part], dtype: str | None) -> None:
    """Rewrite `target`, which is a copy of a run's `files`. `dtype` is the type of the weights, if they were cast."""
    if _is_of_transformers(files):
        config = _model_config(files, target, base.get("model"))
        own = read_json(files / MODEL_CONFIG)
        _set_dtype(config, dtype or own.get("dtype") or own.get("torch_dtype"))
        _drop_missing_code(config, target)
        if not any(map(PREDICTION_TENSOR.search, read_json(files / TENSORS))):
            config = _without_prediction_layers(config, own)
        transformers_layout.write_config(target / MODEL_CONFIG, config)
    elif "model" in base:
        _copy_beside_config(files, base["model"], target)


def _model_config(files: Path, target: Path, base: Part | None) -> Keys:
    """Return the base's configuration with the run's changes, and copy the files that belong to it."""
    own = read_json(files / MODEL_CONFIG)
    fallback = transformers_layout.with_older_rope_keys(own)
    if not base or not (base.folder / MODEL_CONFIG).exists():
        return fallback
    original = read_json(base.folder / MODEL_CONFIG)
    if original.get("model_type") == own["model_type"]:
        _copy_beside_config(files, base, target)
    else:
        others = [key for key, value in original.items() if key.endswith("_config") and value and key != "text_config"]
        say(f"warning: the export is only its base's language model, without {', '.join(others)} and those weights")
        original = original.get("text_config", original) | {"model_type": own["model_type"]}
    try:
        trained = _as_loaded(fallback)
        config = _with_changes(original, _as_loaded(original), trained)
        if config.get("rope_parameters") != original.get("rope_parameters"):
            config = transformers_layout.with_older_rope_keys(config)
        if _as_loaded(config) == trained:
            return config
        problem = "it would describe another model"
    except Exception as error:  # transformers may be missing, and its checks have their own exception classes
        problem = repr(error)
    say(f"warning: the base's {MODEL_CONFIG} is not used ({problem}): read the export with the run's transformers")
    return fallback


def _as_loaded(config: Keys) -> Keys:
    """Return what transformers makes of a configuration, with all defaults."""
    from transformers import CONFIG_MAPPING

    def essential(keys: Keys) -> Keys:
        return {key: value for key, value in keys.items() if key not in INCIDENTAL}

    loaded = CONFIG_MAPPING[config["model_type"]].from_dict(json.loads(json.dumps(config), object_hook=_number))
    return dict(json.loads(json.dumps(loaded.to_dict()), object_hook=essential))


def _number(keys: Keys) -> Any:
    return float(keys["__float__"]) if "__float__" in keys else keys  # as transformers 5 stores infinity


def _with_changes(original: Keys, before: Keys, after: Keys) -> Keys:
    """Return `original` with the differences between `before` and `after`."""
    changed = {key: value for key, value in deepcopy(original).items() if key in after or key not in before}
    for key, value in after.items():
        if key in before and value == before[key]:
            continue
        is_nested = all(isinstance(keys.get(key), dict) for keys in (original, before, after))
        changed[key] = _with_changes(original[key], before[key], value) if is_nested else value
    return changed


def _set_dtype(config: Keys, dtype: str | None, is_outermost: bool = True) -> None:
    """transformers loads weights in the type that is named here, so the base's would round them."""
    names = config.keys() & {"dtype", "torch_dtype"}
    if is_outermost:
        names.add("dtype")
    config.update(dict.fromkeys(names, dtype))
    for key, part in config.items():
        if key.endswith("_config") and isinstance(part, dict):
            _set_dtype(part, dtype, is_outermost=False)


def _without_prediction_layers(config: Keys, own: Keys) -> Keys:
    """transformers drops the layers for multi-token prediction, but llama.cpp and vLLM look for as many as are stated.

    Args:
        own: The run's configuration, which also has the defaults that the base's leaves out.
    """
    stated = own | config
    numbers = {key: value for key, value in stated.items() if isinstance(value, int)}
    counts = {key: value for key, value in numbers.items() if value and PREDICTION_KEY.fullmatch(key)}
    layers = numbers.get("num_hidden_layers")
    with_prediction = [layers + count for count in counts.values()] if layers else []
    config = config | {key: type(count)() for key, count in counts.items()}  # 0 or false
    for key, value in config.items():
        if key.endswith("_config") and isinstance(value, dict):
            config[key] = _without_prediction_layers(value, own.get(key) or {})
        elif isinstance(value, list) and len(value) in with_prediction and "layer" in key:
            config[key] = value[:layers]
    return config


def _drop_missing_code(config: Keys, target: Path) -> None:
    """Remove the classes of `auto_map` whose files the export lacks. Those of another repository stay."""
    for name, reference in list(config.get("auto_map", {}).items()):
        module = str(reference).partition(".")[0]
        if "--" not in reference and not (target / f"{module}.py").exists():
            del config["auto_map"][name]


def _copy_beside_config(files: Path, base: Part, target: Path) -> None:
    kept = [MODEL_CONFIG, *(path.name for path in _matching(target, ("LICENSE*", "NOTICE*")))]  # the user's own
    if _has_own_processor(files, base.folder, target):
        kept += [PROCESSOR_CONFIG, PREPROCESSOR_CONFIG]
    elif (base.folder / PREPROCESSOR_CONFIG).exists():  # transformers 5 saves that inside this one
        (target / PROCESSOR_CONFIG).unlink(missing_ok=True)
    for file in base.files():
        if file.name not in kept:
            copy_file(base.folder / file, target / file)


def _has_own_processor(files: Path, base: Path, target: Path) -> bool:
    """Return whether the run, or else the user, has put other settings than the base's into the target."""
    own = _processor_settings(files)
    original = _processor_settings(base)
    if not own:
        return _processor_settings(target) not in ({}, original)
    if _model_type(base) == "whisper":  # its files leave out defaults that every run saves
        original = own | original
    return any(original.get(key) != value for key, value in own.items())


def _processor_settings(folder: Path) -> Keys:
    settings: Keys = {}
    for path in _matching(folder, (PROCESSOR_CONFIG, PREPROCESSOR_CONFIG)):
        keys = read_json(path)
        settings |= keys | keys.get("image_processor", {}) | keys.get("feature_extractor", {})
    return {key: value for key, value in settings.items() if not key.endswith(("_type", "_class"))}


def _model_type(folder: Path) -> str | None:
    return read_json(folder / MODEL_CONFIG).get("model_type") if (folder / MODEL_CONFIG).exists() else None


def _is_of_transformers(files: Path) -> bool:
    config = read_json(files / MODEL_CONFIG) if (files / MODEL_CONFIG).exists() else {}
    return isinstance(config, dict) and config.keys() >= {"architectures", "model_type"}  # a task may store anything


def _matching(folder: Path, patterns: tuple[str, ...]) -> list[Path]:
    return [path for pattern in patterns for path in sorted(folder.glob(pattern))]
