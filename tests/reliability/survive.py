"""Test whether learners can go on when one dies, by MPI's fault tolerance (ULFM).

    for n in $(seq 20); do timeout 60 mpirun --with-ft ulfm --oversubscribe -np 4 \
        python tests/reliability/survive.py; echo "status $?"; done

Learners share a window on a node, and take part in reductions. The last learner kills itself. The others shrink the
communicator, create a new window on it, go on with that, and end by MPI_Finalize, or with --exit without it. The
program prints "survived" if they went on; the exit status says whether they also ended well. The library does not use
ULFM: results/reliability.md has the reasons.
"""

from __future__ import annotations

import argparse
import os
import random
import signal
import time
from typing import cast

import numpy as np
from mpi4py import MPI

STEPS = 200


def main() -> None:
    p = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    p.add_argument("--exit", action="store_true", help="leave by os._exit, without MPI_Finalize")
    args = p.parse_args()
    world = MPI.COMM_WORLD.Dup()
    fatal_at = random.Random(os.environ.get("PMIX_NAMESPACE")).randrange(20, STEPS)
    window = None
    step = 0
    while step < STEPS:
        try:
            if window is None:
                window, exchange = open_window(world)
            if world.size == MPI.COMM_WORLD.size and world.rank == world.size - 1 and step == fatal_at:
                os.kill(os.getpid(), signal.SIGKILL)
            exchange[0] = step
            window.Sync()
            total = np.array([1], np.int64)
            request = world.Iallreduce(MPI.IN_PLACE, total)
            while not request.Test():
                time.sleep(1e-4)
            assert total[0] == world.size
            step += 1
        except MPI.Exception as error:
            world.Revoke()
            world = cast(MPI.Intracomm, world.Shrink())
            assert world.size == MPI.COMM_WORLD.size - 1, "more than one learner died"
            if world.rank == 0:
                print(f"step {step}: {error}; {world.size} learners are left", flush=True)
            step = world.allreduce(step, MPI.MAX)  # some had completed the step in which others failed
            window = None  # the old window cannot be freed, as one of its owners is dead
    assert world.size == MPI.COMM_WORLD.size - 1
    if world.rank == 0:
        print("survived", flush=True)
    if args.exit:
        os._exit(0)


def open_window(world: MPI.Intracomm) -> tuple[MPI.Win, memoryview]:
    window = MPI.Win.Allocate_shared(4096, 1, comm=world)
    window.Lock_all()
    return window, window.tomemory().cast("q")


if __name__ == "__main__":
    main()
