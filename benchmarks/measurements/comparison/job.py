"""Measure one run: start its launchers, cause its faults, and evaluate snapshots of the weights after its end."""

import atexit
import gc
import importlib
import inspect
import json
import os
import random
import secrets
import signal
import socket
import subprocess
import sys
import time
import traceback
from contextlib import closing
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import IO, Any, NoReturn

import numpy as np
import torch
from torch import Tensor
from torch.distributed import run as torchrun

from benchmarks.measurements.comparison import learner
from benchmarks.measurements.comparison.plan import ELASTIC, OF_TORCHFT, TIMEOUT, PlannedRun
from benchmarks.measurements.harness import mpi, proxy
from benchmarks.measurements.harness.fork_server import ForkServer
from benchmarks.measurements.two_hosts.netns import on_host, run_on_host1
from benchmarks.nlp.language_task import LanguageTask
from horovod_dpsgd.elastic.__main__ import free_address
from horovod_dpsgd.errors import MachineError
from horovod_dpsgd.system import launching

START_SECONDS = 3  # that a new process takes while the clock runs, about the time to import PyTorch
START_LIMIT = 180  # seconds for a job to get ready
SNAPSHOTS = 8


class Job:
    """The processes of a run. Each learner has a launcher of its own, as on a cluster.

    They are forked, because the hosts share a few cores: if each new process imported PyTorch, a restart would take
    several times as long as on separate machines, and would slow down all other learners.
    """

    def __init__(self, run: PlannedRun, task: LanguageTask, initial: Tensor, folder: str, log: IO[str]) -> None:
        self.run = run
        self.progress = learner.SharedProgress(run, initial)
        self._task = task
        self._folder = Path(folder)
        self._log = log
        self._secret = secrets.token_hex()
        listener = socket.create_server(f"{folder}/socket", family=socket.AF_UNIX)
        self._proxy = [proxy.__file__, listener.getsockname()]
        self._port = free_address().port
        # Otherwise a restart by torchrun would wait for learners that take its SIGTERM for a preemption
        self._server = ForkServer(listener, kills_on_sigterm=True)
        self._hosts = (f"host{n}" if run.hosts else "127.0.0.1" for n in range(1, hosts_of(run) + 1))
        self._launchers: dict[int, tuple[str, subprocess.Popen[bytes]]] = {}

    def launch(self, index: int) -> None:
        """Start the launcher of a learner on the next unused host."""
        run = self.run
        size = len(self.run.speeds)
        host = next(self._hosts)
        meet = f"{'host1' if run.hosts else host}:{self._port}"
        script = [*self._proxy, "learner", str(index)]
        forked = [sys.executable, *self._proxy]
        words = [*forked, "torchrun", str(index), "--max-restarts=100", f"--local-addr={host}"]
        if run.method in ELASTIC:
            words = [sys.executable, "-m", "horovod_dpsgd.elastic", "--learners=1", f"--places={size}"]
            words += [f"--min-learners={size}", f"--meet={meet}", f"--silence={TIMEOUT}"]
            words += ["--job=comparison"]  # the scripts' arguments differ
        elif run.method == "mpirun":  # one launcher starts all
            if index:
                return
            words = [*mpi.mpirun(size), sys.executable]
            script = [*script[:-1], "mpi"]
        elif run.method in OF_TORCHFT:
            words += ["--standalone"]
        else:
            words += [f"--nnodes={size}", "--rdzv-backend=c10d", f"--rdzv-endpoint={meet}"]
            words += [f"--rdzv-conf=is_host={int(index == 0)},keep_alive_interval=1,keep_alive_max_attempt={TIMEOUT}"]
        env = launching.environment() | {
            "COMPARISON_HOST": host,
            "DPSGD_SECRET": self._secret,
            "GLOO_SOCKET_IFNAME": "eth0" if run.hosts else "lo",
            "TORCHFT_LIGHTHOUSE": f"http://{meet}",
            "TORCH_DISABLE_SHARE_RDZV_TCP_STORE": "1",  # or restarted workers would read the addresses of the old ones
        }
        if run.method in OF_TORCHFT and index == 0:
            lighthouse = subprocess.Popen([*forked, "lighthouse", "0"], env=env, stdout=self._log, stderr=self._log)
            self._launchers[-1] = host, lighthouse
        words = [*(on_host(host) if run.hosts else []), *words, *script]
        self._launchers[index] = host, subprocess.Popen(words, env=env, stdout=self._log, stderr=self._log)

    def inject_fault(self, kind: str, index: int) -> None:
        """End a learner, which its launcher restarts. A preempted one gets SIGTERM, and the time to save.

        A silent one loses its link first, and its launcher too, and a spare host takes over.
        """
        print(f"comparison: learner {index} is {kind}", file=self._log, flush=True)
        if kind == "silent":
            host, launcher = self._launchers[index]
            subprocess.run([*on_host(host), "ip", "link", "set", "eth0", "down"], check=True)
            launcher.kill()
            launcher.wait()
            self.launch(index)
        for pid, child in list(self._server.children.items()):
            if child.arguments[1] == str(index) and (kind == "silent" or child.arguments[0] == "learner"):
                if kind == "preempted":
                    os.kill(pid, signal.SIGTERM)
                else:
                    self._server.kill(pid)

    def serve(self) -> None:
        """Let a moment pass. Raises MachineError if a launcher has given up."""
        arguments = self._server.serve(0.05)
        if arguments:
            self._run_child(arguments)
        if any(launcher.poll() is not None for _, launcher in self._launchers.values()):
            raise MachineError(f"a launcher has ended: see {self._log.name}")

    def snapshot(self) -> Tensor | None:
        """Return the mean weights of the living learners, or None if there is none."""
        batches = self.progress.batches
        alive = np.isin(self.progress.pids, list(self._server.children))
        counted = alive & (batches >= batches.max() / 2)  # DiLoCo's replacements train from scratch until healed
        return self.progress.weights[torch.from_numpy(counted)].mean(0) if counted.any() else None

    def close(self) -> None:
        print("comparison: the run is over", file=self._log, flush=True)
        for _, launcher in self._launchers.values():
            launcher.kill()
            launcher.wait()
        self._server.close()

    def _run_child(self, arguments: list[str]) -> NoReturn:
        try:
            self._main(*arguments)
            os._exit(0)
        except BaseException as error:  # whatever happens, the child must not return into the server's code
            traceback.print_exc()
            os._exit(error.code if isinstance(error, SystemExit) and isinstance(error.code, int) else 1)

    def _main(self, role: str, index: str, *arguments: str) -> None:
        if self.progress.start.all():
            time.sleep(START_SECONDS)
        if role == "torchrun":
            torchrun.main(arguments)
        elif role == "lighthouse":
            from torchft.coordination import LighthouseServer

            bind = f"{'[::]' if self.run.hosts else '127.0.0.1'}:{self._port}"
            limit = 1000 * TIMEOUT
            lighthouse = LighthouseServer(bind, min_replicas=1, join_timeout_ms=limit, heartbeat_timeout_ms=limit)
            signal.pause()
            lighthouse.shutdown()
        else:
            index = os.environ.get("PMIX_RANK") or os.environ["PMI_RANK"] if index == "mpi" else index
            learner.learn(self.run, int(index), self._task, self.progress, self._folder)


def hosts_of(run: PlannedRun) -> int:
    return len(run.speeds) + sum(kind == "silent" for _, kind, _ in run.faults())


def measure(run: PlannedRun, text: Path, initial: Tensor, logs: Path, marker: Path) -> dict[str, Any]:
    """Run a job, on new emulated hosts if it needs them, and return the results. Raises MachineError if it fails.

    Args:
        marker: A file that passes on the `initial` weights, and is removed when the job is ready. The clock starts when
            no other is left in its folder.
    """
    os.environ["TWO_HOSTS_SSH"] = "fake"  # nothing here uses ssh, so no host needs to start a server
    torch.save(initial, marker)
    paths = [str(path) for path in (text, logs / f"{marker.name}.log", marker)]
    words = [sys.executable, "-m", __name__, json.dumps([vars(run), paths, sorted(os.sched_getaffinity(0))])]
    env = launching.environment() | {"OMP_NUM_THREADS": "1"}
    limit = run.seconds + 2 * START_LIMIT
    try:
        if run.hosts:
            own = {name: env[name] for name in ("PYTHONPATH", "OMP_NUM_THREADS")}
            done = run_on_host1(words, limit, rate=run.rate, hosts=hosts_of(run), env=own)
        else:
            done = subprocess.run(words, env=env, capture_output=True, text=True, timeout=limit)
    finally:
        marker.unlink(missing_ok=True)
    if done.returncode:
        raise MachineError((done.stderr.strip().splitlines() or [f"status {done.returncode}"])[-1])
    return dict(json.loads(done.stdout))


def _measure_here(run: PlannedRun, text: Path, log: Path, marker: Path) -> dict[str, Any]:
    for module in ["torch._dynamo", *(["torchft.local_sgd"] if run.method in OF_TORCHFT else [])]:
        importlib.import_module(module)  # once, and not in each learner
    # torchrun's rendezvous calls inspect.stack() often. For the frames of `python -m` that would search all modules.
    inspect.modulesbyfile["<frozen runpy>"] = "runpy"
    inspect.stack()
    task = learner.language_task(text, run.width)
    initial = torch.load(marker)
    gc.freeze()  # or the garbage collector of each forked process would copy all of PyTorch's objects
    atexit.register(gc.unfreeze)  # or extension modules would report them as leaked
    with TemporaryDirectory() as folder, log.open("w") as out, closing(Job(run, task, initial, folder, out)) as job:
        _start(job, marker)
        result, snapshots = _watch(job)
    losses = []
    for weights in snapshots if run.batch_seconds else snapshots[:1]:
        model = learner.network(task, weights).requires_grad_(False)
        scores = [task.score(model, batch) for batch in task.shard_batches("heldout", 0, 1)]
        losses.append(round(sum(score.loss for score in scores) / sum(score.samples for score in scores), 4))
    return result | {"losses": losses}


def _start(job: Job, marker: Path) -> None:
    for index in range(len(job.run.speeds)):
        job.launch(index)
    deadline = time.monotonic() + START_LIMIT
    while not job.progress.ready.all():
        job.serve()
        if time.monotonic() > deadline:
            raise MachineError(f"the learners were not ready after {START_LIMIT} s")
    marker.unlink()
    while any(marker.parent.iterdir()):
        job.serve()
    time.sleep(random.uniform(0, job.run.batch_seconds))  # or all jobs would compute at the same moments
    job.progress.start[:] = time.monotonic()


def _watch(job: Job) -> tuple[dict[str, Any], list[Tensor]]:
    run = job.run
    progress = job.progress
    faults = job.run.faults()
    cpu = _cpu_ticks()
    times = [0.0]
    batches = [0.0]
    snapshots = [progress.weights[0].clone()]
    while len(times) <= SNAPSHOTS:
        job.serve()
        now = time.monotonic() - progress.start[0]
        if now > run.seconds + 4 * TIMEOUT:
            raise MachineError(f"the final model was not saved after {now:.0f} s")
        if faults and now >= faults[0][0]:
            job.inject_fault(*faults.pop(0)[1:])
        is_final = run.is_whole_job and len(times) == SNAPSHOTS  # then the saved model counts, whenever it is there
        if now >= len(times) * run.seconds / SNAPSHOTS and (progress.end[0] or not is_final):
            weights = progress.weights[0].clone() if is_final else job.snapshot()
            snapshots.append(snapshots[-1] if weights is None else weights)
            times.append(round(now, 3))
            batches.append(progress.batches[0])
    idle, total = _cpu_ticks() - cpu
    return {
        "cpu_load": round(1 - idle / total, 3),
        "late_ms": round(1000 * progress.late.sum() / max(1, progress.computed.sum()), 2),
        "computed": progress.computed.tolist(),
        "mean_seconds": round(progress.mean_seconds[0], 2),
        "times": times,
        "batches": batches,
    }, snapshots


def _cpu_ticks() -> np.ndarray:
    """Return the idle and the total time of all cores of the machine."""
    ticks = [int(word) for word in Path("/proc/stat").read_text().split()[1:9]]
    return np.array([ticks[3] + ticks[4], sum(ticks)])


if __name__ == "__main__":
    fields, names, cores = json.loads(sys.argv[1])
    os.sched_setaffinity(0, cores)  # the learners mostly sleep, so let each take whichever core is free
    print(json.dumps(_measure_here(PlannedRun(**fields), *map(Path, names))))
