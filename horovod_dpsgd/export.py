"""Write the averaged model of a run, w_a, as a plain state dict, or as a folder for `from_pretrained`.

    python -m horovod_dpsgd.export RUN_DIR model.safetensors      # or model.pt
    python -m horovod_dpsgd.export RUN_DIR FOLDER --step 2000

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
from horovod_dpsgd.system.files import write_whole
from horovod_dpsgd.terminal.command_line import OneLineParser, exit_on_user_error
from horovod_dpsgd.training import checkpoint, model_folder
from horovod_dpsgd.training.checkpoint import Manifest


def main() -> None:
    p = OneLineParser("python -m horovod_dpsgd.export", description=__doc__)
    p.add_argument("run", type=Path, metavar="RUN_DIR")
    p.add_argument("output", type=Path, metavar="FILE_OR_FOLDER", help="a .safetensors or .pt file, or a folder")
    p.add_argument("--step", type=int, help="the checkpoint to export (default: the newest)")
    args = p.parse_args()
    with exit_on_user_error(p.prog):
        manifest = _manifest(args.run / "checkpoints", args.step)
        weights = checkpoint.mean_model(manifest)  # tied tensors are stored separately, under each of their names
        file = args.output
        if file.is_dir() or not file.suffix[1:2].isalpha():  # adapter-v1.5 is a folder, model.h5 an unknown format
            file, keys = model_folder.copy(args.run, args.output)
            weights = {name: weights[key] for name, key in keys.items()}
        save(weights, file)
    count = sum(tensor.numel() for tensor in weights.values())
    print(f"{file}: the mean of {manifest.learners} learners after step {manifest.step}, {count} numbers")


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
