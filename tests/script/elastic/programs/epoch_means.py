"""Two asynchronous learners of different speeds average a loss around each step, and their rank after each epoch."""

import time

import torch

import horovod_dpsgd as dpsgd

model, learners = torch.nn.Linear(2, 1), dpsgd.init()
optimizer = dpsgd.DecentralizedOptimizer(torch.optim.SGD(model.parameters()), model, asynchronous=True)
for epoch, batches in optimizer.epochs(60, range(3)):
    for _ in batches:
        time.sleep(0.004 * learners.rank)
        if epoch % 3 == 0:
            assert learners.mean_of(7) == 7
        optimizer.step()
        if epoch % 3 == 1:
            assert learners.mean_of(9) == 9
    assert learners.mean_of(learners.rank) == 0.5, f"epoch {epoch}"
