"""Measure what a slow link costs an elastic job beside its steps: starting, saving, evaluating, leaving and joining.

    python -m benchmarks.measurements.two_hosts --hosts 5 --rate 1mbit+25ms \\
        python -m benchmarks.measurements.elastic.whole_job

Four hosts with a disk each train half a million weights with AdamW. A step sleeps for 0.25 s, as if it waited for a
GPU, so at that rate the float32 model takes 64 steps to send. One job goes through all events. Costs are in steps.
"""

import argparse
import json
import os
import secrets
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from itertools import pairwise
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import torch

import horovod_dpsgd as dpsgd
from benchmarks.measurements.two_hosts.netns import on_host
from horovod_dpsgd.errors import MachineError
from horovod_dpsgd.report.table import markdown, median_and_range
from horovod_dpsgd.terminal.command_line import OneLineParser, count, exit_on_user_error

STEP_SECONDS = 0.25
NOTICE = 30  # steps
TIMEOUT = 600  # steps
SAVE_AT = 50
EVALUATE_AT = 65
LEAVE_AT = 80
FIRST_HOSTS = ("host1", "host2", "host3", "host4")
SPARE = "host5"
MODES: dict[str, dict[str, Any]] = {
    "asynchronous": {"asynchronous": True, "compression": "auto"},
    "synchronous": {"compression": 72},  # with TCP's headers, messages of 64 would not quite fit into a step
}
GOALS = {"start": 10, "checkpoint": 3, "evaluation": 25, "leave": 5, "join": 60, "preemption": 5}


def learn(mode: str, seed: int, folder: Path) -> None:
    """Train, and append the time, the step and the `marker` to a file. Only the spare host trains the marker."""
    host = os.uname().nodename
    torch.manual_seed(seed)
    layers = torch.nn.Sequential(*(torch.nn.Linear(250, 250) for _ in range(8)))
    marker = torch.zeros(2048)
    groups: list[dict[str, Any]] = [{"params": layers.parameters()}, {"params": [marker.requires_grad_()], "lr": 0.1}]
    adam = torch.optim.AdamW(groups, lr=1e-4, weight_decay=0)
    while host == SPARE and not (folder / "vacancy").exists():
        time.sleep(0.02)
    with (folder / f"{host}.jsonl").open("w", buffering=1) as lines:
        print([time.time(), -1, 0], file=lines)
        options: dict[str, Any] = MODES[mode] | {"topology": "matching", "local_checkpoints": True}
        optimizer = dpsgd.DecentralizedOptimizer(adam, layers, **options)
        torch.manual_seed(100 * seed + int(host[-1]))
        with optimizer.checkpointing(folder / host, every=SAVE_AT):
            for epoch, batches in optimizer.epochs(TIMEOUT, range(EVALUATE_AT)):
                for _ in batches:
                    end = time.time() + STEP_SECONDS
                    inputs = torch.randn(8, 250)
                    optimizer.zero_grad()
                    torch.nn.functional.mse_loss(layers(inputs), inputs).backward()
                    marker.grad = torch.full_like(marker, -float(host == SPARE))
                    time.sleep(max(0, end - time.time()))
                    optimizer.step()
                    print([time.time(), optimizer.steps_taken, marker.mean().item()], file=lines)
                if epoch == 0:
                    with optimizer.averaged():
                        layers(inputs)


def observe(folder: Path, launchers: dict[str, subprocess.Popen[bytes]]) -> dict[str, float]:
    """Cause the events, and return their costs. Raises MachineError if the job gets stuck."""

    def lines(host: str) -> list[list[float]]:
        path = folder / f"{host}.jsonl"
        return [json.loads(line) for line in path.read_text().split("\n")[:-1]] if path.exists() else []

    def wait(is_done: Callable[[], bool]) -> None:
        deadline = time.time() + TIMEOUT * STEP_SECONDS
        while not is_done():
            if time.time() > deadline:
                raise MachineError(f"the job is stuck: {(folder / 'log').read_text()[-2000:]}")
            time.sleep(0.1)

    def longest_pause(step: int, hosts: Sequence[str] = FIRST_HOSTS) -> float:
        wait(lambda: all(any(at >= step + 12 for _, at, _ in lines(host)) for host in hosts))
        times = [[when for when, at, _ in lines(host) if step - 3 <= at < step + 12] for host in hosts]
        return max(after - before for each in times for before, after in pairwise(each)) / STEP_SECONDS - 1

    costs = {"checkpoint": longest_pause(SAVE_AT), "evaluation": longest_pause(EVALUATE_AT)}
    staying = FIRST_HOSTS[:-1]
    arrived, stepped = (max(lines(host)[index][0] for host in FIRST_HOSTS) for index in (0, 1))
    costs["start"] = (stepped - arrived) / STEP_SECONDS
    wait(lambda: lines(staying[0])[-1][1] >= LEAVE_AT)
    launchers[FIRST_HOSTS[-1]].terminate()
    costs["leave"] = longest_pause(LEAVE_AT, staying)
    (folder / "vacancy").touch()
    wait(lambda: any(lines(host)[-1][2] > 1e-3 for host in staying))
    costs["join"] = (time.time() - lines(SPARE)[0][0]) / STEP_SECONDS
    reached = lines(staying[0])[-1][1]
    for launcher in launchers.values():
        launcher.terminate()
    wait(lambda: all(launcher.poll() is not None for launcher in launchers.values()))
    saved = min(max(torch.load(path)["step"] for path in folder.glob(f"{host}/*.pt")) for host in (*staying, SPARE))
    return costs | {"preemption": max(0, reached - saved)}


def measure(mode: str, seed: int) -> dict[str, float]:
    with TemporaryDirectory() as folder, Path(folder, "log").open("w") as log:
        command = [sys.executable, "-m", "horovod_dpsgd.elastic", "--learners=1", "--places=4", "--min-learners=4"]
        command += ["--meet=host1:29400", "--silence=15", f"--grace={NOTICE * STEP_SECONDS}"]
        command += ["-m", "benchmarks.measurements.elastic.whole_job", "--learner", mode, str(seed), folder]
        env = os.environ | {"DPSGD_SECRET": secrets.token_hex(), "OMP_NUM_THREADS": "1"}
        hosts = (*FIRST_HOSTS, SPARE)
        launchers = {host: subprocess.Popen([*on_host(host), *command], env=env, stderr=log) for host in hosts}
        return observe(Path(folder), launchers)  # after an error the launchers end with the emulated hosts


def main() -> None:
    parser = OneLineParser("python -m benchmarks.measurements.elastic.whole_job", description=__doc__)
    parser.add_argument("--seeds", type=count, default=3, metavar="N", help="default: %(default)s")
    parser.add_argument("--learner", nargs=3, help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.learner:
        return learn(args.learner[0], int(args.learner[1]), Path(args.learner[2]))
    if os.uname().nodename != FIRST_HOSTS[0]:
        parser.error(
            "start it on emulated hosts, by `python -m benchmarks.measurements.two_hosts --hosts 5 --rate 1mbit+25ms`"
        )
    with exit_on_user_error(parser.prog):
        by_mode = [[measure(mode, seed) for seed in range(args.seeds)] for mode in MODES]
    cells = {event: [median_and_range([run[event] for run in runs], 0) for runs in by_mode] for event in GOALS}
    print(markdown(["in steps", *MODES, "goal"], [[event, *cells[event], str(GOALS[event])] for event in GOALS]))


if __name__ == "__main__":
    main()
