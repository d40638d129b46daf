"""Small recipe files, and the one line that a wrong one gives."""

from __future__ import annotations

from functools import partial

import conftest
import yaml

from horovod_dpsgd.errors import RecipeError
from horovod_dpsgd.training.config import recipe_file

error_line = partial(conftest.error_line, RecipeError)
BASE = {"task": "mnist", "model": "mlp", "topology": "matching", "lr": 0.5, "batch_size": 100, "max_steps": 50}


def load_text(folder, text, **overrides):
    """Load a recipe from a file that is written to the folder."""
    (folder / "some.yaml").write_text(text)
    return recipe_file.load("some", folder, overrides)


def load(folder, keys, **overrides):
    return load_text(folder, yaml.safe_dump(keys), **overrides)
