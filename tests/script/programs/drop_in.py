"""`DecentralizedOptimizer` in a user's script: scheduler, parameter groups, state_dict, averaged evaluation."""

import gc
import sys
import weakref

import pytest
import torch

import horovod_dpsgd as dpsgd
from horovod_dpsgd.job import connecting
from horovod_dpsgd.job.groups import mpi
from tests.support import problems

parser = problems.parser()
parser.add_argument("--topology", default="matching")
given = parser.parse_args()
job = problems.start(*given.nodes)
if job.nodes > 1:  # the library must see the pretended nodes too
    connecting.connect = lambda: job
net = problems.model()
first, second = list(net.parameters())[:2], list(net.parameters())[2:]
inner = torch.optim.SGD([{"params": first}, {"params": second, "lr": 0.05}], lr=0.1, momentum=0.9)
optimizer = dpsgd.DecentralizedOptimizer(inner, net, topology=given.topology, seed=4)
scheduler = torch.optim.lr_scheduler.StepLR(optimizer, step_size=3, gamma=0.5)


def train(start: int, stop: int) -> torch.Tensor:
    for step in range(start, stop):
        optimizer.zero_grad()
        problems.loss(net, problems.batch(step, dpsgd.rank())).backward()
        optimizer.step()
        scheduler.step()
    return problems.flat(net)


train(0, 4)
assert [group["lr"] for group in inner.param_groups] == [0.05, 0.025], "the scheduler reaches the wrapped optimizer"
assert optimizer.algorithm.exchange.step == 4, "one step of the topology per step, for any number of parameter groups"
saved, saved_scheduler = optimizer.state_dict(), scheduler.state_dict()
after = train(4, 9)
for _ in range(2):
    optimizer.load_state_dict(saved)
    scheduler.load_state_dict(saved_scheduler)
    assert torch.equal(train(4, 9), after), "training on from a state_dict repeats the steps bit for bit"
if job.size > 1:
    others = job.gather(saved)[(job.rank + 1) % job.size]
    optimizer.load_state_dict(others)
    with pytest.raises(ValueError, match=r"the state of learner \d of .* was given to learner"):
        optimizer.step()
    optimizer.load_state_dict(saved | {"decentralized": saved["decentralized"] | {"step": 4 + job.rank}})
    with pytest.raises(ValueError, match=r"learner 1 of .* was given the state of step 5, learner 0 that of step 4"):
        optimizer.step()
    optimizer.load_state_dict(saved)

assert job.mean(torch.tensor(job.rank)) == (job.size - 1) / 2, (
    "the mean of integers too, such as counts of right answers"
)
assert job.sum(torch.ones(2, dtype=torch.bfloat16)).tolist() == [job.size] * 2
assert job.mean(torch.tensor(40000.0, dtype=torch.float16)) == 40000, "though the sum has no place in 16 bits"
with pytest.MonkeyPatch.context() as patch:
    patch.setattr(mpi, "LARGEST", 16)
    assert job.sum(torch.arange(5)).tolist() == [job.size * each for each in range(5)], "more than one MPI call takes"

everyone = job.gather(problems.flat(net))
with optimizer.averaged():
    torch.testing.assert_close(problems.flat(net), torch.stack(everyone).mean(0))
assert torch.equal(problems.flat(net), everyone[job.rank])
optimizer.close()
torch.testing.assert_close(problems.flat(net), torch.stack(everyone).mean(0))
assert "horovod" not in sys.modules, "DPSGD needs no Horovod"
optimizer.close()
with optimizer.averaged():
    torch.testing.assert_close(problems.flat(net), torch.stack(everyone).mean(0))
with pytest.raises(RuntimeError, match="is closed"):
    optimizer.step()
with pytest.raises(RuntimeError, match="is closed"):
    optimizer.load_state_dict(saved)
again = dpsgd.DecentralizedOptimizer(inner, net, topology=given.topology)
problems.loss(net, problems.batch(0, dpsgd.rank())).backward()
again.step()
again.close()
rounding = dpsgd.DecentralizedOptimizer(inner, net, topology="ring", compression="bfloat16")
assert job.size == 1 or rounding.algorithm.exchange.compressed
with pytest.raises(ValueError, match='compression is "none", "bfloat16"'):
    dpsgd.DecentralizedOptimizer(inner, net, compression="fp16")
problems.loss(net, problems.batch(0, dpsgd.rank())).backward()
rounding.step()
rounding.close()
reference = weakref.ref(again)
del again, rounding
gc.collect()
assert reference() is None, "a closed optimizer can be freed"

if job.size > 1:
    with pytest.raises(ValueError, match="topologies differ"):
        dpsgd.DecentralizedOptimizer(torch.optim.SGD(net.parameters()), net, seed=job.rank)
net.register_buffer("mask", torch.ones(1).expand(3))
with pytest.raises(ValueError, match="mask is sparse, or expanded"):
    dpsgd.DecentralizedOptimizer(torch.optim.SGD(net.parameters()), net)
if job.size > 1:
    other = torch.nn.Linear(2, 2 + job.rank)
    with pytest.raises(ValueError, match="the model of rank 1 differs"):
        dpsgd.DecentralizedOptimizer(torch.optim.SGD(other.parameters()), other)
if job.rank == 0:
    print("drop-in works")
