"""Choose the codec and the exchange for a topology.

Under MPI, two-sided messages are used with AD-PSGD, with a custom `Topology`, without shared memory, and if some host
cannot create the window. `complete` is one-sided only on two hosts of equal size.
"""

from contextlib import suppress

from horovod_dpsgd.gossip.codecs import signs
from horovod_dpsgd.gossip.codecs.codec import Codec
from horovod_dpsgd.gossip.codecs.modulo import ModuloCodec
from horovod_dpsgd.gossip.exchange import Exchange
from horovod_dpsgd.gossip.transports.all_reduce import AllReduceExchange, CompressedAllReduceExchange
from horovod_dpsgd.gossip.transports.elastic import ElasticExchange
from horovod_dpsgd.gossip.transports.hierarchical import NodeExchange, mixes_everyone
from horovod_dpsgd.gossip.transports.host_memory import HostMemoryExchange
from horovod_dpsgd.gossip.transports.nccl import NcclExchange
from horovod_dpsgd.gossip.transports.node_all_reduce import NcclNodeExchange, NodeAllReduceExchange, NoNccl
from horovod_dpsgd.gossip.transports.window import NoSharedMemory
from horovod_dpsgd.job.elastic.learners import ElasticLearners
from horovod_dpsgd.job.groups.nccl import takes_nccl
from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.parameters import FlatParameters
from horovod_dpsgd.topology import Complete, Hierarchical, Topology

# From this model size on, the learners of a node divide the averaging among themselves. Smaller models lose more by the
# second wait that this needs than they gain, and two learners have nothing to divide. Measured milliseconds when each
# learner reads all weights / when they divide the work:
#     weights        42,310       1 million    11 million
#     5 learners     0.35 / 0.55  2.8 / 2.4    48 / 19
#     16 learners    2.2 / 3.6    18 / 6       282 / 34
DIVIDE_FROM = 1_000_000  # weights


def codec_class(topology: Topology, is_elastic: bool = False) -> type[signs.SignCodec] | type[ModuloCodec]:
    """Return the codec of `compression=N` for synchronous exchanges. An elastic job's partners change."""
    return signs.SignCodec if signs.suits(topology) and not is_elastic else ModuloCodec


def create(
    learners: Learners,
    parameters: FlatParameters,
    topology: Topology,
    codec: bool | Codec = False,
    publishes_early: bool = False,
    delay: int = 0,
) -> Exchange:
    """Return a new exchange for a topology. Collective. The arguments are those of `Exchange`.

    Raises:
        ValueError: For a codec with a topology that sums weights on the way, and for a delay that is not below
            the topology's local steps.
    """
    if delay >= topology.local_steps:
        raise ValueError(f"mixing_delay {delay} must be below local_steps, which are {topology.local_steps}")
    if codec and topology.summed:
        raise ValueError(f"topology {topology.name} exchanges no rounded weights: choose one with few partners")
    arguments = learners, parameters, topology, codec, publishes_early, delay
    if isinstance(topology.graph, Hierarchical):
        with suppress(NoNccl):
            return NcclNodeExchange(*arguments)
    try:
        kind = _kind(learners, parameters, topology, codec)
        return kind(*arguments)
    except NoSharedMemory:
        kind = _kind_without_shared_memory(learners, parameters, topology)
        return kind(*arguments)


def _kind_without_shared_memory(learners: Learners, parameters: FlatParameters, topology: Topology) -> type[Exchange]:
    if isinstance(topology.graph, Hierarchical):
        return NodeAllReduceExchange
    are_copies_costly = learners.nodes > 1 or parameters.device.type != "cpu"  # of every other learner's weights
    if isinstance(topology.graph, Complete) and are_copies_costly:
        return AllReduceExchange
    return HostMemoryExchange


def _kind(learners: Learners, parameters: FlatParameters, topology: Topology, codec: bool | Codec) -> type[Exchange]:
    graph = topology.graph
    if isinstance(graph, Hierarchical):
        return NodeExchange
    if isinstance(learners, ElasticLearners):
        return ElasticExchange

    are_copies = isinstance(codec, bool) or codec.is_whole
    is_sum_of_all = isinstance(graph, Complete) and are_copies  # codes cannot be summed
    if is_sum_of_all and learners.size > 2:
        return _kind_for_complete(learners, parameters, bool(codec))
    if is_sum_of_all and codec and learners.group.uses_mpi and learners.nodes > 1:
        return AllReduceExchange
    if not learners.group.uses_mpi and takes_nccl(learners.group, parameters.device):
        return NcclExchange
    return HostMemoryExchange


def _kind_for_complete(learners: Learners, parameters: FlatParameters, is_compressed: bool) -> type[Exchange]:
    """Return the exchange that gives three or more learners the mean of all."""
    if is_compressed:
        return CompressedAllReduceExchange
    if not learners.group.uses_mpi or not mixes_everyone(learners):
        return AllReduceExchange
    if learners.nodes == 1 and parameters.numel < DIVIDE_FROM:
        return HostMemoryExchange
    return NodeExchange
