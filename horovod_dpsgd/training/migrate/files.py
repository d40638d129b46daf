"""Migrate a run's checkpoints, its result and the files of its export."""

import re
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import numpy as np
import torch

from horovod_dpsgd.script.state.registered import pack_json
from horovod_dpsgd.training.migrate import recipes
from horovod_dpsgd.training.migrate.steps import Keys, adding, apply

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


def manifest(keys: Keys, path: Path) -> Keys:
    """Migrate the manifest of a fixed group's checkpoint."""
    steps = {
        2: adding(data={}),
        13: adding(temporary=False),
        17: adding(sharded_over=None),
        18: _manifest_to_18,
        21: adding(disks=None),
        25: _manifest_to_25,
    }
    return apply(steps, keys, path)


def _manifest_to_18(keys: Keys) -> Keys:
    """Until then, only a sharded run recorded the ranks of its learners."""
    members = keys["sharded_over"]
    return keys | {"members": members, "sharded": members is not None}


def _manifest_to_25(keys: Keys) -> Keys:
    """Until then, the parts of a checkpoint were known only by their checksums. A resume passes this one on."""
    _, checksum = keys["files"]["learner-000.pt"]
    return keys | {"lineage": {"run": checksum, "branch": ""}, "unsaved": []}


def run_state(state: Keys) -> Keys:
    """Migrate a `RunState.state_dict`."""
    return apply({11: adding(best=None)}, state, "the checkpoint")


def elastic_state(state: Keys, left_out: Mapping[str, int], own_recipe: Keys) -> Keys:
    """Migrate an `ElasticCoordinator.state_dict`.

    Args:
        left_out: The optimizer's fingerprints of LoRA's base.
        own_recipe: That of the learner, which is going to compare it with the one in the state.
    """

    def to_27(keys: Keys) -> Keys:
        stored = keys["recipe"]
        if "legacy" not in stored:  # up to format 12, only the run's config.yaml tells which release has begun it
            return keys | {"recipe": recipes.with_kept_options(stored, own_recipe)}
        migrated = recipes.from_script(stored | {"format": state["format"]})
        return keys | {"recipe": stored | {group: migrated[group] for group in recipes.KEPT_OPTIONS}}

    attendance = {"step": 0, "samples": 0, "hosts": {}, "missed": {}}
    steps = {
        10: adding(classes=pack_json([]), base=pack_json(left_out), attendance=attendance),
        11: adding(step=0, best=None),
        27: to_27,
    }
    return apply(steps, state, "the job's state")


def result(keys: Keys, path: Path) -> Keys:
    """Migrate a `result.json` or `interrupted.json`."""
    steps = {
        10: adding(ranks_per_learner=1, missing=[]),
        13: adding(time_split=None, peak_gpu_memory_bytes=None),
        16: adding(bytes_sent_method=None),
    }
    config = recipes.from_file(keys["config"], path, is_stored=True)
    # They get no options in their place, which would set apart runs that a report shows as repetitions
    config = {key: value for key, value in config.items() if key not in recipes.OLD_KEYS}
    return apply(steps, keys, path) | {"config": config}


def loading_code(keys: Keys, path: Path) -> Keys:
    """Migrate the code that loads an exported "folder" and "file"."""
    return apply({11: _correct_code}, keys, path)


def _correct_code(keys: Keys) -> Keys:
    for pattern, replacement in CORRECTIONS.items():
        keys = {kind: re.sub(pattern, replacement, keys[kind] or "") for kind in ("folder", "file")}
    return keys


def network_choices(stored: Keys, code: str) -> Keys:
    """Complete how a run has built the user's network from its loading code. It is empty if there is no such network.

    Runs up to format 19 stored no choices. Those up to format 14 left `num_classes` at its default.
    """
    if "make_network" not in code:
        return stored
    has_copies = "make_network = copies." in code  # 0.8.0 had none, and imported only plain scripts
    is_plain = "# as a plain script" in code or not has_copies
    shown = {
        "import": "plain script" if is_plain else "package",
        "is_padded": "drop_spare_logits" in code,
        "gets_num_classes": "num_classes=" in code,
    }
    return shown | stored


def heldout_sketch(keys: Keys, path: Path) -> Keys:
    """Migrate the sketch of a task's held-out data."""
    return apply({20: _heldout_sketch_to_20}, keys, path)


def _heldout_sketch_to_20(keys: Keys) -> Keys:
    """Until then it had the first samples of one shard, under keys such as "shard 0 of 4: FIELD".

    Up to format 18, each number of an inner list was a sample. Such a field now has another name, and is not compared.
    """
    shards = 1
    fields: Keys = {}
    for key, projections in keys.items():
        shard, _, name = key.partition(": ")
        shards = int(shard.removeprefix("shard 0 of "))
        fields[name] = [list(Counter(projections).items()), []]
    return {"is_whole": False, "shards": shards, "fields": fields}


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
