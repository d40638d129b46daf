"""Place the ranks of a job on two emulated hosts."""

from benchmarks.measurements.harness.mpi import is_mpich


def mpirun_hosts(each: int = 2) -> list[str]:
    """The options for so many learners on each host. Only they differ between Open MPI and MPICH."""
    return ["-ppn", str(each), "-hosts", "host1,host2"] if is_mpich() else ["-H", f"host1:{each},host2:{each}"]
