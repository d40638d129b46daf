"""An elastic script with the habits that its arguments name. Without any it is correct."""

import copy
import sys

import torch
import torch.distributed as dist
from torch.distributed import all_reduce

import horovod_dpsgd as dpsgd

habits = sys.argv[1:]
dist.init_process_group("gloo")
rank = dist.get_rank() if "no-rank" in habits else dpsgd.rank()
torch.manual_seed(rank if "own-head" in habits else 0)
head = torch.nn.Linear(4, 1)
layers = torch.nn.Linear(4, 4), torch.nn.BatchNorm1d(4), torch.nn.Dropout()
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Sequential(*layers))
optimizer = dpsgd.DecentralizedOptimizer([torch.optim.SGD(part.parameters()) for part in (model, head)], model)
ema = copy.deepcopy(model.module)
if "unregistered" not in habits:
    optimizer.register_state(ema)
torch.manual_seed(dist.get_rank() if "same-data" in habits else rank)
data = torch.randn(20, 8, 4)
torch.seed()  # with other dropout masks, equal batches give different gradients

for interval in map(enumerate, data.split(10)) if "own-steps" in habits else optimizer.intervals(20, data, every=10):
    for _, batch in interval:
        optimizer.zero_grad()
        head(model(input=batch)).square().mean().backward()
        optimizer.step()
    with optimizer.averaged(ema, head), torch.no_grad():
        loss = model(data[0]).mean()
        all_reduce(loss) if "all-reduce" in habits else dpsgd.init().mean_of(loss)
        all_reduce(torch.tensor(int(optimizer.is_first)))
        dist.barrier()
