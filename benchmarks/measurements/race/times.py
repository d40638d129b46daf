"""Time the methods on two emulated hosts: decide what runs on which link, and start the jobs."""

import json
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from dataclasses import asdict, replace
from pathlib import Path
from statistics import median
from typing import NamedTuple

from benchmarks.measurements.harness.mpi import mpirun_on
from benchmarks.measurements.race import plan
from benchmarks.measurements.race.models import MODELS
from benchmarks.measurements.race.plan import Entry, Run
from benchmarks.measurements.race.results import Results, counts_of, run_of, step_seconds
from benchmarks.measurements.two_hosts.netns import run_on_host1, why_not
from horovod_dpsgd.errors import MachineError
from horovod_dpsgd.system import launching

LINK_ORDER = (16, 4, 64, 1)  # the most telling first, in case the time runs out
LINK_OF_WHOLE_RUNS = 4
LOCAL_STEPS = 10
RUNNER_UP = 1.25  # an entry is timed too, if its guessed time is within this factor of its method's best
VARIABLES = {
    "OMP_NUM_THREADS": "1",
    "GLOO_SOCKET_IFNAME": "eth0",
    "OMPI_MCA_mpi_yield_when_idle": "1",  # or a thread that waits in MPI would take half of the host's only core
}


class Job(NamedTuple):
    """Runs that follow one another in the same two processes.

    Attributes:
        link: A key of `plan.LINKS`, or None for no limit.
        runs: Each with the number of its steps that are taken.
    """

    model: str
    link: int | None
    runs: list[tuple[Run, int]]


def time_all(models: Sequence[str], methods: Sequence[str], output: Path, folder: Path, minutes: int) -> None:
    """Add the missing lines to times.jsonl, for at most so many minutes. Raises MachineError if a job fails.

    Args:
        folder: That of the prepared models.
    """
    if why_not():
        raise MachineError(why_not())
    deadline = time.monotonic() + 60 * minutes
    for job in queue(models, methods, output):
        if not job.runs:
            continue
        try:
            _start(job, output, folder, deadline - time.monotonic())
        except subprocess.TimeoutExpired:
            print(f"Stopped after {minutes} minutes. The same command resumes.")
            return


def queue(models: Sequence[str], methods: Sequence[str], output: Path) -> Iterator[Job]:
    """Yield the jobs for what is missing. Each must have run before the next is requested, which may depend on it."""
    for model in models:
        if not Results(output, model).local:
            yield Job(model, None, [(_untuned(model, plan.LOCAL), LOCAL_STEPS)])
        for link in LINK_ORDER:
            yield Job(model, link, _parts(Results(output, model), link, methods))
    yield Job(models[-1], LINK_OF_WHOLE_RUNS, _whole_runs(Results(output, models[-1]), methods))


def _parts(results: Results, link: int, methods: Sequence[str]) -> list[tuple[Run, int]]:
    """Return the untimed entries whose guessed time is near their method's best, after a local run as a control."""
    guesses = {}
    for entry in plan.ENTRIES:
        line = results.counted.get(entry)
        steps = median(counts_of(line)) if line else entry.guessed_steps
        guesses[entry] = steps * entry.guessed_step(link)

    runs = []
    for method in methods:
        own = {entry: guess for entry, guess in guesses.items() if entry.method == method}
        for entry, guess in own.items():
            if guess <= RUNNER_UP * min(own.values()) and (link, entry) not in results.parts:
                runs.append((_untuned(results.model, entry), _timed_steps(entry, link)))
    control = (_untuned(results.model, plan.LOCAL), LOCAL_STEPS)
    return [control, *runs] if runs else []


def _untuned(model: str, entry: Entry) -> Run:
    """Return the run of which a part is timed. Learning rates do not change the time of a step."""
    return plan.first_guess(model, entry, MODELS[model].lr)


def _timed_steps(entry: Entry, link: int) -> int:
    """Return the length of a timed part. Steps that wait long for the link hardly vary, so few of them will do."""
    periods = 7
    if entry.method == "diloco":
        periods = max(1, 24 // entry.period)
    elif entry.period > 1 or entry.guessed_step(link) > 8:
        periods = 2
    return entry.first_steps + periods * entry.period


def _whole_runs(results: Results, methods: Sequence[str]) -> list[tuple[Run, int]]:
    """Return a run of each method's fastest entry, with the steps that the first seed needs."""
    done = {entry.method for _, entry in results.wholes}
    runs = []
    for method in methods:
        part = results.fastest(LINK_OF_WHOLE_RUNS, method)
        if part is None or method in done:
            continue
        line = results.counted[run_of(part).entry]
        steps = round(line["counts"][0] or line["steps"])
        runs.append((replace(run_of(line), seed=plan.SEEDS[0], steps=steps), steps))
    return runs


def rate_of(link: int, model_bytes: int, local_seconds: float) -> str:
    """Return the rate, as for `run_on_host1`, at which a model takes `link` local steps to send."""
    rate = f"{8 * model_bytes / (link * local_seconds) / 1000:.0f}kbit"
    return f"{rate}+{plan.LINKS[link]}ms" if plan.LINKS[link] else rate


def _start(job: Job, output: Path, folder: Path, seconds: float) -> None:
    local = Results(output, job.model).local
    rate = rate_of(job.link, local["model_bytes"], step_seconds(local)) if job.link and local else None
    runs = [(asdict(run), steps) for run, steps in job.runs]
    request = json.dumps([runs, {"link": job.link, "rate": rate}, str(output.resolve()), str(folder.resolve())])
    variables = VARIABLES | {"PYTHONPATH": launching.environment()["PYTHONPATH"]}  # ssh passes none on
    rank = ["env", *map("=".join, variables.items()), sys.executable, "-m", f"{__package__}.rank", request]
    done = run_on_host1([*mpirun_on("host1:1,host2:1", plan.HOSTS), *rank], seconds, rate=rate, capture=False)
    if done.returncode:
        raise MachineError(f"the job of {job.model} on the link {rate} failed: --methods can leave a method out")
