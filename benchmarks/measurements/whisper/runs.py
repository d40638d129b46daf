"""The recipe that these measurements share."""

from pathlib import Path
from typing import Any

from benchmarks import asr
from horovod_dpsgd.system import machine
from horovod_dpsgd.terminal import installed
from horovod_dpsgd.training import Recipe
from horovod_dpsgd.training.config import recipe_file
from horovod_dpsgd.training.storage.run_log import git_revision

MODEL = "openai/whisper-tiny"
HELD_OUT = 0.04  # of the speakers. Scoring a recording takes a second


def make_recipe(data: Path, pack: bool = True, **keys: Any) -> Recipe:
    """Return the recipe fine-tune-whisper for the tiny model on a CPU, with these keys changed."""
    options = {"language": "en", "lower_case": True, "pack": pack, "workers": 0, "heldout_fraction": HELD_OUT}
    usual = {"model": f"hf:{MODEL}", "data_dir": data, "data_options": options, "device": "cpu"}
    return recipe_file.load("fine-tune-whisper", Path(asr.__file__).parent / "recipes", usual | keys)


def describe_machine() -> str:
    versions = ", ".join(f"{name} {installed.version(name)}" for name in ("torch", "transformers", "peft"))
    return f"{machine.in_words()}; {versions}; commit {git_revision()}"
