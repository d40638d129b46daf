"""A run's model as a folder that its library can load, and the code that loads it.

When a run starts, its task writes everything but the weights to RUN/export. So exporting needs neither the data nor the
base model.
"""

import json
import re
import shutil
from pathlib import Path
from typing import Any

from torch import nn

from horovod_dpsgd.errors import UserError
from horovod_dpsgd.system.files import write_json, write_whole
from horovod_dpsgd.training.task import Task

FOLDER = "export"
TENSORS = "tensors.json"  # the state dict's key for each exported tensor
LOADING = "loading.json"  # the task's `loading_code` for a "folder" and for a single "file"; written last
USAGE = "usage.py"  # in an export: the code that was printed
CLASSES = "classes.json"
CLASS_CHECKSUMS = "class-checksums.json"  # of samples, by which a task recognizes a class that was renamed
ADAPTER_CONFIG = "adapter_config.json"


def prepare(run: Path, task: Task, model: nn.Module | None = None) -> None:
    """Write RUN/export, unless it is up to date. Raises UserError if it cannot be written."""
    folder = run / FOLDER
    if (folder / LOADING).exists() and saved_classes(run) == list(task.class_names):
        return
    model = task.make_model() if model is None else model
    try:
        folder.mkdir(exist_ok=True)
        if task.class_names:
            write_json(folder / CLASSES, list(task.class_names))
        if tensors := task.save_config(model, folder):
            write_json(folder / TENSORS, tensors)
            code = {"folder": task.loading_code(model, False), "file": task.loading_code(model, True)}
            write_json(folder / LOADING, code)
    except OSError as error:
        raise UserError(f"cannot write {folder}: {error}") from error


def saved_classes(run: Path) -> list[str]:
    """Return the names of the classes that the run was trained on, if it has stored them."""
    return list(_read(run / FOLDER / CLASSES)) if (run / FOLDER / CLASSES).exists() else []


def base_weights(run: Path, model: nn.Module) -> list[str]:
    """Return the state dict's keys that the base model of a LoRA run supplies. Other runs have none."""
    if not (run / FOLDER / ADAPTER_CONFIG).exists():
        return []
    adapter = set(_read(run / FOLDER / TENSORS).values())
    frozen = [key for key, weight in model.named_parameters(remove_duplicate=False) if not weight.requires_grad]
    # peft keeps a frozen copy of a new head, whose random weights are not in the base model's files.
    return [key for key in frozen if key not in adapter and ".original_module." not in key]


def copy(run: Path, target: Path) -> tuple[Path, dict[str, str]]:
    """Copy everything but the weights to `target`. Return the weights' file, and the state dict's key for each tensor.

    Raises UserError if the run has no such files, or if `target` holds a model that would be loaded in their place.
    """
    folder = run / FOLDER
    if not (folder / TENSORS).exists():
        raise UserError(
            f"{run} has no {FOLDER}/{TENSORS}, which a folder needs: give a .safetensors or .pt file. "
            f"For an older run, train ... --output {run} --resume adds it"
        )
    adapter = (folder / ADAPTER_CONFIG).exists()
    if (target / ("config.json" if adapter else ADAPTER_CONFIG)).exists():
        raise UserError(f"{target} already holds {'a full model' if adapter else 'an adapter'}: choose another folder")
    _copy_files(folder, target)
    return target / ("adapter_model.safetensors" if adapter else "model.safetensors"), _read(folder / TENSORS)


def add_usage(run: Path, weights: Path, single_file: bool) -> str:
    """Return the code that loads the exported `weights`, or "" if the run has none. It is also saved with the export.

    A single file, such as model.pt, gets the other files that it needs in a folder beside it, model-files.
    """
    if not (run / FOLDER / LOADING).exists():
        return ""
    code = _read(run / FOLDER / LOADING)["file" if single_file else "folder"]
    if not code:
        return ""
    folder = weights.with_name(f"{weights.stem}-files") if single_file else weights.parent
    if single_file:
        _copy_files(run / FOLDER, folder)
    code = f"{_variables(code, folder, weights)}\n{code.strip()}\n"
    write_whole(folder / USAGE, code)
    return code


def _variables(code: str, folder: Path, weights: Path) -> str:
    """Return the lines that define the variables of `Task.loading_code`."""
    lines = [f"folder = {str(folder)!r}"]
    if re.search(r"\bstate_dict\b", code):
        if weights.suffix == ".safetensors":
            lines = ["from safetensors.torch import load_file", *lines, f"state_dict = load_file({str(weights)!r})"]
        else:
            lines = ["import torch", *lines, f"state_dict = torch.load({str(weights)!r})"]
    return "\n".join(lines)


def _copy_files(folder: Path, target: Path) -> None:
    internal = shutil.ignore_patterns(TENSORS, LOADING, CLASS_CHECKSUMS)
    try:
        shutil.copytree(folder, target, ignore=internal, copy_function=shutil.copyfile, dirs_exist_ok=True)
    except OSError as error:
        raise UserError(f"cannot copy {folder} to {target}: {error}") from error


def _read(path: Path) -> Any:
    try:
        return json.loads(path.read_text())
    except (OSError, ValueError) as error:
        raise UserError(f"cannot read {path}: {error}") from error
