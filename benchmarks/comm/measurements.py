"""The measurements of run.py: the command of each, and its results."""

import shlex
import sys
from dataclasses import dataclass, replace
from pathlib import Path

from benchmarks.measurements.harness.mpi import mpirun, mpirun_on
from benchmarks.measurements.harness.output import REPOSITORY, Lines
from benchmarks.measurements.two_hosts import netns

EXCHANGE = "exchange.py"
STEP = "step_overhead.py"
TRANSPORTS = "transports.py"
NETWORK = "network.py"
ALGOS = "floor,dpsgd,script,dpsgd-gloo,ssgd-gloo,ssgd"
PEER = "decent-dp"
FAST_LINK = "1gbit"  # between emulated hosts, as for `tc`
SLOW_LINK = "100mbit"
NO_LIMIT = "-"
FEW_SIZES = ("--sizes", "1KB,1MB", "--turns", "3", "--budget", "5")
SMALL_STEPS = ("--model", "squeezenet1_1", "--batch-size", "2", "--image-size", "64", "--num-iters", "3")
NETWORKS = {  # the link, and the options
    "latency": ("10gbit+100ms", ("--sizes", "6KB,256KB,1MB", "--latency", "100")),
    "slow-and-fast": ("1gbit+1ms,10gbit", ("--sizes", "16MB")),
    "unlimited": (NO_LIMIT, ("--sizes", "100MB", "--step", "200")),
}


@dataclass(frozen=True)
class Job:
    """A script of benchmarks/comm with a number of learners, on this host, on two emulated hosts or on two real ones.

    Attributes:
        quick: Options that run.py --quick adds.
        link: The rate between emulated hosts.
        hosts: Real ones, as mpirun takes them.
    """

    name: str
    script: str
    learners: int
    options: tuple[str, ...]
    quick: tuple[str, ...]
    link: str | None = None
    hosts: str | None = None

    def command(self, quick: bool = False) -> list[str]:
        """Return the command, without --output."""
        argv = [sys.executable, str(REPOSITORY / "benchmarks/comm" / self.script), *self.options]
        argv += self.quick if quick else ()
        if self.hosts:
            return [*mpirun_on(self.hosts, self.learners), *argv]
        if self.link:
            return [*netns.mpirun(self.learners, self.link), *argv]
        return [*mpirun(self.learners), *argv]

    def shown(self, quick: bool = False) -> str:
        """Return the command as typed in the root of the repository."""
        argv = ["python" if word == sys.executable else word for word in self.command(quick)]
        return shlex.join(argv).replace(f"{REPOSITORY}/", "")

    @property
    def place(self) -> str:
        """Describe where the job runs."""
        if self.hosts:
            return f"hosts {self.hosts}"
        if not self.link:
            return "one host"
        limit = "no limit" if self.link == NO_LIMIT else self.link
        return f"two hosts, {limit}"


def load(job: Job, folder: Path) -> Lines:
    """Read the results from `folder`/NAME.jsonl; return empty ones if there is no such file."""
    return Lines.read(folder / f"{job.name}.jsonl")


def all_jobs() -> list[Job]:
    return [
        _steps("step-n2", budget=300),
        _steps(f"step-two-hosts-{FAST_LINK}", budget=240, link=FAST_LINK),
        _steps(f"step-two-hosts-{SLOW_LINK}", budget=240, link=SLOW_LINK, at_once=1),
        _exchange("exchange-n2", 2, "1KB,64KB,1MB,16MB,44MB,256MB"),
        _exchange("exchange-n4", 4, "1KB,1MB,44MB"),
        _exchange(f"exchange-two-hosts-{FAST_LINK}", 2, "1KB,64KB,1MB,44MB", FAST_LINK),
        *(_transports(learners, link) for link in (FAST_LINK, NO_LIMIT) for learners in (2, 4)),
        *(_network(name, learners) for name in NETWORKS for learners in (2, 4)),
        _steps(PEER, budget=240, algos=PEER, at_once=10),  # it continues averaging for a moment after its last step
    ]


def jobs_between(hosts: str) -> list[Job]:
    """Return the jobs for emulated hosts as jobs for two real hosts, with the network they have."""
    fast = (job for job in all_jobs() if job.link == FAST_LINK and job.learners == 2)
    return [replace(job, name=job.name.removesuffix(f"-{FAST_LINK}"), link=None, hosts=hosts) for job in fast]


def _steps(name: str, budget: int, link: str | None = None, algos: str = ALGOS, at_once: int = 2) -> Job:
    """Return a comparison of steps that take about a second on one core.

    Args:
        at_once: Steps of a round.
    """
    options = ["--compare", "--algos", algos, "--model", "resnet18", "--batch-size", "16", "--image-size", "96"]
    options += ["--num-warmup-batches", "1", "--num-batches-per-iter", str(at_once), "--num-iters", "9"]
    return Job(name, STEP, 2, (*options, "--budget", str(budget)), SMALL_STEPS, link)


def _exchange(name: str, learners: int, sizes: str, link: str | None = None) -> Job:
    return Job(name, EXCHANGE, learners, ("--sizes", sizes, "--budget", "15"), FEW_SIZES, link)


def _network(name: str, learners: int) -> Job:
    link, options = NETWORKS[name]
    return Job(f"network-n{learners}-{name}", NETWORK, learners, options, ("--sizes", "6KB", "--turns", "1"), link)


def _transports(learners: int, link: str) -> Job:
    """With two learners on a host, the recipe `mnist` takes the hierarchical exchange."""
    name = f"transports-n{learners}-{'unlimited' if link == NO_LIMIT else link}"
    options = ("--budget", "30") if learners == 2 else ("--models", "mnist", "--budget", "25")
    return Job(name, TRANSPORTS, learners, options, ("--models", "mnist", "--turns", "1"), link)
