"""The ranks of a learner compare `SharedMemoryGroup` with the results that each can compute by itself."""

import warnings

import torch

import horovod_dpsgd as dpsgd
from horovod_dpsgd.job.elastic.shared_memory import SLOT_BYTES, SharedMemoryGroup

ranks = dpsgd.init().fixed_group
group = SharedMemoryGroup(ranks)
warnings.simplefilter("error")

for length in 0, 1, 7, SLOT_BYTES // 2 + 3:  # the last one takes several rounds
    for dtype in torch.float32, torch.float64:
        by_rank = torch.randn(ranks.size, length, dtype=dtype, generator=torch.Generator().manual_seed(length))
        by_rank[:, :1] = torch.finfo(dtype).max  # their sum overflows
        for largest, expected in (False, sum(by_rank)), (True, by_rank.amax(0)):
            out = torch.empty(length, dtype=dtype)
            ranks.wait_until(group.all_reduce(out, by_rank[ranks.rank], largest), "a sum")
            assert out.equal(expected)
    for root in range(ranks.size):
        ranks.wait_until(group.broadcast(own := by_rank[ranks.rank].bfloat16(), root), "a broadcast")
        assert own.equal(by_rank[root].bfloat16())
print("equal")
