"""Check that this machine or cluster can exchange weights. Under MPI, print the flags to use. Start it like training:

    torchrun --nproc-per-node 8 -m horovod_dpsgd.doctor               the whole job, on GPUs if there are any
    mpirun -np 16 -H host1:8,host2:8 python -m horovod_dpsgd.doctor   the same with MPI, or horovodrun or srun
    python -m horovod_dpsgd.doctor                                    this machine alone

It prints one line per check. Exit status: 0; 1 if training cannot work (FAIL); 2 for an invalid argument.
"""

from __future__ import annotations

import argparse
import os
import sys

from horovod_dpsgd.doctor import findings, probes
from horovod_dpsgd.doctor.exchange import check_exchange
from horovod_dpsgd.doctor.findings import MESSAGE_BYTES, WORLD_WINDOW, Facts, Finding
from horovod_dpsgd.doctor.probes import HEAD_START, TIME_LIMIT, attempt
from horovod_dpsgd.errors import MachineError
from horovod_dpsgd.job.connecting import connect, describe
from horovod_dpsgd.job.groups.mpi import MPIGroup
from horovod_dpsgd.job.hardware import use_threads
from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.job.shutdown import abort
from horovod_dpsgd.system.processes import environment_rank
from horovod_dpsgd.terminal.command_line import OneLineParser, bytes_of

DEFAULT_MODEL = "507MB"  # VGG11, the largest of the paper's
EXCHANGED = bytes_of("256MB")  # at most: enough to measure a bandwidth
RDMA_DEVICES = ("/sys/class/infiniband", "/sys/class/cxi")


def arguments() -> argparse.Namespace:
    p = OneLineParser("python -m horovod_dpsgd.doctor", description=__doc__)
    help_text = f"size of the weights; units are powers of 1024 (default: VGG11's {DEFAULT_MODEL}, never a FAIL)"
    p.add_argument("--model-size", type=bytes_of, metavar="SIZE", help=help_text)
    p.add_argument("--seconds", type=float, default=3.0, help="compute time during the test message (default: 3)")
    p.add_argument("--pretend-nodes", action="store_true", help=argparse.SUPPRESS)  # treat each learner as a node
    args = p.parse_args()
    if not 2 * HEAD_START <= args.seconds <= 60:
        p.error(f"argument --seconds: {args.seconds:g} is not between {2 * HEAD_START:g} and 60")
    return args


class Report:
    """Collects and prints findings. Each is printed at once, so that it is not lost if MPI aborts.

    prints: whether this learner prints; only one does.
    """

    def __init__(self, prints: bool) -> None:
        self.prints = prints
        self.failed: set[str] = set()  # the titles of failed checks

    def add(self, *found: Finding) -> None:
        for finding in found:
            if finding.level == "FAIL":
                self.failed.add(finding.title)
            self.say(str(finding))

    def say(self, text: str) -> None:
        if self.prints:
            print(text, flush=True)


def judge_hosts(everyone: list[Facts]) -> list[Finding]:
    judges = findings.judge_launch, findings.judge_cores, findings.judge_gpus, findings.judge_versions
    return [judge(everyone) for judge in judges]


def examine_without_mpi(learners: Learners, args: argparse.Namespace, report: Report) -> None:
    """Run the checks for learners that torch.distributed connects, or for a single one. Collective."""
    everyone = learners.gather(probes.collect(learners, None))
    report.add(*judge_hosts(everyone), Finding("skip", "MPI library", "not used: only mpirun and AD-PSGD need one"))
    try_exchange(learners, args.model_size or EXCHANGED, report)


def try_exchange(learners: Learners, nbytes: int, report: Report) -> None:
    if not report.failed:
        limit = TIME_LIMIT + 2 * learners.size  # NCCL connects one partner after the other
        report.add(*attempt(learners, "exchange", lambda: check_exchange(learners, min(nbytes, EXCHANGED)), limit))


def examine(learners: Learners, args: argparse.Namespace, report: Report) -> None:
    """Run all checks, and print the flags to use. Collective."""
    from mpi4py import MPI

    library, rdma = MPI.Get_library_version(), any(map(os.path.exists, RDMA_DEVICES))
    levels = {MPI.THREAD_SINGLE: "single", MPI.THREAD_FUNNELED: "funneled", MPI.THREAD_SERIALIZED: "serialized"}
    level = levels.get(MPI.Query_thread(), "multiple")
    everyone = learners.gather(probes.collect(learners, library))
    use_threads(learners)
    report.add(*judge_hosts(everyone))
    if args.pretend_nodes:
        learners = describe(MPIGroup(learners.world, MPI.COMM_SELF.Dup()))
        report.add(Finding("warn", "nodes", "each learner is treated as a node, because of --pretend-nodes"))
    about_library = library, learners.nodes, level == "multiple", os.environ.get("OMPI_MCA_osc"), rdma  # noqa: SIM112
    report.add(findings.judge_library(*about_library), findings.judge_threads(level, learners.nodes))
    if report.failed:
        report.add(Finding("skip", "window", "skipped, with the checks that need it: see the failure above"))
    else:
        try_window_and_message(learners, args, report)
        if findings.cannot_make_world_window(*about_library):  # trying may abort the job before the report is complete
            report.add(Finding("skip", WORLD_WINDOW, "not tried: see the MPI library above"))
        elif not report.failed & {"window", "message"}:
            report.add(*probes.attempt_world_window(learners))
        try_exchange(learners, args.model_size or MESSAGE_BYTES, report)  # containers have little shared memory
    report.add(learners.broadcast(probes.check_horovod() if learners.rank == 0 else None))
    env = [name for name in ("PATH", "PYTHONPATH") if name in os.environ]
    cores = max(1, int(findings.cores_a_learner(everyone)))
    report.say(findings.flags(library, learners.hosts, cores, env, rdma, os.geteuid() == 0))


def try_window_and_message(learners: Learners, args: argparse.Namespace, report: Report) -> None:
    """Try a window, and with several nodes a message. Collective."""
    report.add(*attempt(learners, "window", lambda: probes.check_window(learners)))
    if not report.failed:
        report.add(probes.check_memory(learners, args.model_size or bytes_of(DEFAULT_MODEL), bool(args.model_size)))
    if learners.nodes == 1:
        report.add(Finding("skip", "message", "one host: partners' weights are read in shared memory"))
    elif "window" not in report.failed:
        limit = TIME_LIMIT + args.seconds
        report.add(*attempt(learners, "message", lambda: probes.check_message(learners, args.seconds), limit))


def main() -> int:
    args = arguments()
    try:
        learners = connect()
    except (ImportError, RuntimeError) as error:
        reason = f"mpi4py cannot load one: {error}".replace("\n", "; ")
        Report(environment_rank() == 0).add(Finding("FAIL", "MPI library", reason))
        return 1
    except MachineError as error:
        Report(environment_rank() == 0).add(Finding("FAIL", "learners", str(error)))
        return 1
    report = Report(learners.rank == 0)
    (examine if learners.group.uses_mpi else examine_without_mpi)(learners, args, report)
    if report.failed & {"window", "message", "exchange"} and learners.rank == 0:
        abort("after a failed check the learners may not exit cleanly")
    return 1 if report.failed else 0


if __name__ == "__main__":
    sys.exit(main())
