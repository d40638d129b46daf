"""DPSGD between replicas of a model that is larger than a device: the numbered lines are what it adds to FSDP2.

    torchrun --nproc-per-node 4 examples/sharded_transformer.py [FOLDER [CHECKPOINTS]]
    horovod-dpsgd elastic --learners 2 --ranks-per-learner 2 examples/sharded_transformer.py [FOLDER [CHECKPOINTS]]

Two replicas of a small transformer, each divided between two processes, learn to sort letters. Under the second command
you can kill any process: its learner restarts, and the other one trains on. FOLDER gets the final model, and
CHECKPOINTS the states to resume from.
"""

import os
import sys
from contextlib import nullcontext

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as checkpoint
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

import horovod_dpsgd as dpsgd  # 1

LETTERS = 10
LENGTH = 4
STEPS = 100

device = "cuda" if torch.cuda.is_available() else "cpu"
if device == "cuda":
    torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
dist.init_process_group("cpu:gloo,cuda:nccl" if device == "cuda" else "gloo")
# In an elastic job the process group is that of one learner, and holds one replica
replicas = 1 if "DPSGD_RANKS_PER_LEARNER" in os.environ else 2
mesh = init_device_mesh(device, (replicas, dist.get_world_size() // replicas), mesh_dim_names=("replicate", "shard"))


class Sorter(nn.Module):
    def __init__(self, width: int = 32) -> None:
        super().__init__()
        self.letters = nn.Embedding(LETTERS, width)
        self.places = nn.Parameter(torch.randn(LENGTH, width))
        layer = nn.TransformerEncoderLayer(width, 4, 4 * width, dropout=0, batch_first=True)
        self.blocks = nn.TransformerEncoder(layer, 2)
        self.head = nn.Linear(width, LETTERS)

    def forward(self, words: torch.Tensor) -> torch.Tensor:
        return self.head(self.blocks(self.letters(words) + self.places))


torch.manual_seed(0)
model = Sorter().to(device)
for block in model.blocks.layers:
    fully_shard(block, mesh=mesh["shard"])  # by this dimension only, or gradients are averaged over replicas, too
fully_shard(model, mesh=mesh["shard"])
optimizer = torch.optim.AdamW(model.parameters(), lr=5e-3)
optimizer = dpsgd.DecentralizedOptimizer(optimizer, model, mesh=mesh["replicate"])  # 2


def loss_and_accuracy(count: int, seed: int) -> tuple[torch.Tensor, torch.Tensor]:
    words = torch.randint(LETTERS, (count, LENGTH), generator=torch.Generator().manual_seed(seed)).to(device)
    scores = model(words).flatten(0, 1)
    targets = words.sort(1).values.flatten()
    return nn.functional.cross_entropy(scores, targets), (scores.argmax(1) == targets).float().mean()


with optimizer.checkpointing(sys.argv[2], every=20) if len(sys.argv) > 2 else nullcontext():  # 3: resumes and saves
    while (step := optimizer.steps_taken) < STEPS:  # 4: a restarted learner begins where the others are
        loss, _ = loss_and_accuracy(64, seed=1 + step * dpsgd.size() + dpsgd.rank())  # every process has its own data
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        if optimizer.is_first and step % 20 == 0:
            print(f"step {step}: loss {loss.item():.4f}", flush=True)

with optimizer.averaged(), torch.no_grad():  # 5: the replicas' weights differ, so judge and save their mean
    loss, right = loss_and_accuracy(1000, seed=0)
    has_first = torch.tensor(int(optimizer.is_first))
    dist.all_reduce(has_first)  # in an elastic job only one learner's process group saves
    if has_first and len(sys.argv) > 1:
        checkpoint.save({"model": model.state_dict()}, checkpoint_id=sys.argv[1])
if optimizer.is_first:
    print(f"loss {loss:.4f}, accuracy {100 * right:.1f} %")
dist.destroy_process_group()
