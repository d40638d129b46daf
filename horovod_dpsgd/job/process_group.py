"""Start PyTorch's process groups in a job of mpirun, which names no rendezvous address."""

import logging
import os
import socket
from contextlib import nullcontext, suppress
from datetime import timedelta
from ipaddress import ip_address
from itertools import chain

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
    if learners.nodes > 1:
        host, listener = _listen_for_other_hosts(learners.without_timeout())
    else:
        host = LOOPBACK
        listener = _listen(host) if learners.rank == 0 else None
    own = listener and serve_store(listener)
    port = learners.broadcast(own and own.port)
    return own or distributed.TCPStore(host, port)


def _listen_for_other_hosts(learners: Learners) -> tuple[str, socket.socket | None]:
    """Return an address at which all reach rank 0, and there a socket that listens at no other. Collective.

    The store has no authentication. It also makes gloo reachable. Raises MachineError if no address works.
    """
    addresses = _addresses_of_first_host(learners)
    for address in addresses:
        probe = _listen(address) if learners.rank == 0 else None
        with probe or nullcontext():
            port = learners.broadcast(probe and probe.getsockname()[1])
            if port and all(learners.gather(_can_connect(address, port))):
                break
    else:
        tried = ", ".join(addresses)
        raise MachineError(f"torch.distributed needs TCP, but some ranks reach rank 0 at none of {tried}")
    network.choose_interface_for_gloo(address)
    return address, _listen(address) if learners.rank == 0 else None


def _addresses_of_first_host(learners: Learners) -> list[str]:
    """Return them, first those of its name, which hosts may resolve differently or not at all. Collective."""
    named = []
    with suppress(socket.gaierror):
        named = [str(found[0]) for *_, found in socket.getaddrinfo(learners.hosts[0], 0, type=socket.SOCK_STREAM)]
    of_interfaces = learners.broadcast(list(network.addresses().values()))
    addresses = dict.fromkeys(chain(*learners.gather(named), of_interfaces))
    return sorted(addresses, key=lambda address: ip_address(address).is_loopback)  # containers may share that device


def _listen(address: str) -> socket.socket | None:
    """Return a socket at a free port, or None if the address is not this host's, as behind a NAT."""
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    try:
        return socket.create_server((address, 0), family=family, backlog=socket.SOMAXCONN)
    except OSError as error:
        log.debug("cannot listen at %s: %s", address, error)
        return None


def _can_connect(host: str, port: int) -> bool:
    try:
        socket.create_connection((host, port), CONNECT_TIMEOUT).close()
    except OSError:
        return False
    return True
