"""Rank 1 skips a step, in a way that the job cannot survive: skips_too_much.py WAY."""

import sys

import torch
import torch.distributed as dist

import horovod_dpsgd as dpsgd
from horovod_dpsgd.job import whereabouts

way, whereabouts.TELL_AFTER = sys.argv[1], 0.5
learners, model = dpsgd.init(), torch.nn.Linear(2, 1)
if dist.is_torchelastic_launched():
    dist.init_process_group("gloo")
    model = torch.nn.parallel.DistributedDataParallel(model)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
optimizer = dpsgd.DecentralizedOptimizer(optimizer, model, stall_timeout=0, mix_after_update="late" in way)
batch = updates = 0
while (updates if "counter" in way else batch) < 9:
    is_bad, batch = (learners.rank, batch) == (1, 8 if "last" in way else 5), batch + 1
    optimizer.zero_grad()
    loss = model(torch.ones(2)).sum()
    if "before backward" in way and learners.rank == 1 and batch in (6, 7):  # a job survives a lag of one step
        continue
    loss.backward()
    torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
    if is_bad and "continue" in way:
        continue
    if not is_bad:
        optimizer.step()
        updates += 1
    if "all_reduce" in way:
        dist.all_reduce(loss.detach())
    if "mean_of" in way:
        learners.mean_of(loss.item())
if "averaged" in way:
    with optimizer.averaged():
        pass
