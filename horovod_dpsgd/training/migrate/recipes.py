"""Migrate a recipe, in two stages.

Up to format 26, the keys `legacy`, `data_version` and `chat_version` said how a run differs from a new one, and users
could set them too. `from_file` brings a stored recipe to that form. `without_old_keys` then replaces these keys by
plain options, in any recipe. A command line is applied between the two.
"""

from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from horovod_dpsgd.formats import FORMAT
from horovod_dpsgd.training.migrate.steps import Keys, Steps, adding, apply

OLD_KEYS = ("legacy", "data_version", "chat_version")
ALWAYS_STORED = {"jitter", "stall_timeout", "diagnostics_hessian"}  # a run stores all keys, even these rare ones
FORMAT_BY_NEW_KEY = {"data_version": 9, "init_from": 11}

# The values of `legacy`
OPTIONS_NOW = ("stripped_lines", "full_decoding", "mirrored_images", "frozen_embeddings", "unseeded_task")
DATA_RULES = ("class_folders_only", "unrecorded_splits", "format_13_layouts", "leaky_splits")  # see `data`
WITHOUT_EFFECT = (
    "set_wins", "unbounded_evaluations", "ungrouped_batches", "unbalanced_experts", "untrained_language_token",
    "float32_gathers",
)  # fmt: skip

# An old run has other values for these than its command line gives today, so a resume takes them from the run
KEPT_KEYS = ("rescale_updates", "scale_clipping", "seed_task")
KEPT_OPTIONS = {
    "data_options": ("tokenize", "whole_answers", "full_decoding", "flips"),
    "model_options": ("trained_tokens",),
}
# Built-in recipes have gained these keys. A run that began without them also resumes without
GAINED_KEYS = {"rescale_updates", "freeze_batch_norm"}
# Overrides for a new run that takes the recipe of its `init_from`. Its weights need the same tokens, but not the rest
NOT_INHERITED = {"legacy": [], "chat_version": 3}

LANGUAGE_TASKS = ("text", "novels", "wikitext103", "chat")


def from_file(keys: Keys, path: Path, is_stored: bool = False) -> Keys:
    """Take the first stage. A recipe that a user has written needs none, unless it names a format.

    Args:
        is_stored: Whether it is known that a run has written it.

    Raises:
        DataError: If its format is newer than today's.
    """
    if "format" not in keys and not (is_stored or (path.name == "config.yaml" and keys.keys() >= ALWAYS_STORED)):
        return keys if "auto_choice" in keys else _to_19(keys)  # it may be copied from a run's
    unnumbered = max((number for key, number in FORMAT_BY_NEW_KEY.items() if key in keys), default=1)
    if (path.parent / "export/class-checksums.json").exists() and not any(path.parent.glob("export/preprocessing.*")):
        unnumbered = min(unnumbered, 10)  # a resume in format 12 has rewritten the recipe, but not these files
    return apply(STEPS, {"format": unnumbered} | keys, path)


def from_script(keys: Keys) -> Keys:
    """Take both stages, for the arguments of `Recipe`. A script may have read them from a run's `config.yaml`."""
    if type(keys.get("format")) is int and 1 <= keys["format"] < FORMAT:
        keys = apply(STEPS, keys, "the recipe")
    return without_old_keys(keys)


def without_old_keys(keys: Keys) -> Keys:
    """Take the second stage. An old key with a value that it never had stays, so that `Recipe` refuses it."""
    old = {key: keys[key] for key in OLD_KEYS if key in keys and _was_valid(key, keys[key])}
    keys = {key: value for key, value in keys.items() if key not in old}
    if "unseeded_task" in old.get("legacy", []):
        keys.setdefault("seed_task", False)
    for group, option, value in list(_options(old, keys)):
        keys = _with_option(keys, group, option, value)
    return keys


def with_kept_options(keys: Keys, run: Mapping[str, Any]) -> Keys:
    """Return a recipe with those `KEPT_OPTIONS` of a run's recipe that it does not set itself."""
    for group, names in KEPT_OPTIONS.items():
        options = run.get(group, {})
        for name in names:
            if name in options:
                keys = _with_option(keys, group, name, options[name])
    return keys


def without_kept_options(keys: Keys) -> Keys:
    """Return a whole recipe without the `KEPT_OPTIONS`, to compare it with one that may still get them."""
    for group, names in KEPT_OPTIONS.items():
        keys = keys | {group: {name: value for name, value in keys[group].items() if name not in names}}
    return keys


def old_length(min_steps: int, run: Mapping[str, Any]) -> Keys:
    """Return the length of a resumed run whose built-in recipe now counts epochs. It is empty for a new run.

    Up to format 25, such a recipe trained for as many steps as its `min_steps` are today. A run of that time lacks
    this key. After its first resume, it has that number as `max_steps`.
    """
    if "min_steps" in run and run.get("max_steps") != min_steps:
        return {}
    return {"epochs": None, "min_steps": None, "max_steps": min_steps}


def _with_option(keys: Keys, group: str, name: str, value: object) -> Keys:
    options = keys.get(group, {})
    if not isinstance(options, dict) or options.get(name) is not None:
        return keys
    return keys | {group: options | {name: value}}


def _was_valid(key: str, value: object) -> bool:
    if key == "legacy":
        return isinstance(value, list) and all(name in OPTIONS_NOW + DATA_RULES + WITHOUT_EFFECT for name in value)
    return value in ((1, 2) if key == "data_version" else (1, 2, 3))


def _options(old: Keys, keys: Keys) -> Iterator[tuple[str, str, object]]:
    """Yield the group, name and value of each option that stands for an old key. A user's own task gets none."""
    legacy = old.get("legacy", [])
    task = keys.get("task")
    if old.get("data_version") == 1 and task in LANGUAGE_TASKS:
        yield "data_options", "tokenize", "stripped_lines" if "stripped_lines" in legacy else "lines"
    if old.get("data_version") == 1 and task == "passages":
        yield "data_options", "tokenize", "lines"
    if old.get("chat_version") == 1 and task == "chat":
        yield "data_options", "whole_answers", False
    if "full_decoding" in legacy and (task == "imagenet" or _has_own_images(keys)):
        yield "data_options", "full_decoding", True
    if "mirrored_images" in legacy and _has_own_images(keys):
        yield "data_options", "flips", True
    has_lora = str(keys.get("model")).startswith("hf:") and _model_option(keys, "lora_rank")
    if "frozen_embeddings" in legacy and task in LANGUAGE_TASKS and has_lora:
        yield "model_options", "trained_tokens", []


def _has_own_images(keys: Keys) -> bool:
    """A pretrained model for CIFAR-10 also takes other images."""
    return keys.get("task") == "folder" or (keys.get("task") == "cifar10" and bool(_model_option(keys, "pretrained")))


def _model_option(keys: Keys, name: str) -> object:
    options = keys.get("model_options")
    return options.get(name) if isinstance(options, dict) else None


# The steps of the first stage


def _to_2(keys: Keys) -> Keys:
    if "local_steps" in keys:  # all but the earliest runs of format 1 have it
        return keys
    return _with_legacy(keys, "stripped_lines")


def _to_11(keys: Keys) -> Keys:
    return _with_legacy(keys, "class_folders_only")


def _to_13(keys: Keys) -> Keys:
    return {"fast_kernels": None} | _with_legacy(keys, "unrecorded_splits", "full_decoding")


def _to_14(keys: Keys) -> Keys:
    return _with_legacy(keys, "format_13_layouts")


def _to_15(keys: Keys) -> Keys:
    return _with_legacy(keys, "frozen_embeddings", "unseeded_task")


def _to_16(keys: Keys) -> Keys:
    if keys.get("auto_topology") and keys.get("topology") == "hierarchical":
        return {"auto_keys": ["compression"]} | keys
    return keys


def _to_19(keys: Keys) -> Keys:
    """Until then a run recorded neither what "auto" had chosen, nor for which hosts."""
    chosen = keys.get("auto_keys", [])
    if not keys.get("auto_topology") or not isinstance(chosen, list):
        return keys
    original = _choice_of_format_18(keys, chosen)
    choice = {key: original.get(key) for key in ("topology", *chosen)}
    return keys | {"auto_choice": choice, "auto_hosts": None}


def _choice_of_format_18(keys: Keys, chosen: list[str]) -> Keys:
    """Return the closest of that format's three choices. What differs from it is the user's edit, and must stay."""
    if "ranks_per_learner" in chosen:
        ranks = keys.get("ranks_per_learner")
        return {"topology": "matching", "compression": 16, "ranks_per_learner": None if ranks in (1, "host") else ranks}
    if keys.get("compression", "none") != "none" and (chosen or keys.get("topology") == "hierarchical"):
        return {"topology": "hierarchical", "compression": 4}
    return {} if chosen else {"topology": "matching"}


def _to_22(keys: Keys) -> Keys:
    if keys.get("data_version") == 3:  # format 21's name for these two values
        return keys | {"data_version": 2, "chat_version": 2}
    return {"chat_version": 1} | keys


def _to_26(keys: Keys) -> Keys:
    keys = _with_legacy(keys, "leaky_splits", "mirrored_images")
    return {"rescale_updates": False, "scale_clipping": False} | keys


def _to_27(keys: Keys) -> Keys:
    choice = keys.get("auto_choice")
    if not isinstance(choice, dict):
        return keys
    return keys | {"auto_choice": {key: value for key, value in choice.items() if key != "unmeasured"}}


def _with_legacy(keys: Keys, *names: str) -> Keys:
    legacy = keys.get("legacy", [])
    return keys | {"legacy": [*legacy, *names]} if isinstance(legacy, list) else keys  # else `Recipe` refuses it


STEPS: Steps = {
    2: _to_2,
    9: adding(data_version=1),
    11: _to_11,
    13: _to_13,
    14: _to_14,
    15: _to_15,
    16: _to_16,
    19: _to_19,
    22: _to_22,
    26: _to_26,
    27: _to_27,
}
