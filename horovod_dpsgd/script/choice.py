"""Choose the algorithm of a `DecentralizedOptimizer`, the ranks of its learner, and the topology."""

import os

from horovod_dpsgd import topology
from horovod_dpsgd.algorithms.adaptable import Adaptable
from horovod_dpsgd.algorithms.adpsgd import ADPSGD
from horovod_dpsgd.algorithms.base import Settings
from horovod_dpsgd.algorithms.dpsgd import DPSGD
from horovod_dpsgd.algorithms.gradients import AfterBackward
from horovod_dpsgd.algorithms.replica import Replica
from horovod_dpsgd.algorithms.ssgd import SSGD
from horovod_dpsgd.job import subgroups
from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.script.warnings import log
from horovod_dpsgd.system import processes

ALGO = "DPSGD_ALGO"  # in the environment, so that scripts and frameworks can be compared unchanged: "ssgd"


def wants_ssgd(job: Learners) -> bool:
    """Return whether rank 0's environment asks for SSGD. Collective."""
    name = job.fixed_group.broadcast(os.environ.get(ALGO))
    if name not in (None, "", "ssgd", "dpsgd"):
        raise ValueError(f"{ALGO} is {name!r}: ssgd averages gradients, dpsgd does what the script says")
    if name == "ssgd" and job.rank == 0:  # the variable may be left over from another run
        log.warning("%s=ssgd is set: gradients are averaged, and no weights", ALGO)
    return bool(name == "ssgd")


def choose_members(job: Learners, ranks_per_learner: subgroups.RanksPerLearner) -> list[list[int]]:
    """Return the ranks of each learner. Collective."""
    wanted = job.fixed_group.gather(ranks_per_learner or 1)
    if len(set(wanted)) > 1:
        raise ValueError(f"ranks_per_learner must be the same on all ranks, but they have {wanted}")
    return subgroups.members(job.node_of, ranks_per_learner)


def choose_topology(chosen: str | topology.Topology, replica: Replica, seed: int) -> topology.Topology:
    if isinstance(chosen, topology.Topology):
        return chosen
    graph = topology.create(chosen, replica.counterparts.size, seed, replica.counterparts.node_of)
    return topology.Present(graph) if processes.is_elastic() else graph


def make_algorithm(replica: Replica, learners: Learners, settings: Settings, name: str) -> Adaptable:
    """Create the algorithm of an optimizer.

    Args:
        name: "ssgd", "dpsgd" or "adpsgd".
    """
    if name == "ssgd":
        return SSGD(replica.optimizer, replica.model, learners, settings, AfterBackward, replica)
    return (ADPSGD if name == "adpsgd" else DPSGD)(replica.optimizer, replica.model, learners, settings, replica)
