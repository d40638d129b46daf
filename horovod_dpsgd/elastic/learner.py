"""The processes of one learner: its ranks, which get torchrun's variables, and the store of their process group."""

import os
import select
import signal
import socket
import subprocess
import sys
import time
from contextlib import suppress
from functools import partial
from pathlib import Path

from horovod_dpsgd.elastic import startup
from horovod_dpsgd.errors import MachineError
from horovod_dpsgd.job.elastic.records import Record
from horovod_dpsgd.system import launching

# Schedulers send these to every process of a job. The store must outlive the handlers of the ranks
SIGNALS = (signal.SIGTERM, signal.SIGINT, signal.SIGUSR1, signal.SIGUSR2)


class LearnerProcesses:
    """Starts a learner, whose process group can be reached only from this host.

    Args:
        ranks: The environment variables of each rank.
        records: The launcher's file, in which this learner gets a `record`.
        needs_store: Whether to start the store at once. It loads PyTorch, so otherwise it starts when a rank connects.

    Attributes:
        status, pid: Those of the process that failed first; else 0, and the ID of rank 0.
    """

    def __init__(self, command: list[str], ranks: list[dict[str, str]], records: str, needs_store: bool) -> None:
        self.started = time.monotonic()
        self.record = Record.new(records)
        self.needs_store = needs_store
        self._listener = socket.create_server(("127.0.0.1", 0), backlog=socket.SOMAXCONN)
        variables = {
            "DPSGD_RECORD": self.record.name,
            "DPSGD_LAUNCHER_PID": str(os.getpid()),
            "TORCHELASTIC_RUN_ID": self.record.id,
            "TORCHELASTIC_USE_AGENT_STORE": "True",  # otherwise rank 0 would open a store on all interfaces
            "MASTER_ADDR": "127.0.0.1",
            **dict.fromkeys(["MASTER_PORT", "DPSGD_STORE_PORT"], str(self._listener.getsockname()[1])),
            "PYTHONPATH": os.pathsep.join(filter(None, [*startup.__path__, ranks[0].get("PYTHONPATH")])),
            "PYTHONUNBUFFERED": "1",  # or a rank that is killed would lose what it has printed
            "GLOO_SOCKET_IFNAME": "lo",
            "NCCL_SOCKET_IFNAME": "=lo",  # without "=" it is a prefix
        }
        for environment in ranks:
            environment.pop("NCCL_COMM_ID", None)  # NCCL would listen at that address instead
        self._keeps_terminal = len(ranks) == 1 and os.isatty(0)  # for a debugger
        # SIGUSR1 would kill a rank that has no handler yet
        start = partial(launching.start, command, (signal.SIGUSR1,), start_new_session=not self._keeps_terminal)
        self._ranks = [start(env=environment | variables) for environment in ranks]
        self._processes = list(self._ranks)
        self._signals = set[int]()
        self.status = 0
        self.pid = self._ranks[0].pid

    def send_signal(self, number: int) -> None:
        self._signals.add(number)
        for rank in self._ranks:
            rank.send_signal(number)

    def stopped_on_request(self) -> bool:
        """Return whether it was told to stop, or has exited as if by a signal after it was told to save."""
        return self.status > 128 if self._signals == {signal.SIGUSR1} else bool(self._signals)

    def poll(self) -> bool:
        """Start the store if it is needed, and end the learner if a rank has failed. Returns whether it has ended."""
        if self._listener.fileno() >= 0 and (self.needs_store or select.select([self._listener], [], [], 0)[0]):
            with self._listener:
                command = [sys.executable, "-m", "horovod_dpsgd.elastic.store"]
                self._processes.append(launching.start(command, SIGNALS, stdin=self._listener, start_new_session=True))
            self.needs_store = True
        failed = [process for process in self._processes if process.poll()]
        if failed and not self.status:
            first = min(failed, key=lambda process: process.returncode == 1)  # 1 may follow from another rank's exit
            self.status = first.returncode
            self.pid = first.pid
        if all(rank.returncode is not None for rank in self._ranks) or (self.status and not self.stopped_on_request()):
            self.kill()  # at once, because other learners wait for this one
            return True
        return False

    def kill(self) -> None:
        """End all processes, and wait until they have freed their GPUs."""
        self._listener.close()
        for process in self._processes:
            if process.poll() == 0:  # a script that has succeeded may leave a child to upload its result
                continue
            with suppress(ProcessLookupError):  # it has no group of its own, or that is empty
                os.killpg(process.pid, signal.SIGKILL)  # also if it has died: its children may hold GPU memory
            process.kill()
        for process in self._processes:
            process.wait()
        if self._keeps_terminal and self._ranks[0].returncode:
            self._kill_orphans()

    def _kill_orphans(self) -> None:
        """End the children of a rank that shared the launcher's process group. They have inherited its variables."""
        variable = f"DPSGD_RECORD={self.record.name}".encode()
        for path in Path("/proc").iterdir():
            with suppress(OSError):  # the process has ended, or belongs to another user
                is_in_group = path.name.isdigit() and os.getpgid(int(path.name)) == os.getpgrp()
                if is_in_group and variable in (path / "environ").read_bytes().split(b"\0"):
                    os.kill(int(path.name), signal.SIGKILL)


def divide_gpus(learners: int, ranks: int) -> list[dict[str, str]]:
    """Return the variables that give each learner its own GPUs, if there are enough. LOCAL_RANK starts at 0 in each."""
    if learners == 1 or ranks == 1:
        return [{}] * learners
    code = "import torch; print(torch.cuda.device_count(), int(bool(torch.version.hip)))"
    with launching.start([sys.executable, "-c", code], SIGNALS, stdout=subprocess.PIPE) as process:
        printed = process.communicate()[0]
    if process.returncode:
        raise MachineError(f"PyTorch could not count the GPUs (status {process.returncode})")
    count, is_rocm = map(int, printed.split()[-2:])
    if count < learners * ranks:
        return [{}] * learners
    names = ["HIP_VISIBLE_DEVICES", "CUDA_VISIBLE_DEVICES"] if is_rocm else ["CUDA_VISIBLE_DEVICES"]  # by priority
    gpus = next((os.environ[name].split(",") for name in names if name in os.environ), list(map(str, range(count))))
    return [dict.fromkeys(names, ",".join(gpus[k * ranks : (k + 1) * ranks])) for k in range(learners)]
