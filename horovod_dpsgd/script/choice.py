"""Choose the algorithm of a `DecentralizedOptimizer`, the ranks of its learner, and the topology."""

import os

from horovod_dpsgd import topology
from horovod_dpsgd.algorithms.adaptable import Adaptable
from horovod_dpsgd.algorithms.adpsgd import ADPSGD
from horovod_dpsgd.algorithms.base import Algorithm, Settings
from horovod_dpsgd.algorithms.decentralized import Decentralized
from horovod_dpsgd.algorithms.dpsgd import DPSGD
from horovod_dpsgd.algorithms.gradients import AfterBackward
from horovod_dpsgd.algorithms.learner.replica import Replica
from horovod_dpsgd.algorithms.rescaling.optimizers import would_gain
from horovod_dpsgd.algorithms.ssgd import SSGD
from horovod_dpsgd.algorithms.traffic import auto_topology
from horovod_dpsgd.job import subgroups
from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.mixing import Mixing
from horovod_dpsgd.pytorch.combined import members_of
from horovod_dpsgd.pytorch.optimizers import parameters_of
from horovod_dpsgd.script.warnings import log
from horovod_dpsgd.system import processes, rdma

ALGO = "DPSGD_ALGO"  # in the environment, so that scripts and frameworks can be compared unchanged: "ssgd"


def wants_ssgd(job: Learners) -> bool:
    """Return whether rank 0's environment asks for SSGD. Collective."""
    name = job.fixed_group.broadcast(os.environ.get(ALGO))
    if name not in (None, "", "ssgd", "dpsgd"):
        raise ValueError(f"{ALGO} is {name!r}: ssgd averages gradients, dpsgd does what the script says")
    return bool(name == "ssgd")


def choose_members(job: Learners, ranks_per_learner: subgroups.RanksPerLearner) -> list[list[int]]:
    """Return the ranks of each learner. Collective."""
    wanted = job.fixed_group.gather(ranks_per_learner or 1)
    if len(set(wanted)) > 1:
        raise ValueError(f"ranks_per_learner must be the same on all ranks, but they have {wanted}")
    return subgroups.members(job.node_of, ranks_per_learner)


def choose_topology(
    chosen: str | topology.Topology, mixing: Mixing, replica: Replica, seed: int, asynchronous: bool
) -> tuple[topology.Topology, Mixing]:
    """Return the topology that the script has named, and the options for averaging, to which "auto" may add."""
    if isinstance(chosen, topology.Topology):
        return chosen, mixing
    counterparts = replica.counterparts
    if chosen == topology.AUTO and (processes.is_elastic() or replica.size > 1):
        chosen = topology.Matching.name
    elif chosen == topology.AUTO:
        weights = sum(p.numel() for p in parameters_of(replica.optimizer) if p.requires_grad)
        chosen, mixing = auto_topology.choose(mixing, counterparts.node_of, weights, asynchronous)
    graph = topology.create(chosen, counterparts.size, seed, counterparts.node_of)
    if processes.is_elastic():
        return topology.Present(graph), mixing
    return graph, mixing


def advise_on_traffic(algorithm: Algorithm, may_suggest_auto: bool) -> None:
    """Warn on rank 0 if the weights could cross between the hosts of a fixed group more cheaply. Collective."""
    if not isinstance(algorithm, Decentralized) or algorithm.learners.nodes == 1:
        return
    if may_suggest_auto and algorithm.replica.size == 1:
        auto_topology.suggest(algorithm, 'topology="auto"', _options_for_host_learners(algorithm))
    if all(algorithm.learners.gather(rdma.active_cards(), "the start of the exchange")):
        network = algorithm.find_network()
        if network and network.warning and algorithm.learners.rank == 0:
            log.warning(network.warning)


def _options_for_host_learners(algorithm: Decentralized) -> str | None:
    """Return the arguments that make each host one learner, or None unless the optimizer is similar to Adam."""
    if not any(map(would_gain, members_of(algorithm.replica.script_optimizer))):
        return None
    options = f'ranks_per_learner="host", compression={auto_topology.HOST_COMPRESSION:g}'
    if isinstance(algorithm.topology.graph, topology.Matching):
        return options
    return f'topology="matching", {options}'


def make_algorithm(replica: Replica, learners: Learners, settings: Settings, name: str) -> Adaptable:
    """Create the algorithm of an optimizer.

    Args:
        name: "ssgd", "dpsgd" or "adpsgd".
    """
    if name == "ssgd":
        return SSGD(replica.optimizer, replica.model, learners, settings, AfterBackward, replica)
    return (ADPSGD if name == "adpsgd" else DPSGD)(replica.optimizer, replica.model, learners, settings, replica)
