"""Scripts on GPUs, compared with eq. 2. Usage: torchrun ... scenes.py SCENE,...; each rank prints "ended" at last."""

import os
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from pathlib import Path
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from simulated_gpu import count
from torch import nn

import horovod_dpsgd as dpsgd
from horovod_dpsgd import parameters, topology
from horovod_dpsgd.algorithms.rescaling import Rescaler
from horovod_dpsgd.gossip.async_pairs.pending import PendingWeights
from horovod_dpsgd.gossip.codecs.codec import CopyCodec
from horovod_dpsgd.gossip.codecs.modulo import ModuloCodec
from horovod_dpsgd.job.groups.nccl import NcclGroup
from horovod_dpsgd.pytorch import common_calls, process_groups
from tests.script.programs import damped_gradients, second_moments
from tests.support.forms import IS_LONG

if "OMPI_COMM_WORLD_RANK" in os.environ or "PMI_RANK" in os.environ:
    os.environ["LOCAL_RANK"] = str(dpsgd.local_rank())
HAS_RANK = "RANK" in os.environ and "DPSGD_MEET" not in os.environ
RANK, SIZE = (int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])) if HAS_RANK else (dpsgd.rank(), dpsgd.size())
FOLDER = Path(os.environ["SIMULATED_FOLDER"])
RATE, STEPS = 0.125, 4
parameters.MIN_SCRATCH = 16  # so that small models have several blocks


class Product(nn.Module):
    """The gradient of its output is its input, so eq. 2 has a closed form."""

    def __init__(self) -> None:
        super().__init__()
        self.first, self.second = nn.Parameter(torch.ones(40, 30)), nn.Parameter(torch.ones(7))

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return (self.first * x).sum() + (self.second * x[0, :7]).sum()


def batch(step: int, rank: int) -> torch.Tensor:
    return torch.randn(40, 30, generator=torch.Generator().manual_seed(100 * step + rank))


def expected(name: str = "matching", size: int = SIZE, batch=batch) -> torch.Tensor:
    """`first` of all learners after STEPS steps."""
    graph, weights = topology.create(name, size), torch.ones(size, 40, 30, dtype=torch.float64)
    for step in range(STEPS):
        gradients = torch.stack([batch(step, rank) for rank in range(size)])
        weights = torch.tensordot(torch.from_numpy(graph.matrix(step)), weights, 1) - RATE * gradients
    return weights


def wrap(model: nn.Module, **options) -> dpsgd.DecentralizedOptimizer:
    return dpsgd.DecentralizedOptimizer(torch.optim.SGD(model.parameters(), RATE), model, **options)


def train(model: nn.Module, optimizer: dpsgd.DecentralizedOptimizer, after_step=lambda step, loss: None) -> None:
    for step in range(optimizer.steps_taken, STEPS):
        optimizer.zero_grad()
        loss = model(batch(step, RANK).to(next(model.parameters()).dtype).cuda())
        loss.backward()
        optimizer.step()
        after_step(step, loss.detach())


def check(weights: torch.Tensor, wanted: torch.Tensor, tolerance: float = 1e-5) -> None:
    torch.testing.assert_close(weights.detach().cpu().double(), wanted, rtol=0, atol=tolerance)


def check_with_mean(model: Product, optimizer, wanted: torch.Tensor, tolerance: float = 1e-5) -> None:
    with optimizer.averaged():
        check(model.first, wanted.mean(0), tolerance)
    check(model.first, wanted[RANK], tolerance)


def ddp() -> None:
    """A script for DistributedDataParallel that synchronizes and sums its loss; then other ways of mixing."""
    dist.init_process_group("nccl")
    model = nn.parallel.DistributedDataParallel(Product().cuda())
    communicators = count("communicators")
    optimizer = wrap(model)
    train(model, optimizer, lambda _, loss: (torch.cuda.synchronize(), dist.all_reduce(loss), loss.item()))
    optimizer.join()
    check_with_mean(model.module, optimizer, expected())
    assert count("communicators") == communicators + 1
    optimizer.close()
    cases = [
        ("complete", torch.float32, "none", 1e-5),
        ("matching", torch.bfloat16, "none", 0.03),
        ("ring", torch.float32, "bfloat16", 0.02),
    ]
    if IS_LONG:
        cases += [
            ("ring", torch.float32, "none", 1e-5),
            ("ring", torch.bfloat16, "none", 0.03),
            ("complete", torch.bfloat16, "none", 0.03),
        ]
    for name, dtype, compression, tolerance in cases:
        model, peers = Product().to("cuda", dtype), count("peers")
        model.second.data[0] = -torch.inf
        optimizer = wrap(model, topology=name, compression=compression)
        train(model, optimizer)
        check_with_mean(model, optimizer, expected(name), tolerance)
        assert model.second[0] == -torch.inf and model.second[1:].isfinite().all()
        assert name != "ring" or count("peers") == peers + 2, "only the neighbours are connected"
        optimizer.close()
    dist.destroy_process_group()


def moments() -> None:
    model = nn.ParameterList(torch.zeros(shape) for shape in [(9, 4), (9,), (3, 4, 2), ()]).cuda()
    second_moments.check(model, fused=True)
    damped_gradients.check(lambda _, tensor: tensor.cuda(), fused=True, lr=torch.tensor(1e-3, device="cuda"))


def sharded() -> None:
    from torch.distributed.fsdp import CPUOffloadPolicy, fully_shard

    mesh = dist.init_device_mesh("cuda", (2, 2), mesh_dim_names=("replicate", "shard"))
    model = fully_shard(Product().cuda(), mesh=mesh["shard"])
    optimizer = wrap(model, mesh=mesh["replicate"])
    train(model, optimizer)
    wanted = expected(size=2, batch=lambda step, k: (batch(step, 2 * k) + batch(step, 2 * k + 1)) / 2)
    check(model.first.full_tensor(), wanted[RANK // 2])
    with optimizer.averaged():
        check(model.first.full_tensor(), wanted.mean(0))
    offloaded = fully_shard(Product(), mesh=mesh["shard"], offload_policy=CPUOffloadPolicy())
    with wrap(offloaded, mesh=mesh["replicate"]).checkpointing(FOLDER / "offloaded", every=1):
        pass  # saving gathers shards that are in host memory, by NCCL
    if RANK == 0:
        assert torch.equal(torch.load(max((FOLDER / "offloaded").glob("*.pt")))["model"]["first"], Product().first)
    dist.destroy_process_group()  # and no close()


def hosts() -> None:
    """Two hosts that are one learner each, with and without DDP. A host sends one model per step."""
    dist.init_process_group("nccl")
    ranks = SIZE // 2
    wanted = expected(size=2, batch=lambda step, k: sum(batch(step, ranks * k + r) for r in range(ranks)) / ranks)
    for around in (nn.parallel.DistributedDataParallel, lambda model: model):
        model = around(inner := Product().cuda())
        optimizer, of_all_ranks = wrap(model, ranks_per_learner="host"), common_calls.so_far()
        with mock.patch.object(process_groups, "swap", wraps=process_groups.swap) as swap:
            train(model, optimizer, lambda step, _, swap=swap: step or swap.reset_mock())  # leave the start out
        sent = sum(dpsgd.init().gather_on_node(sum(call.args[1].nbytes for call in swap.call_args_list)))
        assert 1 <= sent / (STEPS - 1) / sum(p.nbytes for p in inner.parameters()) <= 1.05, sent
        assert common_calls.so_far() == of_all_ranks
        optimizer.join()
        with optimizer.averaged():
            check(inner.first, wanted.mean(0))
        check(inner.first, wanted[RANK // ranks])
    dist.destroy_process_group()  # and no close()


def pairs() -> None:
    """Two learners of two ranks under mpirun. NCCL fails in the second one."""
    model = Product().cuda()
    failing = mock.patch.object(NcclGroup, "all_reduce", side_effect=dist.DistBackendError("invalid device ordinal"))
    with failing if RANK >= 2 else nullcontext():
        optimizer = wrap(model, ranks_per_learner=2)
    train(model, optimizer)
    wanted = expected(size=2, batch=lambda step, k: (batch(step, 2 * k) + batch(step, 2 * k + 1)) / 2)
    check_with_mean(model, optimizer, wanted.repeat_interleave(2, 0))
    assert (count("nccl_kernels") > STEPS) == (RANK < 2)


def slow_momentum() -> None:
    """A fused Adam, whose steps and learning rate are on the GPU, moves as on the CPU. That rate begins at 0."""
    weights = []
    for device in ("cuda", "cpu"):
        model, lr = Product().to(device), torch.zeros((), device=device)
        optimizer = torch.optim.Adam(model.parameters(), lr, fused=True)
        rescaler = Rescaler(optimizer, model, lambda: 4, step=lambda: 1000, slow_momentum=True)
        for step in range(14):
            lr.fill_(RATE * (step >= 4))
            optimizer.zero_grad()
            model(batch(step, 0).to(device)).backward()
            with rescaler.applied():
                optimizer.step()
        weights.append(model.first.detach())
    check(weights[0], weights[1].double())


def plain() -> None:
    """No process group, and no close()."""
    model = Product().cuda()
    optimizer = wrap(model)
    train(model, optimizer)
    check_with_mean(model, optimizer, expected())


def mixed_dtypes() -> None:
    """kernels.py refuses the copies that older releases of PyTorch get wrong."""
    model = Product().cuda()
    model.second.data = model.second.data.bfloat16()
    optimizer = wrap(model)
    train(model, optimizer)
    check_with_mean(model, optimizer, expected())
    check(model.second, expected()[RANK, 0, :7], 0.03)


class Statistics:
    """Keeps the tensors that it is given. It makes one of them only in its first update."""

    def __init__(self, device: str) -> None:
        self.state = {"sums": [torch.zeros(7, device=device)], "last": None, "updates": torch.zeros(())}

    def update(self, weights: torch.Tensor) -> None:
        self.state["sums"][0] += weights
        self.state["updates"] += 1
        self.state["last"] = weights.clone()

    def state_dict(self) -> dict:
        return self.state

    def load_state_dict(self, state: dict) -> None:
        self.state = state


def registered() -> None:
    """A run resumes on GPUs from a checkpoint of CPUs, and then from its own."""
    for resumed, device in enumerate(("cpu", "cuda", "cuda")):
        model, statistics = Product().to(device), Statistics(device)
        optimizer = wrap(model)
        optimizer.register_state(statistics)
        with optimizer.checkpointing(FOLDER / "kept", 100):
            state = statistics.state
            assert state["updates"] == resumed and state["updates"].is_cpu and state["sums"][0].device.type == device
            assert resumed < 2 or state["last"].is_cuda
            optimizer.step()
            statistics.update(model.second.detach())
        optimizer.close()


def one_rank_has_sent() -> None:
    """Rank 0 alone sends weights for a step that never comes."""
    model = Product().cuda()
    optimizer = wrap(model, mix_after_update=True)
    train(model, optimizer)
    if RANK == 0:
        optimizer.algorithm.exchange.publish()
    model.first.data.fill_(RANK)
    with optimizer.averaged():
        check(model.first, torch.full((40, 30), 0.5, dtype=torch.float64))


def late() -> None:
    """`torch.cuda.synchronize()` waits for no straggler, and no deadlock follows if one rank changes its weights."""
    dist.init_process_group("nccl")
    model = Product().cuda()
    optimizer = wrap(model)
    for step in range(30):
        optimizer.zero_grad()
        loss = model(batch(step, RANK).cuda())
        loss.backward()
        while RANK == 1 and step == 3 and not (FOLDER / "synchronized").exists():
            time.sleep(0.01)
        if RANK == 1 and step > 4:
            model.second.data.clamp_(max=-step)
        optimizer.step()
        torch.cuda.synchronize()
        if step == 3:
            (FOLDER / "synchronized").touch()
        dist.all_reduce(loss.detach())
        loss.item()
    assert optimizer.participant.timing.is_late
    dist.destroy_process_group()


def nan() -> None:
    """Rank 1 sends weights that are not finite, and goes back to good ones. Rank 0's must stay finite."""
    for name in ("matching", "complete"):
        model = Product().cuda()
        optimizer = wrap(model, topology=name)

        def spoil(step: int, _loss: torch.Tensor, model: Product = model) -> None:
            if RANK == 1 and step in (1, 2):
                model.first.data.fill_(torch.nan if step == 1 else 1)
            assert RANK == 1 or model.first.isfinite().all()

        train(model, optimizer, spoil)
        assert model.first.isfinite().all()
        optimizer.close()


def coded() -> None:
    """`compression=N` keeps the mean, and brings learners together."""
    model = Product().cuda()
    optimizer = wrap(model, compression=4)
    train(model, optimizer)
    model.zero_grad()
    distance = optimizer.consensus_distance()
    for _ in range(8):
        optimizer.step()
    assert optimizer.consensus_distance() < 0.3 * distance
    with optimizer.averaged():
        check(model.first, expected().mean(0))
    optimizer.close()


def coding_thread() -> None:
    """A thread makes codecs between two steps, and averages with small and large messages as it does on CPUs."""
    fractions = (0.01, 1, 1, 1) if IS_LONG else (0.01, 1, 1)

    def average(flats: list[parameters.FlatParameters], pair: list[PendingWeights]) -> None:
        codecs = [ModuloCodec(flat, 64, topology.Matching(2), [0, 0]) for flat in flats]
        rounds = [[codec.part(0.5, fraction) for codec in codecs] for fraction in fractions]
        rounds += [[CopyCodec(flat, is_rounded) for flat in flats] for is_rounded in (True, False)]
        for number, codecs in enumerate(rounds):
            one, other = (weights.encode(codec, number) for weights, codec in zip(pair, codecs, strict=True))
            one.correct(other.payload, 0.125)
            other.correct(one.payload, 0.125)

    results = []
    for device in ("cpu", "cuda"):
        models = [Product(), Product()]
        for rank, model in enumerate(models):
            model.first.data = batch(0, rank)
        flats = [parameters.FlatParameters(model.to(device)) for model in models]
        pair = [PendingWeights(flat) for flat in flats]
        with ThreadPoolExecutor(1) as thread:
            thread.submit(average, flats, pair).result()
        with pair[0].corrected():
            results.append(flats[0].gather())
    check(results[1], results[0].double())


def capture() -> None:
    """Nothing is sent while a CUDA graph is captured. The stand-in has no graphs, so the capture is only announced."""
    model = Product().cuda()
    optimizer = wrap(model)
    train(model, optimizer)
    kernels = count("nccl_kernels")
    with mock.patch("torch.cuda.is_current_stream_capturing", return_value=True):
        model(batch(0, RANK).cuda()).backward()
        with pytest.raises(RuntimeError, match="CUDA graph"):
            optimizer.step()
    assert count("nccl_kernels") == kernels
    optimizer.step()
    optimizer.close()


def restart() -> None:
    """The job fails once. Then the rank that makes NCCL's address comes last."""
    is_restarted = (FOLDER / "failed").exists()
    time.sleep(2 * (is_restarted and RANK == 0))
    dist.init_process_group("nccl")
    dist.all_reduce(torch.ones(1, device="cuda"))
    plain()
    if not is_restarted:
        (FOLDER / "failed").touch()
        dpsgd.init().barrier()
        os._exit(1)
    dist.destroy_process_group()


if "--host-each" in sys.argv:  # each rank is alone on a host, and leaves all GPUs but the first unused
    os.environ |= {"GROUP_RANK": str(RANK), "LOCAL_RANK": "0"}
if "--two-hosts" in sys.argv:
    os.environ["GROUP_RANK"] = str(2 * RANK // SIZE)
torch.cuda.set_device(int(os.environ["LOCAL_RANK"]) % torch.cuda.device_count())
for scene in sys.argv[1].split(","):
    globals()[scene]()
print("ended")
