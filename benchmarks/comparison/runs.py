"""Measure a list of runs, and keep their results in a file from which an interrupted list resumes."""

import json
import multiprocessing
import platform
import sys
from collections.abc import Sequence
from concurrent.futures import ProcessPoolExecutor, as_completed
from importlib import metadata
from importlib.util import find_spec
from pathlib import Path
from subprocess import TimeoutExpired

from benchmarks.comparison.job import measure
from benchmarks.comparison.plan import OF_TORCHFT, Run
from benchmarks.comparison.report import Result
from benchmarks.cv.mnist import find_mnist
from benchmarks.two_hosts.netns import why_not
from horovod_dpsgd.errors import MachineError, UserError
from horovod_dpsgd.system import machine
from horovod_dpsgd.training.run_log import git_revision

INSTALL = "pip install torchft==0.2.0 opentelemetry-sdk==1.39.1"  # torchft fails to import with the newest of that


def read(path: Path) -> list[Result]:
    return [json.loads(line) for line in path.read_text().splitlines()] if path.exists() else []


def missing(runs: Sequence[Run], results: Sequence[Result]) -> list[Run]:
    """Return the runs that have no result. Raises UserError for a result that would share a cell with unlike runs."""
    left = []
    for run in runs:
        fields = json.loads(json.dumps(vars(run)))
        alike = [r for r in results if (r["situation"], r["method"]) == (run.situation, run.method)]
        for key in sorted(fields.keys() - {"seed"}):
            if any(r[key] != fields[key] for r in alike):
                raise UserError(f"{run.situation}, {run.method} was measured with other {key}: use another --output")
        left += [run] * all(r["seed"] != run.seed for r in alike)
    return left


def measure_all(runs: Sequence[Run], path: Path, data_dir: Path | None, jobs: int = 1) -> list[Result]:
    """Append the missing results to the file, and return all that it holds. Raises MachineError if a run has failed."""
    runs, failed = missing(runs, read(path)), 0
    packages = ["torch", *(["torchft"] if any(run.method in OF_TORCHFT for run in runs) else [])]
    if not all(map(find_spec, packages)):
        raise UserError(f"torchft is missing: leave it out of --methods, or {INSTALL}")
    if any(run.hosts for run in runs) and (reason := why_not()):
        raise MachineError(reason)
    if runs:
        find_mnist(data_dir)  # downloads it once, and not in each job
    versions = {"python": platform.python_version()} | {name: metadata.version(name) for name in packages}
    about = {"commit": git_revision(), "versions": versions, "machine": machine.in_words(), "jobs": jobs}
    (logs := path.absolute().parent / "logs").mkdir(parents=True, exist_ok=True)
    pool = ProcessPoolExecutor(jobs, multiprocessing.get_context("fork"))
    try:
        names = {f"{run.situation}-{run.method}-{run.seed}": run for run in runs}
        futures = {pool.submit(measure, run, data_dir, logs / f"{name}.log"): name for name, run in names.items()}
        for number, future in enumerate(as_completed(futures), 1):
            try:
                result = vars(names[futures[future]]) | future.result() | about
            except (MachineError, TimeoutExpired) as error:
                failed, outcome = failed + 1, f"FAILED: {error}"
            else:
                with open(path, "a") as lines:
                    print(json.dumps(result), file=lines)
                outcome = f"loss {result['losses'][-1]} at step {result['job_steps'][-1]}"
            print(f"{number} of {len(runs)}, {futures[future]}: {outcome}", file=sys.stderr, flush=True)
    finally:
        pool.shutdown(cancel_futures=True)
    if failed:
        raise MachineError(f"{failed} of {len(runs)} runs have failed: the same command repeats them")
    return read(path)
