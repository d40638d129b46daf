"""A script for DistributedDataParallel with one line more trains by eq. 2, and its other parts work as before.

usage: torchrun --nproc-per-node N ddp_script.py [before]       (the line stands before the model is under DDP)
"""

import os
import sys

import pytest
import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

import horovod_dpsgd as dpsgd
from horovod_dpsgd import topology
from horovod_dpsgd.pytorch import ddp
from tests.support import problems

STEPS = 6

dist.init_process_group("gloo")
rank, size = dist.get_rank(), dist.get_world_size()
net = problems.model()
net.unused = torch.nn.Linear(2, 2).double()
model = DistributedDataParallel(net, find_unused_parameters=True)
if size > 2:
    half = dist.new_group([0, 1])
    if rank < 2:
        with pytest.raises(ValueError, match=f"has 2 of {size} ranks"):
            ddp.found_in(DistributedDataParallel(problems.model(), process_group=half), size)
optimizer = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9, weight_decay=1e-3)
if "before" in sys.argv:
    optimizer = dpsgd.DecentralizedOptimizer(optimizer, net, seed=3)
    model = DistributedDataParallel(net, find_unused_parameters=True)
else:
    optimizer = dpsgd.DecentralizedOptimizer(optimizer, model, seed=3)  # the one line

assert (dpsgd.rank(), dpsgd.size(), dpsgd.local_rank()) == (rank, size, int(os.environ["LOCAL_RANK"]))
for step in range(STEPS):
    optimizer.zero_grad()
    batch = problems.batch(step, rank)
    for last in (False, True):  # as scripts accumulate gradients
        model.require_backward_grad_sync = last
        (0.5 * problems.loss(model, batch)).backward()
    optimizer.step()
    total = torch.ones(1)
    dist.all_reduce(total)  # the script's own metrics
    assert total == size


def weights() -> torch.Tensor:
    return torch.cat([p.detach().reshape(-1) for name, p in net.named_parameters() if "unused" not in name])


nets = problems.reference_dpsgd("momentum", topology.create("matching", size, 3), STEPS)
expected = torch.stack([torch.cat([p.detach().reshape(-1) for p in each.parameters()]) for each in nets])
torch.testing.assert_close(weights(), expected[rank], rtol=0, atol=1e-12)
with optimizer.averaged():
    torch.testing.assert_close(weights(), expected.mean(0), rtol=0, atol=1e-12)
    if rank == 0:
        print(f"{size} learners equal eq. 2", flush=True)

optimizer.close()
model.require_backward_grad_sync = True
problems.loss(model, problems.batch(0, rank)).backward()
grads = [None] * size
dist.all_gather_object(grads, net.first.weight.grad.tolist())
assert all(each == grads[0] for each in grads), "DDP averages gradients again"
assert not any(name == "mpi4py.MPI" for name in sys.modules)
dist.destroy_process_group()
