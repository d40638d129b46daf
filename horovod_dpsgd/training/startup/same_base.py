"""Make sure that all ranks of a job have read the same tokenizer, and the same configuration of their base model.

Only files that decide on a model's inputs or its structure count. The weights are rank 0's, or have fingerprints.
"""

import hashlib
import json
import os
from collections.abc import Iterable
from pathlib import Path

from horovod_dpsgd.errors import DataError
from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.training.config.recipe import Recipe
from horovod_dpsgd.training.recorded_task import TokenizingTask
from horovod_dpsgd.training.storage.export import base_files
from horovod_dpsgd.training.task import Task

MODEL_PREFIXES = (base_files.PREFIX, "timm/local-dir:", "timm/hf-hub:")
MODEL_FILES = ("config.json", "generation_config.json", "preprocessor_config.json", "processor_config.json")
TOKENIZER = "tokenizer.json"
TOKENIZER_SETTINGS = (
    "tokenizer_config.json", "special_tokens_map.json", "added_tokens.json", "normalizer.json", "chat_template.jinja",
    "chat_template.json",
)  # fmt: skip
# These keys say where and by what a file was saved, or how its tokenizer was last called
INCIDENTAL_KEYS = {
    "transformers_version", "_name_or_path", "name_or_path", "_commit_hash", "_from_model_config", "is_local",
    "local_files_only", "tokenizer_file", "special_tokens_map_file", "vocab_file", "merges_file", "truncation",
    "padding",
}  # fmt: skip
MISSING = "missing"


def check_ranks(recipe: Recipe, task: Task, ranks: Learners) -> None:
    """Raise DataError, on all ranks of a fixed group, if two have read different files. Collective."""
    if ranks.size == 1:
        return
    everyone = ranks.gather(ranks.all_or_none(lambda: digests(recipe, task), "reading the base model's files"))
    first = everyone[0]
    files: dict[str, None] = {}
    ranks_by_host: dict[str, int] = {}
    for rank, its in enumerate(everyone):
        differing = [name for name in first if its.get(name, first[name]) != first[name]]
        if differing:
            files |= dict.fromkeys(differing)
            ranks_by_host.setdefault(ranks.hosts[rank], rank)
    if files:
        others = ", ".join(f"rank {rank} on {host}" for host, rank in ranks_by_host.items())
        raise DataError(
            f"the tokenizer or base model of {others} is not that of rank 0 on {ranks.hosts[0]}. They differ in the "
            f"{', the '.join(files)}: give all hosts the same copy"
        )


def digests(recipe: Recipe, task: Task) -> dict[str, str]:
    """Return a digest of each file that counts, under a name for messages.

    A file that is left out on some host is not compared.
    """
    found: dict[str, str] = {}
    model = _model_name(recipe)
    if model:
        found |= _digests_in(model, MODEL_FILES)
    tokenizer = recipe.data_options.get("tokenizer")
    if not tokenizer and recipe.model.startswith(base_files.PREFIX) and not recipe.data_options.get("vocabulary"):
        tokenizer = model
    if tokenizer:
        found |= _digests_of_tokenizer(str(tokenizer))
    trained = task.digest_of_trained_tokenizer() if isinstance(task, TokenizingTask) else None
    if trained:
        found["tokenizer that was trained on the text"] = trained
    return found


def _model_name(recipe: Recipe) -> str | None:
    for prefix in MODEL_PREFIXES:
        if recipe.model.startswith(prefix):
            return recipe.model.removeprefix(prefix)
    return None


def _digests_of_tokenizer(name: str) -> dict[str, str]:
    if os.path.isfile(name):
        return {f"file {name}": _digest(Path(name))}
    files = {TOKENIZER, *TOKENIZER_SETTINGS}
    folder = base_files.local_folder(name)
    if folder and not os.path.exists(folder / TOKENIZER):  # which replaces vocab.txt and the like
        files.update(map(str, base_files.Part("tokenizer", folder, folder).files()))
    return _digests_in(name, sorted(files))


def _digests_in(name: str, files: Iterable[str]) -> dict[str, str]:
    folder = base_files.local_folder(name)
    if folder is None:
        return {}
    found = {f"file {name}/{file}": _digest(folder / file) for file in files}
    if os.path.isdir(name):
        return found
    # The hub's cache has the files that this run needs, and any that other programs have fetched
    return {file: digest for file, digest in found.items() if digest != MISSING}


def _digest(path: Path) -> str:
    if not os.path.isfile(path):
        return MISSING
    try:
        content = path.read_bytes()
    except OSError as error:
        raise DataError(f"cannot read {path}: {error.strerror}") from error
    if path.suffix == ".json":
        content = _canonical(content)
    return hashlib.sha256(content).hexdigest()[:12]


def _canonical(content: bytes) -> bytes:
    """Return JSON without its layout and its incidental keys."""
    try:
        value = json.loads(content)
    except ValueError:  # the task has not needed this file, or it would have failed
        return content
    if isinstance(value, dict):
        value = {key: entry for key, entry in value.items() if key not in INCIDENTAL_KEYS}
    return json.dumps(value, sort_keys=True).encode()
