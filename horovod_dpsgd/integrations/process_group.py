"""Make a job of mpirun look like one of torchrun to frameworks: set its variables, and start a process group."""

import os
from datetime import timedelta
from weakref import WeakSet

import torch
from torch import distributed

from horovod_dpsgd.job import process_group
from horovod_dpsgd.job.connecting import connect_any
from horovod_dpsgd.job.elastic.options import ranks_per_learner
from horovod_dpsgd.job.groups.torch_distributed import can_use_nccl
from horovod_dpsgd.job.hardware import use_threads
from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.pytorch import process_groups
from horovod_dpsgd.pytorch.devices import other_accelerator
from horovod_dpsgd.system import processes

_without_timeout = WeakSet[distributed.ProcessGroup]()  # that were made here, until the script names one


def imitate_torchrun(timeout: timedelta | None = None) -> None:
    """Start MPI and, for several learners, PyTorch's process group, unless it is started. Collective.

    Only the frameworks use the group, to gather metrics for instance: weights and gradients do not go through it. In a
    worker process of a learner, which imports the script again, nothing is done.

    Args:
        timeout: The one that the script has given to its framework, if that is known already.
    """
    before = process_groups.world()
    _start(timeout)
    made = process_groups.world()
    if made is not None and made is not before:
        _without_timeout.add(made)
    set_timeout(timeout)


def set_timeout(timeout: timedelta | None) -> None:
    """Give the group the timeout that the framework would have made it with. So only the first one counts."""
    world = process_groups.world()
    if timeout is not None and world is not None and world in _without_timeout:
        _without_timeout.remove(world)
        process_groups.set_default_timeout(timeout)


def _start(timeout: timedelta | None) -> None:
    if processes.parent_rank_info() is not None:
        return
    learners = connect_any()
    rank = learners.rank
    size = learners.size
    if size == 1 and not processes.is_elastic():
        return
    if not (torch.cuda.is_available() or other_accelerator()):
        os.environ["ACCELERATE_USE_CPU"] = "true"  # otherwise accelerate assumes that there is only one process
        os.environ["ACCELERATE_TORCH_DEVICE"] = "cpu"  # with "cpu:0", transformers 4 cannot load a checkpoint
    if not other_accelerator():  # this group would have no backend for it
        learners.fixed_group.group.make_default(timeout)
    if processes.is_elastic():
        _start_group_of_learner(learners)
        return
    if distributed.is_initialized():
        return
    host, port = process_group.start(learners, _backend(learners), timeout)
    os.environ |= {
        "RANK": str(rank),
        "WORLD_SIZE": str(size),
        "LOCAL_WORLD_SIZE": str(learners.local_size),
        "MASTER_ADDR": host,
        "MASTER_PORT": str(port),
        "OMP_NUM_THREADS": str(use_threads(learners)),  # or frameworks use all cores of the machine for each learner
    }


def _start_group_of_learner(learners: Learners) -> None:
    """With such a group frameworks choose the GPU by LOCAL_RANK, and look for no other learner."""
    os.environ |= {"LOCAL_RANK": str(learners.local_rank), "MASTER_ADDR": "127.0.0.1"}
    if not distributed.is_initialized():
        backend = "nccl" if torch.cuda.is_available() else _backend_without_nccl()
        if ranks_per_learner() == 1:
            distributed.init_process_group(backend, store=distributed.HashStore(), rank=0, world_size=1)
        else:
            distributed.init_process_group(backend)
        processes.at_orderly_exit(process_group.end)


def _backend(learners: Learners) -> str:
    """Return NCCL for GPU tensors if every learner has its own GPU, which NCCL requires."""
    gpu = torch.device("cuda", learners.local_rank % torch.cuda.device_count()) if torch.cuda.is_available() else None
    return "cpu:gloo,cuda:nccl" if can_use_nccl(learners.group, gpu) else _backend_without_nccl()


def _backend_without_nccl() -> str:
    """Return Gloo, which also takes CUDA's tensors, and PyTorch's backend for another accelerator if it has one."""
    device = other_accelerator() or ""
    backend = distributed.Backend.default_device_backend_map.get(device)
    return f"cpu:gloo,{device}:{backend}" if backend and distributed.is_backend_available(backend) else "gloo"
