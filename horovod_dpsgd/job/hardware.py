"""Give a learner its share of the node's CPU cores, and a GPU."""

import logging
import os
from pathlib import Path

import torch

from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.system import cgroups

log = logging.getLogger(__name__)

SIBLINGS = "/sys/devices/system/cpu/cpu{}/topology/thread_siblings_list"  # the CPUs of the same physical core

_own_cpus: float | None = None  # this rank's share, once the ranks have compared their cores


def use_threads(learners: Learners) -> int:
    """Set PyTorch's threads to this learner's share of the CPUs; return their number. Collective.

    If OMP_NUM_THREADS is set, PyTorch has used it already, and nothing is changed.
    """
    share = _share_of_cpus(learners)
    if not os.environ.get("OMP_NUM_THREADS"):
        torch.set_num_threads(share)
    return torch.get_num_threads()


def limit_threads(learners: Learners) -> None:
    """Lower PyTorch's threads to this learner's share of the CPUs if it has those of the whole node. Collective.

    A number of threads that the user has set is kept, with a warning if it is far too large.
    """
    share = _share_of_cpus(learners)
    threads = torch.get_num_threads()
    if threads <= share:
        return
    if not _is_set_by_user(threads):
        torch.set_num_threads(share)
    elif threads >= 2 * share and learners.local_rank == 0:
        log.warning(
            "each rank on %s computes with %d threads, but its share of the CPUs is %d: OMP_NUM_THREADS=%d may be "
            "much faster",
            learners.hosts[learners.rank],
            threads,
            share,
            share,
        )


def _share_of_cpus(learners: Learners) -> int:
    """Return how many CPUs this learner has for itself, at least one. Collective."""
    global _own_cpus
    # Launchers may bind each learner to its own cores, or let the learners of a node share all cores. In the same way a
    # limit on CPU time may hold for one container, or for all learners of a job on a node. So divide each resource by
    # the number of learners that name the same one
    cores = sorted(os.sched_getaffinity(0))
    resources = {f"cores {cores}": float(len(cores))} | cgroups.cpu_quotas()
    everyone = learners.gather_on_node(resources)
    _own_cpus = min(cpus / sum(name in others for others in everyone) for name, cpus in resources.items())
    return max(1, int(_own_cpus))


def own_cpus(local_size: int) -> float:
    """Return this rank's share of the CPUs. Not collective.

    The ranks of a fixed group have compared their cores when they connected. Others, as in an elastic job, are taken
    to share theirs with all `local_size` ranks of the host.
    """
    return _own_cpus or cgroups.cpus() / local_size


def _is_set_by_user(threads: int) -> bool:
    """Return whether the user has chosen PyTorch's number of threads, by OMP_NUM_THREADS or `torch.set_num_threads`."""
    wanted = os.environ.get("OMP_NUM_THREADS")
    if wanted:
        # PBS sets it, and NCPUS, to the CPUs of a chunk, for each learner of the chunk
        return not ("PBS_JOBID" in os.environ and wanted == os.environ.get("NCPUS"))
    # By itself PyTorch takes all cores that it may use; under mpirun it takes one, if it was built with MKL
    cores = os.sched_getaffinity(0)
    siblings = [Path(SIBLINGS.format(core)) for core in cores]
    physical = {path.read_text() if path.exists() else path for path in siblings}
    return threads not in (len(cores), len(physical))


def use_device(learners: Learners, device: str) -> None:
    """For "cuda", make this learner's GPU PyTorch's current device. For "cpu", do nothing.

    GPU number local_rank modulo the number of visible GPUs is taken. So a learner takes its own GPU if the launcher
    shows it only one, and learners share GPUs if there are too few.
    """
    if device == "cuda":
        torch.cuda.set_device(learners.local_rank % torch.cuda.device_count())
