"""Connect the learners of this job, once. Horovod is neither imported nor started here."""

import functools
import logging
import os
import socket
import sys
from collections.abc import Callable

from horovod_dpsgd.errors import MachineError
from horovod_dpsgd.job import hardware, shutdown
from horovod_dpsgd.job.elastic import learners as elastic
from horovod_dpsgd.job.groups import mpi
from horovod_dpsgd.job.groups.find import TORCHRUN, find
from horovod_dpsgd.job.keepalive import KeepAlive
from horovod_dpsgd.job.learners import Learners, describe
from horovod_dpsgd.job.shutdown import abort
from horovod_dpsgd.system import children, processes, tcp

log = logging.getLogger(__name__)

_connected: Learners | None = None


def connect_any() -> Learners:
    """Return the learners of this job, whether it is elastic or a fixed group."""
    return elastic.connect() if processes.is_elastic() and sys.platform == "linux" else connect()


def connect() -> Learners:
    """Connect the learners of a fixed group, unless they are connected. Returns the same object every time.

    From then on an exception on one of several learners ends the whole job. Raises MachineError if several processes
    were started but nothing connects them, and in a worker process that a learner has started.
    """
    global _connected
    if sys.platform != "linux":
        raise MachineError(f"horovod_dpsgd needs Linux, not {sys.platform}: use a container or a virtual machine")
    if processes.parent_rank_info() is not None:
        raise MachineError(
            "this is a worker process of a learner (a DataLoader's, for instance), and workers cannot train: put the "
            'training code under `if __name__ == "__main__":`'
        )
    if processes.is_elastic():
        raise MachineError(
            "this needs a fixed group of learners, but DPSGD_MEET is set: elastic jobs are for Trainer, accelerate and "
            "training loops with horovod_dpsgd.DecentralizedOptimizer (docs/elastic.md)"
        )
    if _connected is None or _is_outdated(_connected):
        _connected = _connect()
    return _connected


def _is_outdated(learners: Learners) -> bool:
    """Return whether this process has become part of another job, as the forks of a notebook that has trained do."""
    return learners.group.is_replaced or processes.size_by_pytorch() > learners.size


def _connect() -> Learners:
    is_launched = processes.is_launched() or TORCHRUN in os.environ
    if is_launched:
        processes.end_with_parent()  # or a learner that computes, or is stopped, would outlive its launcher
    children.prepare_fork_server()
    learners = describe(find())
    shutdown.install_handlers(learners.group)
    stop_pulse = shutdown.watch_pulse(learners)
    processes.at_orderly_exit(functools.partial(_end, learners.without_timeout(), stop_pulse))
    hardware.limit_threads(learners)
    if is_launched or learners.size > 1:
        place = processes.RankInfo(learners.rank, learners.size, learners.local_rank, learners.local_size)
        processes.export_rank_info(place)
    if learners.nodes > 1:
        learners.whereabouts.keepalive = KeepAlive(_other_hosts(learners))
        learners.whereabouts.keepalive.start()
    if any_connection(learners, tcp.slows_down_when_idle) and learners.rank == 0:
        log.warning(tcp.SLOW_START_ADVICE)
    return learners


def _other_hosts(learners: Learners) -> dict[str, str]:
    """Return the names of the job's other hosts, by their addresses. Collective."""
    own = tcp.own_addresses()
    everyone = zip(learners.hosts, learners.gather(own), strict=True)
    return {address: host for host, addresses in everyone for address in addresses - own}


def any_connection(learners: Learners, test: Callable[[socket.socket], bool]) -> bool:
    """Return whether `test` holds for any connection between the job's hosts. Collective."""
    if learners.nodes == 1:
        return False
    hosts = learners.whereabouts.of_job.keepalive.hosts
    return any(learners.gather(any(peer in hosts and test(connection) for connection, _, peer in tcp.connections())))


def _end(learners: Learners, stop_pulse: Callable[[], None]) -> None:
    """Report the end of the script to the learners that wait for this one in a collective call."""
    group = learners.group
    waits_for_all = group.uses_mpi and not group.has_ended
    if not group.has_ended:
        group.leave()
    if waits_for_all:
        try:
            learners.barrier("the end of the script")
        except RuntimeError as error:  # Python would only print it, and the job would hang
            abort(str(error))
    stop_pulse()
    if waits_for_all:
        mpi.empty_mailboxes(learners.world)
