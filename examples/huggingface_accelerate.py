"""DPSGD in a script for Hugging Face's accelerate: the numbered lines are what it adds.

    mpirun -np 2 python examples/huggingface_accelerate.py [FOLDER]
    horovod-dpsgd elastic --learners 2 examples/huggingface_accelerate.py [FOLDER]

A small network tells the points of two spirals apart. A second run resumes from the newest checkpoint in FOLDER.
"""

import sys
from pathlib import Path

import torch
from accelerate.utils import DataLoaderConfiguration
from torch.utils.data import DataLoader, TensorDataset

from horovod_dpsgd.integrations.accelerate import DecentralizedAccelerator  # 1

folder = Path(sys.argv[1] if len(sys.argv) > 1 else "runs/huggingface_accelerate")
same_order = DataLoaderConfiguration(use_seedable_sampler=True)  # after a resume
accelerator = DecentralizedAccelerator(dataloader_config=same_order)  # 2: instead of Accelerator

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
saved = sorted(folder.glob("step-*"))
if saved:
    accelerator.load_state(saved[-1])

for _epoch, batches in optimizer.epochs(8, training):  # 3: a resumed or new learner continues where the job is
    for inputs, targets in batches:
        loss = torch.nn.functional.cross_entropy(model(inputs), targets)
        accelerator.backward(loss)
        optimizer.step()
        optimizer.zero_grad()
    accelerator.save_state(folder / f"step-{optimizer.steps_taken:06d}")

right = []
with torch.no_grad(), accelerator.averaged():  # 4: the learners' weights differ; judge their mean
    for inputs, targets in evaluation:
        right.append(accelerator.gather_for_metrics(model(inputs).argmax(1) == targets))
accelerator.print(f"accuracy {100 * torch.cat(right).float().mean():.1f} %")
accelerator.save_model(model, folder)
