"""Export a run's model as a folder that its library can load, with the code that loads it.

When a run starts, its task writes everything but the weights to RUN/export. So exporting needs neither the data nor the
base model.

The base's own folder is refused as a target, and so is one with other weights that a server would read instead.
"""

import filecmp
import json
import re
import shutil
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from torch import Tensor, nn

from horovod_dpsgd.errors import UserError
from horovod_dpsgd.formats import FORMAT
from horovod_dpsgd.system.files import atomic_file, move_folder, write_json, write_whole
from horovod_dpsgd.training.migrate import files as migrate
from horovod_dpsgd.training.storage import user_files
from horovod_dpsgd.training.storage.export import transformers_layout, whisper_files
from horovod_dpsgd.training.task import Task

FOLDER = "export"
IS_OWN = Path(user_files.RECORDS, "export-is-own")  # exists if that folder had no files of the user
TENSORS = "tensors.json"  # the state dict's key for each exported tensor
LOADING = "loading.json"  # the task's `loading_code` for a "folder" and for a single "file"; written last
CONVERSIONS = "conversions.json"  # how transformers changed the layout of the base model's tensors when it loaded them
NETWORK_CHOICES = "exported_network/choices.json"  # how a user's network was imported, and whether it is padded
USAGE = "usage.py"  # in an export: the code that loads it
CLASSES = "classes.json"
CLASS_CHECKSUMS = "class-checksums.json"  # of samples, by which a task recognizes a class that was renamed
ADAPTER_CONFIG = "adapter_config.json"
MODEL_CONFIG = "config.json"

FIND_FOLDER = """import os
folder, name = os.path.split(os.path.abspath(globals().get("__file__", "")))
if name != "usage.py":  # this code was pasted elsewhere, or is run by exec()
    folder = {typed!r}
"""


def prepare(run: Path, task: Task, model: nn.Module | None = None) -> None:
    """Write RUN/export, unless it is up to date. Raises UserError if it cannot be written."""
    folder = run / FOLDER
    if is_up_to_date(run, task):
        return
    model = task.make_model() if model is None else model
    try:
        (run / user_files.RECORDS).mkdir(exist_ok=True)
        if not any(folder.glob("*")):
            (run / IS_OWN).touch()
        if (run / IS_OWN).exists() or (folder / TENSORS).exists():
            _write(folder, task, model)
        else:
            _add_to_users_folder(folder, task, model)
    except OSError as error:
        raise UserError(f"cannot write {folder}: {error}") from error


def is_up_to_date(run: Path, task: Task) -> bool:
    return (run / FOLDER / LOADING).exists() and saved_classes(run) == list(task.class_names)


def remove(run: Path) -> None:
    """Let the next `prepare` write RUN/export anew."""
    if (run / FOLDER / LOADING).exists():
        for name in (LOADING, TENSORS):
            (run / FOLDER / name).unlink(missing_ok=True)
        if (run / IS_OWN).exists():
            shutil.rmtree(run / FOLDER)


def _add_to_users_folder(folder: Path, task: Task, model: nn.Module) -> None:
    with TemporaryDirectory(dir=folder.parent) as parent:
        new = Path(parent, FOLDER)
        _write(new, task, model)
        for path in filter(Path.is_file, new.rglob("*")):
            existing = folder / path.relative_to(new)
            if existing.exists() and not filecmp.cmp(path, existing, shallow=False):
                user_files.set_aside(existing)
        move_folder(new, folder)


def _write(folder: Path, task: Task, model: nn.Module) -> None:
    folder.mkdir(exist_ok=True)
    if task.class_names:
        write_json(folder / CLASSES, list(task.class_names))
    tensors = _save_config(task, model, folder)
    if tensors:
        code = {"folder": task.loading_code(model, False), "file": task.loading_code(model, True)}
        write_index(folder, model, tensors, code)


def write_index(folder: Path, model: nn.Module, tensors: dict[str, str], code: dict[str, str]) -> None:
    """Record which tensors an export has, their layout, and the code that loads them."""
    write_json(folder / TENSORS, tensors)
    conversions = transformers_layout.used_conversions(model)
    if conversions is not None:
        write_json(folder / CONVERSIONS, conversions)
    write_json(folder / LOADING, {"format": FORMAT, **code})


def _save_config(task: Task, model: nn.Module, folder: Path) -> dict[str, str]:
    try:
        return task.save_config(model, folder)
    except FileExistsError:  # the task creates the folder itself
        with TemporaryDirectory(dir=folder.parent) as parent:
            tensors = task.save_config(model, Path(parent, FOLDER))
            move_folder(Path(parent, FOLDER), folder)
        return tensors


def saved_classes(run: Path) -> list[str]:
    """Return the names of the classes that the run was trained on, if it has stored them."""
    return list(read_json(run / FOLDER / CLASSES)) if (run / FOLDER / CLASSES).exists() else []


def adapter_config(run: Path) -> dict[str, Any]:
    """Return peft's configuration of a LoRA run. For other runs it is empty."""
    path = run / FOLDER / ADAPTER_CONFIG
    return read_json(path) if path.exists() else {}


def _model_config(folder: Path) -> dict[str, Any]:
    config = read_json(folder / MODEL_CONFIG) if (folder / MODEL_CONFIG).exists() else {}
    return config if isinstance(config, dict) else {}  # a user's task may store anything under that name


def base_weights(run: Path, model: nn.Module) -> list[str]:
    """Return the state dict's keys that the base model of a LoRA run supplies. Other runs have none."""
    if not (run / FOLDER / ADAPTER_CONFIG).exists():
        return []
    adapter = set(read_json(run / FOLDER / TENSORS).values())
    frozen = [key for key, weight in model.named_parameters(remove_duplicate=False) if not weight.requires_grad]
    # peft keeps a frozen copy of a new head, whose random weights are not in the base model's files.
    return [key for key in frozen if key not in adapter and ".original_module." not in key]


def check_target(run: Path, target: Path) -> None:
    """Raise UserError if the folder `target` holds a model that would be loaded in place of the run's."""
    adapter = (run / FOLDER / ADAPTER_CONFIG).exists()
    if (target / (MODEL_CONFIG if adapter else ADAPTER_CONFIG)).exists():
        raise UserError(f"{target} already holds {'a full model' if adapter else 'an adapter'}: choose another folder")


def copy(run: Path, target: Path) -> tuple[Path, dict[str, str]]:
    """Copy everything but the weights to `target`. Return the weights' file, and the state dict's key for each tensor.

    Raises UserError if the run has no such files.
    """
    folder = run / FOLDER
    if not (folder / TENSORS).exists():
        raise UserError(
            f"{run} has no {FOLDER}/{TENSORS}, which a folder needs: give a .safetensors or .pt file. "
            f"For an older run, train ... --output {run} --resume adds it"
        )
    adapter = (folder / ADAPTER_CONFIG).exists()
    copy_files(folder, target)
    if _model_config(folder).get("model_type") == "whisper":
        try:
            whisper_files.complete(folder, target)
        except (OSError, ValueError) as error:
            raise UserError(f"cannot copy the processor in {folder} to {target}: {error}") from error
    return target / ("adapter_model.safetensors" if adapter else "model.safetensors"), read_json(folder / TENSORS)


def in_file_layout(run: Path, weights: dict[str, Tensor]) -> dict[str, Tensor]:
    """Return the tensors that `copy` has named as their library saves them. Only transformers 5 changes them.

    Converted tensors are removed from `weights`.
    """
    folder = run / FOLDER
    config = _model_config(folder)
    if not config.get("architectures") or _uses_state_dict(loading_code(run, False)):
        return weights
    if config.get("transformers_version", "4.").startswith("4."):
        return weights
    used = read_json(folder / CONVERSIONS) if (folder / CONVERSIONS).exists() else None
    return transformers_layout.convert(weights, folder, used)


def loading_code(run: Path, single_file: bool) -> str:
    """Return the `Task.loading_code` that the run has stored, or "" if it has none."""
    if not (run / FOLDER / LOADING).exists():
        return ""
    stored = migrate.loading_code(read_json(run / FOLDER / LOADING), run / FOLDER / LOADING)
    return (stored["file" if single_file else "folder"] or "").strip()


def network_choices(run: Path) -> dict[str, Any]:
    """Return how a run has built the user's network. It is empty if the run has no such network."""
    path = run / FOLDER / NETWORK_CHOICES
    stored = dict(read_json(path)) if path.is_file() else {}
    return migrate.network_choices(stored, loading_code(run, single_file=True))


def files_beside(weights: Path) -> Path:
    """Return the folder for the other files of an export to a single file."""
    return weights.with_name(f"{weights.stem}-files")


def add_usage(run: Path, weights: Path, single_file: bool, final_folder: Path) -> str:
    """Return the code that loads the exported `weights`, or "" if the run has none.

    It is also saved with the export, where it finds the files from its own path, so that they can be moved. A single
    file, such as model.pt, gets the other files that it needs in a folder beside it, model-files.

    Args:
        final_folder: Where these files will be when the code runs.
    """
    code = loading_code(run, single_file)
    if not code:
        return ""
    if single_file:
        folder = files_beside(weights)
        path_code = f'folder.removesuffix("-files") + "{weights.suffix}"'
        copy_files(run / FOLDER, folder)
    else:
        folder = weights.parent
        path_code = f'folder + "/{weights.name}"'
    if _uses_state_dict(code):
        if weights.suffix == ".safetensors":
            code = f"from safetensors.torch import load_file\nstate_dict = load_file({path_code})\n{code}"
        else:
            code = f"import torch\nstate_dict = torch.load({path_code})\n{code}"
    write_whole(folder / USAGE, f"{FIND_FOLDER.format(typed=str(final_folder))}{code}\n")
    return f"folder = {str(final_folder)!r}\n{code}\n"


def _uses_state_dict(code: str) -> bool:
    return re.search(r"\bstate_dict\b", code) is not None


def copy_files(folder: Path, target: Path) -> None:
    """Copy a run's export folder, without the files that only this package reads."""
    try:
        _copy_folder(folder, target, without=(TENSORS, LOADING, CONVERSIONS, CLASS_CHECKSUMS))
    except OSError as error:
        raise UserError(f"cannot copy {folder} to {target}: {error}") from error


def _copy_folder(folder: Path, target: Path, without: tuple[str, ...] = ()) -> None:
    """`shutil.copytree` would also copy a write protection. A private folder stays private."""
    paths = [path for path in folder.iterdir() if path.name not in (*without, "__pycache__")]
    target.mkdir(folder.stat().st_mode & 0o777 | 0o700, parents=True, exist_ok=True)
    for path in paths:
        if path.is_dir():
            _copy_folder(path, target / path.name)
        else:
            copy_file(path, target / path.name)


def copy_file(source: Path | str, target: Path | str) -> None:
    """Replace a file instead of writing into it: it may be a link to the base model's."""
    Path(target).parent.mkdir(parents=True, exist_ok=True)
    with open(source, "rb") as original, atomic_file(Path(target)) as file:
        shutil.copyfileobj(original, file)


def read_json(path: Path) -> Any:
    """Return the contents of a JSON file. Raises UserError if it cannot be read."""
    try:
        return json.loads(path.read_bytes())
    except (OSError, ValueError) as error:
        raise UserError(f"cannot read {path}: {error}") from error
