"""Checks that communicate: MPI windows, and messages sent during computation. All are collective."""

import importlib.util
import math
import os
import re
import threading
import time
from collections.abc import Callable

import torch

from horovod_dpsgd.doctor import findings
from horovod_dpsgd.doctor.findings import MESSAGE_BYTES, WORLD_WINDOW, Facts, Finding
from horovod_dpsgd.gossip.async_pairs.counter import SharedCounter
from horovod_dpsgd.gossip.transports.engine import ProgressEngine
from horovod_dpsgd.gossip.transports.shared_memory import MAPS, free_space, lack_of_space
from horovod_dpsgd.gossip.transports.window import Window
from horovod_dpsgd.job.learners import CallError, Learners
from horovod_dpsgd.job.shutdown import abort
from horovod_dpsgd.pytorch.devices import gpu_name
from horovod_dpsgd.system import cgroups
from horovod_dpsgd.terminal import installed
from horovod_dpsgd.training.startup.versions import versions

HEAD_START = 0.2  # seconds after which the sender of a message has certainly begun to compute
TIME_LIMIT = 60.0  # seconds for a check, without the time that it computes on purpose
TAKEN = 10  # numbers that each learner takes from the counter


def collect(learners: Learners) -> Facts:
    host = learners.hosts[learners.rank]
    node = learners.node_of[learners.rank]
    cores = frozenset(os.sched_getaffinity(0))
    quota = min(cgroups.cpu_quotas().values(), default=math.inf)
    gpus = frozenset(map(gpu_name, range(torch.cuda.device_count())))
    return Facts(host, node, cores, os.cpu_count() or 1, gpus, versions(), quota)


def attempt(
    learners: Learners, title: str, work: Callable[[], list[Finding]], limit: float = TIME_LIMIT, level: str = "FAIL"
) -> list[Finding]:
    """Return the findings of `work`, or one of `level` if it raises on any learner.

    If it hangs, the job ends with a message.
    """
    problem = ""
    results = []

    def on_timeout() -> None:
        time.sleep(0 if problem else 1 + (learners.rank > 0))  # a learner that knows the problem should print it first
        abort(f"{title}: {problem or f'timed out after {limit:g} s'}")

    timer = threading.Timer(limit, on_timeout)
    timer.daemon = True
    timer.start()
    try:
        results = work()  # mpi4py raises errors that MPI returns; an abort by MPI cannot be caught
    except Exception as error:
        problem = f"rank {learners.rank}: {type(error).__name__}: {error}"
    try:  # if others hang in `work`, the timer prints the problem
        problems = list(filter(None, learners.gather(problem)))
    except CallError:  # others have made another call in `work`, and waited there for this learner
        abort(f"{title}: {problem}")
    timer.cancel()
    if problems:
        return [Finding(level, title, f"{problems[0]} ({len(problems)} of {learners.size} ranks)")]
    return results


def check_window(learners: Learners) -> list[Finding]:
    start = time.perf_counter()
    Window(learners, lambda _: [1024], torch.float32).free(learners)
    return [Finding("ok", "window", f"shared memory, in {1e3 * (time.perf_counter() - start):.1f} ms")]


def check_memory(learners: Learners, model: int, is_explicit: bool) -> Finding:
    """Check that shared memory holds two copies of `model` bytes of weights for each learner of a node."""
    is_fatal = is_explicit and 2 * model * learners.local_size > free_space("")[0]  # messages need memory too
    is_fatal, problem = max(learners.gather((is_fatal, lack_of_space(learners, 2 * model))))
    if not problem:
        return Finding("ok", "shared memory", f"has room for 2 copies of {findings.human(model)} per rank")
    consequence = "" if is_fatal else "; slower messages would be used"
    return Finding("FAIL" if is_fatal else "warn", "shared memory", f"the ranks {problem}{consequence}")


def check_message(learners: Learners, seconds: float) -> list[Finding]:
    """Time a message to learner 0 from a learner on another node, which computes for `seconds` meanwhile."""
    engine = ProgressEngine(learners)
    sender = learners.node_of.index(1)
    elapsed = 0.0
    weights = torch.zeros(MESSAGE_BYTES // 4)
    learners.barrier("the doctor's message")
    if learners.rank == sender:
        engine.submit(engine.messages.swap({0: weights}, {}, 0))
        compute(seconds)
    elif learners.rank == 0:
        time.sleep(HEAD_START)
        start = time.perf_counter()
        learners.wait_until(engine.submit(engine.messages.swap({}, {sender: weights}, 0)).done, "the doctor's message")
        elapsed = time.perf_counter() - start
    engine.close()
    return [findings.judge_message(learners.broadcast(elapsed), seconds)]


def attempt_world_window(learners: Learners) -> list[Finding]:
    """Try a window over all nodes. Only AD-PSGD cannot do without one, so a problem is only a warning."""
    engine = ProgressEngine(learners) if learners.nodes > 1 else None  # as in training
    found = attempt(learners, WORLD_WINDOW, lambda: check_counter(learners), level="warn")
    if engine:
        engine.close()
    return found


def check_counter(learners: Learners) -> list[Finding]:
    """Let all learners take numbers from AD-PSGD's counter."""
    counter = SharedCounter(learners)
    start = time.perf_counter()
    taken = [counter.take() for _ in range(TAKEN)]
    seconds = (time.perf_counter() - start) / TAKEN
    everyone = learners.gather((taken, seconds))
    counter.free()
    return [findings.judge_counter([numbers for numbers, _ in everyone], max(duration for _, duration in everyone))]


def compute(seconds: float) -> None:
    """Keep this learner's cores busy outside MPI, as forward and backward do."""
    end = time.perf_counter() + seconds
    matrix = torch.full((256, 256), 1e-3)
    while time.perf_counter() < end:
        matrix = torch.tanh(matrix @ matrix)


def check_horovod() -> Finding:
    """Report Horovod's build flags. It is imported, on this learner alone, but not started."""
    if importlib.util.find_spec("horovod") is None:
        return Finding("warn", "Horovod", "not installed: --algo ssgd uses DDP, and DPSGD does not need it")
    try:
        import horovod.torch as hvd

        built = {"MPI": hvd.mpi_built(), "Gloo": hvd.gloo_built(), "NCCL": hvd.nccl_built()}
    except Exception as error:
        return Finding("warn", "Horovod", f"cannot be imported, so --algo ssgd uses DDP: {error}")
    detail = ", ".join(f"{'with' if yes else 'without'} {name}" for name, yes in built.items())
    detail = f"{installed.version('horovod')}, built {detail}"
    libraries = sorted(set(re.findall(r"/\S*/libmpi(?:ch)?\.so\S*", MAPS.read_text())))
    if len(libraries) > 1:
        return Finding("FAIL", "Horovod", f"{detail}, for another MPI than mpi4py's: {' and '.join(libraries)}")
    if not built["MPI"]:
        return Finding("warn", "Horovod", f"{detail}: without MPI, --algo ssgd uses DDP")
    return Finding("ok", "Horovod", detail)
