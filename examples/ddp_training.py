"""A whole script for DistributedDataParallel: autocast, a schedule, checkpoints, and resuming.

    torchrun --nproc-per-node 2 --max-restarts 3 examples/ddp_training.py runs/dpsgd
    DPSGD_ALGO=ssgd torchrun --nproc-per-node 2 examples/ddp_training.py runs/ssgd
    torchrun --nproc-per-node 2 examples/ddp_training.py runs/ddp --plain        # without this library

Started again, it resumes after the last epoch that it has saved. The lines for DPSGD are marked.
"""

import argparse
import os
from contextlib import nullcontext
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

import horovod_dpsgd as dpsgd  # DPSGD

EPOCHS = 6

parser = argparse.ArgumentParser()
parser.add_argument("folder", type=Path, help="for the checkpoint; all ranks must see it")
parser.add_argument("--plain", action="store_true", help="train by DistributedDataParallel alone")
parser.add_argument("--stop-after", type=int, default=EPOCHS, metavar="EPOCHS", help="to try resuming")
parser.add_argument("--seed", type=int, default=0)
args = parser.parse_args()

device = "cuda" if torch.cuda.is_available() else "cpu"
if device == "cuda":
    torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
dist.init_process_group("nccl" if device == "cuda" else "gloo")

torch.manual_seed(args.seed)
points = torch.randn(3000, 2, device=device)
labels = (points.prod(1) > 0).long()
data = TensorDataset(points[:2000], labels[:2000])
sampler = DistributedSampler(data)
loader = DataLoader(data, batch_size=50, sampler=sampler)

network = nn.Sequential(nn.Linear(2, 32), nn.ReLU(), nn.Linear(32, 2)).to(device)
model = DistributedDataParallel(network)
optimizer = torch.optim.AdamW(model.parameters())
if not args.plain:
    optimizer = dpsgd.DecentralizedOptimizer(optimizer, model)  # DPSGD
scheduler = torch.optim.lr_scheduler.OneCycleLR(optimizer, max_lr=0.05, total_steps=EPOCHS * len(loader))

parts = {"optimizer": optimizer, "scheduler": scheduler, "network": network}
checkpoint = args.folder / "checkpoint.pt"
epochs_done = 0
args.folder.mkdir(parents=True, exist_ok=True)
if checkpoint.exists():
    saved = torch.load(checkpoint, map_location=device)
    epochs_done = saved["epochs_done"]
    for name, part in parts.items():
        part.load_state_dict(saved[name])

for epoch in range(epochs_done, args.stop_after):
    sampler.set_epoch(epoch)
    model.train()
    for inputs, targets in loader:
        optimizer.zero_grad()
        with torch.autocast(device, torch.bfloat16):
            loss = nn.functional.cross_entropy(model(inputs), targets)
        loss.backward()
        optimizer.step()
        scheduler.step()

    model.eval()
    with nullcontext() if args.plain else optimizer.averaged():  # DPSGD: every rank enters
        if dist.get_rank() == 0:
            with torch.no_grad():
                scores = network(points[2000:])
            loss = nn.functional.cross_entropy(scores, labels[2000:])
            accuracy = (scores.argmax(1) == labels[2000:]).float().mean()
            print(f"epoch {epoch + 1}: held-out loss {loss:.4f}, accuracy {100 * accuracy:.1f} %", flush=True)
            state = {name: part.state_dict() for name, part in parts.items()}
            torch.save(state | {"epochs_done": epoch + 1}, args.folder / "unfinished.pt")
            os.replace(args.folder / "unfinished.pt", checkpoint)  # a failure leaves the last one whole

dist.destroy_process_group()
