"""The base class of the decentralized algorithms: each learner has its own weights, and an exchange mixes them."""

from __future__ import annotations

import hashlib
from abc import abstractmethod
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import numpy as np
import torch
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from horovod_dpsgd import ddp
from horovod_dpsgd.algorithms import averaging
from horovod_dpsgd.algorithms.base import Algorithm, Settings, broadcast_parameters
from horovod_dpsgd.algorithms.masters import SEARCHED, Masters, is_narrow
from horovod_dpsgd.gossip import Exchange, PairAveraging
from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.lamb import LAMB
from horovod_dpsgd.parameters import FlatParameters, checksum
from horovod_dpsgd.topology import Topology


class Decentralized(Algorithm):
    """The base of DPSGD and AD-PSGD.

    exchange: mixes the weights, as the topology says.
    sends_gradients_late: whether gradients are averaged, and only after the backward pass.
    joins_by_ddp: whether DistributedDataParallel sees to learners without batches, by `join` and `catch_up`.
    Raises ValueError without a topology, and if the learners' topologies differ.
    """

    topology: Topology
    exchange: Exchange | PairAveraging
    sends_gradients_late = False
    joins_by_ddp = False

    def __init__(
        self, optimizer: torch.optim.Optimizer, model: nn.Module, learners: Learners, settings: Settings
    ) -> None:
        if settings.topology is None:
            raise ValueError(f"{self.name} needs a topology")
        check_agreement(settings.topology, learners)
        self.masters = Masters(optimizer)
        super().__init__(optimizer, model, learners, settings)
        # Parameters whose values were broadcast. They are kept alive so that no new parameter gets the id of an old one
        self._broadcast = {id(p): p for p in (*model.parameters(), *self.parameters.parameters)}
        self.topology = settings.topology
        self._open_exchange()

    def _open_exchange(self) -> None:
        self._opened_at = self.step
        self.exchange = self.make_exchange()

    @abstractmethod
    def make_exchange(self) -> Exchange | PairAveraging:
        """Return the exchange for `parameters`. All other attributes are set before. Collective."""

    @contextmanager
    def averaged(self) -> Iterator[None]:
        self.settle()
        with averaging.averaged(self.parameters.parameters, [self.model], self.learners):
            yield

    def keep_restored_weights(self) -> None:
        """Leave this step's average out if the script has replaced the weights that were published for it."""

    @abstractmethod
    def end_step(self, update: bool = True) -> None:
        """Average, then update; with update=False only average."""

    def take_ddp(self, models: Sequence[DistributedDataParallel], is_uneven: bool = True) -> None:
        """Let DistributedDataParallel, around the model or parts of it, average nothing.

        is_uneven: whether learners may have unequal numbers of batches.
        """
        ddp.stop_synchronizing(models)

    def closure(self, closure: Callable[[], Any]) -> Callable[[], Any]:
        """Return what the optimizer calls in place of the script's closure."""
        return closure

    def join(self) -> None:
        """Take part in the all-reduces of DistributedDataParallel until no learner has batches left. Collective."""

    def catch_up(self) -> int:
        """After `join`: return how many steps this learner had no batches for. Collective."""
        return 0

    def go_on(self, step: int) -> None:
        """Restart at `step` of the topology, with the current weights and state. Collective."""
        with averaging.restored(self.parameters.parameters if self.asynchronous else ()):
            self._settle_exchanges()  # which would add averages of the weights before these to them
        self.step = step
        self._restart_exchanges()

    def exchanged(self) -> Iterator[torch.Tensor]:
        """Yield the parameters that are exchanged, some of them by their master weights."""
        yield from self.parameters.parameters
        yield from (p for p, _ in self.masters.of.values())

    def find_parameters(self, before: Iterable[torch.Tensor] = ()) -> FlatParameters:
        """As in `Algorithm`, but with the optimizer's master copies in place of 16-bit parameters that have some."""
        known = {id(p) for p in before}
        flat = super().find_parameters([*before, *(p for p, copy in self.masters.of.values() if id(copy) in known)])
        self.masters.update(flat.parameters)
        copies = {id(p): copy for p, copy in self.masters.of.values()}
        return FlatParameters(self.model, [copies.get(id(p), p) for p in flat.parameters]) if copies else flat

    def has_new_parameters(self) -> bool:
        """Return whether the optimizer has trainable parameters that are not exchanged yet: unfrozen or added ones."""
        exchanged = {id(p) for p in self.exchanged()}
        return any(p.requires_grad and id(p) not in exchanged for p in self.held_parameters())

    def may_have_made_masters(self) -> bool:
        """Return whether to look for master weights at this step, which all learners then do."""
        is_recent = 0 < self.step - self._opened_at <= SEARCHED
        return is_recent and not is_of_pytorch(self.optimizer) and any(map(is_narrow, self.parameters.parameters))

    def take_masters(self) -> bool:
        """Exchange master copies that the optimizer has made. Collective. Returns whether all learners have some."""
        trained = [p for p in self.held_parameters() if p.requires_grad]
        has_new = all(self.learners.gather(len(self.masters.find(trained)) > len(self.masters.of)))
        if has_new:
            self.masters.update(trained)  # now: closing an asynchronous exchange changes the weights
            self.take_new_parameters()
        return has_new

    def take_new_parameters(self) -> bool:
        """Exchange the new parameters too. Collective.

        Unfrozen parameters keep their values; parameters that did not exist before get rank 0's. Returns whether this
        learner had these values already: if not, gradients that it took before are of other weights.
        """
        self.exchange.close()
        self.parameters = self.find_parameters(self.parameters.parameters)  # frozen ones may still differ
        self._broadcast |= {id(copy): copy for p, copy in self.masters.of.values() if id(p) in self._broadcast}
        created = {name: p for name, p in self.parameters.named().items() if id(p) not in self._broadcast}
        before = checksum(created.values())
        broadcast_parameters(created, self.learners)
        self._broadcast |= {id(p): p for p in created.values()}
        self._open_exchange()
        self.exchange.restart(self.step)
        return checksum(created.values()) == before

    def own_state(self) -> dict[str, Any]:
        """Return the state of the algorithm itself, without the model's and the optimizer's."""
        return {}

    def load_own_state(self, state: dict[str, Any]) -> None:
        """Load the result of `own_state`. `state` may have other keys too."""

    def state_dict(self) -> dict[str, Any]:
        return super().state_dict() | self.own_state()

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self._settle_exchanges()
        super().load_state_dict(state)
        self._restart_exchanges()
        self.load_own_state(state)

    def _settle_exchanges(self) -> None:
        self.exchange.settle()

    def _restart_exchanges(self) -> None:
        self.exchange.restart(self.step)

    def close(self) -> None:
        self.exchange.close()
        self.masters.write_back(updated=False)


def is_of_pytorch(optimizer: torch.optim.Optimizer) -> bool:
    """Return whether it is known how the optimizer updates: it is PyTorch's own, or LAMB."""
    kind = type(optimizer)
    return kind is LAMB or kind.__module__.startswith("torch.optim.")


def check_agreement(topology: Topology, learners: Learners) -> None:
    """Raise ValueError on all learners unless they mix by the same symmetric, doubly stochastic matrices. Collective.

    Otherwise a learner could read the weights of one that does not wait for it, and overwrites them. The matrices of
    the first steps are compared.
    """
    if topology.size != learners.size:
        raise ValueError(f"the topology is for {topology.size} learners, but there are {learners.size}")
    digest, is_valid = hashlib.sha256(), True  # learners compare digests: all matrices of n learners have n^3 numbers
    for step in range(max(4, topology.period)):
        matrix = topology.matrix(step)
        digest.update(matrix.tobytes())
        is_valid = is_valid and np.allclose(matrix, matrix.T) and np.allclose(matrix.sum(axis=1), 1)
    if len(set(learners.gather(digest.hexdigest()))) > 1:
        raise ValueError("the learners' topologies differ: all must be made with the same name and seed")
    if not is_valid:
        raise ValueError(f"the matrices of topology {topology.name} are not symmetric and doubly stochastic")
