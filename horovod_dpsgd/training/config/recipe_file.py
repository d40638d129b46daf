"""Read a recipe from its YAML file, overridden by the command line."""

import filecmp
from collections.abc import Mapping
from difflib import get_close_matches
from pathlib import Path
from typing import Any

from pydantic import ValidationError

from horovod_dpsgd.errors import DataError, RecipeError
from horovod_dpsgd.topology import AUTO
from horovod_dpsgd.training.config import recipe_yaml, topology_choice
from horovod_dpsgd.training.config.recipe import ELSEWHERE, LENGTHS, TEXT_KEYS, Recipe, is_model_file, model_identity
from horovod_dpsgd.training.migrate import recipes as migrate

RATES = {"lr", "lr_scale"}
WARMUPS = {"warmup", "warmup_epochs"}
LORA = ("lora_alpha", "lora_dropout", "use_rslora", "use_dora", "init_lora_weights")  # these name no layers
# The model_options that apply to any model of a task
TUNING = ("pretrained", "lora_rank", "activation_checkpointing", "base_dtype")
# A run settles these when it starts. A resume keeps them, unless its recipe or command line names them
SETTLED = ("device", "fast_kernels", "compression", *migrate.KEPT_KEYS)


def load(
    name_or_file: str,
    folder: Path,
    overrides: dict[str, Any],
    elsewhere: bool = False,
    resumed: Recipe | None = None,
    text: str = "",
    is_new_run: bool = False,
) -> Recipe:
    """Read the recipe `folder`/NAME.yaml, or a file, and apply `overrides` (mappings key by key).

    * If epochs or max_steps is overridden, the file's other one and its min_steps are dropped. The same holds for
      warmup and warmup_epochs, and for lr and lr_scale. A decay without milestones drops the file's decay_epochs.
    * lr_scale and synthetic_lr are not Recipe fields: one multiplies base_lr, the other is lr for synthetic data.
    * Nor is default_decay_gamma. It is decay_gamma for the file's own decay, and not for one that overrides it.
    * The default topology is "auto".
    * The device "auto" leaves that key unset. A resumed run then keeps its device.
    * If the file's lr is base_lr by linear scaling, another batch size changes it.
    * An overridden batch_size or accumulate is final: it drops min_rank_batch or auto_accumulate.
      Likewise, an overridden min_rank_batch drops enough_steps.
    * Another model drops the file's model_options, except for `TUNING` and, with built-in adapters, `LORA`.
      A pretrained one drops its tokenizer too. A model FILE.py:NAME drops them all.

    Raises RecipeError, in one line, for a file that is missing or not YAML, an unknown key, or an impossible value.

    Args:
        elsewhere: The recipe is for another machine, so what this one lacks does not matter.
        resumed: The recipe stored by the run to resume. Keys that a recipe in `folder` has gained since that run began
            are ignored.
        text: The content of a file that only another host has.
        is_new_run: If the file is an earlier run's, a topology that this run has chosen is "auto" again.
    """
    path = folder / f"{name_or_file}.yaml"
    if name_or_file.lower().endswith((".yaml", ".yml")) or (Path(name_or_file).is_file() and not path.exists()):
        path = Path(name_or_file)
    if not text and not path.exists():
        known = ", ".join(sorted(p.stem for p in folder.glob("*.yaml")))
        raise RecipeError(f"recipe {name_or_file!r} cannot be read (No such file or directory); known here: {known}")
    keys, lines = _parse(path, text)
    is_of_a_run = path.name == "config.yaml" or "format" in keys  # a copy under another name has that key too
    names_compression = "compression" in overrides or topology_choice.names_compression(keys)
    is_none_in_file = not is_of_a_run and keys.get("compression") == "none"
    if is_new_run or (resumed and topology_choice.has_other_choice(keys, resumed)):
        keys.update(topology_choice.undone(keys))
    synthetic_lr = keys.pop("synthetic_lr", None)
    if synthetic_lr is not None and overrides.get("synthetic") and not RATES & overrides.keys():
        keys["lr"] = synthetic_lr
    if "default_decay_gamma" in keys:
        _derive_decay_gamma(keys, overrides, resumed)
    if "batch_size" in overrides and "lr" in keys and keys["lr"] == _scaled_lr(keys):
        del keys["lr"]
    if resumed and _is_built_in(path, folder):
        _drop_new_keys(keys, resumed)
    if "model" in overrides and model_identity(overrides["model"]) != model_identity(keys.get("model")):
        _drop_own_model(keys, overrides)
    for alternatives in (LENGTHS, WARMUPS, RATES):
        if (alternatives - {"min_steps"}) & overrides.keys():
            keys = {key: value for key, value in keys.items() if key not in alternatives}
    if overrides.get("decay") in ("constant", "cosine"):
        keys.pop("decay_epochs", None)
    if overrides.get("epochs") and keys.get("min_rank_batch"):
        keys["min_rank_batch"] = 1  # a larger batch would leave fewer steps
    if "min_rank_batch" in overrides:
        keys.pop("enough_steps", None)
    for key, value in overrides.items():
        keys[key] = _merged(keys.get(key), value)
    keys = migrate.without_old_keys(keys)
    has_default_topology = "topology" not in keys
    keys.setdefault("topology", AUTO)
    if keys.get("device") == "auto":
        del keys["device"]
    if "batch_size" in overrides:
        keys.pop("min_rank_batch", None)
    if "accumulate" in overrides and "auto_accumulate" not in overrides:
        keys.pop("auto_accumulate", None)
    places = {key: f"{path}, line {line}: " for key, line in lines.items() if key not in overrides}
    places |= {key: f"{path}: " for key in Recipe.model_fields if key not in keys}
    _derive_lr(keys)
    if overrides.keys() & {*RATES, "batch_size"} and "warmup_from" not in overrides:
        _lower_warmup(keys)
    if resumed:
        _keep_settled(keys, resumed)
    recipe = _validated(keys, places, elsewhere)
    recipe.has_default_topology = has_default_topology
    recipe.is_model_inherited = recipe.has_model_file and is_of_a_run and "model" not in overrides
    if is_new_run and recipe.auto_topology and not names_compression:
        topology_choice.unpin_compression(recipe)
    if resumed and is_none_in_file and recipe.compression == "none":
        topology_choice.pin_compression(recipe)
    return recipe


def read(path: Path) -> tuple[dict[str, Any], dict[str, int]]:
    """Return the keys of a recipe file in today's format, and the line of each. Raises RecipeError."""
    keys, lines = _parse(path, "")
    return migrate.without_old_keys(keys), lines


def _parse(path: Path, text: str) -> tuple[dict[str, Any], dict[str, int]]:
    keys, lines = recipe_yaml.parse(text or recipe_yaml.read(path), str(path), TEXT_KEYS)
    if not isinstance(keys, dict):
        raise RecipeError(f"{path} must hold keys and values")
    try:
        return migrate.from_file(keys, path), lines
    except DataError as error:
        raise RecipeError(str(error)) from error


def _keep_settled(keys: dict[str, Any], stored: Recipe) -> None:
    keys.update(topology_choice.kept(keys, stored))
    if keys.get("min_rank_batch"):
        keys.update(batch_size=stored.batch_size, min_rank_batch=stored.min_rank_batch)
    if keys.get("freeze_batch_norm") == "auto":
        keys["freeze_batch_norm"] = stored.freeze_batch_norm
    was_given = stored.accumulate > 1 and not stored.auto_accumulate  # then it lasts only as long as its option
    if "accumulate" not in keys and not was_given:
        keys["accumulate"] = stored.accumulate
        keys.setdefault("auto_accumulate", stored.auto_accumulate)
    keys.update(migrate.with_kept_options(keys, dict(stored)))
    for key in SETTLED:
        keys.setdefault(key, getattr(stored, key))


def _is_built_in(path: Path, folder: Path) -> bool:
    """Return whether the file is a recipe of `folder`, by any path, or an unchanged copy of one."""
    return path.is_file() and any(filecmp.cmp(path, recipe, shallow=False) for recipe in folder.glob("*.yaml"))


def _drop_new_keys(keys: dict[str, Any], stored: Recipe) -> None:
    """Remove the recipe keys and options that a stored recipe does not have."""
    if "min_steps" in keys and stored.max_steps and stored.has_fixed_length:
        keys.update({key: getattr(stored, key) for key in LENGTHS})
    elif "min_steps" in keys:
        keys.update(migrate.old_length(keys["min_steps"], stored.model_dump(exclude_unset=True)))
    for key in Recipe.model_fields.keys() - stored.model_fields_set:
        keys.pop(key, None)
    keys.update({key: getattr(stored, key) for key in migrate.GAINED_KEYS & keys.keys()})
    for group in keys.keys() & {"model_options", "data_options"}:
        keys[group] = {key: value for key, value in keys[group].items() if key in getattr(stored, group)}


def _drop_own_model(keys: dict[str, Any], overrides: dict[str, Any]) -> None:
    """Remove what belongs to the file's own model."""
    options = keys.get("model_options")
    if not isinstance(options, dict):
        options = {}
    data = keys.get("data_options")
    kept = {key: options[key] for key in TUNING if key in options}
    if kept.get("pretrained") and kept.get("lora_rank") and not is_model_file(keys.get("model")):
        kept |= {key: options[key] for key in LORA if key in options}  # in other recipes, these names are the user's
    if is_model_file(overrides["model"]):
        if kept.get("pretrained"):
            keys.pop("freeze_batch_norm", None)
        if isinstance(data, dict) and not is_model_file(keys.get("model")):
            data.pop("channels_last", None)  # `Tensor.view` fails on this layout
        kept = {}
    final = _merged(kept, overrides.get("model_options", {}))
    if kept.get("pretrained") and isinstance(final, dict) and final["pretrained"] and isinstance(data, dict):
        data.pop("tokenizer", None)
    keys["model_options"] = kept


def _merged(before: Any, value: Any) -> Any:
    """Return `value`, merged into `before` if both are mappings."""
    return before | value if isinstance(before, dict) and isinstance(value, dict) else value


def _lower_warmup(keys: dict[str, Any]) -> None:
    """Make warmup_from no higher than a smaller peak rate that the user asked for."""
    start = keys.get("warmup_from")
    peak = keys.get("lr")
    if isinstance(start, int | float) and isinstance(peak, int | float) and start > peak > 0:
        keys["warmup_from"] = peak


def _derive_decay_gamma(keys: dict[str, Any], overrides: dict[str, Any], resumed: Recipe | None) -> None:
    """Replace default_decay_gamma by decay_gamma, unless the user has chosen a schedule."""
    gamma = keys.pop("default_decay_gamma")
    if resumed:
        keys.setdefault("decay_gamma", resumed.decay_gamma)
    elif "decay" not in overrides:
        keys.setdefault("decay_gamma", gamma)


def _derive_lr(keys: dict[str, Any]) -> None:
    """Remove lr_scale. Where lr is missing, set it to base_lr times lr_scale.

    lr_scale is batch_size / base_batch_size by default (linear scaling: Goyal et al. 2017, Section 2.1). Raises
    RecipeError if neither lr nor these give a rate.
    """
    scale = keys.pop("lr_scale", None)
    if "lr" in keys:
        if scale is not None:
            raise RecipeError("lr and lr_scale exclude each other")
    elif keys.get("base_lr") is None:
        if keys.keys() - Recipe.model_fields.keys():
            return  # lr may be among them, misspelled: the validation names them all
        raise RecipeError("lr must be given, or base_lr" + (", which lr_scale multiplies" if scale is not None else ""))
    elif scale is None:
        keys["lr"] = _scaled_lr(keys)
        if keys["lr"] is None:
            raise RecipeError("lr: base_lr x batch_size / base_batch_size is undefined: all three must be above 0")
    else:
        try:
            keys["lr"] = float(keys["base_lr"]) * float(str(scale).removesuffix("x"))
        except (TypeError, ValueError) as error:
            raise RecipeError(f"lr_scale: {scale!r} is not a factor on base_lr, such as 16x") from error


def _scaled_lr(keys: Mapping[str, Any]) -> float | None:
    """Return the rate by linear scaling, or None if a number for it is missing."""
    numbers: list[Any] = [keys.get(key) for key in ("base_lr", "batch_size", "base_batch_size")]
    if not all(isinstance(number, int | float) and number > 0 for number in numbers):
        return None
    return float(numbers[0] * numbers[1] / numbers[2])


def parse_settings(settings: list[str]) -> dict[str, Any]:
    """Parse KEY=VALUE arguments. Values are YAML, and a dot in a key stands for a nested key.

    Raises RecipeError for one without "=".
    """
    overrides: dict[str, Any] = {}
    for setting in settings:
        key, equals, value = setting.partition("=")
        if not equals:
            raise RecipeError(f"--set {setting}: KEY=VALUE is expected")
        key = key.strip()
        outer, dot, inner = key.partition(".")
        parsed, _ = recipe_yaml.parse(value, f"--set {setting}")
        if key in TEXT_KEYS and isinstance(parsed, int | float):
            parsed = value.strip()
        if not dot:
            overrides[key] = _merged(overrides.get(key), parsed)
        elif isinstance(overrides.setdefault(outer, {}), dict):
            overrides[outer][inner] = parsed
        else:
            raise RecipeError(f"--set {setting}: {outer} is given as a value too")
    return overrides


def _validated(keys: dict[str, Any], places: Mapping[str, str], elsewhere: bool) -> Recipe:
    """Validate a recipe.

    Args:
        places: Where in its file each key is, for messages.
    """
    try:
        return Recipe.model_validate(keys, context=ELSEWHERE if elsewhere else None)
    except ValidationError as error:
        problems = "; ".join(_one_line(problem, places) for problem in error.errors())
        raise RecipeError(problems) from error


def _one_line(problem: Any, places: Mapping[str, str]) -> str:
    # For a union, pydantic adds the name of each type that it has tried
    key = ".".join(str(part) for at, part in enumerate(problem["loc"]) if at == 0 or isinstance(part, int))
    place = places.get(str(problem["loc"][0]), "") if key else ""
    message = problem["msg"].removeprefix("Value error, ")
    entry = problem["input"]
    if problem["type"] == "extra_forbidden":
        near = get_close_matches(key.lower().replace("-", "_"), Recipe.model_fields, 1)
        return f"{place}unknown key {key!r}" + (f" ({near[0]}?)" if near else "")
    if problem["type"] == "string_pattern_mismatch":  # only slow_learner has a pattern
        message = "RANK:FACTOR is expected, with a factor of at least 1, such as 1:4"
    if key and isinstance(entry, str | int | float):
        message = f"{message} (given: {entry!r})"
    return f"{place}{key}: {message}" if key else message
