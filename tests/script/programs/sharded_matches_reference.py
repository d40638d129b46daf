"""DPSGD between replicas of a sharded transformer equals eq. 2 in one process, for every topology.

usage: torchrun --nproc-per-node 4 sharded_matches_reference.py
"""

import io
import os

import damped_gradients
import pytest
import second_moments
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.checkpoint.state_dict import (
    StateDictOptions,
    get_model_state_dict,
    get_optimizer_state_dict,
    set_optimizer_state_dict,
)
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import Shard, distribute_tensor
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module

import horovod_dpsgd as dpsgd
from horovod_dpsgd import topology
from tests.support.forms import IS_LONG
from tests.support.unlike_tensors import UnlikeTensors

REPLICAS, STEPS = 2, 4
LAYERS = 2 if IS_LONG else 1
OPTIMIZERS = {
    "momentum": lambda weights: torch.optim.SGD(weights, lr=0.05, momentum=0.9, weight_decay=1e-3),
    "adamw": lambda weights: torch.optim.AdamW(weights, lr=0.01),
}


class Transformer(nn.Module):
    """A small one, with tied weights, a frozen layer, and sizes that two processes cannot divide evenly."""

    def __init__(self) -> None:
        super().__init__()
        self.embedding = nn.Embedding(11, 6)
        self.blocks = nn.ModuleList(
            nn.TransformerEncoderLayer(6, 2, 9, dropout=0, batch_first=True) for _ in range(LAYERS)
        )
        self.norm = nn.LayerNorm(6)
        self.head = nn.Linear(6, 11, bias=False)
        self.head.weight = self.embedding.weight
        self.blocks[0].linear1.requires_grad_(False)

    def forward(self, tokens: torch.Tensor) -> torch.Tensor:
        hidden = self.embedding(tokens)
        for block in self.blocks:
            hidden = block(hidden)
        return self.head(self.norm(hidden))


def make() -> Transformer:
    torch.manual_seed(0)
    return Transformer().double()


def loss(model: nn.Module, step: int, rank: int) -> torch.Tensor:
    tokens = torch.randint(11, (3, 5), generator=torch.Generator().manual_seed(100 * step + rank))
    return nn.functional.cross_entropy(model(tokens[:, :-1]).flatten(0, 1), tokens[:, 1:].flatten())


def reference(graph: topology.Topology, optimizer: str, shards: int) -> list[nn.Module]:
    nets = [make() for _ in range(REPLICAS)]
    optimizers = [OPTIMIZERS[optimizer]([p for p in net.parameters() if p.requires_grad]) for net in nets]
    for step in range(STEPS):
        for replica, (net, opt) in enumerate(zip(nets, optimizers, strict=True)):
            opt.zero_grad()
            for shard in range(shards):
                (loss(net, step, replica * shards + shard) / shards).backward()
        matrix = torch.from_numpy(graph.matrix(step))
        with torch.no_grad():
            for same in zip(*(net.parameters() for net in nets), strict=True):
                mixed = torch.einsum("jk,k...->j...", matrix, torch.stack([p.detach() for p in same]))
                for p, new in zip(same, mixed, strict=True):
                    p.copy_(new)
        for opt in optimizers:
            opt.step()
    return nets


def whole(model: nn.Module) -> dict[str, torch.Tensor]:
    return get_model_state_dict(model, options=StateDictOptions(full_state_dict=True, cpu_offload=False))


def assert_equal(model: nn.Module, expected: dict[str, torch.Tensor]) -> None:
    found = whole(model)
    if found:  # PyTorch gives it to one process of a replica
        torch.testing.assert_close(found, expected, rtol=0, atol=1e-10)


def sharded(mesh: dist.DeviceMesh) -> nn.Module:
    model = make()
    for block in model.blocks:
        fully_shard(block, mesh=mesh)
    return fully_shard(model, mesh=mesh)


dist.init_process_group("gloo")
shards = dist.get_world_size() // REPLICAS
mesh = init_device_mesh("cpu", (REPLICAS, shards), mesh_dim_names=("replicate", "shard"))
replica, rank = mesh.get_local_rank("replicate"), dist.get_rank()

LAZILY = {"local_steps": 2, "mixing_strength": 0.5}
CASES = ("matching", "momentum", LAZILY), ("ring", "momentum", {}), ("complete", "momentum", {}), ("ring", "adamw", {})
for name, kind, options in CASES if IS_LONG else CASES[:1]:
    model = sharded(mesh["shard"])
    inner = OPTIMIZERS[kind]([p for p in model.parameters() if p.requires_grad])
    optimizer = dpsgd.DecentralizedOptimizer(inner, model, topology=name, seed=3, mesh=mesh["replicate"], **options)
    for step in range(STEPS):
        if step == STEPS - 1:  # resume from a file
            saved = io.BytesIO()
            torch.save(optimizer.state_dict(), saved)
            loss(model, step, rank).backward()
            optimizer.step()
            saved.seek(0)
            optimizer.load_state_dict(torch.load(saved, weights_only=True))
        optimizer.zero_grad()
        loss(model, step, rank).backward()
        optimizer.step()
    graph = topology.create(name, REPLICAS, 3)
    nets = reference(topology.lazy(graph, 2, 0.5) if options else graph, kind, shards)
    own = nets[replica].state_dict()
    mean = {key: sum(net.state_dict()[key] for net in nets) / REPLICAS for key in own}
    assert_equal(model, own)
    with optimizer.averaged():
        with torch.no_grad():
            loss(model, 0, 0)  # PyTorch may keep weights that it has gathered
        assert_equal(model, mean)
    assert_equal(model, own)
    torch.testing.assert_close(loss(model, 0, 0), loss(nets[replica], 0, 0))
    optimizer.close()
    if rank == 0:
        print(f"{name} {kind} equal", flush=True)

# All shards of a tensor get one factor, which is limited by the number of replicas and not by that of processes
model = sharded(mesh["shard"])
inner = OPTIMIZERS["adamw"]([p for p in model.parameters() if p.requires_grad])
optimizer = dpsgd.DecentralizedOptimizer(inner, model, mesh=mesh["replicate"], rescale_updates=True)
rates = []
inner._init_group = lambda group, *rest: rates.append(group["lr"]) or type(inner)._init_group(inner, group, *rest)
for step in range(6):
    optimizer.zero_grad()
    loss(model, step, rank).backward()
    optimizer.step()
factors = dpsgd.init().gather(optimizer.algorithm.rescaler.factors)
assert all(own == factors[replica * shards] for own in factors[replica * shards : (replica + 1) * shards])
assert max(rates) == 0.01 * max(factors[rank]) and 1 < max(map(max, factors)) < REPLICAS**0.5 + 1e-9
optimizer.close()
if IS_LONG:  # the small network below has shards of rows too
    second_moments.check(sharded(mesh["shard"]))
damped_gradients.check(lambda i, tensor: distribute_tensor(tensor, mesh["shard"], [Shard(1 if i == 1 else 0)]))

# Compressed exchanges bring the replicas together at their mean
model = sharded(mesh["shard"])
inner = torch.optim.SGD([p for p in model.parameters() if p.requires_grad], lr=0.1)
optimizer = dpsgd.DecentralizedOptimizer(inner, model, mesh=mesh["replicate"], compression=8)
loss(model, 0, rank).backward()
optimizer.step()
optimizer.zero_grad()
with optimizer.averaged():
    mean = {key: value.clone() for key, value in whole(model).items()}
distance = optimizer.consensus_distance()
for _ in range(30):
    optimizer.step()
assert optimizer.consensus_distance() < 0.5 * distance  # signs are slow to remove a few differences that are far larger
with optimizer.averaged():
    torch.testing.assert_close(whole(model), mean, rtol=0, atol=1e-6)
optimizer.close()

# The shards of small tensors get more of the bytes
model = UnlikeTensors()
fully_shard(model, mesh=mesh["shard"])
inner = torch.optim.AdamW(model.parameters())
optimizer = dpsgd.DecentralizedOptimizer(inner, model, mesh=mesh["replicate"], compression=64, rescale_updates=False)
model.train_steps(optimizer, range(14), rank)
assert model.small_over_large(optimizer.algorithm.counterparts) < 0.8
optimizer.close()

# A learning rate that is a tensor is still the script's own after the first broadcast, and after a state is loaded
for algo in ("ssgd", "dpsgd"):
    os.environ["DPSGD_ALGO"] = algo
    model, rate = sharded(mesh["shard"]), torch.tensor(0.1)
    inner = torch.optim.SGD([p for p in model.parameters() if p.requires_grad], lr=rate)
    optimizer = dpsgd.DecentralizedOptimizer(inner, model, mesh=mesh["replicate"])
    optimizer.load_state_dict(optimizer.state_dict())
    assert inner.param_groups[0]["lr"] is rate
    optimizer.close()

# Tensor parallelism inside replicas whose ranks descend; torch.distributed.checkpoint gets the first one's whole state
reversed_mesh = dist.DeviceMesh("cpu", mesh.mesh.flip(0), mesh_dim_names=("replicate", "tp"))
torch.manual_seed(0)
net = nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 2))
parallelize_module(net, reversed_mesh["tp"], {"0": ColwiseParallel(), "2": RowwiseParallel()})
optimizer = dpsgd.DecentralizedOptimizer(torch.optim.Adam(net.parameters()), net, mesh=reversed_mesh["replicate"])
net(torch.full((1, 4), replica - 0.5)).square().sum().backward()
optimizer.step()
mean = dpsgd.init().mean(net[0].weight.full_tensor())
first = dpsgd.init().broadcast(optimizer.state[net[0].weight]["exp_avg"].full_tensor(), root=shards)
state = get_optimizer_state_dict(net, optimizer)
assert torch.equal(state["state"]["0.weight"]["exp_avg"].full_tensor(), first)
set_optimizer_state_dict(net, optimizer, state)
assert torch.equal(optimizer.state[net[0].weight]["exp_avg"].full_tensor(), first)
optimizer.zero_grad()
optimizer.step()
torch.testing.assert_close(net[0].weight.full_tensor(), mean)
second_moments.check(net)  # it has shards of columns, and a bias that all ranks hold

with pytest.raises(ValueError, match=r"mesh=mesh\[\"replicate\"\]"):
    dpsgd.DecentralizedOptimizer(inner, model)
by_the_whole_mesh = fully_shard(make(), mesh=mesh)
with pytest.raises(ValueError, match="sharded by the whole mesh"):
    dpsgd.DecentralizedOptimizer(
        torch.optim.SGD(by_the_whole_mesh.parameters()), by_the_whole_mesh, mesh=mesh["replicate"]
    )
