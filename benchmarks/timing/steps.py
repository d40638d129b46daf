"""Training steps for timing: without communication, and with each algorithm."""

from __future__ import annotations

import statistics
from collections.abc import Iterable
from typing import Literal

import torch
from torch import Tensor

from benchmarks.timing.models import Workload
from horovod_dpsgd import algorithms, topology
from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.script.optimizer import DecentralizedOptimizer

LR, MOMENTUM = 0.001, 0.9


class LocalSteps:
    """Forward, backward and update in plain PyTorch, without communication."""

    def __init__(self, workload: Workload) -> None:
        self.workload = workload
        self.model = workload.make_model()
        self.optimizer = make_optimizer(self.model.parameters())

    def __call__(self) -> None:
        self.optimizer.zero_grad()
        self.workload.loss(self.model).backward()
        self.optimizer.step()

    def close(self) -> None:
        return None


class AlgorithmSteps:
    """Steps of an algorithm of `ALGORITHMS`. Constructor and `close` are collective.

    topology_name: as in `topology.create`; compressed: exchange weights rounded to bfloat16. Algorithms that have no
    such option ignore it.
    local_steps, mixing_delay: as for `DecentralizedOptimizer`.
    """

    def __init__(
        self,
        name: str,
        workload: Workload,
        learners: Learners,
        topology_name: str = topology.Matching.name,
        compressed: bool = False,
        local_steps: int = 1,
        mixing_delay: int = 0,
    ) -> None:
        self.workload = workload
        self.model = workload.make_model()
        graph = topology.lazy(topology.create(topology_name, learners.size, node_of=learners.node_of), local_steps, 1.0)
        settings = algorithms.Settings(graph, compressed, mixing_delay=mixing_delay)
        make = algorithms.find(name, learners.group.uses_mpi)
        self.algorithm = make(make_optimizer(self.model.parameters()), self.model, learners, settings)
        self._network = self.algorithm.network(self.model)
        self._exposed: list[float] = []

    def __call__(self) -> None:
        self.algorithm.begin_step()
        self.algorithm.optimizer.zero_grad()
        self.workload.loss(self._network).backward()
        self.algorithm.end_step()
        self._exposed.append(self.algorithm.exposed_seconds)

    @property
    def exposed_seconds(self) -> float:
        """Return the median over the steps of the communication time that computation did not hide."""
        return statistics.median(self._exposed)

    def close(self) -> None:
        self.algorithm.close()


class ScriptSteps:
    """Steps of DPSGD with `DecentralizedOptimizer`, as in a user's script. Constructor and `close` are collective."""

    def __init__(
        self, workload: Workload, topology_name: str = topology.Matching.name, compressed: bool = False
    ) -> None:
        self.workload = workload
        self.model = workload.make_model()
        compression: Literal["none", "bfloat16"] = "bfloat16" if compressed else "none"
        optimizer = make_optimizer(self.model.parameters())
        self.optimizer = DecentralizedOptimizer(optimizer, self.model, topology_name, compression=compression)
        self._exposed: list[float] = []

    def __call__(self) -> None:
        self.optimizer.zero_grad()
        self.workload.loss(self.model).backward()
        self.optimizer.step()
        self._exposed.append(self.optimizer.algorithm.exposed_seconds)

    @property
    def exposed_seconds(self) -> float:
        return statistics.median(self._exposed)

    def close(self) -> None:
        self.optimizer.close()


class PeerSteps:
    """Steps of decent-dp's wrapper, whose backward hooks update and communicate. torch.distributed must be started."""

    exposed_seconds = None  # not known

    def __init__(self, workload: Workload) -> None:
        from decent_dp.ddp import DecentralizedDataParallel
        from loguru import logger

        logger.remove()  # it logs every wrapper on standard error
        self.workload = workload
        self.model = DecentralizedDataParallel(
            workload.make_model(), lambda named: make_optimizer([p for _, p in named]), topology="one-peer-exp"
        )

    def __call__(self) -> None:
        self.workload.loss(self.model).backward()

    def close(self) -> None:
        """Wait for the communication of the last step."""
        for operation in filter(None, self.model._comm_ops):
            operation.wait()


def make_optimizer(weights: Iterable[Tensor]) -> torch.optim.Optimizer:
    """Return SGD with momentum and torch's fused kernel: a slower update would make communication look cheap."""
    return torch.optim.SGD(weights, LR, MOMENTUM, fused=True)
