"""Write the averaged model of a run, w_a, as a folder or a state dict, and print the code that loads it.

    python -m horovod_dpsgd.export RUN_DIR FOLDER
    python -m horovod_dpsgd.export RUN_DIR FOLDER --best
    python -m horovod_dpsgd.export RUN_DIR model.safetensors --step 2000    # or model.pt
    python -m horovod_dpsgd.export RUN_DIR/checkpoints/step-00002000 FOLDER
    python -m horovod_dpsgd.export DISK_1 DISK_2 model.pt         # folders of checkpointing(), Trainer or accelerate

A FOLDER gets the adapter of a LoRA run, or otherwise the whole model, with all that its library needs to load it. For
a single file such as model.pt, these other files go to model-files/.

Weights and floating buffers (BatchNorm's running statistics) are the means over the learners of the newest intact
checkpoint, or of that of a step. Integer buffers are learner 0's.
"""

import io
from pathlib import Path

from horovod_dpsgd.terminal.installed import end_without, require

end_without("train", program="python -m horovod_dpsgd.export")

import torch
from torch import Tensor

from horovod_dpsgd.errors import UserError
from horovod_dpsgd.system.files import write_whole
from horovod_dpsgd.terminal.command_line import OneLineParser, exit_on_user_error
from horovod_dpsgd.training.storage import model_folder, saved_model
from horovod_dpsgd.training.storage.saved_model import SavedModel


def main() -> None:
    p = OneLineParser("python -m horovod_dpsgd.export", description=__doc__)
    p.add_argument("runs", type=Path, nargs="+", metavar="RUN_DIR", help="for local checkpoints, that of each disk")
    p.add_argument("output", type=Path, metavar="FILE_OR_FOLDER", help="a .safetensors or .pt file, or a folder")
    which = p.add_mutually_exclusive_group()
    which.add_argument("--step", type=int, help="the checkpoint to export (default: the newest)")
    which.add_argument("--best", action="store_true", help="export the model with the best held-out score")
    p.add_argument("--strip-compile-prefix", action="store_true", help="remove torch.compile's _orig_mod from the keys")
    args = p.parse_args()
    with exit_on_user_error(p.prog):
        _export(saved_model.load(args.runs, args.step, args.best), args.output, args.strip_compile_prefix)


def _export(saved: SavedModel, output: Path, strips_prefix: bool) -> None:
    if not (output.suffix or saved.run):
        raise UserError(f"{output}: a script's checkpoint is exported to a .safetensors or .pt file")
    weights = saved.weights
    left_out = saved.left_out
    if strips_prefix:
        weights = {key.replace("_orig_mod.", ""): tensor for key, tensor in weights.items()}
        left_out = {key.replace("_orig_mod.", ""): value for key, value in left_out.items()}
    elif any("_orig_mod." in key for key in weights):
        print("The keys are those of a compiled model. For a plain one, add --strip-compile-prefix")
    _write(weights, left_out, output, saved.folder_of_code(), saved.origin)


def _write(weights: dict[str, Tensor], left_out: dict[str, int], output: Path, run: Path | None, origin: str) -> None:
    """Write a state dict or a run's model folder. Print the weights' origin, and the code that loads them."""
    single_file = not output.is_dir() and output.suffix[1:2].isalpha()  # adapter-v1.5 is a folder, but not model.h5
    if run and not single_file:
        output, keys = model_folder.copy(run, output)
        missing = set(keys.values()) - weights.keys()
        if missing:
            raise UserError(f"the checkpoint lacks {min(missing)}: resume the run for a step, which saves it")
        weights = model_folder.in_file_layout(run, {name: weights[key] for name, key in keys.items()})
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


if __name__ == "__main__":
    main()
