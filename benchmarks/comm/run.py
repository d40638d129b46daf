"""Measure what communication adds to a training step and what one exchange of weights takes, and write tables.

    python benchmarks/comm/run.py                      # everything not yet measured: at most 25 minutes
    python benchmarks/comm/run.py --only 'exchange-*' --again
    python benchmarks/comm/run.py --hosts node1:1,node2:1        # between two real hosts

Measure on an idle machine. Raw data (JSON lines) go to runs/comm, and tables to runs/comm/results, with a copy of the
raw data in its subfolder raw. If runs/comm is empty and --results DIR has such a copy, only what is missing from it is
measured. If a measurement fails or cannot run here, its earlier result is kept; without one, the reason is listed
below the table.

--hosts runs the measurements for emulated hosts between two real ones. mpirun must reach both, and both need this
repository and its environment under the same path. Set MPI's options by environment variables, such as
OMPI_MCA_btl_tcp_if_include for Open MPI; `python -m horovod_dpsgd.doctor` says which are needed. Raw data go to
runs/comm-hosts.
"""

import argparse
import fnmatch
import importlib.util
import json
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))

from benchmarks.comm import report
from benchmarks.comm.measurements import PEER, Job, all_jobs, jobs_between, load
from benchmarks.measurements.harness.store import read
from benchmarks.measurements.two_hosts.netns import why_not
from horovod_dpsgd.system.files import write_whole
from horovod_dpsgd.system.launching import environment
from horovod_dpsgd.terminal.command_line import OneLineParser, exit_on_user_error


@exit_on_user_error()
def main() -> None:
    parser = _options()
    args = parser.parse_args()
    jobs = jobs_between(args.hosts) if args.hosts else all_jobs()
    chosen = [job for job in jobs if not args.only or any(fnmatch.fnmatch(job.name, word) for word in args.only)]
    if not chosen:
        parser.error(f"no measurement is called {' or '.join(args.only)} (--list names them)")
    if args.list:
        print("\n".join(f"{job.name:32} {job.shown(args.quick)}" for job in chosen))
        return
    folder = args.runs / f"comm{'-hosts' if args.hosts else ''}{'-quick' if args.quick else ''}"
    results = args.results or folder / "results"
    folder.mkdir(parents=True, exist_ok=True)
    if not any(folder.glob("*.jsonl")):
        _copy_lines(jobs, results / "raw", folder)
    if args.install_peers:  # into a separate folder, as they are not part of the environment
        pip = [sys.executable, "-m", "pip", "install", "--quiet", "--no-deps", "--target", str(folder / "peers")]
        subprocess.run([*pip, PEER, "loguru"], check=True)
    failed = [] if args.report else [job.name for job in chosen if not _run(job, folder, args.quick, args.again)]
    measured = {job: load(job, folder) for job in jobs}
    written = report.write(measured, results)
    _copy_lines(jobs, folder, results / "raw")
    print(f"\nWritten: {', '.join(map(os.path.relpath, written))}")
    if failed:
        sys.exit(f"run.py: these failed: {', '.join(failed)}")


def _copy_lines(jobs: Sequence[Job], source: Path, target: Path) -> None:
    target.mkdir(parents=True, exist_ok=True)
    for job in jobs:
        file = source / f"{job.name}.jsonl"
        if file.exists():
            shutil.copy(file, target)


def _run(job: Job, folder: Path, quick: bool, again: bool) -> bool:
    """Run a job unless it has results; return whether it did not fail. Only complete results replace old ones."""
    done_before = bool(load(job, folder).rows)
    if done_before and not again:
        print(f"{job.name}: done before", flush=True)
        return True
    file = folder / f"{job.name}.jsonl"
    partial = folder / f"{job.name}.partial"
    partial.unlink(missing_ok=True)
    status = 0
    reason = _why_impossible(job, folder)
    if reason is None:
        print(f"\n{job.name}: {job.shown(quick)}", flush=True)
        env = environment()
        env["PYTHONPATH"] += os.pathsep + str((folder / "peers").resolve())
        status = subprocess.run([*job.command(quick), "--output", str(partial)], env=env, check=False).returncode
        reason = f"failed with status {status}" if status else None
    if reason:
        print(f"{job.name}: not measured: {reason}", flush=True)
    lines = [{"kind": "skipped", "what": job.name, "reason": reason}] if reason else read(partial)
    partial.unlink(missing_ok=True)
    if not done_before or any(line.get("kind") == "row" for line in lines):
        about = {"kind": "job", "name": job.name, "typed": job.shown(quick)}
        write_whole(file, "".join(f"{json.dumps(line)}\n" for line in (about, *lines)))
    return not status


def _why_impossible(job: Job, folder: Path) -> str | None:
    """Return why a job cannot be run here, or None."""
    if job.name == PEER and not ((folder / "peers").exists() or importlib.util.find_spec("decent_dp")):
        return "not installed (--install-peers)"
    return why_not() if job.link else None


def _two_hosts(text: str) -> str:
    if re.fullmatch(r"[^,:\s]+(:1)?,[^,:\s]+(:1)?", text) is None:
        raise argparse.ArgumentTypeError(f"{text!r} is not two hosts with a learner each, such as node1:1,node2:1")
    return text


def _options() -> OneLineParser:
    parser = OneLineParser(description=__doc__)
    parser.add_argument("--only", nargs="+", metavar="NAME", help="names, or patterns such as 'step-*'")
    parser.add_argument("--again", action="store_true", help="repeat measurements that have results")
    parser.add_argument("--quick", action="store_true", help="tiny sizes, to check that everything works")
    parser.add_argument("--report", action="store_true", help="only write the tables")
    parser.add_argument("--list", action="store_true", help="print names and commands, and exit")
    parser.add_argument("--install-peers", action="store_true", help="first install decent-dp from PyPI, into --runs")
    parser.add_argument("--hosts", type=_two_hosts, metavar="A:1,B:1", help="two real hosts instead of emulated ones")
    parser.add_argument("--runs", type=Path, default=Path("runs"), metavar="DIR", help="default: %(default)s")
    parser.add_argument("--results", type=Path, metavar="DIR", help="where tables go (default: DIR/comm/results)")
    return parser


if __name__ == "__main__":
    main()
