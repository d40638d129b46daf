"""Keep a copy of the files that lie beside a base model's weights, so that an export needs no access to the base.

RUN/.horovod_dpsgd/base/model/, base/tokenizer/, base/sources.json
"""

import json
import os
import shutil
from pathlib import Path
from typing import Any, NamedTuple

from horovod_dpsgd.errors import DataError, UserError
from horovod_dpsgd.system.files import write_json
from horovod_dpsgd.terminal.progress import say
from horovod_dpsgd.training.config import recipe_file
from horovod_dpsgd.training.config.recipe import Recipe
from horovod_dpsgd.training.storage import run_folder
from horovod_dpsgd.training.storage.export import model_folder
from horovod_dpsgd.training.storage.run_log import CONFIG

FOLDER = Path(run_folder.RECORDS, "base")
SOURCES = "sources.json"  # the original folder of each part; written last
PREFIX = "hf:"
# Only these are copied, because a model's folder may also hold data, credentials or an optimizer's state
PATTERNS = {
    "model": (
        "config.json", "*processor_config.json", "configuration_*.py", "modeling_*.py", "*processing_*.py", "LICENSE*",
        "NOTICE*",
    ),
    "tokenizer": (
        "tokenizer*.json", "tokenizer.model*", "*piece*.model", "spm.model", "*.tiktoken", "tekken.json", "vocab.*",
        "merges.txt", "bpe.codes", "special_tokens_map.json", "added_tokens.json", "normalizer.json", "chat_template.*",
        "additional_chat_templates/*.jinja", "tokenization_*.py",
    ),
}  # fmt: skip


class Part(NamedTuple):
    """The base's model or its tokenizer, which may come from another model.

    Attributes:
        folder: Has the files now, and the config.json by which AutoTokenizer may choose its class.
        source: The folder that the run has read.
    """

    kind: str
    folder: Path
    source: Path

    def files(self) -> list[Path]:
        found = (path for pattern in PATTERNS[self.kind] for path in self.folder.glob(pattern))
        return sorted({path.relative_to(self.folder) for path in found if path.is_file()})


def store(run: Path, recipe: Recipe) -> None:
    """Copy the base's files to a run that starts, or that is too old to have them. Raises UserError."""
    names = _names(dict(recipe))
    if not names or (recipe.stored_run and (run / FOLDER / SOURCES).exists()):
        return
    parts = _originals(names)
    try:
        with run_folder.writing(run, "base"):
            if (run / FOLDER).exists():
                shutil.rmtree(run / FOLDER)
            (run / FOLDER).mkdir(parents=True)
            for kind, part in parts.items():
                for file in {Path(model_folder.MODEL_CONFIG), *part.files()}:
                    if (part.folder / file).exists():
                        model_folder.copy_file(part.folder / file, run / FOLDER / kind / file)
            write_json(run / FOLDER / SOURCES, {kind: str(part.source) for kind, part in parts.items()})
    except OSError as error:
        raise UserError(f"cannot write {run / FOLDER}: {error}") from error


def find(run: Path) -> dict[str, Part]:
    """Return the parts of a run's base by their kind. Those of an older run are looked for where it has read them."""
    path = run / FOLDER / SOURCES
    if path.exists():
        try:
            sources = json.loads(path.read_text())
        except (OSError, ValueError) as error:
            raise DataError(f"cannot read {path}, which may be removed: {error}") from error
        return {kind: Part(kind, run / FOLDER / kind, Path(sources[kind])) for kind in PATTERNS if kind in sources}
    if not (run / CONFIG).exists():
        return {}
    keys, _ = recipe_file.read(run / CONFIG)
    base = model_folder.adapter_config(run).get("base_model_name_or_path")
    if base:  # unlike the recipe's path, that one is absolute
        keys["model"] = PREFIX + base
    return _originals(_names(keys))


def has_read_weights(run: Path) -> bool:
    """Return whether a run has started from its base's weights, and not from scratch."""
    if model_folder.adapter_config(run):
        return True
    keys, _ = recipe_file.read(run / CONFIG)
    is_pretrained_by_default = keys["task"] in ("passages", "whisper")
    return bool(keys.get("model_options", {}).get("pretrained", is_pretrained_by_default))


def _names(recipe: dict[str, Any]) -> dict[str, str]:
    """Return the name or folder of each part."""
    if not recipe["model"].startswith(PREFIX):
        return {}
    model = recipe["model"].removeprefix(PREFIX)
    return {"model": model, "tokenizer": str(recipe.get("data_options", {}).get("tokenizer") or model)}


def _originals(names: dict[str, str]) -> dict[str, Part]:
    folders = {name: _folder_of(name) for name in set(names.values())}
    parts = {}
    for kind, name in names.items():
        folder = folders[name]
        if folder and _is_readable(Part(kind, folder, folder)):
            parts[kind] = Part(kind, folder, folder)
        elif kind == "model":
            say(f"warning: the base model {name} is not found or not readable, so an export may lack some of its files")
    return parts


def _is_readable(part: Part) -> bool:
    """Return whether all files of a part can be opened. It may be in another user's home folder."""
    try:
        os.scandir(part.folder).close()  # `glob` would find nothing, without an error
        for file in part.files():
            (part.folder / file).open("rb").close()
    except OSError:
        return False
    return True


def local_folder(name: str) -> Path | None:
    """Return a model's own folder, or that in the hub's cache. The hub is not asked."""
    if os.path.exists(name):  # unlike that of Path, it raises no PermissionError
        return Path(name).resolve() if os.path.isdir(name) else None
    try:
        import huggingface_hub

        cached = [huggingface_hub.try_to_load_from_cache(name, file) for file in ("config.json", "tokenizer.json")]
    except ImportError, ValueError, OSError:  # then it is no model of the hub, or the cache is closed
        return None
    return next((Path(file).parent.resolve() for file in cached if isinstance(file, str)), None)


def _folder_of(name: str) -> Path | None:
    """Return the `local_folder`, after fetching the files that transformers has not needed."""
    snapshot = local_folder(name)
    if snapshot is None or os.path.exists(name):
        return snapshot
    import huggingface_hub

    if not huggingface_hub.constants.HF_HUB_OFFLINE:
        patterns = [*PATTERNS["model"], *PATTERNS["tokenizer"]]
        try:
            huggingface_hub.utils.disable_progress_bars()
            huggingface_hub.snapshot_download(name, revision=snapshot.name, allow_patterns=patterns)
        except Exception as error:  # the network and the hub have their own exception classes
            say(f"warning: an export gets only those files of {name} that are in the cache ({type(error).__name__})")
    return snapshot
