"""Start the jobs that write a sample, or resume it."""

import os
import subprocess
from pathlib import Path

from conftest import HUNG, REPOSITORY, environment, python_with_pytorch

from benchmarks.measurements.harness import mpi

SAMPLES = REPOSITORY / "tests/released/samples"
SAVED, END = 10, 16  # the steps of a run's checkpoint, and of its result


def launch(source: Path, folder: Path, *words: object, is_elastic: bool = False) -> None:
    """Runs `python words` as two learners, with the project in `source`. It runs in `folder`, so paths are relative."""
    python = python_with_pytorch()
    elastic = [python, "-m", "horovod_dpsgd.elastic", "--learners=2", "--max-restarts=0"]
    command = [*(elastic if is_elastic else [*mpi.mpirun(2), python]), *map(str, words)]
    env = environment() | {"PYTHONPATH": os.fspath(source), "XDG_CACHE_HOME": os.fspath(folder.parent / "cache")}
    if source != REPOSITORY:
        env["TESTS_REIMPORT"] = "1"
    done = subprocess.run(command, cwd=folder, env=env, capture_output=True, text=True, timeout=HUNG)
    assert done.returncode == 0, f"{' '.join(command)}\n{done.stdout[-2000:]}\n{done.stderr[-4000:]}"


def train(source: Path, folder: Path, name: str, *options: str) -> None:
    script = source / "benchmarks" / name.partition("-")[0] / "train.py"
    launch(source, folder, script, "--output", name, *options, is_elastic=name.endswith("elastic"))
