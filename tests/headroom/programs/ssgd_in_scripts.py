"""DPSGD_ALGO=ssgd makes a script train by eq. 1, also under DDP, with unequal data, closures and overflows.

usage: mpirun -np N python ssgd_in_scripts.py        (or torchrun, which adds the models under DDP)
"""

import os
import sys

import pytest
import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

import horovod_dpsgd as dpsgd
from tests.support import problems

STEPS = 5
os.environ["DPSGD_ALGO"] = "ssgd" if int(os.environ.get("RANK", 0)) == 0 else "learner 0's word counts"


def batches(rank: int, uneven: bool) -> list:
    """The last learner has fewer batches if they are uneven."""
    return [problems.batch(step, rank) for step in range(STEPS - 2 * (uneven and rank == size - 1))]


def reference(optimizer: str, uneven: bool = False, epochs: int = 2) -> torch.Tensor:
    """Eq. 1 in one process: the mean of the learners' gradients, where one without a batch has a gradient of 0."""
    net = problems.model()
    opt = problems.OPTIMIZERS[optimizer]([p for p in net.parameters() if p.requires_grad])
    data = [batches(rank, uneven) for rank in range(size)]
    for _ in range(epochs):
        for step in range(STEPS):
            opt.zero_grad()
            losses = [problems.loss(net, each[step]) for each in data if step < len(each)]
            (sum(losses) / size).backward()
            opt.step()
    return problems.flat(net)


def train(optimizer: str, under_ddp: str = "", uneven: bool = False) -> None:
    net = model = problems.model()
    plain = problems.OPTIMIZERS[optimizer]([p for p in net.parameters() if p.requires_grad])
    if under_ddp == "before":
        model = DistributedDataParallel(net)
    opt = dpsgd.DecentralizedOptimizer(plain, model, topology="ring")
    if under_ddp == "after":
        model = DistributedDataParallel(net)
    for _ in range(2):
        for batch in batches(rank, uneven):
            opt.zero_grad()
            problems.loss(model, batch).backward()
            opt.step()
        opt.join()
    expected = reference(optimizer, uneven)
    torch.testing.assert_close(problems.flat(net), expected, rtol=0, atol=1e-7)
    with opt.averaged():
        torch.testing.assert_close(problems.flat(net), expected, rtol=0, atol=1e-7)
    saved = opt.state_dict()
    problems.loss(model, problems.batch(9, rank)).backward()
    opt.step()
    opt.load_state_dict(saved)
    torch.testing.assert_close(problems.flat(net), expected, rtol=0, atol=1e-7)
    opt.close()
    if rank == 0:
        print(f"{optimizer} {under_ddp} {'uneven' if uneven else 'even'} equals eq. 1", flush=True)


if dist.is_torchelastic_launched():
    dist.init_process_group("gloo")
learners = dpsgd.init()
rank, size = learners.rank, learners.size
for optimizer in problems.OPTIMIZERS:
    train(optimizer)
train("momentum", uneven=True)
if dist.is_initialized():
    for when in ("before", "after"):
        train("momentum", when)
    train("adam", "before", uneven=True)

problems.seed(7)
net = torch.nn.Sequential(torch.nn.Linear(6, 5), torch.nn.Tanh(), torch.nn.Linear(5, 3)).double()
opt = dpsgd.DecentralizedOptimizer(torch.optim.LBFGS(net.parameters(), lr=0.1), net)


def closure() -> torch.Tensor:
    opt.zero_grad()
    loss = problems.loss(net, problems.batch(0, rank))
    loss.backward()
    return loss


first = opt.step(closure)
assert learners.gather(first.item()) == [first.item()] * size, "the mean loss"
assert opt.step(closure) < first
assert len(set(map(tuple, learners.gather(problems.flat(net).tolist())))) == 1, "the learners stay equal"
opt.close()

for under_ddp in (False, True)[: 1 + dist.is_initialized()]:
    net = model = problems.model()
    if under_ddp:
        model = DistributedDataParallel(net)
    opt = dpsgd.DecentralizedOptimizer(torch.optim.SGD(net.parameters(), lr=0.1), model)
    scaler, before = torch.amp.GradScaler("cpu"), problems.flat(net)
    loss = problems.loss(model, problems.batch(0, rank)) * (float("inf") if rank == size - 1 else 1)
    scaler.scale(loss).backward()
    scaler.step(opt)
    after = learners.gather(problems.flat(net).tolist())
    assert all(each == after[0] for each in after) and problems.flat(net).isfinite().all()
    assert torch.equal(problems.flat(net), before) == under_ddp, "DDP's mean is not finite: all leave the update out"
    opt.close()

table = torch.nn.Embedding(size + 1, 2, sparse=True)
sparse = dpsgd.DecentralizedOptimizer(torch.optim.SparseAdam(table.parameters(), lr=0.1), table)
before = table.weight.detach().clone()
table(torch.tensor([rank])).sum().backward()
sparse.step()
torch.testing.assert_close(before - table.weight.detach(), torch.tensor([[0.1] * 2] * size + [[0.0] * 2]))
sparse.close()

os.environ["DPSGD_ALGO"] = "adam"
with pytest.raises(ValueError, match="DPSGD_ALGO is 'adam'"):
    dpsgd.DecentralizedOptimizer(opt.optimizer, net)
assert not any(name.startswith("horovod.") for name in sys.modules)
if rank == 0:
    print("closures and overflows too", flush=True)
