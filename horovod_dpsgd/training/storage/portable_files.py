"""Make an exported model of transformers its base's folder with new weights.

A run's own files are as its version of transformers has saved them. Other versions and converters misread these, or
miss files that only they need. So whatever the run has not changed becomes the base's own file or value.
"""

import json
from copy import deepcopy
from pathlib import Path
from typing import Any

from horovod_dpsgd.errors import UserError
from horovod_dpsgd.system.files import write_json
from horovod_dpsgd.terminal.progress import say
from horovod_dpsgd.training.storage import own_files, transformers_layout
from horovod_dpsgd.training.storage.base_files import Part
from horovod_dpsgd.training.storage.model_folder import MODEL_CONFIG, copy_file

Keys = dict[str, Any]

TOKENIZER_CONFIG = "tokenizer_config.json"
CHAT_TEMPLATE = "chat_template.jinja"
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
# These override tokenizer.json and its configuration
OPTIONAL = ("tokenizer.model", "special_tokens_map.json", "added_tokens.json", CHAT_TEMPLATE, "tekken.json")
INCIDENTAL = ("dtype", "torch_dtype", "transformers_version", "_name_or_path")  # keys of a configuration


def check_target(files: Path, target: Path) -> None:
    """Raise UserError if a reader could take older weights in `target` for the model that `files` describe."""
    if not _is_of_transformers(files):
        return
    for path in _matching(target, PREFERRED_WEIGHTS):
        raise UserError(
            f"{target} holds another model's weights, which some programs would read instead ({path.name}): "
            "choose a new folder. The export brings the base's other files along"
        )
    for path in _matching(target, OTHER_WEIGHTS):
        if path.name != "model.safetensors":
            say(f"warning: {path} is no part of this export, and keeps its older weights")


def has_weights(folder: Path) -> bool:
    return bool(_matching(folder, PREFERRED_WEIGHTS + OTHER_WEIGHTS))


def rewrite(files: Path, target: Path, base: dict[str, Part], dtype: str | None) -> None:
    """Rewrite `target`, which is a copy of a run's `files`. `dtype` is the type of the weights, if they were cast."""
    if _is_of_transformers(files):
        config = _model_config(files, target, base.get("model"))
        own = _read(files / MODEL_CONFIG)
        _set_dtype(config, dtype or own.get("dtype") or own.get("torch_dtype"))
        transformers_layout.write_config(target / MODEL_CONFIG, config)
    elif "model" in base:
        _copy_beside_config(files, base["model"], target)
    if (files / TOKENIZER_CONFIG).exists():
        _rewrite_tokenizer(files, target, base.get("tokenizer"))


# The configuration


def _model_config(files: Path, target: Path, base: Part | None) -> Keys:
    """Return the base's configuration with the run's changes, and copy the files that belong to it."""
    own = _read(files / MODEL_CONFIG)
    fallback = transformers_layout.with_older_rope_keys(own)
    if not base or not (base.folder / MODEL_CONFIG).exists():
        return fallback
    original = _read(base.folder / MODEL_CONFIG)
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
        keys = _read(path)
        settings |= keys | keys.get("image_processor", {}) | keys.get("feature_extractor", {})
    return {key: value for key, value in settings.items() if not key.endswith(("_type", "_class"))}


# The tokenizer


def _rewrite_tokenizer(files: Path, target: Path, base: Part | None) -> None:
    own = _read(files / TOKENIZER_CONFIG)
    write_json(target / TOKENIZER_CONFIG, transformers_layout.with_older_tokenizer_keys(own))
    original = _same_tokenizer(files, base) if base else None
    copied = base.files() if base and original is not None else []
    if "Whisper" not in own.get("tokenizer_class", ""):
        _check_leftovers(files, target, copied)
    if not base:
        return
    for file in copied:
        if not (file.suffix == ".jinja" and (files / file).exists()):  # the run may have changed its template
            copy_file(base.folder / file, target / file)
    changes = _changed_settings(own, original) if copied else {}
    if copied and _model_type(target) != _model_type(base.folder):
        # The base may leave the class, and so the special tokens, to a config.json that the export does not have
        stated = _read(target / TOKENIZER_CONFIG)
        if not stated.get("tokenizer_class"):
            changes = transformers_layout.with_older_tokenizer_keys(own)
    if changes:
        write_json(target / TOKENIZER_CONFIG, _read(target / TOKENIZER_CONFIG) | changes)
        if any(key.endswith("_token") for key in changes):  # this file would undo that
            (target / "special_tokens_map.json").unlink(missing_ok=True)


def _check_leftovers(files: Path, target: Path, copied: list[Path]) -> None:
    """Set aside the files of an earlier export's tokenizer. A chat template stays, since users add their own."""
    for name in OPTIONAL:
        if (files / name).exists() or Path(name) in copied:
            continue
        if name != CHAT_TEMPLATE:
            own_files.set_aside(target / name)
        elif (target / name).exists():
            say(f"warning: {target / name} is no part of this export: delete it if it belongs to another model")


def _model_type(folder: Path) -> str | None:
    return _read(folder / MODEL_CONFIG).get("model_type") if (folder / MODEL_CONFIG).exists() else None


def _same_tokenizer(files: Path, base: Part) -> Any:
    """Return the base's tokenizer, or None if the run has used other tokens or other rules."""
    if not base.files() or not (files / "tokenizer.json").exists():
        return None
    try:
        from tokenizers import Tokenizer
        from transformers import AutoTokenizer

        original, own = (AutoTokenizer.from_pretrained(each, trust_remote_code=False) for each in (base.folder, files))
        backends = original.backend_tokenizer, Tokenizer.from_file(str(files / "tokenizer.json"))
    except Exception as error:  # the libraries may be missing, and tokenizers raises plain Exception
        say(f"warning: the export lacks the files of the base's tokenizer, which cannot be read: {error!r}")
        return None
    # A marker such as BERT's [unused0] is in the vocabulary anyway, but is split unless it has been added
    added = [token.content for each in backends for token in each.get_added_tokens_decoder().values()]
    text = " ".join([transformers_layout.SAMPLE_TEXT, *added])
    before, after = (_behavior(each, text) for each in backends)
    return original if before == after and _can_be_set(own, original) else None


def _can_be_set(own: Any, original: Any) -> bool:
    """Return whether the base's tokenizer can take the run's settings, by `_changed_settings` and a chat template."""
    known_roles = {*original.special_tokens_map, *original.SPECIAL_TOKENS_ATTRIBUTES}
    has_new_role = not known_roles.issuperset(own.special_tokens_map)
    has_lost_template = original.chat_template and not own.chat_template
    return own.model_input_names == original.model_input_names and not (has_new_role or has_lost_template)


def _behavior(backend: Any, text: str) -> tuple[Any, ...]:
    """Return a tokenizer's vocabulary, and what it makes of a text and of a pair."""
    backend.no_padding()
    backend.no_truncation()
    ids = backend.encode(text).ids
    pair = backend.encode(text, text)
    return backend.get_vocab(), ids, pair.ids, pair.type_ids, backend.decode(ids, skip_special_tokens=True)


def _changed_settings(own: Keys, original: Any) -> Keys:
    plain = {key: value for key, value in own.items() if isinstance(value, str | int) and key != "name_or_path"}
    return {key: value for key, value in plain.items() if getattr(original, key, value) != value}


def _is_of_transformers(files: Path) -> bool:
    config = _read(files / MODEL_CONFIG) if (files / MODEL_CONFIG).exists() else {}
    return isinstance(config, dict) and config.keys() >= {"architectures", "model_type"}  # a task may store anything


def _matching(folder: Path, patterns: tuple[str, ...]) -> list[Path]:
    return [path for pattern in patterns for path in sorted(folder.glob(pattern))]


def _read(path: Path) -> Any:
    try:
        return json.loads(path.read_bytes())
    except (OSError, ValueError) as error:
        raise UserError(f"cannot read {path}: {error}") from error
