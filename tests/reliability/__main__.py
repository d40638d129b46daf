"""Inject every fault into a training job, run the gossip layer for long with random delays, and write tables.

    python -m tests.reliability                        # faults, then two soak tests of 20 minutes
    python -m tests.reliability --only faults
    python -m tests.reliability --only soak --minutes 5

Tables go to results/reliability, or to --results. The parts can be run separately, as each writes its own file. The
exit status is 1 if a soak test failed, for example by a stall or a memory leak.
"""

from __future__ import annotations

import json
import math
import shlex
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from benchmarks.measurements.harness.mpi import mpirun
from benchmarks.paper.launch import REPOSITORY
from horovod_dpsgd.report import table
from horovod_dpsgd.system import machine
from horovod_dpsgd.system.launching import environment
from horovod_dpsgd.terminal.command_line import OneLineParser
from horovod_dpsgd.training.startup.versions import versions
from horovod_dpsgd.training.storage.run_log import git_revision

from . import faults

SOAK = "tests/reliability/soak.py"
SOAKED = (("dpsgd", "matching"), ("adpsgd", "matching"))
HEADER = (
    "fault, on learner 1 of 3",
    "launcher",
    "status",
    "ends after",
    "the reason, as the job gives it",
    "left",
    "intact",
)
SOAK_HEADER = (
    "algorithm", "learners", "minutes", "steps of all", "resident, MB a learner", "largest growth, MB", "shared, MB",
    "stalls",
)  # fmt: skip


def main() -> None:
    p = OneLineParser("python -m tests.reliability", description=__doc__)
    p.add_argument("--only", choices=["faults", "soak"])
    p.add_argument(
        "--minutes", type=float, default=20.0, help="of the soak test of each algorithm (default: %(default)s)"
    )
    p.add_argument("--learners", type=int, default=16, help="of the soak test (default: %(default)s)")
    p.add_argument("--results", type=Path, default=REPOSITORY / "results/reliability", metavar="DIR")
    args = p.parse_args()
    args.results.mkdir(parents=True, exist_ok=True)
    if args.only != "soak":
        _write(args.results / "faults.md", _faults())
    if args.only != "faults":
        text, failed = _soak(args.learners, args.minutes)
        _write(args.results / "soak.md", text)
        if failed:
            sys.exit(f"soak test failed: {', '.join(failed)} (1: a stall, or memory that grew)")


def _faults() -> str:
    rows = []
    with tempfile.TemporaryDirectory(prefix="faults-") as scratch:
        for number, (fault, horovodrun) in enumerate((f, h) for f in faults.FAULTS for h in (False, True)):
            outcome = faults.inject(fault, Path(scratch) / str(number), horovodrun)
            launcher = "horovodrun" if horovodrun else "mpirun"
            after = f"{outcome.seconds:.1f} s"
            if math.isnan(outcome.seconds):  # the job ended before the fault
                after = "-" if fault.starts else "before it began"
            intact = "-" if outcome.intact is None else f"step {outcome.intact}"
            left = ", ".join(outcome.left) or "nothing"
            rows.append([fault.name, launcher, str(outcome.status), after, outcome.reason or "none", left, intact])
            print(" | ".join(rows[-1]), flush=True)
    words = (
        f"Checkpoints are saved every {faults.EVERY} steps; the fault happens in step {faults.AT_STEP}. `ends after`: "
        f"from the fault to the end of the launcher; the stall timeout is {faults.STALL_SECONDS} s. `left`: remaining "
        "processes, files in /dev/shm and session folders of launchers. `intact`: the newest checkpoint with correct "
        "checksums."
    )
    return f"# Faults injected into a training job\n\n{words}\n\n{table.markdown(HEADER, rows)}"


def _soak(learners: int, minutes: float) -> tuple[str, list[str]]:
    """Run the soak tests. Return their table, and the failed ones with their status."""
    rows, failed = [], []
    for algo, topology in SOAKED:
        with tempfile.TemporaryDirectory() as scratch:
            output = Path(scratch) / "soak.json"
            args = ["--algo", algo, "--topology", topology, "--minutes", str(minutes), "--output", str(output)]
            command = [*mpirun(learners), sys.executable, str(REPOSITORY / SOAK), *args]
            status = subprocess.run(command, env=environment(), check=False).returncode
            if not output.exists():
                sys.exit(f"soak test of {algo} failed with status {status}")
            rows.append(_soak_row(json.loads(output.read_text())))
            if status:
                failed.append(f"{algo} with status {status}")
    words = (
        "More learners than cores, with a random delay in every step (exponential, mean 0.1 s; ten times as long in "
        "one of a hundred steps). `resident`: private memory at the end; `growth`: the largest growth of a learner's "
        "memory after the first fifth of the time; `shared`: shared memory that learner 0 has touched, at the first "
        "and the last step; `stalls`: waits of more than 10 s."
    )
    return f"# Soaking\n\n{words}\n\n{table.markdown(SOAK_HEADER, rows)}", failed


def _soak_row(numbers: dict) -> list[str]:
    first, last = numbers["shared_mb_first_last"]
    return [
        f"{numbers['algo']}, {numbers['topology']}",
        f"{numbers['learners']} on {numbers['cores']} cores",
        f"{numbers['minutes']:g}",
        f"{numbers['steps']:,}",
        f"{min(numbers['resident_mb']):g} - {max(numbers['resident_mb']):g}",
        f"{max(numbers['grown_mb']):g}",
        f"{first:g} - {last:g}",
        str(numbers["stalls"]),
    ]


def _write(file: Path, text: str) -> None:
    command = shlex.join(["python", "-m", "tests.reliability", *sys.argv[1:]])
    packages = ", ".join(f"{name} {version}" for name, version in versions().items())
    on = f"{machine.in_words()}. {time.strftime('%Y-%m-%d')}. Code: {git_revision()}."
    about = f"Command: `{command}`\n{on}\nVersions: {packages}."
    file.write_text(f"{text}\n\n{about}\n")
    print(f"Written to {file}")


if __name__ == "__main__":
    main()
