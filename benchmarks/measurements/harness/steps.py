"""Training steps for timing. For those that communicate, the constructor and `close` are collective."""

from dataclasses import asdict

import torch
from torch.nn.parallel import DistributedDataParallel

from benchmarks.measurements.harness.models import Workload
from horovod_dpsgd import DecentralizedOptimizer, algorithms, topology
from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.mixing import Mixing


class Steps:
    """Forward, backward and update in plain PyTorch, without communication.

    Attributes:
        exposed: For each step, the seconds of communication that computation did not hide; empty where that is not
            known.
    """

    def __init__(self, workload: Workload) -> None:
        self.workload = workload
        self.model = workload.make_model()
        self.optimizer = workload.make_optimizer(self.model.parameters())
        self.exposed: list[float] = []

    def __call__(self) -> None:
        self.optimizer.zero_grad()
        self.workload.loss(self.model).backward()
        self.optimizer.step()

    def close(self) -> None:
        return None


class FloorSteps(Steps):
    """Local steps with the least that DPSGD can add: one copy of the weights, and one average."""

    def __init__(self, workload: Workload) -> None:
        super().__init__(workload)
        self._weights = [p.detach() for p in self.model.parameters()]
        self._copies = [p.clone() for p in self._weights]

    def __call__(self) -> None:
        self.optimizer.zero_grad()
        torch._foreach_copy_(self._copies, self._weights)
        self.workload.loss(self.model).backward()
        torch._foreach_lerp_(self._weights, self._copies, 0.5)
        self.optimizer.step()


class AlgorithmSteps(Steps):
    """Steps of an algorithm of `ALGORITHMS`, as the training loop takes them."""

    def __init__(self, workload: Workload, name: str, learners: Learners, graph: str, mixing: Mixing) -> None:
        super().__init__(workload)
        settings = algorithms.Settings.of(topology.create(graph, learners.size, node_of=learners.node_of), mixing)
        self.algorithm = algorithms.find(name)(self.optimizer, self.model, learners, settings)
        self.model = self.algorithm.network(self.model)

    def __call__(self) -> None:
        self.algorithm.begin_step()
        self.algorithm.optimizer.zero_grad()
        self.workload.loss(self.model).backward()
        self.algorithm.end_step()
        self.exposed.append(self.algorithm.exposed_seconds)

    def close(self) -> None:
        self.algorithm.close()


class ScriptSteps(Steps):
    """Steps of DPSGD with `DecentralizedOptimizer`, as in a user's script."""

    optimizer: DecentralizedOptimizer

    def __init__(self, workload: Workload, graph: str, mixing: Mixing, rescale_updates: bool = False) -> None:
        super().__init__(workload)
        self.optimizer = DecentralizedOptimizer(
            self.optimizer, self.model, graph, rescale_updates=rescale_updates, **asdict(mixing)
        )

    def __call__(self) -> None:
        super().__call__()
        self.exposed.append(self.optimizer.algorithm.exposed_seconds)

    def close(self) -> None:
        self.optimizer.close()


class DDPSteps(Steps):
    """Steps of PyTorch's DistributedDataParallel, without this library. It needs the default process group."""

    def __init__(self, workload: Workload) -> None:
        super().__init__(workload)
        self.model = DistributedDataParallel(self.model)


class PeerSteps(Steps):
    """Steps of decent-dp's wrapper, whose backward hooks update and communicate. It needs the default process group."""

    def __init__(self, workload: Workload) -> None:
        from decent_dp.ddp import DecentralizedDataParallel
        from loguru import logger

        logger.remove()  # it logs every wrapper on standard error
        super().__init__(workload)
        self.wrapper = DecentralizedDataParallel(
            self.model, lambda named: workload.make_optimizer([p for _, p in named]), topology="one-peer-exp"
        )

    def __call__(self) -> None:
        self.workload.loss(self.wrapper).backward()

    def close(self) -> None:
        """Wait for the communication of the last step."""
        for operation in filter(None, self.wrapper._comm_ops):
            operation.wait()
