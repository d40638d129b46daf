"""Measure a list of runs, and keep their results in a file from which an interrupted list resumes."""

import json
import platform
import sysconfig
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from importlib.util import find_spec
from pathlib import Path
from subprocess import TimeoutExpired
from tempfile import TemporaryDirectory

from benchmarks.common.cache import cache_folder
from benchmarks.measurements.comparison.job import measure
from benchmarks.measurements.comparison.learner import initial_weights
from benchmarks.measurements.comparison.plan import OF_TORCHFT, PlannedRun
from benchmarks.measurements.comparison.report import Result
from benchmarks.measurements.harness.store import ResultStore, read
from benchmarks.measurements.two_hosts.netns import why_not
from benchmarks.nlp.loading import layouts
from horovod_dpsgd.errors import DataError, MachineError, UserError
from horovod_dpsgd.system.files import atomic_file
from horovod_dpsgd.terminal.progress import say

INSTALL = "pip install torchft==0.2.0 opentelemetry-sdk==1.39.1"  # torchft fails to import with the newest of that
TEXT_HELP = "with train.txt and valid.txt (default: the source of Python's standard library)"


def find_text(data_dir: Path | None) -> Path:
    """Return the folder of the text. A folder without one is accepted, because versions up to 0.3 took MNIST's."""
    if data_dir:
        try:
            return layouts.training_part(data_dir, ["novels"], "expected a text")[0].absolute()
        except DataError as error:
            if not data_dir.exists():
                raise
            say(f"warning: training on Python's standard library, because {error}")
    path = cache_folder("texts") / f"python-{platform.python_version()}" / "train.txt"
    if not path.exists():
        path.parent.mkdir(parents=True, exist_ok=True)
        with atomic_file(path) as file:
            file.writelines(map(Path.read_bytes, sorted(Path(sysconfig.get_path("stdlib")).glob("*.py"))))
    return path.parent


def missing(runs: Sequence[PlannedRun], results: Sequence[Result], text: str) -> list[PlannedRun]:
    """Return the runs that have no result. Raises UserError for a result that would share a cell with unlike runs."""
    left = []
    for run in runs:
        fields = json.loads(json.dumps(vars(run))) | {"text": text}
        alike = [r for r in results if (r["situation"], r["method"]) == (run.situation, run.method)]
        for key in sorted(fields.keys() - {"seed"}):
            if any(r.get(key) != fields[key] for r in alike):
                raise UserError(f"{run.situation}, {run.method} was measured with other {key}: use another --output")
        if all(r["seed"] != run.seed for r in alike):
            left.append(run)
    return left


def measure_all(runs: Sequence[PlannedRun], path: Path, data_dir: Path | None, jobs: int = 1) -> list[Result]:
    """Append the missing results to the file, and return all that it holds. Raises MachineError if a run has failed.

    Args:
        jobs: How many runs start and end together, so that they meet the same load on the machine.
    """
    text = find_text(data_dir)
    runs = missing(runs, read(path), text.name)
    failed = 0
    packages = ["torch", *(["torchft"] if any(run.method in OF_TORCHFT for run in runs) else [])]
    if not all(map(find_spec, packages)):
        raise UserError(f"torchft is missing: leave it out of --methods, or {INSTALL}")
    if any(run.hosts for run in runs) and (reason := why_not()):
        raise MachineError(reason)
    store = ResultStore(path, packages)
    logs = path.absolute().parent / "logs"
    logs.mkdir(parents=True, exist_ok=True)
    for first in range(0, len(runs), jobs):
        together = {f"{run.situation}-{run.method}-{run.seed}": run for run in runs[first : first + jobs]}
        # The tuned learning rates are too high for random weights. That does not matter if only steps are timed
        initial = {
            name: initial_weights(text, run.width, run.seed, is_pretrained=run.batch_seconds > 0)
            for name, run in together.items()
        }
        with TemporaryDirectory() as folder, ThreadPoolExecutor(jobs) as pool:
            for name in together:
                Path(folder, name).touch()
            futures = [
                pool.submit(measure, run, text, initial[name], logs, Path(folder, name))
                for name, run in together.items()
            ]
        for number, ((name, run), future) in enumerate(zip(together.items(), futures, strict=True), first + 1):
            try:
                result = store.append(vars(run) | future.result() | {"jobs": jobs, "text": text.name})
            except (MachineError, TimeoutExpired) as error:
                failed += 1
                outcome = f"FAILED: {error}"
            else:
                outcome = f"loss {result['losses'][-1]} after {result['batches'][-1]:.0f} batches"
            say(f"{number} of {len(runs)}, {name}: {outcome}")
    if failed:
        raise MachineError(f"{failed} of {len(runs)} runs have failed: the same command repeats them")
    return read(path)
