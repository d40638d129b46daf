"""The task, and the training loop of each method."""

import itertools
import os
import time
from collections.abc import Iterator
from datetime import timedelta
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import torch
from torch import Tensor, distributed, nn
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks, powerSGD_hook
from torch.optim import Optimizer

import horovod_dpsgd as dpsgd
from benchmarks.comparison.plan import ELASTIC, OF_TORCHFT, Run
from benchmarks.cv.mnist import Split

BATCH, WARMUP = 128, 10
CHECKPOINT_EVERY = 5  # steps, so that DDP loses little but the time to restart
FRAGMENT_EVERY = 10  # steps: DiLoCo averages the first layer and the others in turn

Steps = Iterator[tuple[int, nn.Module, Optimizer]]  # before each batch: the job's step, and what to call


class Progress:
    """Memory that the learners share with the process that measures them, with a row for each learner."""

    def __init__(self, run: Run) -> None:
        self.weights = nn.utils.parameters_to_vector(network(run).parameters()).detach().repeat(len(run.speeds), 1)
        self.weights.share_memory_()
        # pids: of the process that has written the row. late: the seconds by which all its batches ended too late.
        counters = torch.zeros(5, len(run.speeds), dtype=torch.float64).share_memory_().numpy()
        self.ready, self.pids, self.steps, self.batches, self.late = counters


def network(run: Run) -> nn.Sequential:
    torch.manual_seed(run.seed)
    sizes = itertools.pairwise([784, run.width // 2, run.width, run.width])
    return nn.Sequential(*(nn.Sequential(nn.Linear(*size), nn.ReLU()) for size in sizes), nn.Linear(run.width, 10))


def inputs(images: Tensor) -> Tensor:
    return images.flatten(1) / 255


def learn(run: Run, index: int, data: Split, progress: Progress, folder: Path) -> None:
    """Train until the process is killed. index: of the learner, which a replacement inherits."""
    model = network(run)
    adamw = torch.optim.AdamW(model.parameters(), run.settings["lr"], fused=True)
    if run.method in OF_TORCHFT:
        steps = by_torchft(run, model, adamw, index)
    else:
        steps = by_ddp(run, model, adamw, folder) if run.method in ("ddp", "powersgd") else by_dpsgd(run, model, adamw)
    for step, module, optimizer in steps:
        # The clock starts when all are ready. An elastic job has waited for all by itself, and its learners must not
        # stop here, as another may still need their state.
        progress.ready[slice(None) if run.method in ELASTIC else index] = 1
        while not progress.ready.all():
            time.sleep(0.01)
        due = time.monotonic() + run.batch_seconds / run.speeds[index]
        for group in optimizer.param_groups:  # this schedule has no end, so it suits a run of any length
            group["lr"] = run.settings["lr"] * min((step + 1) / WARMUP, (WARMUP / (step + 1)) ** 0.5)
        generator = torch.Generator().manual_seed(hash((run.seed, index, int(progress.batches[index]))))
        chosen = torch.randint(len(data.labels), (BATCH,), generator=generator)
        optimizer.zero_grad()
        loss = nn.functional.cross_entropy(module(inputs(data.images[chosen])), data.labels[chosen])
        time.sleep(max(0, due - time.monotonic()))  # before the backward pass, in which DDP waits for the others
        progress.late[index] += time.monotonic() - due
        loss.backward()
        optimizer.step()
        if run.batch_seconds:  # else the time of a step is measured, and the copy would count
            torch.cat([p.detach().flatten() for p in model.parameters()], out=progress.weights[index])
        progress.steps[index], progress.pids[index] = step + 1, os.getpid()
        progress.batches[index] += 1


def by_dpsgd(run: Run, model: nn.Module, adamw: Optimizer) -> Steps:
    options: dict[str, Any] = {"asynchronous": True, "compression": "auto"} if run.method == "dpsgd" else {}
    optimizer = dpsgd.DecentralizedOptimizer(adamw, model, rescale_updates=True, **options)
    while True:
        yield optimizer.steps_taken, model, optimizer


def by_ddp(run: Run, model: nn.Module, adamw: Optimizer, folder: Path) -> Steps:
    distributed.init_process_group("gloo")
    first, path = 0, folder / "checkpoint.pt"
    if path.exists():
        first, state = torch.load(path)
        _load(model, adamw, state)
    module = nn.parallel.DistributedDataParallel(model)
    if run.method == "powersgd":
        low_rank = powerSGD_hook.PowerSGDState(None, int(run.settings["rank"]), start_powerSGD_iter=2)
        module.register_comm_hook(low_rank, powerSGD_hook.powerSGD_hook)
    else:
        module.register_comm_hook(None, default_hooks.fp16_compress_hook)
    for step in itertools.count(first):
        yield step, module, adamw
        if distributed.get_rank() == 0 and (step + 1) % CHECKPOINT_EVERY == 0:
            torch.save((step + 1, _state(model, adamw)), folder / "partial.pt")
            (folder / "partial.pt").rename(path)


def by_torchft(run: Run, model: nn.Sequential, adamw: Optimizer, index: int) -> Steps:
    import torchft
    from torchft.local_sgd import DiLoCo

    class Float16Manager(torchft.Manager):
        """Sends float16, as DDP's hook does. torchft's own quantization needs a GPU."""

        def allreduce(self, tensor: Tensor, should_quantize: bool = False) -> SimpleNamespace:
            work = super().allreduce(half := tensor.half())
            return SimpleNamespace(wait=lambda: (work.wait(), tensor.copy_(half)))

    class Averaging(torchft.Optimizer):
        """In place of torchft's DistributedDataParallel: in 0.2.0 an assertion in it ends the survivors of a death."""

        def step(self) -> None:
            gradients = [p.grad for p in model.parameters() if p.grad is not None]
            flat = nn.utils.parameters_to_vector(gradients)
            manager.allreduce(flat).wait()
            nn.utils.vector_to_parameters(flat, gradients)
            super().step()

    host = os.environ["COMPARISON_HOST"]
    limit = {"timeout": timedelta(seconds=run.settings["timeout"])} if "timeout" in run.settings else {}
    store = distributed.TCPStore(host, 0, is_master=True, wait_for_workers=False)
    manager = Float16Manager(
        torchft.ProcessGroupGloo(**limit), lambda state: _load(model, adamw, state), lambda: _state(model, adamw),
        min_replica_size=1, replica_id=str(index), use_async_quorum=run.method != "diloco", init_sync=False,
        rank=0, world_size=1, hostname=host, store_addr=host, store_port=store.port, **limit,
    )  # fmt: skip
    if run.method == "diloco":
        parts, rate, momentum = [model[:1], model[1:]], run.settings["outer_lr"], run.settings["outer_momentum"]
        outer = [torch.optim.SGD(part.parameters(), rate, momentum, nesterov=True) for part in parts]
        with DiLoCo(manager, parts, adamw, outer, 2 * FRAGMENT_EVERY, fragment_sync_delay=1, fragment_update_alpha=0.5):
            for local in itertools.cycle(range(FRAGMENT_EVERY)):
                yield manager.current_step() * FRAGMENT_EVERY + local, model, adamw
    optimizer = Averaging(manager, adamw)
    while True:
        yield manager.current_step(), model, optimizer


def _state(model: nn.Module, optimizer: Optimizer) -> dict[str, Any]:
    return {"model": model.state_dict(), "optimizer": optimizer.state_dict()}


def _load(model: nn.Module, optimizer: Optimizer, state: dict[str, Any]) -> None:
    model.load_state_dict(state["model"])
    optimizer.load_state_dict(state["optimizer"])
