"""Find the learners of this job, depending on its launcher.

| started by | learners are connected by |
|---|---|
| torchrun, `accelerate launch` | torch.distributed |
| mpirun, horovodrun, srun with PMIx or PMI | MPI |
| srun without them, or by hand with MASTER_ADDR, RANK and WORLD_SIZE | torch.distributed |
| anything, if the script has made a process group and MPI does not connect them | torch.distributed |
| nothing | nobody: there is one |
"""

import logging
import multiprocessing
import os
import re
from collections.abc import Mapping

from horovod_dpsgd.errors import MachineError
from horovod_dpsgd.job import horovodrun
from horovod_dpsgd.job.groups import mpi, torch_distributed
from horovod_dpsgd.job.groups.alone import Alone
from horovod_dpsgd.job.groups.group import Group
from horovod_dpsgd.system import processes

log = logging.getLogger(__name__)

TORCHRUN = "TORCHELASTIC_RUN_ID"
PORTS = range(15000, 30000)  # below those that Linux gives to outgoing connections


def find() -> Group:
    """Return all learners, as soon as all have started. Raises MachineError if there is no way to connect them."""
    _warn_in_slurm_shell()
    if TORCHRUN not in os.environ and processes.is_launched() and (group := _launched_by_mpi()):
        return group
    if _has_rendezvous():
        return torch_distributed.everyone()
    horovodrun.refuse_gloo()
    reason = processes.why_alone()
    if reason:
        raise MachineError(reason)
    try:
        return mpi.everyone()
    except MachineError:  # a single learner needs no MPI
        return Alone()


def _warn_in_slurm_shell() -> None:
    """Explain the wait in the shell of `srun -n 4 --pty bash`, whose other tasks never run the script.

    `srun -n 4 --pty python train.py` sets the same variables, and there they do. So this process cannot go on alone.
    """
    tasks = int(os.environ.get("SLURM_STEP_NUM_TASKS", 1))
    has_launcher = processes.size_by_pytorch() or any(name in os.environ for name in processes.LOCAL_SIZE_VARIABLES)
    if "SLURM_PTY_PORT" in os.environ and tasks > 1 and processes.environment_rank() == 0 and not has_launcher:
        log.warning(
            "this process waits for the other %d tasks of srun. If you started it in the shell of `srun --pty`, they "
            "will never come: press Ctrl-C, and start it with mpirun or torchrun, or alone with `mpirun -np 1`",
            tasks - 1,
        )


def _launched_by_mpi() -> Group | None:
    """Return the learners that MPI connects, if these are all. Many clusters set its variables for every job."""
    by_pytorch = processes.size_by_pytorch()
    if by_pytorch and multiprocessing.parent_process() is not None:
        return None  # the variables are those of the parent
    try:
        group = mpi.everyone()
    except MachineError:
        if _has_rendezvous():
            return None
        raise
    return group if group.size >= by_pytorch and (group.size > 1 or not processes.why_alone()) else None


def _has_rendezvous() -> bool:
    """Return whether torch.distributed can connect the learners. Under Slurm, set the rendezvous address."""
    if not processes.size_by_pytorch() and int(os.environ.get("SLURM_STEP_NUM_TASKS", 1)) > 1:
        os.environ |= rendezvous_of_slurm(os.environ)
    return processes.size_by_pytorch() > 0


def rendezvous_of_slurm(variables: Mapping[str, str]) -> dict[str, str]:
    """Return PyTorch's variables for a Slurm job step. An address and a port that the user has set are kept.

    By default the rendezvous is on the step's first host, at a port that other steps do not use.
    """
    # gpu[07-09,12],login becomes gpu07. Containers have no scontrol, which could do it
    first = re.sub(r"\[(\w+)[^]]*]", r"\1", variables["SLURM_STEP_NODELIST"]).split(",")[0]
    step = 100 * int(variables["SLURM_JOB_ID"]) + int(variables["SLURM_STEP_ID"])
    return {
        "MASTER_ADDR": variables.get("MASTER_ADDR", first),
        "MASTER_PORT": variables.get("MASTER_PORT", str(PORTS[step % len(PORTS)])),
        "RANK": variables["SLURM_PROCID"],
        "WORLD_SIZE": variables["SLURM_STEP_NUM_TASKS"],
        "LOCAL_RANK": variables["SLURM_LOCALID"],
    }
