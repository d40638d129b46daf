"""Name the default folder of an elastic job as format 20 did. Otherwise a job would begin anew after an upgrade."""

import logging
import os
import zlib
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path

from horovod_dpsgd.errors import RecipeError
from horovod_dpsgd.training.config import recipe_yaml
from horovod_dpsgd.training.migrate.steps import Keys

log = logging.getLogger(__name__)

LATER_KEYS = ("damp_gradients", "scale_clipping", "allow_divergence", "min_steps", "seed_task")  # add each new one
OLD_TOKENIZING = (("tokenize", "lines"), ("tokenize", "stripped_lines"))
FOR_OLD_KEYS = (*OLD_TOKENIZING, ("full_decoding", True), ("whole_answers", False))  # among the data_options


def find(job: str, recipe: Keys, named: Collection[str]) -> Path:
    """Return the folder. If the job has a run under the name that its `legacy` once gave it, this is a link to that.

    A recipe no longer shows its `legacy`, and a resume removes it from the run. The link records the name for good.

    Args:
        recipe: All its keys, in their order.
        named: Those that the command line or its file sets. The others get the defaults of format 20.
    """
    stem = f"{recipe['task']}-{recipe['algo']}-"

    def folder_with(legacy: list[str]) -> Path:
        return Path("runs", f"{stem}{_checksum(job, recipe, named, legacy):x}")

    has_full_decoding = recipe["data_options"].get("full_decoding") is True
    folder = folder_with(["full_decoding"] if has_full_decoding else [])
    if os.path.lexists(folder):
        return folder
    for config in sorted(folder.parent.glob("*/config.yaml")):
        run = config.parent
        if run.name.startswith(stem) and folder_with(_legacy_in(config)) == run:
            with suppress(FileExistsError):  # another rank was sooner
                folder.symlink_to(run.name)
            break
    return folder


def _legacy_in(config: Path) -> list[str]:
    try:
        keys, _ = recipe_yaml.parse(recipe_yaml.read(config), str(config))
    except RecipeError as error:  # most likely another job's, which must not stop this one
        log.warning("%s. If that is a run of this job, pass its folder as --output", error)
        return []
    return list(keys.get("legacy", [])) if isinstance(keys, dict) else []


def _checksum(job: str, recipe: Keys, named: Collection[str], legacy: list[str]) -> int:
    """Return the number in the folder's name: a checksum of the text that format 20 had for the same command line."""
    replaced = [pair for pair in recipe["data_options"].items() if pair in FOR_OLD_KEYS]
    options = {name: value for name, value in recipe["data_options"].items() if (name, value) not in replaced}
    data_version = 1 if any(pair in OLD_TOKENIZING for pair in replaced) else 2

    keys: Keys = {"format": 20, "legacy": legacy}
    for key, value in recipe.items():
        if key == "data_options":
            keys |= {"data_options": options, "data_version": data_version}
        elif key not in ("format", *LATER_KEYS):
            keys[key] = value
    if "frozen_embeddings" in legacy:
        keys["model_options"] = dict(pair for pair in recipe["model_options"].items() if pair != ("trained_tokens", []))
    keys["auto_choice"] = {}
    keys["rescale_updates"] &= "rescale_updates" in named
    keys["auto_topology"] &= "topology" in named
    return zlib.crc32((job + recipe_yaml.dump(keys)).encode())
