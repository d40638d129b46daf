"""Choose the algorithm and the topology of a `DecentralizedOptimizer`."""

import os
from collections.abc import Callable
from functools import partial

from horovod_dpsgd import topology
from horovod_dpsgd.algorithms.adaptable import Adaptable
from horovod_dpsgd.algorithms.adpsgd import ADPSGD
from horovod_dpsgd.algorithms.dpsgd import DPSGD
from horovod_dpsgd.algorithms.gradients import AfterBackward
from horovod_dpsgd.algorithms.multi_rank import MultiRankDPSGD
from horovod_dpsgd.algorithms.ssgd import SSGD
from horovod_dpsgd.job import subgroups
from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.script.warnings import log
from horovod_dpsgd.system import processes

ALGO = "DPSGD_ALGO"  # in the environment, so that scripts and frameworks can be compared unchanged: "ssgd"


def choose_algorithm(
    job: Learners, asynchronous: bool, ranks_per_learner: subgroups.RanksPerLearner = None
) -> tuple[Callable[..., Adaptable], int]:
    """Return the algorithm that rank 0's environment asks for, or else the script's, and the ranks of a learner.

    Collective.
    """
    names, wanted = zip(*job.gather((os.environ.get(ALGO), ranks_per_learner or 1)), strict=True)
    if len(set(wanted)) > 1:
        raise ValueError(f"ranks_per_learner must be the same on all ranks, but they have {list(wanted)}")
    name, members = names[0], subgroups.members(job.node_of, ranks_per_learner)
    if name not in (None, "", "ssgd", "dpsgd"):
        raise ValueError(f"{ALGO} is {name!r}: ssgd averages gradients, dpsgd does what the script says")
    if name != "ssgd" and asynchronous:
        return ADPSGD, 1
    if name != "ssgd":
        return DPSGD if len(members) == job.size else partial(MultiRankDPSGD, members=members), len(members[0])
    if job.rank == 0:  # the variable may be left over from another run
        log.warning("%s=ssgd is set: gradients are averaged, and no weights", ALGO)
    return partial(SSGD, way=AfterBackward), 1


def choose_topology(
    chosen: str | topology.Topology, learners: Learners, seed: int, ranks: int = 1
) -> topology.Topology:
    if isinstance(chosen, topology.Topology):
        return chosen
    graph = topology.create(chosen, learners.size // ranks, seed, learners.node_of)
    return topology.Present(graph) if processes.is_elastic() else graph
