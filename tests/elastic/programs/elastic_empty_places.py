"""In every step the bias of learner 1 moves away from that of learner 0 by 1."""

import os

import torch

import horovod_dpsgd as dpsgd

model = torch.nn.Linear(1, 1)
optimizer = dpsgd.DecentralizedOptimizer(torch.optim.SGD(model.parameters(), 1.0), model)
while optimizer.steps_taken < 30:
    optimizer.zero_grad()
    (dpsgd.rank() * model(torch.zeros(1))).backward()
    optimizer.step()
os.write(1, f"distance {optimizer.consensus_distance():.3f}\n".encode())
