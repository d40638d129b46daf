"""An elastic script with the habits that its arguments name. Without any it is correct."""

import copy
import sys

import torch
import torch.distributed as dist
from torch.distributed import all_reduce

import horovod_dpsgd as dpsgd

habits = sys.argv[1:]
dist.init_process_group("gloo")
rank = dpsgd.rank()
torch.manual_seed(rank if "own-head" in habits else 0)
head = torch.nn.Linear(4, 1)
layers = torch.nn.Linear(4, 4), torch.nn.BatchNorm1d(4), torch.nn.Dropout()
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Sequential(*layers))
optimizer = dpsgd.DecentralizedOptimizer([torch.optim.SGD(part.parameters()) for part in (model, head)], model)
for group in optimizer.param_groups:
    group["initial_lr"] = group["lr"]  # as a script does that computes its rate from the step
if "scheduler" in habits:
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer.optimizers[1], 5)
ema = copy.deepcopy(model.module)
if "unregistered" not in habits:
    optimizer.register_state(ema)
if optimizer.is_first:
    print("training begins")
torch.manual_seed(dist.get_rank() if "same-data" in habits else rank)
data = torch.randn(20, 8, 4)
torch.seed()  # with other dropout masks, equal batches give different gradients

for interval in map(enumerate, data.split(10)) if "own-steps" in habits else optimizer.intervals(20, data, every=10):
    for _, batch in interval:
        optimizer.zero_grad()
        all_reduce(tokens := torch.tensor(len(batch)))
        (head(model(input=batch)).square().sum() / tokens).backward()
        optimizer.step()
        assert 0 <= optimizer.latest_mean("rank", torch.tensor(rank)) < dpsgd.size()
    with optimizer.averaged(ema, head, accuracy_by_class := torch.ones(4)), torch.no_grad():
        loss = model(data[0]).mean()
        dpsgd.init().mean_of(loss)
        all_reduce(torch.tensor(int(optimizer.is_first)))
        dist.barrier()
