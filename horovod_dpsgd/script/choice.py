"""Choose the options that a script has left open, and make what follows from them."""

import json
import math
import os
from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple
from weakref import WeakSet

import torch
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from horovod_dpsgd import topology
from horovod_dpsgd.algorithms.adaptable import Adaptable
from horovod_dpsgd.algorithms.adpsgd import ADPSGD
from horovod_dpsgd.algorithms.base import Algorithm, Settings
from horovod_dpsgd.algorithms.decentralized import Decentralized
from horovod_dpsgd.algorithms.dpsgd import DPSGD
from horovod_dpsgd.algorithms.gradients import AfterBackward
from horovod_dpsgd.algorithms.learner.multi_rank import Replicated
from horovod_dpsgd.algorithms.learner.replica import Replica
from horovod_dpsgd.algorithms.rescaling.optimizers import OptimizerTraits, Rule, UnsupportedOptimizer
from horovod_dpsgd.algorithms.ssgd import SSGD
from horovod_dpsgd.algorithms.traffic import auto_topology
from horovod_dpsgd.algorithms.traffic.auto_topology import Traffic
from horovod_dpsgd.job import subgroups
from horovod_dpsgd.job.elastic.learners import ElasticLearners
from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.mixing import Compression, Mixing, refusal
from horovod_dpsgd.pytorch.optimizers import parameters_of
from horovod_dpsgd.script import horovod_compat
from horovod_dpsgd.script.warnings import log
from horovod_dpsgd.system import processes, rdma

ALGO = "DPSGD_ALGO"  # in the environment, so that scripts and frameworks can be compared unchanged: "ssgd"

of_frameworks = WeakSet[nn.Module]()  # the models that a framework would have wrapped in DistributedDataParallel


class Options(NamedTuple):
    """The arguments of `DecentralizedOptimizer` that a script may leave open. A saved state holds them."""

    topology: str
    compression: Compression
    ranks_per_learner: int
    rescale_updates: bool
    scale_clipping: bool

    def __str__(self) -> str:
        return ", ".join(f"{name}={_as_code(value)}" for name, value in self._asdict().items())


@dataclass
class Choice:
    """The options of one optimizer. The script's own win over those of a loaded state, and these over the defaults.

    Attributes:
        job: All processes.
        algorithm: "ssgd", "dpsgd" or "adpsgd".
        named: Those of `Options` that the script has given.
        mixing: Its options for averaging.
        own_topology: Its own object, if it has given one.
        seed: That of a topology that is made from a name.
        others: Further keywords of `Settings`.
        passes_per_step: Horovod's `backward_passes_per_step`, or None if every pass averages.
        current: The options in use. `make` sets them.
    """

    job: Learners
    algorithm: str
    named: dict[str, Any]
    mixing: Mixing
    own_topology: topology.Topology | None
    seed: int
    others: dict[str, Any]
    passes_per_step: int | None = None
    current: Options = field(init=False)
    _is_sharded: bool = field(init=False, default=False)

    def make(self, optimizer: torch.optim.Optimizer, model: nn.Module, sharded: Replica | None, ranks: int) -> None:
        """Choose for a new optimizer. All ranks take rank 0's choice. Collective.

        Args:
            model: With any DistributedDataParallel around it.
            sharded: The replica of a sharded model.
            ranks: Those of a learner, if another optimizer of the model has fixed them. Otherwise 0.
        """
        self._is_sharded = sharded is not None
        is_sgd, is_supported = _kind_of(optimizer)
        node_of = (sharded.counterparts if sharded else self.job).node_of
        ranks = self.named.get("ranks_per_learner", ranks)
        if isinstance(self.job, ElasticLearners):  # its launcher has formed the learners, and any host may join
            options = self.job.leader.options
            node_of = tuple(range(options.places)) if options.spans_hosts else (0,) * options.places
            ranks = 1

        facts = auto_topology.Job(node_of, _count_weights(optimizer, model), is_sgd, _is_backward_collective(model))
        compression = None if self._is_measured(self.named.get("compression")) else self.named.get("compression")
        named = auto_topology.Named(self.named.get("topology"), compression, ranks or None)
        traffic = auto_topology.choose(named, facts, self._allows)
        chosen = Options(*traffic, rescale_updates=is_supported and not is_sgd, scale_clipping=True)
        self.current = self.job.fixed_group.broadcast(chosen)._replace(**self.named)

    def record(self) -> dict[str, Any]:
        """Return what a saved state holds of the options."""
        is_measured = self._is_measured(self.named.get("compression")) and not self.must_measure
        return self.current._asdict() | {"is_measured": is_measured}

    def resumed(self, stored: Mapping[str, Any], has_as_many_ranks: bool) -> Options:
        """Return the options with which to continue from a saved state.

        Args:
            stored: Its `record`, which may lack options.
        """
        options = self.current._replace(**{key: stored[key] for key in Options._fields if key in stored})
        if has_as_many_ranks:  # no learner may span hosts
            ranks = math.gcd(options.ranks_per_learner, *Counter(self.job.node_of).values())
            options = options._replace(ranks_per_learner=ranks)
        if options.topology == topology.Hierarchical.name and not ("compression" in stored or "topology" in self.named):
            options = options._replace(compression=auto_topology.QUARTER)

        named = dict(self.named)
        if self._is_measured(named.get("compression")) and stored.get("is_measured"):
            del named["compression"]
        options = options._replace(**named)
        is_elastic = isinstance(self.job, ElasticLearners)
        if is_elastic:
            options = options._replace(ranks_per_learner=self.current.ranks_per_learner)
        is_known = "topology" in named or options.topology in topology.TOPOLOGIES
        if is_known and (has_as_many_ranks or is_elastic) and self._allows(Traffic(*options[:3])):
            return options
        return self.current._replace(rescale_updates=options.rescale_updates, scale_clipping=options.scale_clipping)

    def has_same_learners(self, stored: Mapping[str, Any]) -> bool:
        """Return whether the script names no other partners than those of a saved state."""
        keys = ("topology", "ranks_per_learner")
        return all(stored.get(key) == self.named[key] for key in keys if key in self.named)

    def _allows(self, traffic: Traffic) -> bool:
        if self._is_sharded and traffic.topology == topology.Hierarchical.name and "topology" not in self.named:
            return False
        return not refusal(
            replace(self.mixing, compression=traffic.compression),
            traffic.topology,
            asynchronous=self.algorithm == "adpsgd",
            elastic=processes.is_elastic(),
            mesh=self._is_sharded,
            ranks_per_learner=traffic.ranks_per_learner,
        )

    def _is_measured(self, compression: Compression | None) -> bool:
        """Asynchronous pairs follow their links by themselves. Synchronous learners measure once, and take a number."""
        return compression == "auto" and self.algorithm == "dpsgd"

    @property
    def must_measure(self) -> bool:
        """Whether the compression in use is provisional."""
        return self._is_measured(self.current.compression)

    def replica(self, optimizer: torch.optim.Optimizer, module: nn.Module) -> Replica:
        """Return the ranks of this learner, for a model that is not sharded. Collective."""
        job = self.job
        ranks = job.fixed_group.size if isinstance(job, ElasticLearners) else self.current.ranks_per_learner
        if self.algorithm == "ssgd" or ranks == 1:
            return Replica(optimizer, module, job)
        replica = Replicated(optimizer, module, job, subgroups.members(job.node_of, ranks))
        if self.passes_per_step:
            replica.set_passes_per_step(self.passes_per_step)
        return replica

    def settings(self, counterparts: Learners) -> Settings:
        """Return the algorithm's settings for the current options."""
        options = self.current
        graph = self.own_topology
        if graph is None:
            graph = topology.create(options.topology, counterparts.size, self.seed, counterparts.node_of)
            graph = topology.Present(graph) if processes.is_elastic() else graph

        compression = options.compression
        if self.must_measure:
            is_hierarchical = options.topology == topology.Hierarchical.name
            compression = auto_topology.QUARTER if is_hierarchical else auto_topology.ONE_BIT
        return Settings.of(
            graph,
            replace(self.mixing, compression=compression),
            ahead=False,
            rescale_updates=options.rescale_updates,
            scale_clipping=options.scale_clipping,
            **self.others,
        )

    def make_algorithm(self, replica: Replica, learners: Learners) -> Adaptable:
        """Return the algorithm for the current options. Collective."""
        settings = self.settings(replica.counterparts)
        if self.algorithm == "ssgd":
            return SSGD(replica.optimizer, replica.model, learners, settings, AfterBackward, replica)
        kind = ADPSGD if self.algorithm == "adpsgd" else DPSGD
        return kind(replica.optimizer, replica.model, learners, settings, replica)


def _kind_of(optimizer: torch.optim.Optimizer) -> tuple[bool, bool]:
    """Return whether the optimizer's step is proportional to the gradient, and whether it can be rescaled."""
    try:
        traits = OptimizerTraits(optimizer, may_warn=False)
    except UnsupportedOptimizer:
        return False, False
    return all(each.rule is Rule.LINEAR for each in traits.parameters), True


def _count_weights(optimizer: torch.optim.Optimizer, model: nn.Module) -> int:
    """Return the number of trained weights, or 0 if the codecs cannot take them."""
    trained = {p for p in (*model.parameters(), *parameters_of(optimizer)) if p.requires_grad}
    return sum(p.numel() for p in trained) if all(p.is_floating_point() for p in trained) else 0


def _is_backward_collective(model: nn.Module) -> bool:
    modules = list(model.modules())
    is_wrapped = any(isinstance(each, DistributedDataParallel) or each in of_frameworks for each in modules)
    return is_wrapped or horovod_compat.is_in_use()


def _as_code(value: object) -> str:
    if isinstance(value, str):
        return json.dumps(value)
    return f"{value:g}" if isinstance(value, float) else str(value)


def wants_ssgd(job: Learners) -> bool:
    """Return whether rank 0's environment asks for SSGD. Collective."""
    name = job.fixed_group.broadcast(os.environ.get(ALGO))
    if name not in (None, "", "ssgd", "dpsgd"):
        raise ValueError(f"{ALGO} is {name!r}: ssgd averages gradients, dpsgd does what the script says")
    return bool(name == "ssgd")


def choose_members(job: Learners, ranks_per_learner: subgroups.RanksPerLearner) -> list[list[int]]:
    """Return the ranks of each learner. Collective."""
    wanted = job.fixed_group.gather(ranks_per_learner)
    if len(set(wanted)) > 1:
        raise ValueError(f"ranks_per_learner must be the same on all ranks, but they have {wanted}")
    return subgroups.members(job.node_of, ranks_per_learner)


def advise_on_network(algorithm: Algorithm) -> None:
    """Warn on rank 0 if the weights do not take the fastest network between the hosts of a fixed group. Collective."""
    if not isinstance(algorithm, Decentralized) or algorithm.learners.nodes == 1:
        return
    if all(algorithm.learners.gather(rdma.active_cards(), "the start of the exchange")):
        network = algorithm.find_network()
        if network and network.warning and algorithm.learners.rank == 0:
            log.warning(network.warning)
