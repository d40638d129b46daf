"""Simulate the jobs of some seeds, and print each violated invariant with the command that replays it."""

import argparse
import faulthandler
import gc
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
from .scheduler import scheduler
from .sockets import network

COMMAND = "python -m tests.simulation"
REAL_TIME_LIMIT = 120  # seconds, after which a job is taken to spin without waiting


def seeds(text):
    first, _, last = text.partition("-")
    return range(int(first), int(last or first) + 1)


def simulate(seed, folder, args):
    """Return whether all invariants hold. It leaves threads behind, so call it in a process of its own."""
    scheduler.random.seed(seed)
    job = Job(Plan.of(seed), folder, args.verbose)
    job.say(job.plan)
    job.run()
    job.say(f"the checksum of all packets is {network.trace}")
    violations = [(invariant.__name__, text) for invariant in INVARIANTS for text in invariant(job)]
    for name, text in dict(violations[::-1]).items():
        print(f"{name}: {text}. Replay: {COMMAND} {seed} --verbose" + f" --plant {args.plant}" * bool(args.plant))
    return not violations


def holds_in_fork(seed, args):
    with tempfile.TemporaryDirectory(prefix="simulation-") as folder:
        if not (child := os.fork()):
            faulthandler.dump_traceback_later(REAL_TIME_LIMIT, exit=True)
            try:
                os._exit(not simulate(seed, Path(folder), args))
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
    parser.add_argument("seeds", type=seeds, nargs="+", metavar="FIRST[-LAST]")
    parser.add_argument("--verbose", action="store_true", help="print the messages of all processes")
    parser.add_argument("--plant", choices=BUGS, help="put the bug into the library that breaks this invariant")
    args = parser.parse_args()
    sys.stdout.reconfigure(line_buffering=True)
    torch.set_num_threads(1)
    load_everything()
    system.install()
    if args.plant:
        BUGS[args.plant]()
    gc.disable()  # its timing would change the order of finalizers
    all_seeds = [seed for each in args.seeds for seed in each]
    failed = [seed for seed in all_seeds if not holds_in_fork(seed, args)]
    print(f"{len(all_seeds) - len(failed)} of {len(all_seeds)} seeds hold", *["; not:", *failed] * bool(failed))
    return bool(failed)


if __name__ == "__main__":
    if os.environ.get("PYTHONHASHSEED") != "0":  # the order of sets must be the same in a replay
        os.execve(sys.executable, sys.orig_argv, os.environ | {"PYTHONHASHSEED": "0"})
    sys.exit(main())
