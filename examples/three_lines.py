"""DPSGD in a plain PyTorch script: the numbered lines are what it adds.

    mpirun -np 2 python examples/three_lines.py

A small network classifies the points of two spirals.
"""

import torch
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

import horovod_dpsgd as dpsgd  # 1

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
optimizer = dpsgd.DecentralizedOptimizer(optimizer, model)  # 2
sampler = DistributedSampler(data, num_replicas=dpsgd.size(), rank=dpsgd.rank())  # 3

for epoch in range(30):
    sampler.set_epoch(epoch)
    for inputs, targets in DataLoader(data, batch_size=50, sampler=sampler):
        optimizer.zero_grad()
        loss = torch.nn.functional.cross_entropy(model(inputs), targets)
        loss.backward()
        optimizer.step()

with optimizer.averaged():  # the learners' weights differ: judge their mean
    accuracy = (model(points).argmax(1) == label).float().mean()
if dpsgd.rank() == 0:
    print(f"accuracy {100 * accuracy:.1f} %")
