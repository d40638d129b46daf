"""Deterministic simulation of elastic jobs: the real launcher and library, on a virtual clock, under seeded faults.

    python -m tests.simulation 0-4999            # check these seeds
    python -m tests.simulation 17 --verbose      # replay one, with the messages of all its processes
    python -m tests.simulation scenarios --schedule 1        # the scenarios, with another order of the threads
    python -m tests.simulation 0-299 --coverage runs/cover   # then: coverage combine runs/cover && coverage report -m

scheduler    threads that take turns in a seeded order, the clock, and locks
sockets      TCP in memory, with latency, resets and partitions
system       hosts and processes; gives the package these instead of the operating system's
plan         a job's options, its script and its faults, and how they are drawn
scenarios    plans with chosen faults, and what else each has to show
seeds        what a seed stands for: a random plan, or a variation of a scenario
model        weights that show what they were trained on, and have a known optimum
script       the user's script, which notes what it observes
history      what happens inside the library: means, checkpoints, handovers and links
job          runs the launchers of a plan, restarts hosts, and injects the faults
invariants   what must hold in every job (docs/guarantees.md)
planted      bugs of one line, which show that each invariant can fail
mutations    random changes of the protocol, which show what would be overlooked

It does not cover TLS, ssh, full socket buffers, GPUs, frameworks, learners of several ranks, or a race between two
statements that take no lock.
"""
