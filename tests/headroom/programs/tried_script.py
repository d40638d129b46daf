"""An ordinary script: it accumulates gradients, scales its loss, warms up, and runs for longer than a trial.

usage: torchrun --nproc-per-node N tried_script.py RATE [wrapped | late | uneven | fails | ddp-join]

Without a second word it is a script for DistributedDataParallel that knows nothing of DPSGD. "late" wraps the
optimizers after their first update.
"""

import os
import sys
from contextlib import nullcontext

import torch
import torch.distributed as dist
from torch.distributed.checkpoint.state_dict import get_optimizer_state_dict
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

import horovod_dpsgd as dpsgd

EPOCHS, PASSES = 8, 2
rate, way = float(sys.argv[1]), "".join(sys.argv[2:])


class Nested(torch.optim.SGD):
    def step(self, closure=None):  # PyTorch calls its hooks twice
        return super().step(closure)


torch.manual_seed(0)
inputs = torch.randn(448, 8)
data = TensorDataset(inputs, (inputs[:, 0] > 0).long())
model = layers = torch.nn.Sequential(torch.nn.Linear(8, 32), torch.nn.Tanh(), torch.nn.Linear(32, 2))
optimizers = [Nested(layers[0].parameters(), rate, momentum=0.9), torch.optim.Adam(layers[2].parameters(), rate / 8)]
scheduler = torch.optim.lr_scheduler.LinearLR(optimizers[0], start_factor=0.5, total_iters=4)
if "RANK" in os.environ:
    dist.init_process_group("gloo")
    model = DistributedDataParallel(layers)
    get_optimizer_state_dict(model, optimizers[0])  # calls step(), as in a script that is about to resume
rank, size = (dist.get_rank(), dist.get_world_size()) if dist.is_initialized() else (dpsgd.rank(), dpsgd.size())
scaler = torch.amp.GradScaler("cpu", init_scale=8.0)
sampler = DistributedSampler(data, size, rank)
step = 0
for epoch in range(EPOCHS):
    sampler.set_epoch(epoch)
    batches = list(DataLoader(data, batch_size=16 * PASSES, sampler=sampler))
    with model.join() if way == "ddp-join" else nullcontext():
        for x, y in batches[:3] if way == "uneven" and rank == 1 else batches:
            if (way, step) in (("wrapped", 0), ("uneven", 0), ("late", 2)):
                chosen = {"late": {"rescale_updates": True}, "uneven": {"rescale_updates": False}}.get(way, {})
                optimizers = [dpsgd.DecentralizedOptimizer(optimizer, model, **chosen) for optimizer in optimizers]
            if (way, step, rank) == ("fails", 4, 1):
                raise KeyError("no such label")
            overflows = rank == 1 and step in (0, 5) and way != "uneven"
            total = 0.0
            for part, labels in zip(x.chunk(PASSES), y.chunk(PASSES), strict=True):
                loss = torch.nn.functional.cross_entropy(model(part), labels) / PASSES
                loss.register_hook(lambda g, overflows=overflows: g * (torch.inf if overflows else 1))
                scaler.scale(loss).backward()
                total += loss.item()
            os.write(1, f"seen {rank} {step} {total} {optimizers[0].param_groups[0]['lr']}\n".encode())
            for optimizer in optimizers:
                scaler.step(optimizer)
                optimizer.zero_grad()
            scaler.update()
            scheduler.step()
            step += 1
    if way == "uneven":
        optimizers[0].join()
    if rank == 0:
        with torch.no_grad():
            layers(inputs)
print("reached the end")
