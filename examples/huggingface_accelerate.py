"""DPSGD in a script for Hugging Face's accelerate: the numbered lines are what it adds.

    mpirun -np 2 python examples/huggingface_accelerate.py [FOLDER]

A small network tells the points of two spirals apart.
"""

import sys

import torch
from torch.utils.data import DataLoader, TensorDataset

from horovod_dpsgd.integrations.accelerate import DecentralizedAccelerator  # 1

accelerator = DecentralizedAccelerator(rescale_updates=True)  # 2: instead of Accelerator

torch.manual_seed(0)
angle = torch.rand(4000) * 6
label = torch.randint(0, 2, (4000,))
radius = angle / 6 + 0.05 * torch.randn(4000)
points = torch.stack([radius * torch.cos(angle + 3.14 * label), radius * torch.sin(angle + 3.14 * label)], dim=1)
training = DataLoader(TensorDataset(points[:3000], label[:3000]), batch_size=50, shuffle=True)  # 50 for each learner
evaluation = DataLoader(TensorDataset(points[3000:], label[3000:]), batch_size=500)

model = torch.nn.Sequential(
    torch.nn.Linear(2, 64), torch.nn.ReLU(), torch.nn.Linear(64, 64), torch.nn.ReLU(), torch.nn.Linear(64, 2)
)
optimizer = torch.optim.Adam(model.parameters(), lr=0.01)
model, optimizer, training, evaluation = accelerator.prepare(model, optimizer, training, evaluation)

for _epoch in range(8):
    for inputs, targets in training:
        loss = torch.nn.functional.cross_entropy(model(inputs), targets)
        accelerator.backward(loss)
        optimizer.step()
        optimizer.zero_grad()

right = []
with torch.no_grad(), accelerator.averaged():  # 3: the learners' weights differ; judge their mean
    for inputs, targets in evaluation:
        right.append(accelerator.gather_for_metrics(model(inputs).argmax(1) == targets))
accelerator.print(f"accuracy {100 * torch.cat(right).float().mean():.1f} %")
accelerator.save_model(model, sys.argv[1] if len(sys.argv) > 1 else "runs/huggingface_accelerate")
