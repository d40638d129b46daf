"""A script without `init_process_group()` has a default group, if it uses one. Usage: default_group.py CASE"""

import sys

import pytest
import torch
import torch.distributed as dist
from torch.distributed import init_process_group, is_initialized

import horovod_dpsgd as dpsgd

rank, case = dpsgd.rank(), sys.argv[1]
metrics = {"__name__": "torchmetrics.metric", "dist": dist}
assert is_initialized()
assert not eval("dist.is_initialized()", metrics), "it would wait for all ranks"
if rank == 0:
    assert (dist.get_rank(), dist.get_world_size()) == (0, 2)
    # PyTorch asks for the group to log this error
    with pytest.raises((AssertionError, ValueError), match="world_size"):
        init_process_group("gloo", store=dist.HashStore())
if "sum" in case:
    total = torch.tensor(rank + 1.0)
    dist.all_reduce(total)
    assert total == 3
    assert eval("dist.is_initialized()", metrics)
if "own" in case:
    init_process_group("gloo")
    dist.barrier()
dist.destroy_process_group()
assert not is_initialized()
print(f"mean {dpsgd.init().mean_of(rank)}")
