"""Simulate the jobs of some seeds or scenarios, and print each violated invariant with the command that replays it."""

import argparse
import faulthandler
import gc
import itertools
import json
import os
import sys
import tempfile
import traceback
from collections import Counter
from contextlib import contextmanager, nullcontext
from pathlib import Path

import torch

from . import system
from .invariants import INVARIANTS
from .job import Job
from .model import Model, make_optimizer
from .mutations import PROTOCOL_FILES
from .plan import Plan
from .planted import BUGS
from .scenarios import SCENARIOS
from .scheduler import scheduler
from .seeds import plan_of
from .sockets import network

COMMAND = "python -m tests.simulation"
REAL_TIME_LIMIT = 300  # seconds, after which a job is taken to spin without waiting
MIN_SHARE, MIN_SEEDS = 0.05, 50  # an invariant must apply to this share of the jobs, if there are so many seeds


def jobs(text):
    """Return pairs of a seed or scenario, and the bug to plant in it."""
    if text == "scenarios":
        return [(name, None) for name in SCENARIOS]
    if text in BUGS:
        return [(BUGS[text].scenario, text)]
    first, _, last = text.partition("-")
    return [(name, None) for name in ([text] if text in SCENARIOS else range(int(first), int(last or first) + 1))]


def simulate(name, bug, folder, is_verbose, schedule):
    """Return whether a job holds, and the invariants that have applied. It needs a process of its own."""
    if bug:
        BUGS[bug].plant()
    plan, check = SCENARIOS.get(name) or (plan_of(name), None)
    scheduler.random.seed(schedule if check else name)
    torch.default_generator.manual_seed(0)
    job = Job(plan, folder, is_verbose)
    job.say(plan)
    job.run()
    job.say(f"the checksum of all packets is {network.trace}")
    replay = f"{COMMAND} {name}" + f" --plant {bug}" * bool(bug) + f" --schedule {schedule}" * bool(schedule)
    holds, applied = True, set()
    for invariant, cases in INVARIANTS.items():
        for is_right, report in cases(job):
            applied.add(invariant)
            if not is_right:
                print(f"{invariant}: {report}. Replay: {replay} --verbose")
                holds = False
                break
    if check and holds:
        check(job)
    return holds, list(applied)


@contextmanager
def measuring_branches(folder, name):
    """Write the data of coverage.py for the protocol's files, with the job's name as their context."""
    from coverage import Coverage

    options = {"branch": True, "concurrency": "greenlet", "include": list(map(str, PROTOCOL_FILES))}
    coverage = Coverage(folder / f".coverage.{name}", context=str(name), config_file=False, **options)
    with coverage.collect():
        yield
    coverage.save()


def simulate_in_fork(name, bug, is_verbose, schedule=0, coverage=None):
    with tempfile.TemporaryDirectory(prefix="simulation-") as folder:
        result = Path(folder, "result.json")
        if not (child := os.fork()):
            faulthandler.dump_traceback_later(REAL_TIME_LIMIT, exit=True)
            try:
                with measuring_branches(coverage, name) if coverage else nullcontext():
                    result.write_text(json.dumps(simulate(name, bug, Path(folder), is_verbose, schedule)))
                os._exit(0)
            except BaseException:
                print(f"{name}: {traceback.format_exc()}")
                os._exit(1)
        return (False, []) if os.waitpid(child, 0)[1] else json.loads(result.read_text())


def load_everything():
    """Let PyTorch import what it imports on first use, so that no fork has to."""
    model = Model(Plan.of(0))
    model.set_gradients()
    for name in ("SGD", "AdamW"):
        make_optimizer(model, name).step()
    list(torch.utils.data.DataLoader(range(1)))
    with tempfile.NamedTemporaryFile() as file:
        torch.save(model.state_dict(), file.name)
        torch.load(file.name, mmap=True)


def report_coverage(applied, seeds):
    """Print to how many of the seeds each invariant has applied. Returns whether that is enough for all."""
    rare = [name for name in INVARIANTS if seeds >= MIN_SEEDS and applied[name] < MIN_SHARE * seeds]
    for name in INVARIANTS if seeds > 1 else ():
        print(f"{name:40} applies to {applied[name]:4} of {seeds} seeds" + ", which is too rare" * (name in rare))
    return not rare


def main():
    parser = argparse.ArgumentParser(COMMAND, description=__doc__)
    parser.add_argument("jobs", type=jobs, nargs="+", metavar="FIRST[-LAST] | SCENARIO | scenarios | BUG")
    parser.add_argument("--verbose", action="store_true", help="print the messages of all processes")
    parser.add_argument("--plant", choices=BUGS, metavar="BUG", help="put this bug of planted.py into the library")
    parser.add_argument("--schedule", type=int, default=0, metavar="SEED", help="of the threads in scenarios")
    parser.add_argument("--coverage", type=Path, metavar="FOLDER", help="write each job's branch coverage there")
    parser.add_argument("-x", "--exitfirst", action="store_true", help="stop at the first job that fails")
    args = parser.parse_args()
    sys.stdout.reconfigure(line_buffering=True)
    torch.set_num_threads(1)
    load_everything()
    system.install()
    gc.disable()  # its timing would change the order of finalizers
    names, failed, applied = [], [], Counter()
    for name, bug in itertools.chain(*args.jobs):
        holds, invariants = simulate_in_fork(name, bug or args.plant, args.verbose, args.schedule, args.coverage)
        names.append(name)
        if name not in SCENARIOS:
            applied.update(invariants)
        if not holds:
            failed.append(name)
            if args.exitfirst:
                break
    is_covered = report_coverage(applied, sum(name not in SCENARIOS for name in names))
    print(f"{len(names) - len(failed)} of {len(names)} jobs hold", *["but not", *failed] * bool(failed))
    return int(bool(failed) or not is_covered)


if __name__ == "__main__":
    sys.exit(main())
