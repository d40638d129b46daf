"""The ranks of a learner compare `SharedMemoryGroup` with the results that each can compute by itself."""

import warnings

import torch

import horovod_dpsgd as dpsgd
from horovod_dpsgd.gossip.buckets import RowGathering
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

# Rows of unequal lengths and mixed dtypes, in several buckets. Rank 0's is empty
for gathering in group, ranks.group:
    expected = [
        [torch.arange(100.0 * rank), torch.full((7,), rank).bfloat16()][: 2 * rank] for rank in range(ranks.size)
    ]
    rows = [[t * (rank == ranks.rank) for t in row] for rank, row in enumerate(expected)]
    RowGathering(rows, 16, torch.float32, gathering).run(lambda done: ranks.wait_until(done, "an all-gather"))
    torch.testing.assert_close(rows, expected, rtol=0, atol=0)
print("equal")
