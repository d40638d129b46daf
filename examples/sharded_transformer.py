"""DPSGD between replicas of a model that is larger than a device: the numbered lines are what it adds to FSDP2.

    torchrun --nproc-per-node 4 examples/sharded_transformer.py [FOLDER]

Two replicas of a small transformer, each divided between two processes, learn to sort letters.
"""

import os
import sys

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as checkpoint
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

import horovod_dpsgd as dpsgd  # 1

LETTERS, LENGTH = 10, 4

device = "cuda" if torch.cuda.is_available() else "cpu"
if device == "cuda":
    torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
dist.init_process_group("cpu:gloo,cuda:nccl" if device == "cuda" else "gloo")
mesh = init_device_mesh(device, (2, dist.get_world_size() // 2), mesh_dim_names=("replicate", "shard"))


class Sorter(nn.Module):
    def __init__(self, width: int = 32) -> None:
        super().__init__()
        self.letters, self.places = nn.Embedding(LETTERS, width), nn.Parameter(torch.randn(LENGTH, width))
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
optimizer = dpsgd.DecentralizedOptimizer(optimizer, model, mesh=mesh["replicate"], rescale_updates=True)  # 2

torch.manual_seed(1 + dist.get_rank())  # every process has data of its own
for _step in range(100):
    words = torch.randint(LETTERS, (64, LENGTH), device=device)
    optimizer.zero_grad()
    nn.functional.cross_entropy(model(words).flatten(0, 1), words.sort(1).values.flatten()).backward()
    optimizer.step()

with optimizer.averaged(), torch.no_grad():  # 3: the replicas' weights differ; judge and save their mean
    words = torch.randint(LETTERS, (1000, LENGTH), device=device)
    right = (model(words).argmax(2) == words.sort(1).values).float().mean()
    if len(sys.argv) > 1:
        checkpoint.save({"model": model.state_dict()}, checkpoint_id=sys.argv[1])
if dist.get_rank() == 0:
    print(f"accuracy {100 * right:.1f} %")
dist.destroy_process_group()
