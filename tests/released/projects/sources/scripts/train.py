"""A script with the topology that its argument names, a scheduler, and a state that it saves and loads."""

import sys

import horovod_dpsgd as dpsgd
import torch


class EveryOtherStep(dpsgd.Topology):
    name = "every other step"
    period = 2

    def row(self, step, rank):
        return {rank: 1.0} if step % 2 else {0: 0.5, 1: 0.5}


learners = dpsgd.init()
torch.manual_seed(0)
model = torch.nn.Linear(3, 1)
topology = {"ring": "ring", "periodic": EveryOtherStep(2)}[sys.argv[1]]
optimizer = dpsgd.DecentralizedOptimizer(torch.optim.SGD(model.parameters(), 0.1, 0.9), model, topology=topology)
scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 3)
for step, rows in enumerate(torch.arange(144.0).view(6, 2, 4, 3).sin()):
    optimizer.zero_grad()
    (model(rows[learners.rank]) - learners.rank).square().mean().backward()
    optimizer.step()
    scheduler.step()
    if step == 2:
        optimizer.load_state_dict(optimizer.state_dict())
print("project: rank", learners.rank, *model.weight[0].tolist())
optimizer.close()
