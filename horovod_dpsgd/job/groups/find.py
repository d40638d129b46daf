"""Find the learners of this job in the way in which it was started.

| started by | learners are connected by |
|---|---|
| torchrun, `accelerate launch` | torch.distributed |
| mpirun, horovodrun, srun with PMIx or PMI | MPI |
| srun without them, or by hand with MASTER_ADDR, RANK and WORLD_SIZE | torch.distributed |
| anything, if the script has made a process group and MPI does not connect them | torch.distributed |
| nothing | nobody: there is one |
"""

from __future__ import annotations

import os
import subprocess

from horovod_dpsgd.errors import MachineError
from horovod_dpsgd.job.groups.alone import Alone
from horovod_dpsgd.job.groups.group import Group
from horovod_dpsgd.system import processes

TORCHRUN = "TORCHELASTIC_RUN_ID"
MEETING_POINT = ("MASTER_ADDR", "MASTER_PORT", "RANK", "WORLD_SIZE")  # what PyTorch's env:// reads
PORTS = range(15000, 30000)  # below those that Linux gives to outgoing connections


def find() -> Group:
    """Return all learners, as soon as all have started. Raises MachineError if there is no way to connect them."""
    if TORCHRUN not in os.environ and processes.is_launched():
        group = _by_mpi()
        if group.size > 1 or not processes.why_alone():
            return group
    if _has_meeting_point():
        from horovod_dpsgd.job.groups import torch_distributed

        return torch_distributed.everyone()
    if reason := processes.why_alone():
        raise MachineError(reason)
    try:
        return _by_mpi()
    except MachineError:  # a single learner needs no MPI
        return Alone()


def _by_mpi() -> Group:
    from horovod_dpsgd.job.groups import mpi

    return mpi.everyone()


def _has_meeting_point() -> bool:
    """Return whether torch.distributed can connect the learners. For those of Slurm, say where they meet."""
    from torch import distributed

    if distributed.is_available() and distributed.is_initialized():
        return True
    if not all(name in os.environ for name in MEETING_POINT) and int(os.environ.get("SLURM_STEP_NUM_TASKS", 1)) > 1:
        os.environ |= _meeting_point_of_slurm()
    return all(name in os.environ for name in MEETING_POINT)


def _meeting_point_of_slurm() -> dict[str, str]:
    """Return PyTorch's variables for a step of Slurm's: its first host, and a port that other steps do not use."""
    names = ["scontrol", "show", "hostnames", os.environ["SLURM_STEP_NODELIST"]]
    hosts = subprocess.run(names, capture_output=True, text=True, check=True).stdout.split()
    step = 100 * int(os.environ["SLURM_JOB_ID"]) + int(os.environ["SLURM_STEP_ID"])
    return {
        "MASTER_ADDR": hosts[0],
        "MASTER_PORT": str(PORTS[step % len(PORTS)]),
        "RANK": os.environ["SLURM_PROCID"],
        "WORLD_SIZE": os.environ["SLURM_STEP_NUM_TASKS"],
        "LOCAL_RANK": os.environ["SLURM_LOCALID"],
    }
