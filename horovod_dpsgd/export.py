"""Write the averaged model of a run, w_a, as a plain state dict, or as a folder for `from_pretrained`.

    python -m horovod_dpsgd.export RUN_DIR model.safetensors      # or model.pt
    python -m horovod_dpsgd.export RUN_DIR FOLDER --step 2000
    python -m horovod_dpsgd.export DISK_1 DISK_2 model.pt         # folders of checkpointing(), Trainer or accelerate

A FOLDER gets the adapter of a LoRA run, for peft, or otherwise the whole model, for transformers.

Weights and floating buffers (BatchNorm's running statistics) are the means over the learners of the newest intact
checkpoint, or of that of a step. Integer buffers are learner 0's.

    model.load_state_dict(safetensors.torch.load_file("model.safetensors"))
"""

import io
import sys
from pathlib import Path

from horovod_dpsgd.terminal.installed import end_without, require

end_without("train", program="python -m horovod_dpsgd.export")

import torch
from torch import Tensor

from horovod_dpsgd.errors import UserError
from horovod_dpsgd.script.checkpoints import local_files
from horovod_dpsgd.system.checkpoint_files import damage, peek
from horovod_dpsgd.system.files import write_whole
from horovod_dpsgd.terminal.command_line import OneLineParser, exit_on_user_error
from horovod_dpsgd.training import checkpoint, frozen_base, model_folder, run_folder
from horovod_dpsgd.training.checkpoint import Manifest

SCRIPT_FILES = ("checkpoint-*.pt", "learner[-_]*.pt", "checkpoint-*/learner[-_]*.pt")


def main() -> None:
    p = OneLineParser("python -m horovod_dpsgd.export", description=__doc__)
    p.add_argument("runs", type=Path, nargs="+", metavar="RUN_DIR", help="for local checkpoints, that of each disk")
    p.add_argument("output", type=Path, metavar="FILE_OR_FOLDER", help="a .safetensors or .pt file, or a folder")
    p.add_argument("--step", type=int, help="the checkpoint to export (default: the newest)")
    args = p.parse_args()
    with exit_on_user_error(p.prog):
        is_of_command = checkpoint.folders(args.runs[0] / "checkpoints")  # any other file there is the user's
        is_elastic = (args.runs[0] / run_folder.JOB).exists()
        folders = [run / "checkpoints" for run in args.runs] if is_elastic else args.runs
        if not is_of_command and (files := _files_of_script(folders, args.step)):
            return _export_script(files, args.output, args.runs[0] if is_elastic else None)
        if len(args.runs) > 1:
            raise UserError(f"none of {', '.join(map(str, args.runs))} holds a script's checkpoint")
        manifest = _manifest(args.runs[0] / "checkpoints", args.step)
        weights = checkpoint.mean_model(manifest)  # tied tensors are stored separately, under each of their names
        left_out = checkpoint.read(manifest, 0)["algorithm"].get("left_out", {})
        origin = f"the mean of {manifest.learners} learners after step {manifest.step}"
        _write(weights, left_out, args.output, args.runs[0], origin)


def _files_of_script(folders: list[Path], step: int | None) -> list[Path]:
    """Return the files of a script's newest checkpoint, or of that of a step: one mean, or one for each learner."""
    if missing := [folder for folder in folders if not folder.is_dir()]:
        raise UserError(f"{missing[0]} holds no checkpoint: it is not a folder")
    ages = {}
    for path in (path for folder in folders for pattern in SCRIPT_FILES for path in folder.glob(pattern)):
        if problem := damage(path):
            print(f"{path} is skipped, because it is damaged ({problem})", file=sys.stderr)
        else:
            ages[path] = local_files.decentralized_part(peek(path))["step"], path.name.startswith("checkpoint")
    if not ages:
        return []
    ages = {path: age for path, age in ages.items() if step is None or age[0] <= step}
    newest = max(ages, key=ages.__getitem__, default=None)
    if newest is None or step not in (None, ages[newest][0]):
        raise UserError(f"there is no checkpoint of step {step}")
    if newest.name.startswith("learner_"):  # of a framework in a fixed group, where rank 0 writes the framework's file
        return [*newest.parent.glob("optimizer.*"), *newest.parent.glob("learner_*.pt")]
    return [newest] if ages[newest][1] else local_files.saved_with(newest, local_files.newest_by_learner(ages).values())


def _export_script(files: list[Path], output: Path, run: Path | None) -> None:
    """run: the folder of a training command that has written these files in an elastic job."""
    if not (output.suffix or run):
        raise UserError(f"{output}: a script's checkpoint is exported to a .safetensors or .pt file")
    state = local_files.decentralized_part(local_files.load_mean(files))
    origin = f"the model after step {state['step']}, from {', '.join(map(str, files))}"
    _write((frozen_base.saved(run) if run else {}) | state["model"], state.get("left_out", {}), output, run, origin)


def _write(weights: dict[str, Tensor], left_out: dict[str, int], output: Path, run: Path | None, origin: str) -> None:
    """Write a state dict or a run's model folder. Print the weights' origin, and the code that loads them."""
    single_file = not output.is_dir() and output.suffix[1:2].isalpha()  # adapter-v1.5 is a folder, but not model.h5
    if run and not single_file:
        output, keys = model_folder.copy(run, output)
        weights = {name: weights[key] for name, key in keys.items()}
    elif left_out.keys() - weights.keys():
        print("The checkpoint lacks the frozen base. Load that first, and then this file with strict=False")
    save(weights, output)
    print(f"{output}: {origin}, {sum(tensor.numel() for tensor in weights.values())} numbers")
    if run and (code := model_folder.add_usage(run, output, single_file)):
        print(f"\n# To use the model in Python:\n{code}", end="")


def save(weights: dict[str, Tensor], path: Path) -> None:
    """Raises UserError if the file cannot be written, or its suffix is no format."""
    if path.suffix not in (".safetensors", ".pt", ".pth"):
        raise UserError(f"{path}: the suffix must be .safetensors or .pt, or none for a new folder")
    if path.suffix == ".safetensors":
        library = require("safetensors.torch", "a .safetensors file", "pip install safetensors, or give a .pt file")
        content = library.save({name: t.clone().contiguous() for name, t in weights.items()}, {"format": "pt"})
    else:
        buffer = io.BytesIO()
        torch.save(weights, buffer)
        content = buffer.getvalue()
    try:
        write_whole(path, content)
    except OSError as error:
        raise UserError(f"cannot write {path}: {error.strerror}") from error


def _manifest(folder: Path, step: int | None) -> Manifest:
    if step is None:
        newest = checkpoint.newest(folder, lambda line: print(line, file=sys.stderr))
        if newest is None:
            raise UserError(f"{folder} holds no checkpoint")
        return newest
    try:
        manifest = Manifest.read(checkpoint.folder_of(folder, step))
        problem = manifest.damage()
    except ValueError as error:
        raise UserError(str(error)) from error
    if problem:
        raise UserError(f"{manifest.folder}: {problem}")
    return manifest


if __name__ == "__main__":
    main()
