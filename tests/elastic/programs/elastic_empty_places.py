"""In every step the bias of learner 1, which is slow, moves away from that of learner 0 by 1."""

import os
import time

import torch

import horovod_dpsgd as dpsgd

model = torch.nn.Linear(1, 1)
optimizer = dpsgd.DecentralizedOptimizer(torch.optim.SGD(model.parameters(), 1.0), model)
while optimizer.steps_taken < 85:
    optimizer.zero_grad()
    (dpsgd.rank() * model(torch.zeros(1))).backward()
    time.sleep(0.05 * dpsgd.rank())
    optimizer.step()
os.write(1, f"distance {optimizer.consensus_distance():.3f}\n".encode())
