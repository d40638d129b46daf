"""Check that this machine or cluster can exchange weights. Under MPI, print the flags to use. Start it like training:

    torchrun --nproc-per-node 8 -m horovod_dpsgd.doctor               the whole job, on GPUs if there are any
    mpirun -np 16 -H host1:8,host2:8 python -m horovod_dpsgd.doctor   the same with MPI, or horovodrun or srun
    horovod-dpsgd elastic --learners 2 -m horovod_dpsgd.doctor        an elastic job, also with --ranks-per-learner
    python -m horovod_dpsgd.doctor                                    this machine alone

It prints one line per check. Exit status: 0; 1 if training cannot work (FAIL), but 2 in an elastic job; 2 for an
invalid argument.
"""

import argparse
import os
import sys
from functools import partial

import torch

import horovod_dpsgd as dpsgd
from horovod_dpsgd.doctor import findings, probes
from horovod_dpsgd.doctor.exchange import check_exchange, check_other_transport
from horovod_dpsgd.doctor.findings import MESSAGE_BYTES, OTHER_TRANSPORT, WORLD_WINDOW, Finding
from horovod_dpsgd.doctor.probes import HEAD_START, TIME_LIMIT, attempt
from horovod_dpsgd.doctor.training import check_training
from horovod_dpsgd.errors import MachineError
from horovod_dpsgd.gossip.transports.network_trial import rdma_obstacles
from horovod_dpsgd.job.connecting import any_connection, connect, describe
from horovod_dpsgd.job.elastic.options import ranks_per_learner
from horovod_dpsgd.job.groups.mpi import MPIGroup
from horovod_dpsgd.job.hardware import use_device, use_threads
from horovod_dpsgd.job.learners import Learners
from horovod_dpsgd.job.shutdown import abort
from horovod_dpsgd.system import rdma, tcp
from horovod_dpsgd.system.processes import environment_rank, is_elastic
from horovod_dpsgd.terminal.command_line import BAD_INPUT, OneLineParser, bytes_of, count

DEFAULT_MODEL = "507MB"  # VGG11, the largest of the paper's
EXCHANGED = bytes_of("256MB")  # at most: enough to measure a bandwidth
TRAINED = bytes_of("16MB")  # few enough for many steps over a slow link, and again on the CPU


def arguments() -> argparse.Namespace:
    p = OneLineParser("python -m horovod_dpsgd.doctor", description=__doc__)
    help_text = f"size of the weights; units are powers of 1024 (default: VGG11's {DEFAULT_MODEL}, never a FAIL)"
    p.add_argument("--model-size", type=bytes_of, metavar="SIZE", help=help_text)
    p.add_argument("--seconds", type=float, default=3.0, help="compute time during the test message (default: 3)")
    p.add_argument("--compression", type=count, default=64, metavar="N", help="to try; 1 is none (default: 64)")
    p.add_argument("--asynchronous", action="store_true", help="in an elastic job: try asynchronous=True")
    p.add_argument("--against-cpu", action="store_true", help="in an elastic job: every second learner uses the CPU")
    p.add_argument("--pretend-nodes", action="store_true", help=argparse.SUPPRESS)  # treat each learner as a node
    args = p.parse_args()
    if not 2 * HEAD_START <= args.seconds <= 60:
        p.error(f"argument --seconds: {args.seconds:g} is not between {2 * HEAD_START:g} and 60")
    if (args.asynchronous or args.against_cpu) and not is_elastic():
        p.error("--asynchronous and --against-cpu are for an elastic job")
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


def examine_elastic(args: argparse.Namespace) -> int:
    """Train in one mode, since an elastic learner has only one optimizer. Returns the exit status. Collective."""
    os.environ.pop("DPSGD_MIN_LEARNERS", None)  # wait for all places: a latecomer's gradient would not count
    job = dpsgd.init()
    ranks = ranks_per_learner()
    device = "cuda" if torch.cuda.is_available() and not (args.against_cpu and job.rank // ranks % 2) else "cpu"
    use_device(job, device)
    options = {"compression": args.compression if args.compression > 1 else "none", "asynchronous": args.asynchronous}
    report = Report(job.rank == 0)
    nbytes = min(args.model_size or TRAINED, EXCHANGED)
    report.add(*check_training("elastic job", nbytes, device, ranks, repeat=False, **options))
    job.mean_of(0)  # a rank that fails would end rank 0 before it has printed
    return BAD_INPUT if report.failed else 0  # after status 1 the learners would be restarted


def try_exchange(learners: Learners, nbytes: int, compression: int, report: Report) -> None:
    """Exchange weights whole, compressed, and between learners of two ranks, until one of these fails. Collective."""
    if learners.size == 1:
        report.add(Finding("skip", "exchange", "one learner has no partner: start the doctor with torchrun or mpirun"))
        return
    device = "cuda" if all(learners.gather(torch.cuda.is_available())) else "cpu"
    use_device(learners, device)
    train = partial(check_training, nbytes=min(nbytes, TRAINED), device=device, repeat=device == "cuda")
    checks = {"exchange": partial(check_exchange, learners, min(nbytes, EXCHANGED), device)}
    if compression > 1:
        checks["compression"] = partial(train, "compression", ranks=1, compression=compression)
    if learners.size % 2 == 0 and learners.node_of[::2] == learners.node_of[1::2]:
        checks["two ranks"] = partial(train, "two ranks", ranks=2)
    for title, check in checks.items():
        if not report.failed:  # NCCL connects one partner after the other
            report.add(*attempt(learners, title, check, TIME_LIMIT + 2 * learners.size))
    if learners.group.uses_mpi and learners.nodes > 1 and not report.failed:
        other = partial(check_other_transport, learners, min(nbytes, EXCHANGED), device)
        report.add(*attempt(learners, OTHER_TRANSPORT, other, level="warn"))


def examine(learners: Learners, args: argparse.Namespace, report: Report) -> None:
    """Run all checks of a fixed group. Under MPI, print the flags to use. Collective."""
    everyone = learners.gather(probes.collect(learners))
    judges = findings.judge_launch, findings.judge_cores, findings.judge_gpus, findings.judge_versions
    report.add(*(judge(everyone) for judge in judges))
    check_tcp(learners, report)
    if not learners.group.uses_mpi:
        report.add(Finding("skip", "MPI library", "not used: only mpirun and AD-PSGD need one"))
        try_exchange(learners, args.model_size or EXCHANGED, args.compression, report)
        return
    from mpi4py import MPI

    library = MPI.Get_library_version()
    cards = dict(zip(learners.hosts, learners.gather(rdma.active_cards()), strict=True))
    has_rdma = all(cards.values())
    if learners.nodes > 1 and any(cards.values()):
        report.add(findings.judge_rdma(cards, rdma_obstacles(learners)))
    levels = {MPI.THREAD_SINGLE: "single", MPI.THREAD_FUNNELED: "funneled", MPI.THREAD_SERIALIZED: "serialized"}
    level = levels.get(MPI.Query_thread(), "multiple")
    use_threads(learners)
    if args.pretend_nodes:
        learners = describe(MPIGroup(learners.world, MPI.COMM_SELF.Dup()))
        report.add(Finding("warn", "hosts", "each rank is treated as a host, because of --pretend-nodes"))
    osc = os.environ.get("OMPI_MCA_osc")  # noqa: SIM112
    about_library = library, learners.nodes, level == "multiple", osc, has_rdma
    report.add(findings.judge_library(*about_library), findings.judge_threads(level, learners.nodes))
    if report.failed:
        report.add(Finding("skip", "window", "skipped, with the checks that need it: see the failure above"))
    else:
        try_window_and_message(learners, args, report)
        if findings.cannot_make_world_window(*about_library):  # trying may abort the job before the report is complete
            report.add(Finding("skip", WORLD_WINDOW, "not tried: see the MPI library above"))
        elif not report.failed & {"window", "message"}:
            report.add(*probes.attempt_world_window(learners))
        nbytes = args.model_size or MESSAGE_BYTES  # containers have little shared memory
        try_exchange(learners, nbytes, args.compression, report)
    report.add(learners.broadcast(probes.check_horovod() if learners.rank == 0 else None))
    env = [name for name in ("PATH", "PYTHONPATH") if name in os.environ]
    cores = max(1, int(findings.cores_a_learner(everyone)))
    report.say(findings.flags(library, learners.hosts, cores, env, has_rdma, os.geteuid() == 0))


def check_tcp(learners: Learners, report: Report) -> None:
    """Name the settings for distant hosts, before an exchange that may time out without them. Collective."""
    if any_connection(learners, tcp.slows_down_when_idle):
        report.add(Finding("warn", "TCP", tcp.SLOW_START_ADVICE))
    if any_connection(learners, tcp.is_distant_without_bbr):
        report.add(Finding("warn", "lost packets", tcp.BBR_ADVICE))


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
    if is_elastic():
        return examine_elastic(args)
    try:
        learners = connect()
    except (ImportError, RuntimeError) as error:
        reason = f"mpi4py cannot load one: {error}".replace("\n", "; ")
        Report(environment_rank() == 0).add(Finding("FAIL", "MPI library", reason))
        return 1
    except MachineError as error:
        Report(environment_rank() == 0).add(Finding("FAIL", "ranks", str(error)))
        return 1
    report = Report(learners.rank == 0)
    examine(learners, args, report)
    if report.failed & {"window", "message", "exchange", "compression", "two ranks"} and learners.rank == 0:
        abort("after a failed check the ranks may not exit cleanly")
    return 1 if report.failed else 0


if __name__ == "__main__":
    sys.exit(main())
