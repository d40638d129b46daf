"""Pure functions that turn facts about a job's hosts into check results and launcher flags."""

import math
import re
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from itertools import chain

from horovod_dpsgd.job.groups import openmpi
from horovod_dpsgd.training.startup.versions import MISSING, disagreement

MESSAGE_BYTES = 4 * 2**20  # the size of the message that shows whether messages progress
# Titles of findings
WORLD_WINDOW = "AD-PSGD window"
OTHER_TRANSPORT = "other transport"
# Open MPI's parameters. osc/rdma is far faster than osc/ucx (open-mpi/ompi#10573), but in version 4 only UCX works
OVER_TCP = openmpi.TCP_ONLY
OVER_RDMA = {"btl": "^uct"}  # as UCX's manual asks. Open MPI chooses the pml for the card by itself
OVER_TCP_BEFORE_5 = {"osc": "sm,ucx", "opal_common_ucx_tls": "any", "opal_common_ucx_devices": "any"}


@dataclass(frozen=True)
class Finding:
    """The result of one check. level: ok, warn, FAIL, or skip (not tried; `detail` says why)."""

    level: str
    title: str
    detail: str

    def __str__(self) -> str:
        return f"{self.level:<5} {self.title:<16} {self.detail}"


@dataclass(frozen=True)
class Facts:
    """The environment of one learner, as far as it is known without trying anything."""

    host: str
    node: int
    cores: frozenset[int]  # the cores it may run on
    machine_cores: int
    gpus: frozenset[str]  # UUIDs, since a launcher may show each learner a different GPU
    versions: Mapping[str, str]
    cpu_quota: float = math.inf  # the CPU limit of its container or job, in CPUs


def parse_library(text: str) -> tuple[str, str]:
    """Return family and version of an MPI library, from the result of MPI_Get_library_version."""
    for family, pattern in {
        "Open MPI": r"Open MPI v(\d[\d.]*)",
        "Intel MPI": r"Intel\(R\) MPI Library (\d[\d.]*)",
        "Cray MPICH": r"CRAY MPICH version (\d[\d.]*)",
        "MVAPICH": r"MVAPICH\d? Version\s*:\s*(\d[\d.]*)",
        "MPICH": r"MPICH Version:\s*(\d[\d.]*)",
    }.items():
        if match := re.search(pattern, text):
            return family, match[1].rstrip(".")
    return text.split("\n")[0].strip("\0 ") or "unknown", ""


def judge_launch(everyone: Sequence[Facts]) -> Finding:
    n = len(everyone)
    hosts = Counter(f.host for f in everyone)
    nodes = len({f.node for f in everyone})
    detail = f"{n} on {len(hosts)} host{'s' * (len(hosts) > 1)} ({places(hosts)})"
    if nodes > len(hosts):
        return Finding("warn", "ranks", detail + ": some on one host do not share memory (containers?)")
    return Finding("ok", "ranks", detail)


def judge_cores(everyone: Sequence[Facts]) -> Finding:
    problems = []
    for host, learners in Counter(f.host for f in everyone).items():
        cores = cores_of(host, everyone)
        cpus = cpus_of(host, everyone)
        machine = next(f.machine_cores for f in everyone if f.host == host)
        if cpus < learners:
            problems.append(f"{host} is over-subscribed, {learners} ranks on {cpus:.3g} cores: correct, but slow")
        if cpus < cores:
            problems.append(f"{host}: a CPU quota gives {cpus:.3g} cores' time on {cores} (docker: --cpus)")
        if cores < machine:
            problems.append(f"{host}: bound to {cores} of {machine} cores (if all are yours: --bind-to none)")
    detail = f"{cores_a_learner(everyone):.3g} per rank"
    return Finding("warn" if problems else "ok", "cores", "; ".join([detail, *problems]))


def cores_of(host: str, everyone: Sequence[Facts]) -> int:
    return len(frozenset.union(*(f.cores for f in everyone if f.host == host)))


def cpus_of(host: str, everyone: Sequence[Facts]) -> float:
    """Return the number of CPUs that learners may use on a host: its cores, or less with a CPU quota."""
    return min(cores_of(host, everyone), *(f.cpu_quota for f in everyone if f.host == host))


def cores_a_learner(everyone: Sequence[Facts]) -> float:
    """Return the CPUs per learner on the host with the fewest per learner."""
    return min(cpus_of(host, everyone) / n for host, n in Counter(f.host for f in everyone).items())


def judge_gpus(everyone: Sequence[Facts]) -> Finding:
    if not any(f.gpus for f in everyone):
        return Finding("ok", "GPUs", "torch sees none: training on the CPU")
    learners = Counter(f.host for f in everyone)
    gpus = {host: len(frozenset.union(*(f.gpus for f in everyone if f.host == host))) for host in learners}
    short = sorted(host for host in learners if gpus[host] < learners[host])
    detail = f"{min(gpus.values())} per host" + "; fewer than ranks on " * bool(short) + ", ".join(short)
    return Finding("warn" if short else "ok", "GPUs", detail)


def judge_versions(everyone: Sequence[Facts]) -> Finding:
    problem = disagreement([f.host for f in everyone], [f.versions for f in everyone])
    if problem:
        return Finding("FAIL", "versions", f"the training programs refuse these hosts: {problem}")
    shown = {name: version for name, version in everyone[0].versions.items() if version != MISSING}
    shown.pop("mpi_library", None)  # it has a finding of its own
    return Finding("ok", "versions", ", ".join(f"{name} {version}" for name, version in shown.items()))


def judge_library(library: str, nodes: int, multiple: bool, osc: str | None, rdma: bool) -> Finding:
    """Warn about known problems of an MPI library.

    multiple: whether the thread level is MPI_THREAD_MULTIPLE; osc: Open MPI's component for windows, if the user has
    chosen one; rdma: whether there are RDMA devices.
    """
    family, numbers, version = _numbered(library)
    name = f"{family} {version}{f' with osc={osc}' if osc else ''}".strip()
    if cannot_make_world_window(library, nodes, multiple, osc, rdma):
        detail = f"{name} cannot make a window over TCP with MPI_THREAD_MULTIPLE (MPI_ERR_WIN, or an abort in btl/ofi)"
        return Finding("warn", "MPI library", f"{detail}: for --algo adpsgd use Open MPI 5, MPICH, or the flags below")
    if family == "Open MPI" and numbers < (4, 1, 6):
        detail = "has bugs that corrupt data in osc/rdma (see the NEWS of 4.1.5): use 4.1.6 or newer"
        return Finding("warn", "MPI library", f"{name} {detail}")
    if family == "MPICH" and numbers[:2] == (4, 2):
        detail = "may hang when threads use shared memory (pmodels/mpich#7171): use 4.3 or newer"
        return Finding("warn", "MPI library", f"{name} {detail}")
    if family not in ("Open MPI", "MPICH"):
        return Finding("warn", "MPI library", f"{name}: untested; rely on the checks below")
    return Finding("ok", "MPI library", name)


def cannot_make_world_window(library: str, nodes: int, multiple: bool, osc: str | None, rdma: bool) -> bool:
    """Return whether a window over all nodes, which AD-PSGD needs, is known to fail or abort here."""
    # osc/pt2pt refuses threads, and osc/rdma finds no transport: open-mpi/ompi#2614, #5242, #11466; seen with 4.1.8
    family, numbers, _ = _numbered(library)
    return family == "Open MPI" and numbers < (5,) and nodes > 1 and multiple and not rdma and not osc


def _numbered(library: str) -> tuple[str, tuple[int, ...], str]:
    family, version = parse_library(library)
    return family, tuple(int(number) for number in version.split(".") if number), version


def judge_rdma(cards: Mapping[str, Sequence[str]], obstacles: str) -> Finding:
    """Judge a job in which some host has an RDMA card.

    Args:
        cards: The active cards, by host.
        obstacles: What may keep a host from using its card, or "".
    """
    problems = []
    without = [host for host in cards if not cards[host]]
    if without:
        problems.append(f"no active card on {', '.join(without)}, so use the flags below")
    if obstacles:
        problems.append(obstacles)
    if problems:
        return Finding("warn", "RDMA", "; ".join(problems))
    return Finding("ok", "RDMA", "every host has an active card, and may lock enough memory")


def judge_counter(taken: Sequence[Sequence[int]], seconds: float) -> Finding:
    """Judge whether each number of a shared counter went to one learner. taken: by rank; seconds: per number."""
    numbers = sorted(chain.from_iterable(taken))
    if numbers != list(range(len(numbers))):
        return Finding("warn", WORLD_WINDOW, f"no --algo adpsgd here: a counter gave {numbers}, not each number once")
    detail = f"a counter in memory of learner 0: {len(numbers)} numbers, each taken by one learner"
    return Finding("ok", WORLD_WINDOW, f"{detail}, in {1e3 * seconds:.3g} ms per number")


def judge_threads(level: str, nodes: int) -> Finding:
    if level == "multiple":
        return Finding("ok", "thread level", "multiple")
    detail = f"{level}, but the progress engine and Horovod call MPI from their own threads, which needs multiple:"
    detail += " unset MPI4PY_RC_THREAD_LEVEL and mpi4py.rc.thread_level; if both are unset, this MPI lacks threads"
    return Finding("FAIL" if nodes > 1 else "warn", "thread level", detail)


def judge_message(took: float, computed: float) -> Finding:
    """Judge whether messages progress while their sender computes, from the seconds of both."""
    detail = f"{human(MESSAGE_BYTES)} in {1e3 * took:.1f} ms, while the sender computes for {computed:g} s"
    if took > computed / 2:  # it has waited until its sender stopped computing
        return Finding("warn", "message", f"{detail}: a step waits for its partner's whole forward and backward pass")
    return Finding("ok", "message", detail)


def human(count: float) -> str:
    for unit in ("B", "KB", "MB", "GB"):
        if count < 1000:
            return f"{count:.3g} {unit}"
        count /= 1024
    return f"{count:.3g} TB" if count < 1000 else f"{count:.0f} TB"


def places(hosts: Mapping[str, int]) -> str:
    return ",".join(f"{host}:{count}" for host, count in hosts.items())


def flags(library: str, hosts: Sequence[str], cores: int, env: Collection[str], rdma: bool, root: bool) -> str:
    """Return the commands that start a job with the same placement as this one, and hints.

    Args:
        library: The result of MPI_Get_library_version.
        hosts: The host of each learner.
        cores: The cores of each learner.
        env: The names of the variables that the other hosts need.
        rdma: Whether all hosts have an RDMA card.
        root: Whether the user is root.
    """
    family, numbers, _ = _numbered(library)
    slots = Counter(hosts)
    n = len(hosts)
    on = places(slots) if len(slots) > 1 else f"localhost:{n}"
    if family == "Open MPI":
        where = f"-H {on}"
        nodefile = "--hostfile"
        plugin = "pmix"
        options = ["--bind-to none --map-by slot"]
        if root:
            options.append("--allow-run-as-root")
    else:
        where = f"-hosts {on}"
        nodefile = "-f"
        plugin = "pmi2"
        options = []
    hints = [
        f"Slurm: srun needs its plugin {plugin} (srun --mpi=list names it); mpirun in a batch script needs no {where}.",
        f'PBS (not tried there): mpirun with {nodefile} "$PBS_NODEFILE" instead of {where}.',
        "Apptainer (not tried): `apptainer exec IMAGE` before python, with the same MPI in the image as outside.",
    ]
    arguments = ""  # of horovodrun
    exported = ""  # before srun
    if family == "Open MPI" and len(slots) > 1:
        hints.append("Software from environment modules: add -x LD_LIBRARY_PATH to mpirun.")
        if rdma:
            parameters = OVER_RDMA
            hints.append("Mellanox cards: --mca pml ucx insists on UCX, and -x UCX_NET_DEVICES=mlx5_0:1 picks a port.")
            hints.append(f"If the cards do not connect the hosts: {openmpi.TCP_ADVICE}.")
        else:
            parameters = OVER_TCP if numbers >= (5,) else OVER_TCP_BEFORE_5
            hints.append("Hosts on several networks: add --mca btl_tcp_if_include NETWORK/BITS.")
        mca = " ".join(f"--mca {name} {value}" for name, value in parameters.items())
        options += [mca, *(f"-x {name}" for name in env)]
        arguments = f' --mpi-args="{mca}"'
        exported = "".join(f"OMPI_MCA_{name}={value} " for name, value in parameters.items())
    per_host = f"--ntasks-per-node={max(slots.values())}"  # or Slurm fills the first host
    commands = [
        f"  mpirun -np {n} {' '.join([where, *options])} python TRAIN.py",
        f"  horovodrun -np {n} -H {on}{arguments} python TRAIN.py",
        f"  {exported}srun --mpi={plugin} -N {len(slots)} -n {n} {per_host} --cpus-per-task={cores} python TRAIN.py",
    ]
    return "\n".join(["\nFlags to use on this cluster:", *commands, *hints])
