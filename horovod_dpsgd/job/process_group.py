"""Start PyTorch's default process group in a job of mpirun, which names no rendezvous address."""

import os
import socket
from contextlib import ExitStack

from torch import distributed

from horovod_dpsgd.errors import MachineError
from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.system import network, processes

LOOPBACK = "127.0.0.1"
CONNECT_TIMEOUT = 10.0  # seconds for each address


def start(learners: Learners, backend: str) -> tuple[str, int]:
    """Start the group, and return the host and port of its store. Collective."""
    rank, size = learners.rank, learners.size
    host = _reach_first_host(learners.patient()) if learners.nodes > 1 else LOOPBACK
    own_store = distributed.TCPStore(host, 0, size, is_master=True, wait_for_workers=False) if rank == 0 else None
    port = learners.broadcast(own_store and own_store.port)  # a free port, which TCPStore has chosen
    store = own_store or distributed.TCPStore(host, port, size)
    os.environ["LOCAL_RANK"] = str(learners.local_rank)  # or PyTorch chooses the GPU for NCCL by the global rank
    distributed.init_process_group(backend, store=store, rank=rank, world_size=size)
    processes.at_orderly_exit(end)
    return host, port


def end() -> None:
    if distributed.is_initialized():  # a framework may have ended it already
        distributed.destroy_process_group()


def _reach_first_host(learners: Learners) -> str:
    """Return a name or address at which all learners reach rank 0, and make gloo reachable too. Collective.

    MPI also runs on hosts that cannot resolve each other's names. Raises MachineError if no address works.
    """
    with ExitStack() as stack:
        offer = None
        if learners.rank == 0:
            family = socket.AF_INET6 if (has_both := socket.has_dualstack_ipv6()) else socket.AF_INET
            listener = socket.create_server(("", 0), family=family, dualstack_ipv6=has_both, backlog=socket.SOMAXCONN)
            stack.enter_context(listener)
            offer = [learners.hosts[0], *network.addresses().values()], listener.getsockname()[1]
        hosts, port = learners.broadcast(offer)
        host = next((host for host in hosts if all(learners.gather(_can_connect(host, port)))), None)
    if host is None:
        raise MachineError(f"torch.distributed needs TCP, but some ranks reach rank 0 at none of {', '.join(hosts)}")
    # On the first host its name may be that of the loopback device
    own = network.address_towards(host)
    if address := next(filter(None, [own, *learners.gather(own)]), None):
        network.choose_interface_for_gloo(address)
    return str(host)


def _can_connect(host: str, port: int) -> bool:
    try:
        socket.create_connection((host, port), CONNECT_TIMEOUT).close()
    except OSError:
        return False
    return True
