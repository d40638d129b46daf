"""Inject faults into training jobs of three learners, and record how soon jobs end, why, and what they leave behind."""

from __future__ import annotations

import os
import re
import shutil
import signal
import subprocess
import sys
import time
from dataclasses import dataclass
from functools import cache
from pathlib import Path

from benchmarks.measurements.harness.mpi import mpirun
from benchmarks.paper.launch import REPOSITORY
from horovod_dpsgd.system.launching import environment
from horovod_dpsgd.training.storage.checkpoints import checkpoint

PROGRAM = REPOSITORY / "tests/reliability/faulty_train.py"
LEARNERS, EVERY, AT_STEP = 3, 10, 25  # a checkpoint every 10 steps; the fault happens at step 25, on learner 1
STALL_SECONDS = 8
RUN = ["--synthetic", "--batch-size", "300", "--max-steps", "60", "--log-every", "5", "--checkpoint-every", str(EVERY)]
DPSGD, SSGD = ("--algo", "dpsgd", "--topology", "matching"), ("--algo", "ssgd")
ADPSGD = ("--algo", "adpsgd", "--topology", "matching")
SHM_OF_FAULTS = "256m"  # size of the job's own /dev/shm


@dataclass(frozen=True)
class Fault:
    """A fault, and how the job must report it.

    kind: one of `faulty_train.FAULTS`; reason_pattern: for the reason in the job's output, which names the learner;
    shm: size of /dev/shm; disk: size of a file system for the run folder alone; starts: whether training starts before
    the fault; at: its step; stall: the stall timeout in seconds.
    """

    name: str
    kind: str
    algo: tuple[str, ...]
    reason_pattern: str
    shm: str = SHM_OF_FAULTS
    disk: str = ""
    starts: bool = True
    at: int = AT_STEP
    stall: float = STALL_SECONDS

    @property
    def status(self) -> int | None:
        """Return the expected exit status: 2 for a fault found before training; None for any status but 0."""
        return None if self.starts else 2


KILLED = r"process rank 1 with PID \d+ on node \S+ exited on signal 9"  # Open MPI's words
FAULTS = [
    Fault("killed in forward, DPSGD", "kill-forward", DPSGD, KILLED),
    Fault("killed in forward, SSGD", "kill-forward", SSGD, KILLED),
    Fault("killed in the exchange, DPSGD", "kill-exchange", DPSGD, KILLED),
    Fault("killed in the all-reduce, SSGD", "kill-exchange", SSGD, KILLED),
    Fault("killed in forward, AD-PSGD", "kill-forward", ADPSGD, KILLED),
    Fault("killed in a checkpoint", "kill-checkpoint", DPSGD, KILLED),
    Fault("stopped (SIGSTOP), DPSGD", "stop", DPSGD, r"from learner 1 are of step \d+; gave up after 8 s"),
    Fault(
        "stopped (SIGSTOP), SSGD",
        "stop",
        SSGD,
        r"elsewhere: rank 1 on \S+; rank \d waits in [\w\s-]+ for the others; gave up after 8 s",
    ),
    Fault("an exception", "exception", DPSGD, r"rank 1 ends the job: ArithmeticError"),
    # PyTorch checks every five seconds whether its workers are alive.
    Fault(
        "a data loader's worker dies",
        "worker",
        DPSGD,
        r"rank 1 ends the job: RuntimeError: DataLoader worker",
        stall=60,
    ),
    Fault("out of memory", "memory", DPSGD, r"rank 1 ends the job: RuntimeError: .*(allocate|memory)"),
    Fault(
        "disk full while saving", "none", DPSGD, r"error: the last checkpoint is not saved: cannot write", disk="700k"
    ),
    Fault("/dev/shm too small, AD-PSGD", "none", ADPSGD, r"shared memory, and /dev/shm has", "512k", starts=False),
    Fault("another model on one learner", "model", DPSGD, r"the model of rank 1 differs", starts=False),
]


@dataclass(frozen=True)
class Outcome:
    """How a job with a fault has ended.

    seconds: from the fault to the end of the job; NaN if the fault was not recorded; reason: as the job prints it, ""
    if none names the learner; left: remaining processes, shared memory and session folders; intact: the step of the
    newest intact checkpoint.
    """

    status: int
    seconds: float
    reason: str
    left: list[str]
    intact: int | None
    output: str


def inject(
    fault: Fault, folder: Path, horovodrun: bool = False, timeout: float = 600, kill_launcher: bool = False,
    python: str = sys.executable, learners: int = LEARNERS,
) -> Outcome:  # fmt: skip
    """Run a job in `folder` with the fault. Raises subprocess.TimeoutExpired if it does not end.

    kill_launcher: kill the launcher by SIGKILL after the fault. python: the interpreter for the learners.
    """
    folder.mkdir(parents=True, exist_ok=True)
    run, scratch = folder / "run", folder / "tmp"
    scratch.mkdir()
    command = [str(PROGRAM), *fault.algo, *RUN, "--stall-timeout", str(fault.stall), "--output", str(run)]
    if fault.disk:
        run.mkdir()
        command += ["--max-steps", str(fault.at)]  # only a failure of the last save ends the job
    world = _world(fault, run, folder / "shm")
    # Launchers put their session folders into TMPDIR, where `_sessions` finds what remains.
    env = environment() | {"FAULT": f"{fault.kind}:1:{fault.at}", "TMPDIR": str(scratch), "OMP_NUM_THREADS": "1"}
    hvd = ["horovodrun", "-np", str(learners), "-H", f"localhost:{learners}"]
    words = [*world, *(hvd if horovodrun else mpirun(learners)), python, *command]
    job = subprocess.Popen(
        words, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, env=env, start_new_session=True
    )
    noted = folder / "run.fault"
    try:
        if kill_launcher:
            _kill_when(noted, scratch, timeout)
        output, _ = job.communicate(timeout=timeout)
    except subprocess.TimeoutExpired:
        os.killpg(job.pid, signal.SIGKILL)
        raise
    ended = time.time()
    seconds = ended - float(noted.read_text()) if noted.exists() else float("nan")
    reason = re.search(fault.reason_pattern, " ".join(output.split()))
    left = [*_still_running(scratch), *_names_in(folder / "shm"), *_sessions(scratch)]
    return Outcome(job.returncode, seconds, reason[0] if reason else "", left, _intact(run), output)


def _kill_when(noted: Path, scratch: Path, timeout: float) -> None:
    end = time.monotonic() + timeout
    while not noted.exists() and time.monotonic() < end:
        time.sleep(0.05)
    for pid, words in _processes(scratch).items():
        if Path(words[0]).name in ("mpirun", "prterun"):
            os.kill(pid, signal.SIGKILL)


@cache
def can_make_worlds() -> bool:
    """Return whether a job can have its own /dev/shm on this machine."""
    trial = [*_unshare(), "sh", "-c", "mount -t tmpfs tmpfs /dev/shm"]
    return bool(shutil.which("unshare")) and subprocess.run(trial, capture_output=True, check=False).returncode == 0


def _world(fault: Fault, run: Path, listing: Path) -> list[str]:
    """Return the command prefix that gives a job its own /dev/shm, and writes the files left there to `listing`."""
    disk = f"mount -t tmpfs -o size={fault.disk} tmpfs {run} && " if fault.disk else ""
    # the run folder disappears with its mount, so its contents are copied first
    keep = f"cp -r {run} {run}.kept; umount {run}; rm -r {run}; mv {run}.kept {run}; " if fault.disk else ""
    job = f'"$@"; s=$?; ls /dev/shm >{listing}; {keep}exit $s'
    script = f"mount -t tmpfs -o size={fault.shm} tmpfs /dev/shm && {disk}{{ {job}; }}"
    return [*_unshare(), "sh", "-c", script, "sh"]


def _unshare() -> list[str]:
    return ["unshare", *([] if os.geteuid() == 0 else ["--user", "--map-root-user"]), "--mount"]


def _still_running(scratch: Path, patience: float = 5.0) -> list[str]:
    """Return the processes of the job that are still running after `patience` seconds."""
    end = time.monotonic() + patience
    while (processes := _processes(scratch)) and time.monotonic() < end:
        time.sleep(0.1)
    return [f"process {' '.join(words)[:100]}" for words in processes.values()]


def _processes(scratch: Path) -> dict[int, list[str]]:
    """Return the command lines of all processes of the job, found by the TMPDIR that they inherit."""
    commands = {}
    for folder in Path("/proc").glob("[0-9]*"):
        try:
            if f"TMPDIR={scratch}" in (folder / "environ").read_bytes().decode(errors="replace").split("\0"):
                commands[int(folder.name)] = (folder / "cmdline").read_bytes().decode(errors="replace").split("\0")
        except OSError:  # the process has ended, or belongs to another user
            continue
    return commands


def _names_in(listing: Path) -> list[str]:
    # A data loader's semaphores, 32 bytes each, may remain: the Python process that removes them is killed too.
    names = listing.read_text().split() if listing.exists() else []
    return [f"/dev/shm/{name}" for name in names if not name.startswith("sem.mp-")]


def _sessions(scratch: Path) -> list[str]:
    """Return launchers' session folders. Temporary files of killed torch processes remain too, and are not counted."""
    return [path.name for kind in ("prte*", "ompi*", "pmix*", "openmpi*") for path in scratch.glob(kind)]


def _intact(run: Path) -> int | None:
    manifest = checkpoint.newest(run / "checkpoints", lambda line: None)
    return manifest.step if manifest else None
