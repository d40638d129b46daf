"""DPSGD for learners of k ranks each (`ranks_per_learner`): eq. 2, where a learner's batch is the union of its ranks'.

    g_j = the mean of the gradients of learner j's ranks          an all-reduce inside the learner
    w_j = sum_l T_t[j,l] w_l                                      each rank mixes 1/k of it, then all gather the rest
    w_j = w_j - alpha g_j                                         on every rank, with whole tensors

So a learner sends one model per step, and all its ranks hold the same weights and optimizer state. For everything but
the exchange, such as the mean of the weights and checkpoints, each rank counts as a learner of its own.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any

import torch
from torch import distributed, nn
from torch.nn.parallel import DistributedDataParallel

from horovod_dpsgd import gossip
from horovod_dpsgd.algorithms.base import Settings
from horovod_dpsgd.algorithms.dpsgd import DPSGD
from horovod_dpsgd.algorithms.learner_gradients import LearnerGradients, Phase
from horovod_dpsgd.errors import ModelError
from horovod_dpsgd.gossip.modulo import ModuloCodec
from horovod_dpsgd.gossip.share import Share
from horovod_dpsgd.job import subgroups
from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.parameters import checksum
from horovod_dpsgd.topology import Topology

_gradients: dict[object, LearnerGradients] = {}  # all optimizers of a learner share one


class Counterparts(Topology):
    """A topology of learners, expanded to their ranks: a rank's partners have the same local rank in other learners."""

    def __init__(self, inner: Topology, members: list[list[int]]) -> None:
        if inner.size != len(members):
            raise ValueError(f"the topology is for {inner.size} learners, but there are {len(members)}")
        super().__init__(len(members) * len(members[0]), inner.seed)
        self.name, self.local_steps = f"{inner.name} of {len(members[0])} ranks each", inner.local_steps
        self.inner, self._members = inner, members
        self.coordinates = {rank: (j, k) for j, ranks in enumerate(members) for k, rank in enumerate(ranks)}

    @property
    def period(self) -> int:
        return self.inner.period

    def exchange(self, step: int) -> int | None:
        return self.inner.exchange(step)

    def row(self, step: int, rank: int) -> dict[int, float]:
        learner, local_rank = self.coordinates[rank]
        return {self._members[other][local_rank]: share for other, share in self.inner.row(step, learner).items()}

    def partner(self, step: int, rank: int) -> int | None:
        """All ranks of a learner draw the same partner, or `rescale_updates` would give them different factors."""
        learner, local_rank = self.coordinates[rank]
        other = self.inner.partner(step, learner)
        return None if other is None else self._members[other][local_rank]


class MultiRankDPSGD(DPSGD):
    """learners: all ranks of the job. members: the ranks of each learner. `settings.topology` is one of learners.

    updated_by: the rank of this learner that broadcast its update to ranks without batches, or None.
    """

    topology: Counterparts

    def __init__(
        self,
        optimizer: torch.optim.Optimizer,
        model: nn.Module,
        learners: Learners,
        settings: Settings,
        members: list[list[int]],
    ) -> None:
        assert settings.topology is not None
        topology = Counterparts(settings.topology, members)
        learner, self._local_rank = topology.coordinates[learners.rank]
        counterparts = subgroups.among(learners, [ranks[self._local_rank] for ranks in members])
        self._counterparts = replace(counterparts, while_waiting=learners.while_waiting)
        self._local_size = len(members[0])
        self.updated_by: int | None = None
        super().__init__(optimizer, model, learners, replace(settings, topology=topology, ahead=False))
        device = self.parameters.device
        if (key := (learners.group, distributed.group.WORLD, self._local_size, device)) not in _gradients:
            for_ddp = _process_group(learners, members)
            _gradients[key] = LearnerGradients(subgroups.among(learners, members[learner]), device, for_ddp)
        self.gradients = _gradients[key]
        self.gradients.ranks = replace(self.gradients.ranks, stall_timeout=learners.stall_timeout)
        self.gradients.add(optimizer, model)

    def count_learners(self) -> int:
        return self._counterparts.size

    _max_learners = count_learners

    def take_ddp(self, models: Sequence[DistributedDataParallel], is_uneven: bool = True) -> None:
        self.gradients.watch(models)

    def make_exchange(self) -> gossip.Exchange:
        self._share = share = Share(self.parameters, self._local_rank, self._local_size)
        settings, topology = self.settings, self.topology.inner
        codec: ModuloCodec | bool = bool(settings.compressed)
        if ratio := settings.compression_ratio:
            codec = ModuloCodec(share.parameters, ratio, topology, self._groups_of(share.origins))
        return gossip.create(self._counterparts, share.parameters, topology, codec, delay=settings.mixing_delay)

    def _has_partners(self, step: int) -> bool:
        return bool(self.topology.partners(step, self.learners.rank))

    def _publish(self) -> None:
        if any(map(self._has_partners, range(self.step, self.step + self.settings.mixing_delay + 1))):
            self._share.read()
        super()._publish()

    def keep_restored_weights(self) -> bool:
        if self._has_partners(self.step):
            self._share.read()
        return super().keep_restored_weights()

    def closure(self, closure: Callable[[], Any]) -> Callable[[], Any]:
        """Return a closure that gives the learner's mean loss, so that its ranks take the same line search."""

        def mean() -> Any:
            loss = closure()
            if loss is None or (loss := torch.as_tensor(loss).detach()).numel() != 1:
                return loss
            return torch.full_like(loss, self.gradients.mean_loss(self.optimizer, float(loss)))

        return super().closure(mean)

    def end_step(self, update: bool = True) -> None:
        """A learner skips its update if one of its ranks does, unless that rank has no batches left."""
        status = self.gradients.synchronize(Phase.UPDATE, self.optimizer, update)
        # Ranks that have had fewer batches may have stepped their schedulers less often
        is_uneven = status.rank_with_batch >= 0 and (status.has_joined or status.lr != -status.minus_lr)
        self._root = int(status.rank_with_batch) if is_uneven else None
        super().end_step(update and not status.skips_update)
        if update and status.skips_update:
            self.masters.write_back(updated=False)

    def _mix(self) -> None:
        has_partners = self._has_partners(self.step)
        if has_partners or self.exchange.codec.observed_updates:
            self._share.read()
        with self._counterparts.inside("step()"):
            super()._mix()
        if has_partners:
            self._broadcast_weights(dict(enumerate(self._share.rows)))

    def _update(self, update: bool) -> None:
        super()._update(update)
        if self._root is not None:
            self._broadcast_weights({self._root: self.parameters.gather(out=self._share.flat)})
            self.rescaler.load_state_dict(self.gradients.ranks.broadcast(self.rescaler.state_dict(), self._root))
            self.updated_by = self._root

    def _broadcast_weights(self, parts: dict[int, torch.Tensor]) -> None:
        """Let each of these ranks broadcast its part of the flat copy, then set the weights to that copy."""
        group = self.gradients.group
        staged = {root: part.to(group.device) for root, part in parts.items()}  # without NCCL: in host memory
        for done in [group.broadcast(part, root) for root, part in staged.items()]:
            self.gradients.wait(done)
        for root, part in parts.items():
            if staged[root] is not part:
                part.copy_(staged[root])
        self.parameters.scatter(self._share.flat)

    def own_state(self) -> dict[str, Any]:
        """The state of the exchange is stored under the name of this rank's share, since it fits no other."""
        state = super().own_state()
        of_exchange = {key: state.pop(key) for key in self._keys_of_exchange() if key in state}
        return state | {self._share.name: of_exchange}

    def _keys_of_exchange(self) -> set[str]:
        return {"published", *self.exchange.codec.state_dict()}

    def load_own_state(self, state: dict[str, Any]) -> None:
        checksums = self.learners.gather((self._counterparts.rank, checksum(self.parameters.parameters)))
        if len(set(checksums)) > self._counterparts.size:
            raise ModelError("the ranks of a learner have loaded different weights: place ranks on hosts as before")
        others = {key: state[key] for key in state.keys() - self._keys_of_exchange()}
        super().load_own_state(others | state.get(self._share.name, {}))

    def bytes_sent(self, step: int, between_nodes: bool = False) -> int:
        """Add the traffic inside the learner: a ring all-reduce of the gradients, and half that for the weights."""
        ring = self.gradients.ranks.ring_all_reduce_bytes(self.parameters.nbytes, between_nodes)
        return super().bytes_sent(step, between_nodes) + ring + self._has_partners(step) * ring // 2


def _process_group(learners: Learners, members: list[list[int]]) -> Any:
    """Return this learner's subgroup of PyTorch's default group; None unless that has the job's ranks. Collective."""
    default = (distributed.get_rank(), distributed.get_world_size()) if distributed.is_initialized() else None
    has_default = all(learners.gather(default == (learners.rank, learners.size)))
    return distributed.new_subgroups_by_enumeration(members)[0] if has_default else None
