"""Exported weights are written as the safetensors library writes them, but without copies."""

import tracemalloc

import pytest
import safetensors.torch
import torch

from horovod_dpsgd import export
from horovod_dpsgd.training.storage.export import safetensors_file


def test_the_file_equals_that_of_the_library(tmp_path):
    matrix = torch.randn(3, 5)
    tensors = {"mask": matrix > 0, "half": matrix.bfloat16(), "count": torch.tensor(7), "empty": torch.zeros(0, 2)}
    tensors |= {"matrix": matrix, "tied": matrix, "transposed": matrix.T, "row": matrix[1], "one": matrix[1:2, 2]}
    safetensors_file.write(tmp_path / "file", tensors)
    copies = {name: tensor.clone(memory_format=torch.contiguous_format) for name, tensor in tensors.items()}
    assert (tmp_path / "file").read_bytes() == safetensors.torch.save(copies, {"format": "pt"})


def test_a_failure_leaves_the_earlier_file(tmp_path):
    (tmp_path / "file").write_text("earlier")
    with pytest.raises(NotImplementedError):
        safetensors_file.write(tmp_path / "file", {"a": torch.ones(9), "b": torch.ones(9, device="meta")})
    assert [path.read_text() for path in tmp_path.iterdir()] == ["earlier"]


@pytest.mark.parametrize("name", ["model.pt", "model.safetensors"])
def test_the_file_is_not_assembled_in_memory(tmp_path, name):
    weight = torch.ones(2**21)
    tracemalloc.start()
    try:
        export.save({"weight": weight}, tmp_path / name)
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak < weight.nbytes / 4
