"""Find out which network carries the weights between hosts, by sending a small message the same way.

MPI does not say which network it has chosen, and its settings do not settle that: UCX uses TCP as well as InfiniBand.
But the kernel counts what each TCP connection receives. A message that is missing there has come another way.
"""

from collections import Counter
from typing import NamedTuple

import torch

from horovod_dpsgd.gossip.transports.engine import ProgressEngine
from horovod_dpsgd.gossip.transports.messages import GlooMessages, MPIMessages
from horovod_dpsgd.gossip.transports.mpi_window import NoWindow
from horovod_dpsgd.gossip.transports.one_sided import OneSidedTransport, trial_partners
from horovod_dpsgd.job.groups import openmpi
from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.system import rdma, tcp

TRIAL_BYTES = 2**15
LEAST_SHARE = 0.1  # of the message, for an interface to be named. Others have only carried a barrier
WHAT = "the trial of the network"

OPEN_MPI_ADVICE = (
    "leave Open MPI's pml and osc unset, or pass --mca pml ucx --mca osc sm,ucx --mca btl ^uct, and check that "
    "UCX_TLS and UCX_NET_DEVICES allow the card"
)
OTHER_MPI_ADVICE = "use an MPI that was built for the card, and check that UCX_TLS and FI_PROVIDER allow it"
GLOO_ADVICE = "gloo has only TCP, so start the job with mpirun, or use topology matching on GPUs, which NCCL carries"


class NetworkInUse(NamedTuple):
    """What rank 0 has seen.

    Attributes:
        description: Such as "TCP on eth0, through Open MPI's osc rdma and pml ob1".
        warning: Names the RDMA cards that are idle, and the remedy. It is empty if there are none.
    """

    description: str
    warning: str


def find(learners: Learners, messages: MPIMessages | GlooMessages) -> NetworkInUse | None:
    """Return the network that messages of this kind take between the first two nodes. Collective.

    Returns None if MPI refuses the trial's window, as when the exchange has locked all the memory that a rank may.
    """
    try:
        interfaces = _tcp_interfaces(learners, isinstance(messages, OneSidedTransport))
    except NoWindow:
        return None
    cards_by_rank = learners.gather(rdma.active_cards(), WHAT)
    cards = ", ".join(cards_by_rank[0]) if all(cards_by_rank) else ""

    if interfaces:
        description = f"TCP on {' and '.join(interfaces)}"
    else:
        description = f"RDMA (cards: {cards})" if cards else "a transport other than TCP"
    components = _open_mpi_components(learners, messages)
    if components:
        description += f", through Open MPI's {' and '.join(components)}"

    warning = ""
    advice = _advice(learners)
    if interfaces and cards:
        warning = f"weights cross between hosts by TCP, and do not use RDMA on {cards}: {advice}"
    found: NetworkInUse = learners.broadcast(NetworkInUse(description, warning))
    return found


def _tcp_interfaces(learners: Learners, is_one_sided: bool) -> list[str]:
    """Swap a message between nodes, and return the interfaces on which TCP has brought it here, if any. Collective."""
    message = torch.zeros(TRIAL_BYTES, dtype=torch.uint8, device="cpu")
    puts = OneSidedTransport(learners, message, 1, TRIAL_BYTES) if is_one_sided else None
    inbox = puts.inboxes[0] if puts else torch.empty_like(message)
    engine = ProgressEngine(learners, puts)

    before = tcp.bytes_received()
    learners.barrier(WHAT)
    swap = engine.swap(message, dict.fromkeys(trial_partners(learners), inbox), 0)
    learners.wait_until(swap.done, WHAT)
    received: Counter[str] = tcp.bytes_received() - before
    learners.barrier(WHAT)
    engine.close()

    if received.total() < TRIAL_BYTES:
        return []
    return sorted(name for name, nbytes in received.items() if nbytes >= LEAST_SHARE * TRIAL_BYTES)


def _open_mpi_components(learners: Learners, messages: MPIMessages | GlooMessages) -> list[str]:
    """Return which parts of Open MPI serve windows and messages. The list is empty for any other library."""
    components = []
    if isinstance(messages, OneSidedTransport) and messages.component:
        components.append(f"osc {messages.component}")
    if learners.group.name.startswith("Open MPI") and openmpi.selected_pml():
        components.append(f"pml {openmpi.selected_pml()}")
    return components


def rdma_obstacles(learners: Learners) -> str:
    """Describe the first host that has an RDMA card but may be unable to use it, or return "". Collective."""
    own = rdma.obstacles() if rdma.active_cards() else []
    for host, obstacles in zip(learners.hosts, learners.gather(own, WHAT), strict=True):
        if obstacles:
            return f"on {host}, {', and '.join(obstacles)}"
    return ""


def _advice(learners: Learners) -> str:
    """Return how to put idle cards to use. Collective."""
    if not learners.group.uses_mpi:
        return GLOO_ADVICE
    settings = OPEN_MPI_ADVICE if learners.group.name.startswith("Open MPI") else OTHER_MPI_ADVICE
    obstacles = rdma_obstacles(learners)
    return f"{obstacles}; after that, {settings}" if obstacles else settings
