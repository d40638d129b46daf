"""Measure one run: start its launchers, cause its faults, and evaluate snapshots of the weights after its end."""

import atexit
import gc
import importlib
import inspect
import json
import os
import secrets
import signal
import subprocess
import sys
import time
from contextlib import closing
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import IO, Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.distributed import run as torchrun

from benchmarks import mpi
from benchmarks.comparison import learner
from benchmarks.comparison.plan import ELASTIC, OF_TORCHFT, Run
from benchmarks.comparison.preloaded import ForkServer
from benchmarks.cv.mnist import Split, find_mnist, load_mnist
from benchmarks.two_hosts.netns import on_host, run_on_host1
from horovod_dpsgd.elastic.__main__ import free_address
from horovod_dpsgd.errors import MachineError
from horovod_dpsgd.system import launching

START_SECONDS = 3  # that a new process takes while the clock runs, about the time to import PyTorch
START_LIMIT = 180  # seconds for a job to get ready
SNAPSHOT_EVERY = 5  # times the duration of a batch


class Job:
    """The processes of a run. Each learner has a launcher of its own, as on a cluster."""

    def __init__(self, run: Run, data: Split, folder: str, log: IO[str]) -> None:
        self.run, self.progress = run, learner.Progress(run)
        self._data, self._folder, self._log, self._secret = data, Path(folder), log, secrets.token_hex()
        self._server, self._port = ForkServer(self._folder / "socket", self._main, log), free_address().port
        self._hosts = (f"host{n}" if run.hosts else "127.0.0.1" for n in range(1, hosts_of(run) + 1))
        self._launchers: dict[int, tuple[str, subprocess.Popen[bytes]]] = {}

    def launch(self, index: int) -> None:
        """Start the launcher of a learner on the next unused host."""
        run, size, host = self.run, len(self.run.speeds), next(self._hosts)
        meet = f"{'host1' if run.hosts else host}:{self._port}"
        script, proxy = [*self._server.proxy, "learner", str(index)], [sys.executable, *self._server.proxy]
        words = [*proxy, "torchrun", str(index), "--max-restarts=100", f"--local-addr={host}"]
        if run.method in ELASTIC:
            words = [sys.executable, "-m", "horovod_dpsgd.elastic", "--learners=1", f"--places={size}"]
            words += [f"--min-learners={size}", f"--meet={meet}"]
        elif run.method == "mpirun":  # one launcher starts all
            if index:
                return
            words, script = [*mpi.mpirun(size), sys.executable], [*script[:-1], "mpi"]
        elif run.method in OF_TORCHFT:
            words += ["--standalone"]
        else:
            words += [f"--nnodes={size}", "--rdzv-backend=c10d", f"--rdzv-endpoint={meet}"]
            words += [f"--rdzv-conf=is_host={int(index == 0)}"]
        env = launching.environment() | {
            "COMPARISON_HOST": host,
            "DPSGD_SECRET": self._secret,
            "GLOO_SOCKET_IFNAME": "eth0" if run.hosts else "lo",
            "TORCHFT_LIGHTHOUSE": f"http://{meet}",
            "TORCH_DISABLE_SHARE_RDZV_TCP_STORE": "1",  # or restarted workers would read the addresses of the old ones
        }
        if run.method in OF_TORCHFT and index == 0:
            self._launchers[-1] = host, subprocess.Popen([*proxy, "lighthouse", "0"], env=env, stderr=self._log)
        words = [*(on_host(host) if run.hosts else []), *words, *script]
        self._launchers[index] = host, subprocess.Popen(words, env=env, stdout=self._log, stderr=self._log)

    def strike(self, kind: str, index: int) -> None:
        """Kill a learner. A silent one loses its link first, and its launcher too, and a spare host takes over."""
        print(f"comparison: learner {index} is {kind}", file=self._log, flush=True)
        if kind == "silent":
            host, launcher = self._launchers[index]
            subprocess.run([*on_host(host), "ip", "link", "set", "eth0", "down"], check=True)
            launcher.kill()
            launcher.wait()
            self.launch(index)
        for pid, child in list(self._server.children.items()):
            if child.arguments[1] == str(index) and (kind == "silent" or child.arguments[0] == "learner"):
                self._server.kill(pid)

    def serve(self) -> None:
        """Let a moment pass. Raises MachineError if a launcher has given up."""
        self._server.serve(0.05 if self.progress.ready.all() else 0.01)
        if any(launcher.poll() is not None for _, launcher in self._launchers.values()):
            raise MachineError(f"a launcher has ended: see {self._log.name}")

    def snapshot(self) -> Tensor | None:
        """Return the mean weights of the living learners, or None if there is none."""
        steps, alive = self.progress.steps, np.isin(self.progress.pids, list(self._server.children))
        counted = alive & (steps >= steps.max() / 2)  # DiLoCo's replacements train from scratch until they are healed
        return self.progress.weights[torch.from_numpy(counted)].mean(0) if counted.any() else None

    def close(self) -> None:
        print("comparison: the run is over", file=self._log, flush=True)
        for _, launcher in self._launchers.values():
            launcher.kill()
            launcher.wait()
        self._server.close()

    def _main(self, role: str, index: str, *arguments: str) -> None:
        if self.progress.ready.all():
            time.sleep(START_SECONDS)
        if role == "torchrun":
            torchrun.main(arguments)
        elif role == "lighthouse":
            from torchft.coordination import LighthouseServer

            bind = f"{'[::]' if self.run.hosts else '127.0.0.1'}:{self._port}"
            lighthouse = LighthouseServer(bind, min_replicas=1, join_timeout_ms=10_000)  # as in torchft's README
            signal.pause()
            lighthouse.shutdown()
        else:
            index = os.environ.get("PMIX_RANK") or os.environ["PMI_RANK"] if index == "mpi" else index
            learner.learn(self.run, int(index), self._data, self.progress, self._folder)


def hosts_of(run: Run) -> int:
    return len(run.speeds) + sum(kind == "silent" for _, kind, _ in run.faults())


def measure(run: Run, data_dir: Path | None, log: Path) -> dict[str, Any]:
    """Run a job, on new emulated hosts if it needs them, and return the results. Raises MachineError if it fails."""
    if not run.hosts:
        return _measure_here(run, data_dir, log)
    os.environ["TWO_HOSTS_SSH"] = "fake"  # nothing here uses ssh, so no host needs to start a server
    request = json.dumps([vars(run), data_dir and str(data_dir), str(log), sorted(os.sched_getaffinity(0))])
    words, limit = [sys.executable, "-m", __name__, request], run.seconds + 2 * START_LIMIT
    env = {"PYTHONPATH": launching.environment()["PYTHONPATH"], "OMP_NUM_THREADS": "1"}
    done = run_on_host1(words, limit, rate=run.rate, hosts=hosts_of(run), env=env)
    if done.returncode:
        raise MachineError((done.stderr.strip().splitlines() or [f"status {done.returncode}"])[-1])
    return dict(json.loads(done.stdout))


def _measure_here(run: Run, data_dir: Path | None, log: Path) -> dict[str, Any]:
    torch.set_num_threads(1)
    for module in ["torch._dynamo", *(["torchft.local_sgd"] if run.method in OF_TORCHFT else [])]:
        importlib.import_module(module)  # once, and not in each learner
    # torchrun's rendezvous calls inspect.stack() often. For the frames of `python -m` that would search all modules.
    inspect.modulesbyfile["<frozen runpy>"] = "runpy"
    inspect.stack()
    training, held_out = load_mnist(find_mnist(data_dir))
    gc.freeze()  # or the garbage collector of each forked process would copy all of PyTorch's objects
    atexit.register(gc.unfreeze)  # or extension modules would report them as leaked
    with TemporaryDirectory() as folder, open(log, "w") as lines, closing(Job(run, training, folder, lines)) as job:
        result, snapshots = _watch(job)
    model, images = learner.network(run).requires_grad_(False), learner.inputs(held_out.images)
    losses = []
    for weights in [*snapshots, job.progress.weights[0]]:
        nn.utils.vector_to_parameters(weights, model.parameters())
        losses.append(round(nn.functional.cross_entropy(model(images), held_out.labels).item(), 4))
    return result | {"losses": losses[:-1], "loss_of_learner_0": losses[-1], "held_out_images": len(images)}


def _watch(job: Job) -> tuple[dict[str, Any], list[Tensor]]:
    run, progress, faults = job.run, job.progress, job.run.faults()
    for index in range(len(run.speeds)):
        job.launch(index)
    deadline = time.monotonic() + START_LIMIT
    while not progress.ready.all():
        job.serve()
        if time.monotonic() > deadline:
            raise MachineError(f"the learners were not ready after {START_LIMIT} s")
    start, cpu, interval = time.monotonic(), _cpu_ticks(), SNAPSHOT_EVERY * run.batch_seconds or run.seconds / 5
    times, steps, snapshots = [0.0], [0], [progress.weights[0].clone()]
    while times[-1] < run.seconds and (run.steps is None or steps[-1] < run.steps):
        job.serve()
        now = time.monotonic() - start
        if faults and now >= faults[0][0]:
            job.strike(*faults.pop(0)[1:])
        # A run that ends by steps is only asked for its loss near the end
        is_due = progress.steps[0] >= max(steps[-1] + 2, 0.8 * run.steps) if run.steps else now >= len(times) * interval
        if is_due or now >= run.seconds:
            weights = job.snapshot()
            snapshots.append(snapshots[-1] if weights is None else weights)
            times.append(round(now, 3))
            steps.append(int(progress.steps[0]))
    idle, total = _cpu_ticks() - cpu
    return {
        "cpu_load": round(1 - idle / total, 3),
        "late_ms": round(1000 * progress.late.sum() / max(1, progress.batches.sum()), 2),
        "batches": [int(count) for count in progress.batches],
        "times": times,
        "job_steps": steps,
    }, snapshots


def _cpu_ticks() -> np.ndarray:
    """Return the idle and the total time of all cores of the machine."""
    ticks = [int(word) for word in Path("/proc/stat").read_text().split()[1:9]]
    return np.array([ticks[3] + ticks[4], sum(ticks)])


if __name__ == "__main__":  # on host1
    fields, mnist, log_path, cores = json.loads(sys.argv[1])
    os.sched_setaffinity(0, cores)  # the learners mostly sleep, so let each take whichever core is free
    print(json.dumps(_measure_here(Run(**fields), mnist and Path(mnist), Path(log_path))))
