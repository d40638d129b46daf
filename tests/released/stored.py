"""Read any release's checkpoint with PyTorch alone, to compare its tensors with those that were loaded."""

from collections.abc import Iterable, Iterator
from pathlib import Path

import torch
from torch.distributed.checkpoint.format_utils import dcp_to_torch_save


def tensors_of(value: object) -> Iterator[torch.Tensor]:
    if isinstance(value, torch.Tensor):
        yield value
    elif isinstance(value, dict | list | tuple):
        for inner in value.values() if isinstance(value, dict) else value:
            yield from tensors_of(inner)


def read_tensors(files: Iterable[Path]) -> list[torch.Tensor]:
    return list(tensors_of([torch.load(file, weights_only=False) for file in files]))


def tensors_of_rank(run: Path, rank: int, scratch: Path) -> list[torch.Tensor]:
    """Return those of a run's only checkpoint that this rank may load: its own, or those that ranks have in common."""
    (checkpoint,) = run.glob("checkpoints/[!.]*")
    if checkpoint.is_file():  # that of an elastic job has the mean
        return read_tensors([checkpoint])
    files = [checkpoint / f"learner-{0 if run.name.endswith('one-learner') else rank:03}.pt"]
    for shards in checkpoint.glob("shards/*"):
        files.append(scratch / f"{shards.name}.pt")
        dcp_to_torch_save(shards, files[-1])
    return read_tensors(files)


def lacking(loaded: Iterable[torch.Tensor], stored: list[torch.Tensor]) -> list[torch.Tensor]:
    """Return the loaded tensors that are not among the stored ones, to the bit."""
    return [tensor for tensor in loaded if not any(torch.equal(tensor, other) for other in stored)]
