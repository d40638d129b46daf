"""Each rank finds its shard in the whole tensor."""

from types import SimpleNamespace

import pytest
import torch

from horovod_dpsgd.pytorch.dtensor import part_of

placements = pytest.importorskip("torch.distributed.tensor.placement_types")


def shard(whole, how, sizes, position):
    mesh = SimpleNamespace(size=sizes.__getitem__, get_local_rank=position.__getitem__)
    return part_of(whole, SimpleNamespace(placements=how, device_mesh=mesh)).tolist()


def test_the_last_shards_are_short_or_empty():
    shards = [shard(torch.arange(5), [placements.Replicate(), placements.Shard(0)], [2, 4], [1, k]) for k in range(4)]
    assert shards == [[0, 1], [2, 3], [4], []]


def test_fsdp_cuts_the_shards_of_tensor_parallelism():
    how = [placements._StridedShard(0, split_factor=2), placements.Shard(0)]
    shards = [shard(torch.arange(8), how, [2, 2], divmod(rank, 2)) for rank in range(4)]
    assert shards == [[0, 1], [4, 5], [2, 3], [6, 7]]
