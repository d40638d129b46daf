"""Start PyTorch's process groups in a job of mpirun, which names no rendezvous address."""

import logging
import os
import socket
from contextlib import ExitStack
from datetime import timedelta

import torch
from torch import distributed

from horovod_dpsgd.errors import MachineError
from horovod_dpsgd.job.groups import Group
from horovod_dpsgd.job.groups.nccl import NcclGroup
from horovod_dpsgd.job.groups.torch_distributed import can_use_nccl
from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.pytorch.process_groups import serve_store
from horovod_dpsgd.system import network, processes

log = logging.getLogger(__name__)

LOOPBACK = "127.0.0.1"
CONNECT_TIMEOUT = 10.0  # seconds for each address


def start(learners: Learners, backend: str, timeout: timedelta | None = None) -> tuple[str, int]:
    """Start the default group, and return the host and port of its store. Collective."""
    store = _new_store(learners)
    os.environ["LOCAL_RANK"] = str(learners.local_rank)  # or PyTorch chooses the GPU for NCCL by the global rank
    distributed.init_process_group(backend, store=store, rank=learners.rank, world_size=learners.size, timeout=timeout)
    processes.at_orderly_exit(end)
    return store.host, store.port


def ensure_default(learners: Learners, device: torch.device) -> None:
    """Start the default group for tensors on `device`, under any launcher, unless there is one. Collective."""
    learners.group.make_default()
    if not distributed.is_initialized():  # MPI connects the ranks
        has_nccl = can_use_nccl(learners.group, device if device.type == "cuda" else None)
        start(learners, "cpu:gloo,cuda:nccl" if has_nccl else "gloo")


def end() -> None:
    if distributed.is_initialized():  # a framework may have ended it already
        distributed.destroy_process_group()


def connect_gpus(learners: Learners, device: torch.device) -> Group:
    """Return these ranks as a group of NCCL's, or else their MPI group, which takes host memory. Collective."""
    if device.type != "cuda" or not can_use_nccl(learners.group, device):
        return learners.group
    group = problem = None
    try:  # Connecting may fail as late as in the first operation, for instance if Slurm hides the other ranks' GPUs
        group = NcclGroup(learners.group, _new_store(learners), device)
        learners.wait_until(group.all_reduce(torch.zeros(1, device=device)), "the start of NCCL")
    except (MachineError, distributed.DistError) as error:
        problem = " ".join(str(error).split())
    problem = next(filter(None, learners.gather(problem)), None)
    if group and not problem:
        return group
    if group:
        group.end("abort")
    if learners.rank == 0:
        log.warning("a host's GPUs average in host memory, because NCCL cannot connect them: %s", problem)
    return learners.group


def _new_store(learners: Learners) -> distributed.TCPStore:
    """Return a store that rank 0 keeps, at a free port. Collective."""
    host = _reach_first_host(learners.without_timeout()) if learners.nodes > 1 else LOOPBACK
    own = None
    if learners.rank == 0:
        if learners.nodes == 1:
            own = serve_store(socket.create_server((LOOPBACK, 0)))
        else:
            own = distributed.TCPStore(host, 0, is_master=True, wait_for_workers=False)
    port = learners.broadcast(own and own.port)
    return own or distributed.TCPStore(host, port)


def _reach_first_host(learners: Learners) -> str:
    """Return a name or address at which all learners reach rank 0, and make gloo reachable too. Collective.

    MPI also runs on hosts that cannot resolve each other's names. Raises MachineError if no address works.
    """
    with ExitStack() as stack:
        offer = None
        if learners.rank == 0:
            has_both = socket.has_dualstack_ipv6()
            family = socket.AF_INET6 if has_both else socket.AF_INET
            listener = socket.create_server(("", 0), family=family, dualstack_ipv6=has_both, backlog=socket.SOMAXCONN)
            stack.enter_context(listener)
            offer = [learners.hosts[0], *network.addresses().values()], listener.getsockname()[1]
        hosts, port = learners.broadcast(offer)
        host = next((host for host in hosts if all(learners.gather(_can_connect(host, port)))), None)
    if host is None:
        raise MachineError(f"torch.distributed needs TCP, but some ranks reach rank 0 at none of {', '.join(hosts)}")
    # On the first host its name may be that of the loopback device
    own = network.address_towards(host)
    address = next(filter(None, [own, *learners.gather(own)]), None)
    if address:
        network.choose_interface_for_gloo(address)
    return str(host)


def _can_connect(host: str, port: int) -> bool:
    try:
        socket.create_connection((host, port), CONNECT_TIMEOUT).close()
    except OSError:
        return False
    return True
