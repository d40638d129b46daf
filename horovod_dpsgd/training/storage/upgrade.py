"""Upgrade what a run has stored to today's format, in memory. No other module of `training` knows older formats.

Each step is listed under the format that it leads to, and docs/formats.md describes these. Where an old run must behave
differently from a new one, a step sets an option of its recipe. `horovod_dpsgd.upgrade` does the same for optimizers.

Formats up to 12 stored no number. That of a recipe follows from its keys. Other files take all steps, which therefore
leave alone what is there already.
"""

import json
import re
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import torch

from horovod_dpsgd.formats import FORMAT, check_known
from horovod_dpsgd.script.state.registered import pack_json

Keys = dict[str, Any]

ALWAYS_STORED = {"jitter", "stall_timeout", "diagnostics_hessian"}  # a run stores all keys, even these rare ones
FORMAT_BY_NEW_KEY = {"data_version": 9, "init_from": 11}
# Built-in recipes have gained these keys. A run that began without them also resumes without
GAINED_KEYS = {"rescale_updates", "freeze_batch_norm"}
# In an old run's `auto_choice`: its compression does not count as measured. Unlike `legacy`, it ends with that choice
UNMEASURED = "unmeasured"

# Patterns in the loading code of format 10, and their replacements
CORRECTIONS = {
    # Images were not resized if the data set has one size
    r"(?s)(v2\.Compose\(\[\n)(    v2\.ToImage.*for an image of )(\d+) x \3 pixels": (
        r"\1    v2.Resize(\3),\n    v2.CenterCrop(\3),\n\2any size"
    ),
    # A single file was loaded without the end tokens
    r"(import AutoConfig, AutoModelForCausalLM)(\n.*from_config\(AutoConfig.from_pretrained\(folder\)\).eval\(\)\n)": (
        r"\1, GenerationConfig\2model.generation_config = GenerationConfig.from_pretrained(folder)\n"
    ),
}


def recipe(keys: Keys, path: Path, is_stored: bool = False) -> Keys:
    """Upgrade a recipe that was read from `path`. One that a user has written has today's format, unless it names one.

    Args:
        is_stored: Whether it is known that a run has written it.
    """
    if "format" not in keys and not (is_stored or (path.name == "config.yaml" and keys.keys() >= ALWAYS_STORED)):
        return keys if "auto_choice" in keys else _recipe_to_19(path, keys)  # it may be copied from a run's
    unnumbered = max((number for key, number in FORMAT_BY_NEW_KEY.items() if key in keys), default=1)
    if (path.parent / "export/class-checksums.json").exists() and not any(path.parent.glob("export/preprocessing.*")):
        unnumbered = min(unnumbered, 10)  # a resume in format 12 has rewritten the recipe, but not these files
    return numbered_recipe({"format": unnumbered} | keys, path)


def numbered_recipe(keys: Keys, origin: Path | str) -> Keys:
    """Upgrade a recipe that has the key `format`."""
    steps: dict[int, Callable[[Keys], Keys]] = {
        2: _recipe_to_2,
        9: _recipe_to_9,
        11: _recipe_to_11,
        13: _recipe_to_13,
        14: _recipe_to_14,
        15: _recipe_to_15,
        16: _recipe_to_16,
        17: _recipe_to_17,
        19: partial(_recipe_to_19, origin),
        20: _recipe_to_20,
        22: _recipe_to_22,
        25: _recipe_to_25,
        26: _recipe_to_26,
    }
    return _apply(steps, keys, origin)


def _recipe_to_2(keys: Keys) -> Keys:
    if "local_steps" in keys:  # all but the earliest runs of format 1 have it
        return keys
    return _with_legacy(keys, "stripped_lines")


def _recipe_to_9(keys: Keys) -> Keys:
    return {"data_version": 1} | keys


def _recipe_to_11(keys: Keys) -> Keys:
    return _with_legacy(keys, "class_folders_only")


def _recipe_to_13(keys: Keys) -> Keys:
    if keys.get("data_version") == 1:  # also if a later format has resumed the run
        keys = _with_legacy(keys, "set_wins")
    return {"fast_kernels": None} | _with_legacy(keys, "unrecorded_splits", "full_decoding", "unbounded_evaluations")


def _recipe_to_14(keys: Keys) -> Keys:
    return _with_legacy(keys, "format_13_layouts")


def _recipe_to_15(keys: Keys) -> Keys:
    return _with_legacy(keys, "ungrouped_batches", "frozen_embeddings", "unbalanced_experts", "unseeded_task")


def _recipe_to_16(keys: Keys) -> Keys:
    if keys.get("auto_topology") and keys.get("topology") == "hierarchical":
        return {"auto_keys": ["compression"]} | keys
    return keys


def _recipe_to_17(keys: Keys) -> Keys:
    if keys.get("task") == "whisper":
        keys = _with_legacy(keys, "untrained_language_token")
    return keys


def _recipe_to_19(origin: Path | str, keys: Keys) -> Keys:
    """Until then a run kept no copy of what "auto" had chosen, except in the result that it wrote when it ended."""
    chosen = keys.get("auto_keys", [])
    if not keys.get("auto_topology") or not isinstance(chosen, list):
        return keys
    original = _recipe_in_result(origin.parent) if isinstance(origin, Path) else {}
    if not (original.get("auto_topology") and original.get("auto_keys") == chosen):
        original = _choice_of_format_18(keys, chosen)
    choice = {key: original.get(key) for key in ("topology", *chosen)}
    return keys | {"auto_choice": choice, "auto_hosts": None}


def _recipe_to_20(keys: Keys) -> Keys:
    if keys.get("shard_model") and keys.get("amp"):
        return _with_legacy(keys, "float32_gathers")
    return keys


def _recipe_to_22(keys: Keys) -> Keys:
    if keys.get("data_version") == 3:  # format 21's name for these two values
        return keys | {"data_version": 2, "chat_version": 2}
    return {"chat_version": 1} | keys


def _recipe_to_25(keys: Keys) -> Keys:
    """Up to format 20, "auto" took quarters without measuring. Later ones took all quarters for those of such runs."""
    choice = keys.get("auto_choice")
    if isinstance(choice, dict) and "compression" in choice and keys.get("compression") == 4:
        return keys | {"auto_choice": choice | {UNMEASURED: True}}
    return keys


def _recipe_to_26(keys: Keys) -> Keys:
    return {"rescale_updates": False, "scale_clipping": False} | _with_legacy_of_25(keys)


def _with_legacy_of_25(keys: Keys) -> Keys:
    task = keys.get("task")
    options = keys.get("model_options")
    is_pretrained = isinstance(options, dict) and options.get("pretrained")
    if task == "folder" or (task == "cifar10" and is_pretrained):  # the latter also takes other images
        return _with_legacy(keys, "leaky_splits", "mirrored_images")
    if task in ("imagenet", "passages", "chat", "whisper"):
        return _with_legacy(keys, "leaky_splits")
    return keys


def _recipe_in_result(run: Path) -> Keys:
    try:
        return dict(json.loads((run / "result.json").read_text())["config"])
    except OSError, ValueError, LookupError, TypeError:  # the recipe may be a copy in any folder
        return {}


def _choice_of_format_18(keys: Keys, chosen: list[str]) -> Keys:
    """Return the one of that format's three choices that sets the keys `chosen`, and is closest to a stored recipe."""
    if "ranks_per_learner" in chosen:
        ranks = keys.get("ranks_per_learner")
        return {"topology": "matching", "compression": 16, "ranks_per_learner": None if ranks in (1, "host") else ranks}
    if keys.get("compression", "none") != "none" and (chosen or keys.get("topology") == "hierarchical"):
        return {"topology": "hierarchical", "compression": 4}
    return {} if chosen else {"topology": "matching"}


def _with_legacy(keys: Keys, *names: str) -> Keys:
    legacy = keys.get("legacy", [])
    return keys | {"legacy": [*legacy, *names]} if isinstance(legacy, list) else keys  # else `Recipe` refuses it


def manifest(keys: Keys, path: Path) -> Keys:
    """Upgrade the manifest of a fixed group's checkpoint."""
    steps = {
        2: _adding(data={}),
        13: _adding(temporary=False),
        17: _adding(sharded_over=None),
        18: _manifest_to_18,
        21: _adding(disks=None),
        25: _manifest_to_25,
    }
    return _apply(steps, keys, path)


def _manifest_to_18(keys: Keys) -> Keys:
    """Until then, only a sharded run recorded the ranks of its learners."""
    members = keys["sharded_over"]
    return keys | {"members": members, "sharded": members is not None}


def _manifest_to_25(keys: Keys) -> Keys:
    """Until then, the parts of a checkpoint were known only by their checksums. A resume passes this one on."""
    _, checksum = keys["files"]["learner-000.pt"]
    return keys | {"lineage": {"run": checksum, "branch": ""}, "unsaved": []}


def run_state(state: Keys) -> Keys:
    """Upgrade a `RunState.state_dict`."""
    return _apply({11: _adding(best=None)}, state, "the checkpoint")


def elastic_state(state: Keys, left_out: Mapping[str, int]) -> Keys:
    """Upgrade an `ElasticCoordinator.state_dict`.

    Args:
        left_out: The optimizer's fingerprints of LoRA's base.
    """
    attendance = {"step": 0, "samples": 0, "hosts": {}, "missed": {}}
    to_10 = _adding(classes=pack_json([]), base=pack_json(left_out), attendance=attendance)
    steps: dict[int, Callable[[Keys], Keys]] = {
        10: to_10,
        11: _adding(step=0, best=None),
        14: partial(_with_upgraded_recipe, _recipe_to_14),
        15: partial(_with_upgraded_recipe, _recipe_to_15),
        17: partial(_with_upgraded_recipe, _recipe_to_17),
        22: partial(_with_upgraded_recipe, _recipe_to_22),
        26: partial(_with_upgraded_recipe, _with_legacy_of_25),
    }
    return _apply(steps, state, "the job's state")


def _with_upgraded_recipe(step: Callable[[Keys], Keys], state: Keys) -> Keys:
    """A joining learner compares its recipe with the one in the state, so both must gain the same `legacy`."""
    if "legacy" not in state["recipe"]:
        return state
    return state | {"recipe": step(state["recipe"])}


def result(keys: Keys, path: Path) -> Keys:
    """Upgrade a `result.json` or `interrupted.json`."""
    steps = {
        10: _adding(ranks_per_learner=1, missing=[]),
        13: _adding(time_split=None, peak_gpu_memory_bytes=None),
        16: _adding(bytes_sent_method=None),
    }
    return _apply(steps, keys, path) | {"config": recipe(keys["config"], path, is_stored=True)}


def loading_code(keys: Keys, path: Path) -> Keys:
    """Upgrade the code that loads an exported "folder" and "file"."""
    return _apply({11: _correct_code}, keys, path)


def _correct_code(keys: Keys) -> Keys:
    for pattern, replacement in CORRECTIONS.items():
        keys = {kind: re.sub(pattern, replacement, keys[kind] or "") for kind in ("folder", "file")}
    return keys


def network_choices(code: str) -> Keys:
    """Return how a run up to format 19 has built the user's network, which only its loading code shows."""
    if "make_network" not in code:
        return {}
    has_copies = "make_network = copies." in code  # 0.8.0 had none, and imported only plain scripts
    is_plain = "# as a plain script" in code or not has_copies
    return {"import": "plain script" if is_plain else "package", "is_padded": "drop_spare_logits" in code}


def heldout_sketch(keys: Keys, path: Path) -> Keys:
    """Upgrade the sketch of a task's held-out data."""
    return _apply({20: _heldout_sketch_to_20}, keys, path)


def _heldout_sketch_to_20(keys: Keys) -> Keys:
    """Until then it had the first samples of one shard, under keys such as "shard 0 of 4: FIELD"."""
    shards = 1
    fields: Keys = {}
    for key, projections in keys.items():
        shard, _, name = key.partition(": ")
        shards = int(shard.removeprefix("shard 0 of "))
        fields[name] = [list(Counter(projections).items()), []]
    return {"is_whole": False, "shards": shards, "fields": fields}


def _apply(steps: Mapping[int, Callable[[Keys], Keys]], keys: Keys, origin: Path | str) -> Keys:
    """Return the keys after all steps beyond their format. Raises DataError if that is newer than today's."""
    found = check_known(keys.get("format", 1), str(origin))
    for number, step in steps.items():
        if found < number:
            keys = step(keys)
    return keys | {"format": FORMAT}


def _adding(**defaults: Any) -> Callable[[Keys], Keys]:
    return lambda keys: defaults | keys


@contextmanager
def arrays_allowed() -> Iterator[None]:
    """Let torch.load read NumPy arrays inside the block: older checkpoints hold NumPy's random state as one."""
    before = list(torch.serialization.get_safe_globals())
    torch.serialization.add_safe_globals([np.ndarray, np.dtype, type(np.dtype("uint32")), *_REBUILD_ARRAY])
    try:
        yield
    finally:
        torch.serialization.clear_safe_globals()
        torch.serialization.add_safe_globals(before)


def _rebuild_array(module: str) -> Callable[..., np.ndarray]:
    """Return the function that pickled arrays ask for, under its name in one of NumPy's versions."""

    def rebuild(*arguments: Any) -> np.ndarray:
        array: np.ndarray = np.empty(0).__reduce__()[0](*arguments)  # type: ignore[operator]
        return array

    rebuild.__module__ = module
    rebuild.__name__ = "_reconstruct"
    rebuild.__qualname__ = "_reconstruct"
    return rebuild


_REBUILD_ARRAY = [_rebuild_array(f"numpy.{core}.multiarray") for core in ("core", "_core")]
