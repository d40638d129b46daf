"""Decentralized parallel SGD (not differential privacy) for PyTorch: ranks average weights instead of gradients.

    import horovod_dpsgd as dpsgd

    optimizer = dpsgd.DecentralizedOptimizer(optimizer, model)
    sampler = DistributedSampler(data, num_replicas=dpsgd.size(), rank=dpsgd.rank())

Needs torch and numpy, and MPI only for jobs that mpirun starts; Horovod is neither imported nor started.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, cast

from horovod_dpsgd import lazily
from horovod_dpsgd.system import login, processes, ucx

if TYPE_CHECKING:
    from horovod_dpsgd.job.learners import Learners
    from horovod_dpsgd.script.optimizer import DecentralizedOptimizer
    from horovod_dpsgd.topology import Topology

__version__ = "0.14.0"
__all__ = ["DecentralizedOptimizer", "Topology", "init", "local_rank", "local_size", "rank", "size"]
__getattr__ = lazily.importer(__name__, {"DecentralizedOptimizer": "script.optimizer", "Topology": "topology"})


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})


def init() -> Learners:
    """Connect the ranks of this job, and return them. Later calls return the same object. Collective.

    The launcher decides whether MPI, `torch.distributed` or the links of an elastic job connect them. In a worker
    process of a learner, such as a `DataLoader`'s, nothing is connected, and the result has only that learner's `rank`,
    `size`, `local_rank` and `local_size`.
    """
    place = processes.parent_rank_info()
    if place is not None:
        return cast("Learners", place)
    from horovod_dpsgd.job.connecting import connect_any

    return connect_any()


def rank() -> int:
    """Return this process's rank in the whole job, from 0 to `size() - 1`.

    In an elastic job with K ranks per learner, it is the learner's place times K, plus the rank within the learner.
    """
    learners = init()
    if hasattr(learners, "leader"):  # an elastic job then cannot rely on the script to save its model
        learners.leader.has_told_rank = True
    return learners.rank


def size() -> int:
    """Return the number of ranks in the whole job (the world size), which is not the number of learners in general.

    In an elastic job it is `--places` times `--ranks-per-learner`, even while places are empty.
    """
    return init().size


def local_rank() -> int:
    """Return this process's rank on its host. In an elastic job it is `LOCAL_RANK`."""
    return init().local_rank


def local_size() -> int:
    """Return the number of ranks on this host. In an elastic job it is `LOCAL_WORLD_SIZE`."""
    return init().local_size


if processes.is_elastic() and processes.size_by_pytorch() == 1:  # now, before the script's init_process_group()
    from horovod_dpsgd.pytorch.process_groups import use_in_memory_store_for_one_rank

    use_in_memory_store_for_one_rank()
if processes.is_launched():  # now, because the script may start MPI itself, as by hvd.init()
    login.restore()
    ucx.configure_tcp()
processes.call_import_hook()
