"""A whole script for Horovod: gradient accumulation, clipping, metrics, checkpoints, and resuming on rank 0.

    horovodrun -np 2 python examples/horovod_training.py runs/dpsgd
    horovodrun -np 2 python examples/horovod_training.py runs/horovod --plain        # without this library

Started again, it resumes after the last epoch that it has saved. The lines for DPSGD are marked.
"""

import argparse
import os
from contextlib import nullcontext
from pathlib import Path

import horovod.torch as hvd
import torch
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

import horovod_dpsgd as dpsgd  # DPSGD

EPOCHS = 6
PASSES = 2  # backward passes in a step

parser = argparse.ArgumentParser()
parser.add_argument("folder", type=Path, help="for the checkpoint; only rank 0 needs to see it")
parser.add_argument("--plain", action="store_true", help="train by Horovod alone")
parser.add_argument("--fp16", action="store_true", help="send 16 bits for each number")
parser.add_argument("--stop-after", type=int, default=EPOCHS, metavar="EPOCHS", help="to try resuming")
args = parser.parse_args()

hvd.init()
device = "cuda" if torch.cuda.is_available() else "cpu"
if device == "cuda":
    torch.cuda.set_device(hvd.local_rank())

# The task is to tell whether a point lies inside a circle.
torch.manual_seed(0)
points = torch.randn(5000, 2).to(device)
labels = (points.norm(dim=1) < 1.2).long()
data = TensorDataset(points[:4000], labels[:4000])
sampler = DistributedSampler(data, num_replicas=hvd.size(), rank=hvd.rank())
loader = DataLoader(data, batch_size=25 * PASSES, sampler=sampler, drop_last=True)
held_out = slice(4000 + hvd.rank(), None, hvd.size())

model = nn.Sequential(nn.Linear(2, 32), nn.ReLU(), nn.Linear(32, 2)).to(device)
optimizer = torch.optim.SGD(model.parameters(), lr=0.02 * hvd.size(), momentum=0.9)
options = {
    "named_parameters": model.named_parameters(),
    "compression": hvd.Compression.fp16 if args.fp16 else hvd.Compression.none,
    "backward_passes_per_step": PASSES,
    "op": hvd.Average,
}
if args.plain:
    optimizer = hvd.DistributedOptimizer(optimizer, **options)
    averaged = nullcontext
else:
    optimizer = dpsgd.DecentralizedOptimizer(optimizer, model, **options)  # DPSGD
    averaged = optimizer.averaged  # DPSGD

checkpoint = args.folder / "checkpoint.pt"
epochs_done = 0
if hvd.rank() == 0 and checkpoint.exists():
    saved = torch.load(checkpoint, map_location=device)
    model.load_state_dict(saved["model"])
    optimizer.load_state_dict(saved["optimizer"])
    epochs_done = saved["epochs_done"]
epochs_done = hvd.broadcast_object(epochs_done, root_rank=0)
hvd.broadcast_parameters(model.state_dict(), root_rank=0)
hvd.broadcast_optimizer_state(optimizer, root_rank=0)


def train(epoch: int) -> None:
    model.train()
    sampler.set_epoch(epoch)
    for inputs, targets in loader:
        optimizer.zero_grad()
        for some_inputs, some_targets in zip(inputs.chunk(PASSES), targets.chunk(PASSES), strict=True):
            loss = nn.functional.cross_entropy(model(some_inputs), some_targets)
            (loss / PASSES).backward()
        optimizer.synchronize()
        nn.utils.clip_grad_norm_(model.parameters(), 2.0)
        with optimizer.skip_synchronize():
            optimizer.step()


@torch.no_grad()
def validate(epoch: int) -> None:
    model.eval()
    own_loss = nn.functional.cross_entropy(model(points[held_out]), labels[held_out])
    loss = hvd.allreduce(own_loss, name="loss")
    if hvd.rank() == 0:
        print(f"epoch {epoch}: held-out loss {loss:.4f}", flush=True)


def save(epoch: int) -> None:
    args.folder.mkdir(parents=True, exist_ok=True)
    state = {"model": model.state_dict(), "optimizer": optimizer.state_dict(), "epochs_done": epoch}
    torch.save(state, args.folder / "unfinished.pt")
    os.replace(args.folder / "unfinished.pt", checkpoint)  # a failure leaves the last one whole


with averaged():  # DPSGD
    validate(epochs_done)
for epoch in range(epochs_done + 1, args.stop_after + 1):
    train(epoch)
    with averaged():  # DPSGD: every rank enters
        validate(epoch)
        if hvd.rank() == 0:
            save(epoch)
