"""Compare the step of an elastic job with that of a fixed group. Both have two hosts, each a learner of two ranks.

    python -m benchmarks.measurements.two_hosts python -m benchmarks.measurements.elastic.step_cost

The model is the paper's MLP, with the 125 samples that each of 16 ranks has, so a step consists mostly of overhead.
The CPU time is that of one rank, with all its threads. On a busy machine it varies less than the wall time.
"""

import os
import subprocess
import sys
import time
from pathlib import Path
from tempfile import TemporaryDirectory

import numpy as np

from benchmarks.measurements.harness.mpi import mpirun_on
from horovod_dpsgd.errors import MachineError
from horovod_dpsgd.report.table import markdown, median_and_range
from horovod_dpsgd.terminal.command_line import OneLineParser, count, exit_on_user_error
from horovod_dpsgd.training.storage.run_log import METRICS

HOSTS = "host1:2,host2:2"
RANKS = 4
LOG_EVERY = 20
WARMUP_STEPS = 40
STEPS = 300
TRAIN = [str(Path(__file__).parents[2] / "cv/train.py"), "--synthetic", "--batch-size=500", f"--log-every={LOG_EVERY}"]
TRAIN += ["--recipe=mnist"]


def cpu_seconds(word: str) -> float:
    """Return the CPU time of all processes that have this word in their command line."""
    ticks = 0
    for process in Path("/proc").glob("[0-9]*"):
        try:
            if word.encode() in (process / "cmdline").read_bytes():
                ticks += sum(map(int, (process / "stat").read_text().rpartition(")")[2].split()[11:13]))
        except FileNotFoundError, ProcessLookupError:  # it has just ended
            continue
    return ticks / os.sysconf("SC_CLK_TCK")


def measure(launcher: list[str]) -> np.ndarray:
    """Return the wall time and the CPU time of a step, in milliseconds. Raises MachineError if the job fails."""
    with TemporaryDirectory() as folder, Path(folder, "log").open("w") as log:
        options = ["--set=ranks_per_learner=host", f"--max-steps={STEPS + 2 * WARMUP_STEPS}", f"--output={folder}/run"]
        job = subprocess.Popen([*launcher, *TRAIN, *options], stdout=log, stderr=log, cwd=folder)
        metrics = Path(folder, "run", METRICS)
        readings = []
        for step in WARMUP_STEPS, WARMUP_STEPS + STEPS:
            while job.poll() is None and not (metrics.exists() and metrics.read_text().count("\n") * LOG_EVERY >= step):
                time.sleep(0.02)
            readings.append(np.array([time.monotonic(), cpu_seconds(folder) / RANKS]))
        if job.wait():
            raise MachineError(f"the job has failed: {Path(log.name).read_text()[-2000:]}")
    return 1000 * (readings[1] - readings[0]) / STEPS


def main() -> None:
    parser = OneLineParser("python -m benchmarks.measurements.elastic.step_cost", description=__doc__)
    parser.add_argument("--runs", type=count, default=1, metavar="N", help="of each job (default: %(default)s)")
    args = parser.parse_args()
    if os.uname().nodename != "host1":
        parser.error("start it on emulated hosts, by `python -m benchmarks.measurements.two_hosts`")
    os.environ["OMP_NUM_THREADS"] = "1"
    with exit_on_user_error(parser.prog):
        fixed = [*mpirun_on(HOSTS, RANKS), sys.executable]
        elastic = [sys.executable, "-m", "horovod_dpsgd.elastic", "-H", HOSTS]
        times = np.array([[measure(launcher) for launcher in (fixed, elastic)] for _ in range(args.runs)])
    columns = {"fixed group, ms": times[:, 0], "elastic, ms": times[:, 1], "ratio": times[:, 1] / times[:, 0]}
    rows = [
        [name, *(median_and_range(list(values[:, index])) for values in columns.values())]
        for index, name in enumerate(["wall time", "CPU time of a rank"])
    ]
    print(markdown(["a step", *columns], rows))


if __name__ == "__main__":
    main()
