"""Implement each compared method: how it connects its learners, averages, saves, and leaves when it is preempted.

Each is a generator of steps, which returns when the model has its final weights and these are saved.
"""

import itertools
import os
import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, nullcontext
from datetime import timedelta
from pathlib import Path
from typing import Any, NamedTuple

import torch
from torch import Tensor, distributed, nn
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks, powerSGD_hook
from torch.optim import Optimizer

import horovod_dpsgd as dpsgd
from benchmarks.measurements.comparison.plan import TIMEOUT, PlannedRun
from horovod_dpsgd.system.files import atomic_file

CHECKPOINT_EVERY = 50  # steps, for the methods that need a checkpoint only if all hosts are lost
DDP_CHECKPOINT_EVERY = 5  # so that DDP loses little but the time to restart


class Step(NamedTuple):
    """What to call for the next batch.

    Attributes:
        batches: How many of all learners the model has been trained on so far.
    """

    batches: float
    module: nn.Module
    optimizer: Optimizer
    average_gradients: Callable[[], None] = lambda: None
    evaluating: Callable[[], AbstractContextManager[Any]] = nullcontext


class TrainingState(NamedTuple):
    """What a method trains.

    Attributes:
        rank: The learner's rank, which a replacement inherits.
        is_over: Whether it is time for the final save.
    """

    rank: int
    model: nn.Module
    adamw: Optimizer
    folder: Path
    is_over: Callable[[], bool]

    def state_dict(self) -> dict[str, Any]:
        return {"model": self.model.state_dict(), "optimizer": self.adamw.state_dict()}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.model.load_state_dict(state["model"])
        self.adamw.load_state_dict(state["optimizer"])


def by_dpsgd(run: PlannedRun, learner: TrainingState) -> Iterator[Step]:
    model = learner.model
    disk = learner.folder / os.environ["COMPARISON_HOST"]
    options: dict[str, Any] = {"asynchronous": True, "compression": "auto"} if run.method == "dpsgd" else {}
    options |= {"topology": "matching", "local_checkpoints": True}
    optimizer = dpsgd.DecentralizedOptimizer(learner.adamw, model, **options)
    with optimizer.checkpointing(disk, every=CHECKPOINT_EVERY) if run.is_whole_job else nullcontext():
        while not learner.is_over():
            yield Step(optimizer.steps_taken * len(run.speeds), model, optimizer, evaluating=optimizer.averaged)
    model.load_state_dict(torch.load(max(disk.glob("checkpoint-*.pt")))["model"])


def by_ddp(run: PlannedRun, learner: TrainingState) -> Iterator[Step]:
    distributed.init_process_group("gloo")
    # Only now, because the ranks may take longer to start
    distributed.distributed_c10d._set_pg_timeout(timedelta(seconds=TIMEOUT))
    first = 0
    path = learner.folder / "checkpoint.pt"
    if path.exists():
        learner.load_state_dict(saved := torch.load(path))
        first = saved["step"]
    module = nn.parallel.DistributedDataParallel(learner.model, init_sync=False)  # all have loaded the same weights
    if run.method == "powersgd":
        low_rank = powerSGD_hook.PowerSGDState(None, int(run.settings["rank"]), start_powerSGD_iter=2)
        module.register_comm_hook(low_rank, powerSGD_hook.powerSGD_hook)
    else:
        module.register_comm_hook(None, default_hooks.fp16_compress_hook)
    every = DDP_CHECKPOINT_EVERY if learner.rank == 0 else 0
    for step in _saving(learner, every, path, learner.state_dict, first):
        yield Step(step * sum(run.shares()), module, learner.adamw)


def by_torchft(run: PlannedRun, learner: TrainingState) -> Iterator[Step]:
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

    model = learner.model
    adamw = learner.adamw
    host = os.environ["COMPARISON_HOST"]
    timeout = timedelta(seconds=run.settings.get("timeout", TIMEOUT))
    store = distributed.TCPStore(host, 0, is_master=True, wait_for_workers=False)
    manager = Float16Manager(
        torchft.ProcessGroupGloo(timeout),
        learner.load_state_dict,
        learner.state_dict,
        min_replica_size=1,
        replica_id=str(learner.rank),
        use_async_quorum=run.method != "diloco",
        init_sync=False,
        rank=0,
        world_size=1,
        hostname=host,
        store_addr=host,
        store_port=store.port,
        timeout=timeout,
    )
    # The state that heals a replica, which includes DiLoCo's outer optimizers
    steps = _saving(learner, CHECKPOINT_EVERY, learner.folder / f"{learner.rank}.pt", manager._manager_state_dict)
    if run.method == "diloco":
        embedding, *others = model.children()  # about half of the weights
        parts = [embedding, nn.ModuleList(others)]
        every = int(run.settings["fragment_every"])
        rate = run.settings["outer_lr"]
        momentum = run.settings["outer_momentum"]
        outer = [torch.optim.SGD(part.parameters(), rate, momentum, nesterov=True) for part in parts]
        streaming = {"fragment_sync_delay": 2, "fragment_update_alpha": 0.5, "use_bucketization": True}
        with DiLoCo(manager, parts, adamw, outer, len(parts) * every, **streaming):
            for step in steps:
                yield Step(committed() * every + step % every * sum(run.shares()), model, adamw)
    else:
        optimizer = torchft.Optimizer(manager, adamw)
        for _ in steps:
            yield Step(committed(), model, optimizer, average_gradients)


def _saving(learner: TrainingState, every: int, path: Path, state: Callable[[], Any], first: int = 0) -> Iterator[int]:
    """Yield a peer's step numbers. Saves every so many steps (0: never), on SIGTERM, and at the end.

    Only learner 0 ends. If another saw the time run out a step sooner, learner 0 would wait for it in an all-reduce.
    """
    preempted = threading.Event()
    signal.signal(signal.SIGTERM, lambda *_: preempted.set())
    for step in itertools.count(first):
        yield step
        is_last = learner.rank == 0 and learner.is_over()
        is_leaving = preempted.is_set()
        if is_last or is_leaving or (every and (step + 1) % every == 0):
            with atomic_file(path, suffix=str(learner.rank)) as file:
                torch.save(state() | {"step": step + 1}, file)
        if is_leaving:
            os._exit(128 + signal.SIGTERM)
        if is_last:
            return
