"""Report the flags of `horovodrun` that do not work with DPSGD. They reach the ranks as environment variables."""

import functools
import logging
import os

from horovod_dpsgd.errors import MachineError
from horovod_dpsgd.system import processes

log = logging.getLogger(__name__)

# By variable: the flag that sets it, and what to use for DPSGD instead
FOR_HOROVOD_ONLY = {
    "HOROVOD_TIMELINE": ("--timeline-filename", "Use torch.profiler to trace a step"),
    "HOROVOD_AUTOTUNE": ("--autotune", "Leave it out"),
    "HOROVOD_FUSION_THRESHOLD": ("--fusion-threshold-mb", "Leave it out"),
    "HOROVOD_CYCLE_TIME": ("--cycle-time-ms", "Leave it out"),
    "HOROVOD_CACHE_CAPACITY": ("--cache-capacity", "Leave it out"),
    "HOROVOD_HIERARCHICAL_ALLREDUCE": ("--hierarchical-allreduce", "See docs/hosts.md for hosts with several GPUs"),
    "HOROVOD_TORUS_ALLREDUCE": ("--torus-allreduce", "See docs/hosts.md for hosts with several GPUs"),
    "HOROVOD_STALL_CHECK_DISABLE": ("--no-stall-check", "Set the stall timeout to 0"),
    "HOROVOD_STALL_SHUTDOWN_TIME_SECONDS": ("--stall-check-shutdown-time-seconds", "Set the stall timeout"),
}


def _is_set(variable: str) -> bool:
    return os.environ.get(variable, "") not in ("", "0")  # horovodrun passes 0 for some flags that were not given


def refuse_gloo() -> None:
    """Raise MachineError if horovodrun has started several ranks without MPI. Call it if nothing connects them."""
    if processes.environment_size() <= 1:
        return
    if _is_set("HOROVOD_ELASTIC"):
        raise MachineError(
            "DPSGD cannot run in Horovod's elastic mode (horovodrun --min-np or --host-discovery-script): for fault "
            "tolerance, start the job with `horovod-dpsgd elastic` (docs/horovod.md)"
        )
    if os.environ.get("HOROVOD_CONTROLLER") == "gloo":
        raise MachineError(
            "DPSGD cannot connect the ranks of horovodrun --gloo: use horovodrun --mpi. Without MPI, remove Horovod "
            "from the script and use torchrun (docs/horovod.md)"
        )


@functools.cache
def warn_about_unused_flags() -> None:
    """Warn once about each flag that the user may expect to apply to the exchange of weights."""
    for variable, (flag, remedy) in FOR_HOROVOD_ONLY.items():
        if _is_set(variable):
            log.warning(
                "horovodrun %s (%s) applies only to Horovod's own calls, and DPSGD makes none. %s",
                flag,
                variable,
                remedy,
            )
