"""Simulate the jobs of some seeds or scenarios, and print each violated invariant with the command that replays it."""

import argparse
import faulthandler
import gc
import itertools
import os
import sys
import tempfile
import traceback
from pathlib import Path

import torch

from . import system
from .invariants import INVARIANTS
from .job import Job
from .plan import Plan
from .planted import BUGS
from .scenarios import SCENARIOS
from .scheduler import scheduler
from .sockets import network

COMMAND = "python -m tests.simulation"
REAL_TIME_LIMIT = 300  # seconds, after which a job is taken to spin without waiting


def jobs(text):
    first, _, last = text.partition("-")
    return [text] if text in SCENARIOS else range(int(first), int(last or first) + 1)


def simulate(name, folder, args):
    """Return whether the job of a seed or scenario holds. It changes the package, so it needs a process of its own."""
    plan, check = SCENARIOS.get(name) or (Plan.of(name), None)
    scheduler.random.seed(0 if check else name)
    torch.manual_seed(0)
    job = Job(plan, folder, args.verbose)
    job.say(plan)
    job.run()
    job.say(f"the checksum of all packets is {network.trace}")
    replay = f"{COMMAND} {name}" + f" --plant {args.plant}" * bool(args.plant) + " --verbose"
    violations = {each.__name__: text for each in INVARIANTS for text in itertools.islice(each(job), 1)}
    for invariant, text in violations.items():
        print(f"{invariant}: {text}. Replay: {replay}")
    if check and not violations:
        check(job)
    return not violations


def holds_in_fork(name, args):
    with tempfile.TemporaryDirectory(prefix="simulation-") as folder:
        if not (child := os.fork()):
            faulthandler.dump_traceback_later(REAL_TIME_LIMIT, exit=True)
            try:
                os._exit(not simulate(name, Path(folder), args))
            except BaseException:
                traceback.print_exc()
                os._exit(1)
        return os.waitpid(child, 0)[1] == 0


def load_everything():
    """Let PyTorch import what it imports on first use, so that no fork has to."""
    weight = torch.nn.Parameter(torch.ones(1))
    optimizer = torch.optim.SGD([weight], 1)
    weight.grad = torch.ones(1)
    optimizer.step()
    with tempfile.NamedTemporaryFile() as file:
        torch.save(optimizer.state_dict(), file.name)
        torch.load(file.name, mmap=True)


def main():
    parser = argparse.ArgumentParser(COMMAND, description=__doc__)
    parser.add_argument("jobs", type=jobs, nargs="+", metavar="FIRST[-LAST] | SCENARIO")
    parser.add_argument("--verbose", action="store_true", help="print the messages of all processes")
    parser.add_argument("--plant", choices=BUGS, help="put the bug into the library that breaks this invariant")
    args = parser.parse_args()
    sys.stdout.reconfigure(line_buffering=True)
    torch.set_num_threads(1)
    load_everything()
    system.install()
    if args.plant:
        BUGS[args.plant][0]()
    gc.disable()  # its timing would change the order of finalizers
    names = list(itertools.chain(*args.jobs))
    failed = [name for name in names if not holds_in_fork(name, args)]
    print(f"{len(names) - len(failed)} of {len(names)} jobs hold", *["but not", *failed] * bool(failed))
    return int(bool(failed))


if __name__ == "__main__":
    sys.exit(main())
