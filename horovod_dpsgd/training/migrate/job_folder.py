"""Name the default folder of an elastic job as format 20 did. Otherwise a job would begin anew after an upgrade."""

import zlib
from collections.abc import Collection

from horovod_dpsgd.training.config import recipe_yaml
from horovod_dpsgd.training.migrate.steps import Keys

LATER_KEYS = ("damp_gradients", "scale_clipping", "allow_divergence", "min_steps", "seed_task")  # add each new one
FOR_OLD_KEYS = (("tokenize", "lines"), ("full_decoding", True), ("whole_answers", False))  # among the data_options


def checksum(job: str, recipe: Keys, named: Collection[str]) -> int:
    """Return the number in the folder's name: a checksum of the text that format 20 had for the same command line.

    Args:
        recipe: All its keys, in their order.
        named: Those that the command line or its file sets. The others get the defaults of format 20.
    """
    replaced = [pair for pair in recipe["data_options"].items() if pair in FOR_OLD_KEYS]
    options = {name: value for name, value in recipe["data_options"].items() if (name, value) not in replaced}
    data_version = 1 if ("tokenize", "lines") in replaced else 2
    legacy = ["full_decoding"] if ("full_decoding", True) in replaced else []

    keys: Keys = {"format": 20, "legacy": legacy}
    for key, value in recipe.items():
        if key == "data_options":
            keys |= {"data_options": options, "data_version": data_version}
        elif key not in ("format", *LATER_KEYS):
            keys[key] = value
    keys["auto_choice"] = {}
    keys["rescale_updates"] &= "rescale_updates" in named
    keys["auto_topology"] &= "topology" in named
    return zlib.crc32((job + recipe_yaml.dump(keys)).encode())
