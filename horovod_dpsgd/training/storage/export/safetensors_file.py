"""Write a safetensors file one tensor at a time, so that it takes almost no memory.

The library's `save_file` needs copies of all tied and non-contiguous tensors at once, and its older versions copy every
tensor. It also cannot write to an open file, as `atomic_file` requires.
"""

import json
from functools import cache
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from horovod_dpsgd.system.files import atomic_file
from horovod_dpsgd.terminal.installed import require


def write(path: Path, tensors: dict[str, Tensor]) -> None:
    """Write the file atomically: the length of the header, the header, and then the tensors' bytes."""
    # With the widest types first, every tensor is aligned
    names = sorted(tensors, key=lambda name: (-tensors[name].itemsize, name))
    header = _header({name: tensors[name] for name in names})
    with atomic_file(path) as file:
        file.write(len(header).to_bytes(8, "little"))
        file.write(header)
        for name in names:
            tensor = tensors[name].detach().cpu().contiguous()
            flat = tensor.as_strided((tensor.numel(),), (1,))
            file.write(flat.view(torch.uint8).numpy().data)


def _header(tensors: dict[str, Tensor]) -> bytes:
    entries: dict[str, Any] = {"__metadata__": {"format": "pt"}}
    start = 0
    for name, tensor in tensors.items():
        end = start + tensor.nbytes
        entries[name] = {"dtype": _name_of(tensor.dtype), "shape": tensor.shape, "data_offsets": (start, end)}
        start = end
    header = json.dumps(entries, separators=(",", ":")).encode()
    return header + b" " * (-len(header) % 8)


@cache
def _name_of(dtype: torch.dtype) -> str:
    """Ask the library what it calls a type, such as "BF16"."""
    library = require("safetensors.torch", "a .safetensors file", "pip install safetensors, or give a .pt file")
    content = library.save({"sample": torch.zeros(1, dtype=dtype)})
    return dict(library.deserialize(content))["sample"]["dtype"]
