"""The base class of the decentralized algorithms: each learner has its own weights, and an exchange mixes them."""

import hashlib
import math
from abc import abstractmethod
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from dataclasses import replace
from functools import partial
from statistics import median
from typing import Any

import numpy as np
import torch
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from horovod_dpsgd import upgrade
from horovod_dpsgd.algorithms import averaging
from horovod_dpsgd.algorithms.adaptable import Adaptable
from horovod_dpsgd.algorithms.base import Settings
from horovod_dpsgd.algorithms.finite_statistics import FiniteStatistics
from horovod_dpsgd.algorithms.learner.replica import Replica
from horovod_dpsgd.algorithms.rescaling import Rescaler
from horovod_dpsgd.algorithms.rescaling.partners import AsynchronousSketches, Sketches
from horovod_dpsgd.algorithms.trained_alone import TrainedAlone
from horovod_dpsgd.gossip import Exchange, PairAveraging, codec_class
from horovod_dpsgd.gossip.async_pairs.elastic_pairs import ElasticPairs
from horovod_dpsgd.gossip.async_pairs.pair_coding import PairCoding
from horovod_dpsgd.gossip.codecs.codec import Codec, CopyCodec
from horovod_dpsgd.gossip.codecs.modulo import ModuloCodec
from horovod_dpsgd.gossip.transports import network_trial
from horovod_dpsgd.job import horovodrun
from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.parameters import FlatParameters
from horovod_dpsgd.pytorch.aliases import find_aliases
from horovod_dpsgd.pytorch.optimizers import without_learning_rate
from horovod_dpsgd.topology import Topology, shares_of


class Decentralized(Adaptable):
    """The base of DPSGD and AD-PSGD. It connects an optimizer to an exchange of weights. Creating one is collective.

    Args:
        optimizer: The optimizer whose update each learner applies.
        model: This learner's model.
        learners: All ranks of the job.
        settings: The options, which must include a topology.
        replica: Which ranks hold this learner's model together. By default each rank is a learner.

    Attributes:
        counterparts: One rank of each learner: those that hold the same part of the weights as this one.
        part: The weights that this rank exchanges.
        exchange: Mixes `part` with that of the `counterparts`.
        statistics: Protects BatchNorm's running statistics.
        has_updated: Whether the last step has applied its update. A learner leaves it out if one of its ranks does.
        idle_updates: How many of the next updates only build the optimizer's state, and leave the weights alone.

    Raises:
        ValueError: Without a topology, and if the learners' topologies differ.
    """

    topology: Topology
    exchange: Exchange | PairAveraging | ElasticPairs
    has_updated = True
    idle_updates = 0

    def __init__(
        self,
        optimizer: torch.optim.Optimizer,
        model: nn.Module,
        learners: Learners,
        settings: Settings,
        replica: Replica | None = None,
    ) -> None:
        if settings.topology is None:
            raise ValueError(f"{self.name} needs a topology")
        self._take_replica(replica or Replica(optimizer, model, learners), learners)
        if learners.rank == self.replica.rank == 0:
            horovodrun.warn_about_unused_flags()
        check_agreement(settings.topology, self.counterparts.size, learners)
        super().__init__(optimizer, model, learners, settings)
        self.statistics = FiniteStatistics(model)
        self.trained_alone = TrainedAlone(can_reorder=not (self.asynchronous or settings.mixing_delay))
        self._connect(settings)

    def _take_replica(self, replica: Replica, learners: Learners) -> None:
        self.replica = replica
        self.counterparts = replace(replica.counterparts, while_waiting=learners.while_waiting)

    def replace_exchange(self, settings: Settings, replica: Replica | None = None) -> None:
        """Continue with other settings, as a resume with them would. Collective, between steps.

        Args:
            replica: The new ranks of this learner, if they change. The algorithm's own state then starts anew.
        """
        state = {} if replica else self.own_state()
        with averaging.restored(self.parameters.parameters if self.asynchronous else ()):
            self._disconnect()  # pending averages may be those of weights that have been replaced
        if replica:
            self._take_replica(replica, self.learners)
        self._connect(settings)
        self.exchange.restart(self.step)
        self.load_own_state(state)

    def _disconnect(self) -> None:
        """Undo `_connect`. Collective."""
        self._close_exchange()
        if self._sketches:
            self._sketches.close()

    def _connect(self, settings: Settings) -> None:
        """Make all that depends on the topology and the compression. Collective."""
        assert settings.topology is not None
        self.settings = settings
        self.topology = settings.topology
        self.topology_name = settings.topology.name + self.replica.topology_suffix
        ranks_with_copies = 1 if self.replica.is_sharded else self.replica.size
        self.rescaler = Rescaler(
            self.replica.script_optimizer,
            self.model,
            self._averaged_learners,
            is_enabled=settings.rescale_updates,
            step=lambda: self.step,
            may_warn=self.counterparts.rank == self.replica.rank == 0,
            is_asynchronous=self.asynchronous,
            adjusts_moments=not settings.mix_moments,
            exchanged_bytes=4 / (settings.compression_ratio or shares_of(self.topology)) / ranks_with_copies,
            slow_momentum=settings.slow_momentum,
            ignores_sharding=self.replica.is_sharded_by_rows,
            damps_gradients=settings.damp_gradients,
        )
        self._sketches = self._make_sketches()
        self._make_exchange_of_part()

    def _make_sketches(self) -> Sketches | None:
        """Return what lets partners compare their gradients for `rescale_updates`, if all want that. Collective."""
        is_useful = self.rescaler.is_active and self.counterparts.size > self.settings.steps_per_average
        # A synchronous learner waits for a recent message, which `mixing_delay` is meant to avoid
        is_wanted = is_useful and not self.settings.mixing_delay
        everyone = self.learners.fixed_group.gather((is_wanted, self.rescaler.has_profiles))
        are_wanted, have_profiles = zip(*everyone, strict=True)
        if not all(are_wanted):
            return None
        kind = AsynchronousSketches if self.asynchronous else Sketches
        return kind(self.rescaler, self.counterparts, self.topology, any(have_profiles))

    def _make_exchange_of_part(self) -> None:
        has_classes = bool(self.settings.compression_ratio) and not self.asynchronous  # see `gossip.codecs.classes`
        self.part, self._origins = self.replica.own_part(self.parameters, is_spread=has_classes)
        self.exchange = self.make_exchange()

    @property
    def _coding(self) -> Codec | PairCoding:
        """What makes the messages of `exchange`."""
        return self.exchange.codec if isinstance(self.exchange, Exchange) else self.exchange.coding

    def _averaged_learners(self) -> float:
        """Return the n of `rescaling`: the number of learners over which the noise of an update is averaged."""
        return self.count_learners() / self.settings.steps_per_average

    def make_codec(self, topology: Topology | None = None, device: torch.device | None = None) -> Codec:
        """Return the codec for `part` that `settings.compressed` asks for. Arguments: see `ModuloCodec`."""
        return self._codec_factory(topology, device)()

    def _codec_factory(self, topology: Topology | None, device: torch.device | None) -> Callable[[], Codec]:
        """Return a function that makes the codec.

        The optimizer is read now: another thread may need a codec in a step, while rescaling splits the groups.
        """
        ratio = self.settings.compression_ratio
        if not ratio:
            return partial(CopyCodec, self.part, bool(self.settings.compressed))
        topology = topology or self.topology
        arguments = self.part, ratio, topology, self._groups_of(self._origins), device
        options: dict[str, Any] = {"has_bounded_updates": self.rescaler.traits.is_like_adam}
        if self.asynchronous:
            return partial(ModuloCodec, *arguments, **options, is_asynchronous=True)
        options["whole_sizes"] = [p.numel() for p in self._origins]
        # Without pending corrections, one of several ranks may use as much scratch memory as a single one, and so
        # launches fewer kernels
        options["model_bytes"] = self.parameters.nbytes
        is_elastic = self.learners.fixed_group is not self.learners
        return partial(codec_class(topology, is_elastic), *arguments, **options)

    def _groups_of(self, parameters: Iterable[torch.Tensor]) -> list[int]:
        """Return the index of each parameter's group in the optimizer. A master copy has that of its parameter."""
        group_of = {p: index for index, group in enumerate(self.optimizer.param_groups) for p in group["params"]}
        group_of |= {copy: group_of.get(p, 0) for p, copy in self.masters.of.values()}
        return [group_of.get(p, 0) for p in parameters]

    def find_network(self) -> network_trial.NetworkInUse | None:
        """Return the network that carries the weights between hosts, by a small trial. Collective.

        Returns None on one host, in an elastic job, and where NCCL carries the weights.
        """
        exchange = self.exchange
        if isinstance(exchange, ElasticPairs) or exchange.messages is None or self.counterparts.nodes == 1:
            return None
        return network_trial.find(self.counterparts, exchange.messages)

    def count_learners(self) -> int:
        """Return the number of learners that are training."""
        return len(self.counterparts.training())

    @property
    def mixes_after_update(self) -> bool:
        return self.settings.mix_after_update or (self.counterparts.size > 1 and self.trained_alone.needs_update_first)

    def _count_step_alone(self) -> None:
        """Call it when a step has mixed and updated, since it may change their order."""
        training = self.counterparts.training()
        is_first = self.counterparts.rank == training[0] and self.replica.rank == 0
        self.trained_alone.note_step(len(training), may_warn=is_first and not self.settings.mix_after_update)

    @property
    def clip_factor(self) -> float:
        return scaled_limit(self.count_learners()) if self.settings.scale_clipping else 1.0

    def rescaled(self, closure: Callable[[], Any] | None = None) -> AbstractContextManager[Any]:
        return self.rescaler.applied(closure)

    def closure(self, closure: Callable[[], Any]) -> Callable[[], Any]:
        return self.replica.closure(closure)

    def _update(self, update: bool) -> None:
        """Apply the optimizer's update if `update` is true, and let the ranks of this learner agree on the result."""
        self.statistics.keep()
        if update and self.idle_updates:
            with without_learning_rate(self.replica.script_optimizer), self.rescaled():
                self.update()
            self.idle_updates -= 1
        elif update:
            with self.rescaled():
                self.update()
        self.replica.after_update(self.rescaler)

    def compare_gradients(self, own_step: int | None = None) -> None:
        """Exchange with a partner what `rescale_updates` needs. Call it in each step, when `step` has advanced.

        own_step: the step by which an asynchronous learner has chosen its partner.
        """
        if self._sketches:
            self._sketches.end(self.step - 1 if own_step is None else own_step)

    def own_state(self) -> dict[str, Any]:
        return self.rescaler.state_dict() | self.trained_alone.state_dict() | self.replica.placement()

    def load_own_state(self, state: dict[str, Any]) -> None:
        self.replica.check_placement(state)
        self.rescaler.load_state_dict(state)
        self.trained_alone.load_state_dict(state)
        if self._sketches:
            self._sketches.begin(self.step)

    def find_parameters(self, before: Iterable[torch.Tensor] = ()) -> FlatParameters:
        """As in `Adaptable`, but parameters that share their memory appear once."""
        flat = super().find_parameters(before)
        self._named, self.aliases = flat.named(), find_aliases(flat.named())
        self._addresses = [p.data_ptr() for p in flat.parameters]
        self._forms = [(p.shape, p.dtype) for p in flat.parameters]
        aliases = set(map(id, self.aliases))
        if not aliases:
            return flat
        return FlatParameters(self.model, [p for p in flat.parameters if id(p) not in aliases])

    def has_new_parameters(self) -> bool:
        """As in `Adaptable`, but parameters that were cast, resized, tied or untied count as new too."""
        addresses = [p.data_ptr() for p in self._named.values()]
        if addresses != self._addresses:  # each of these changes gives a parameter other memory
            has_other_aliases = set(map(id, find_aliases(self._named))) != set(map(id, self.aliases))
            if has_other_aliases or self._changed_forms():
                return True
            self._addresses = addresses
        return super().has_new_parameters()

    def _changed_forms(self) -> list[tuple[torch.Tensor, torch.Size, torch.dtype]]:
        """Return the parameters that were cast or resized, with their old shapes and dtypes."""
        pairs = zip(self._named.values(), self._forms, strict=True)
        return [(p, *form) for p, form in pairs if (p.shape, p.dtype) != form]

    def _close_exchange(self) -> None:
        # Closing may publish once more, in the old layout. Nobody mixes that copy
        resized = [(p, p.data, shape) for p, shape, _ in self._changed_forms() if p.shape != shape]
        if resized and self.asynchronous:
            self.learners.barrier("the end of the exchange")
        for p, data, shape in resized:
            p.data = data.new_zeros(shape)
            self._broadcast.pop(id(p), None)  # new rows differ between learners, so all take rank 0's
        try:
            self.replica.read()
            self.exchange.close()
            if self.asynchronous:  # the last averages have just been added
                self.replica.write_back()
        finally:
            for p, data, _ in resized:
                p.data = data

    def _open_exchange(self) -> None:
        self._make_exchange_of_part()
        self.exchange.restart(self.step)

    def take_new_parameters(self) -> bool:
        """As in `Adaptable`. A new codec takes over how far the learners are apart in the old parameters."""
        old_coding = self._coding
        old_origins = self._origins
        old_parameters = self.parameters.parameters
        keeps_weights = super().take_new_parameters()
        known = dict(zip(old_origins, old_coding.distances(), strict=False))
        # Other ranks of this learner have exchanged the rest
        of_old = dict.fromkeys(old_parameters, median(known.values() or [0])) | known
        self._coding.expect([of_old.get(p, 0) for p in self._origins])
        return keeps_weights

    @abstractmethod
    def make_exchange(self) -> Exchange | PairAveraging | ElasticPairs:
        """Return the exchange for `part`. All other attributes are set before. Collective."""

    @contextmanager
    def averaged(self) -> Iterator[None]:
        self.settle()
        self.statistics.keep()
        with averaging.averaged(self.parameters.parameters, [self.model], self.learners, self.codes_means):
            yield

    def take_ddp(self, models: Sequence[DistributedDataParallel], is_uneven: bool = True) -> None:
        self.replica.take_ddp(models)

    def go_on(self, step: int) -> None:
        with averaging.restored(self.parameters.parameters if self.asynchronous else ()):
            self._settle_exchanges()  # pending averages of the old weights must not change the current ones
        self.step = step
        self._restart_exchanges()

    def state_dict(self) -> dict[str, Any]:
        return super().state_dict() | self.own_state()

    def load_state_dict(self, state: dict[str, Any]) -> None:
        state = upgrade.algorithm_state(state)
        self._settle_exchanges()
        super().load_state_dict(state)
        self.statistics.keep()
        self._restart_exchanges()
        self.load_own_state(state)

    def _settle_exchanges(self) -> None:
        self.exchange.settle()

    def _restart_exchanges(self) -> None:
        self.exchange.restart(self.step)

    def close(self) -> None:
        self._disconnect()
        self.masters.write_back(updated=False)


def scaled_limit(learners: int) -> float:
    """Return the factor of `scale_clipping`: by how much a learner's noise exceeds that of the mean gradient."""
    return math.sqrt(learners)


def check_agreement(topology: Topology, size: int, learners: Learners) -> None:
    """Check that all learners mix by the same symmetric, doubly stochastic matrices in the first steps. Collective.

    Otherwise a learner could read the weights of one that does not wait for it, and overwrites them.

    Args:
        topology: This learner's topology.
        size: The number of learners, each of which may have several ranks.
        learners: All ranks of the job.

    Raises:
        ValueError: On all learners, if the check fails.
    """
    if topology.size != size:
        raise ValueError(f"the topology is for {topology.size} learners, but there are {size}")
    digest = hashlib.sha256()  # learners compare digests: all matrices of n learners have n^3 numbers
    is_valid = True
    for step in range(max(4, topology.period)):
        matrix = topology.matrix(step)
        digest.update(matrix.tobytes())
        is_valid = is_valid and np.allclose(matrix, matrix.T) and np.allclose(matrix.sum(axis=1), 1)
    digests, shares = zip(*learners.fixed_group.gather((digest.hexdigest(), shares_of(topology))), strict=True)
    if len(set(digests)) > 1:
        raise ValueError("the learners' topologies differ: all must be made with the same name and seed")
    if len(set(shares)) > 1:
        raise ValueError("the learners' values of compression differ: all must have the same")
    if not is_valid:
        raise ValueError(f"the matrices of topology {topology.name} are not symmetric and doubly stochastic")
