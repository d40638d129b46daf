"""Trains in any kind of job, and prints one line a learner: its own weights, their mean and the consensus distance."""

import json
import os
import sys

import torch

import horovod_dpsgd as dpsgd

torch.manual_seed(dpsgd.rank())
model = torch.nn.Sequential(torch.nn.Linear(3, 2, bias=False), torch.nn.BatchNorm1d(2))
optimizer = dpsgd.DecentralizedOptimizer(torch.optim.Adam(model.parameters(), 0.01), model, **json.loads(sys.argv[1]))
for _, batches in optimizer.epochs(3, torch.randn(5, 8, 3)):
    for inputs in batches:
        optimizer.zero_grad()
        (model(inputs) - inputs[:, :2]).square().mean().backward()
        optimizer.step()
numbers = [dpsgd.rank(), optimizer.steps_taken, optimizer.consensus_distance(), *model[0].weight.flatten().tolist()]
with optimizer.averaged():
    numbers += [int(optimizer.is_first), *model[0].weight.flatten().tolist(), *model[1].running_var.tolist()]
os.write(1, f"\nresult {numbers}\n".encode())
