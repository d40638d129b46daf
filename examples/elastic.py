"""Fault-tolerant training: the numbered lines are what differs from three_lines.py.

    horovod-dpsgd elastic --learners 4 examples/elastic.py [EPOCHS [FOLDER]]

With 3000 epochs there is time to kill some learners, or to stop the job and resume it with another number of them.
Delete the folder to start again. mpirun and torchrun start the same script in a fixed group.
"""

import functools
import sys
from typing import TextIO

import torch
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

import horovod_dpsgd as dpsgd

torch.manual_seed(0)
angle = torch.rand(4000) * 12
label = torch.randint(0, 2, (4000,))
radius = angle / 12 + 0.05 * torch.randn(4000)
points = torch.stack([radius * torch.cos(angle + 3.14 * label), radius * torch.sin(angle + 3.14 * label)], dim=1)
data = TensorDataset(points, label)

model = torch.nn.Sequential(
    torch.nn.Linear(2, 64), torch.nn.ReLU(), torch.nn.Linear(64, 64), torch.nn.ReLU(), torch.nn.Linear(64, 2)
)
optimizer = torch.optim.Adam(model.parameters(), lr=0.01)
optimizer = dpsgd.DecentralizedOptimizer(optimizer, model)
sampler = DistributedSampler(data, num_replicas=dpsgd.size(), rank=dpsgd.rank())
loader = DataLoader(data, batch_size=50, sampler=sampler)
epochs = int(sys.argv[1]) if len(sys.argv) > 1 else 30
folder = sys.argv[2] if len(sys.argv) > 2 else "runs/elastic"


@functools.cache
def log() -> TextIO:
    """Open the log when it is first needed, since any learner may become the first. Treat wandb.init() alike."""
    return open(f"{folder}/log.txt", "a", buffering=1)


with optimizer.checkpointing(folder, every=500):  # 1: resumes, saves, and saves on SIGTERM
    if optimizer.is_first and optimizer.steps_taken:
        print(f"resuming after step {optimizer.steps_taken}: delete {folder} to start again", flush=True)
    for epoch, batches in optimizer.epochs(epochs, loader):  # 2: a new learner begins where the others are
        sampler.set_epoch(epoch)
        for inputs, targets in batches:
            optimizer.zero_grad()
            loss = torch.nn.functional.cross_entropy(model(inputs), targets)
            loss.backward()
            optimizer.step()
            mean_loss = optimizer.latest_mean("loss", loss)  # it waits for nobody
        if optimizer.is_first and (epoch + 1) % 10 == 0:
            for output in (sys.stdout, log()):
                print(f"epoch {epoch + 1} of {epochs}: loss {mean_loss:.3f}", file=output, flush=True)

with optimizer.averaged():  # the learners' weights differ: judge their mean
    accuracy = (model(points).argmax(1) == label).float().mean()
if optimizer.is_first:  # 3: place 0 may be empty
    print(f"accuracy {100 * accuracy:.1f} %")
