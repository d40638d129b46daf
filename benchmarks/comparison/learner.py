"""The task, and the training loop of each method."""

import itertools
import os
import time
from collections.abc import Callable, Iterator
from datetime import timedelta
from pathlib import Path
from typing import Any, NamedTuple

import torch
from torch import Tensor, distributed, nn
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks, powerSGD_hook
from torch.optim import Optimizer

import horovod_dpsgd as dpsgd
from benchmarks.comparison.plan import OF_TORCHFT, PEERS, TIMEOUT, Run
from benchmarks.nlp.language_task import LanguageTask
from horovod_dpsgd.training import recipe_file

WARMUP = 0.2  # of the time
CLIP_NORM = 0.25
CHECKPOINT_EVERY = 5  # steps, so that DDP loses little but the time to restart


class Step(NamedTuple):
    """What to call for the next batch. batches: how many of all learners the model has been trained on so far."""

    batches: float
    module: nn.Module
    optimizer: Optimizer
    average_gradients: Callable[[], None] = lambda: None


class Progress:
    """Memory that the learners share with the process that measures them, with a row for each learner."""

    def __init__(self, run: Run, task: LanguageTask) -> None:
        self.weights = nn.utils.parameters_to_vector(network(run, task).parameters()).detach()
        self.weights = self.weights.repeat(len(run.speeds), 1).share_memory_()
        # start: on the monotonic clock, 0 until then. pids: of the process that has written the row.
        # batches: see `Step`. computed: its own batches. late: the seconds by which these took too long in all.
        counters = torch.zeros(6, len(run.speeds), dtype=torch.float64).share_memory_().numpy()
        self.ready, self.start, self.pids, self.batches, self.computed, self.late = counters


def language_task(text: Path, width: int) -> LanguageTask:
    """Return the task of the recipe novels-cpu for any text."""
    keys = {"task": "text", "device": "cpu", "data_dir": text, "data_options": {"heldout_blocks": 1024}}
    keys["model_options"] = {"width": width, "hidden": 4 * width}
    return LanguageTask(recipe_file.load("novels-cpu", Path(__file__).parents[1] / "nlp/recipes", keys))


def network(run: Run, task: LanguageTask) -> nn.Module:
    torch.manual_seed(run.seed)
    return task.make_model()


def learn(run: Run, index: int, task: LanguageTask, progress: Progress, folder: Path) -> None:
    """Train until the process is killed. index: of the learner, which a replacement inherits."""
    model, shares = network(run, task), run.shares()
    adamw = torch.optim.AdamW(model.parameters(), run.settings["lr"], betas=(0.9, 0.95), fused=True)
    if run.method in OF_TORCHFT:
        steps = by_torchft(run, model, adamw, index)
    else:
        steps = by_ddp(run, model, adamw, folder) if run.method in PEERS else by_dpsgd(run, model, adamw)
    seconds = run.batch_seconds * shares[index] / run.speeds[index]
    for batches, module, optimizer, average_gradients in steps:
        progress.ready[index], progress.batches[index], progress.pids[index] = 1, batches, os.getpid()
        if seconds:  # else the time of a step is measured, and the copy would count
            torch.cat([p.detach().flatten() for p in model.parameters()], out=progress.weights[index])
        while not progress.start[index]:
            time.sleep(0.01)
        began = time.monotonic()
        generator = torch.Generator().manual_seed(hash((run.seed, index, int(progress.computed[index]))))
        chosen = torch.randint(task.samples, (round(run.batch * shares[index]),), generator=generator)
        optimizer.zero_grad()
        loss = task.loss(module, next(task.train_batches([chosen]))) * shares[index] * len(shares) / sum(shares)
        # The forward pass takes a third of the time. An all-reduce can overlap with all the rest
        time.sleep(max(0, began + seconds / 3 - time.monotonic()))
        progress.late[index] += time.monotonic() - began - seconds / 3
        loss.backward()
        average_gradients()
        nn.utils.clip_grad_norm_(model.parameters(), CLIP_NORM)
        time.sleep(max(0, began + seconds - time.monotonic()))
        passed = (time.monotonic() - float(progress.start[index])) / run.seconds
        for group in optimizer.param_groups:
            group["lr"] = run.settings["lr"] * max(0, min(passed / WARMUP, (1 - passed) / (1 - WARMUP)))
        optimizer.step()
        progress.computed[index] += 1


def by_dpsgd(run: Run, model: nn.Module, adamw: Optimizer) -> Iterator[Step]:
    options: dict[str, Any] = {"asynchronous": True, "compression": "auto"} if run.method == "dpsgd" else {}
    optimizer = dpsgd.DecentralizedOptimizer(adamw, model, rescale_updates=True, **options)
    while True:
        yield Step(optimizer.steps_taken * len(run.speeds), model, optimizer)


def by_ddp(run: Run, model: nn.Module, adamw: Optimizer, folder: Path) -> Iterator[Step]:
    distributed.init_process_group("gloo")
    # Only now, because the ranks may take longer to start
    distributed.distributed_c10d._set_pg_timeout(timedelta(seconds=TIMEOUT))
    first, path = 0, folder / "checkpoint.pt"
    if path.exists():
        first, state = torch.load(path)
        _load(model, adamw, state)
    module = nn.parallel.DistributedDataParallel(model, init_sync=False)  # all have loaded the same weights
    if run.method == "powersgd":
        low_rank = powerSGD_hook.PowerSGDState(None, int(run.settings["rank"]), start_powerSGD_iter=2)
        module.register_comm_hook(low_rank, powerSGD_hook.powerSGD_hook)
    else:
        module.register_comm_hook(None, default_hooks.fp16_compress_hook)
    for step in itertools.count(first):
        yield Step(step * sum(run.shares()), module, adamw)
        if distributed.get_rank() == 0 and (step + 1) % CHECKPOINT_EVERY == 0:
            torch.save((step + 1, _state(model, adamw)), folder / "partial.pt")
            (folder / "partial.pt").rename(path)


def by_torchft(run: Run, model: nn.Module, adamw: Optimizer, index: int) -> Iterator[Step]:
    import torchft
    from torchft.local_sgd import DiLoCo

    class Float16Manager(torchft.Manager):
        """Sends float16, as DDP's hook does. torchft's own quantization needs a GPU."""

        def allreduce(self, tensor: Tensor, should_quantize: bool = False) -> Any:
            work = super().allreduce(half := tensor.half())
            work.get_future().then(lambda _: tensor.copy_(half))
            return work

    def average_gradients() -> None:
        """In place of torchft's DistributedDataParallel: in 0.2.0 an assertion in it ends the survivors of a death."""
        gradients = [p.grad for p in model.parameters() if p.grad is not None]
        flat = nn.utils.parameters_to_vector(gradients)
        manager.allreduce(flat).wait()
        nn.utils.vector_to_parameters(flat, gradients)

    def committed() -> float:
        return float(manager.batches_committed() - manager.current_step() * sum(1 - share for share in run.shares()))

    host, timeout = os.environ["COMPARISON_HOST"], timedelta(seconds=run.settings.get("timeout", TIMEOUT))
    store = distributed.TCPStore(host, 0, is_master=True, wait_for_workers=False)
    manager = Float16Manager(
        torchft.ProcessGroupGloo(timeout), lambda state: _load(model, adamw, state), lambda: _state(model, adamw),
        min_replica_size=1, replica_id=str(index), use_async_quorum=run.method != "diloco", init_sync=False,
        rank=0, world_size=1, hostname=host, store_addr=host, store_port=store.port, timeout=timeout,
    )  # fmt: skip
    if run.method == "diloco":
        embedding, *others = model.children()  # about half of the weights
        parts, every = [embedding, nn.ModuleList(others)], int(run.settings["fragment_every"])
        rate, momentum = run.settings["outer_lr"], run.settings["outer_momentum"]
        outer = [torch.optim.SGD(part.parameters(), rate, momentum, nesterov=True) for part in parts]
        streaming = {"fragment_sync_delay": 2, "fragment_update_alpha": 0.5, "use_bucketization": True}
        with DiLoCo(manager, parts, adamw, outer, len(parts) * every, **streaming):
            for local in itertools.cycle(range(every)):
                yield Step(committed() * every + local * sum(run.shares()), model, adamw)
    optimizer = torchft.Optimizer(manager, adamw)
    while True:
        yield Step(committed(), model, optimizer, average_gradients)


def _state(model: nn.Module, optimizer: Optimizer) -> dict[str, Any]:
    return {"model": model.state_dict(), "optimizer": optimizer.state_dict()}


def _load(model: nn.Module, optimizer: Optimizer, state: dict[str, Any]) -> None:
    model.load_state_dict(state["model"])
    optimizer.load_state_dict(state["optimizer"])
