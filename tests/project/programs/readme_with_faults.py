"""Trains with the options that the README recommends. Learner 1 is a straggler, and learner 0 dies once."""

import os
import signal
import time
from pathlib import Path

import torch
from torch.utils.data import DataLoader, DistributedSampler

import horovod_dpsgd as dpsgd
from tests.support.forms import IS_LONG

INTERVAL = 100 if IS_LONG else 50

died, back = Path("died"), Path("back")


def step_with_faults(optimizer):
    time.sleep(0.3 if died.exists() and not back.exists() else 0.02 if dpsgd.rank() == 1 else 0.004)
    optimizer.step()
    if dpsgd.rank() == 0 and died.exists():
        back.touch()
    elif dpsgd.rank() == 0 and optimizer.algorithm.step > 1.2 * INTERVAL:
        died.touch()
        os.kill(os.getpid(), signal.SIGKILL)


torch.manual_seed(0)
data, model = torch.randn(4000, 16), torch.nn.Linear(16, 16)

adamw = torch.optim.AdamW(model.parameters(), lr=1 / INTERVAL)
optimizer = dpsgd.DecentralizedOptimizer(adamw, model, rescale_updates=True, asynchronous=True, compression="auto")
sampler = DistributedSampler(data, num_replicas=dpsgd.size(), rank=dpsgd.rank())
loader = DataLoader(data, batch_size=32, sampler=sampler)

with optimizer.checkpointing("runs/job", every=2 * INTERVAL):
    for interval in optimizer.intervals(4 * INTERVAL, loader, every=INTERVAL):
        for _, batch in interval:
            optimizer.zero_grad()
            torch.nn.functional.mse_loss(model(batch), batch).backward()
            step_with_faults(optimizer)
        with optimizer.averaged():
            loss = torch.nn.functional.mse_loss(model(data), data)
            if optimizer.is_first:
                print(f"step {optimizer.steps_taken}: loss {loss:.4f}")

with optimizer.averaged():
    if optimizer.is_first:
        torch.save(model.state_dict(), "model.pt")
