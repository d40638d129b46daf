"""Start the jobs of a release, or of today's code."""

import os
import subprocess
from pathlib import Path

from conftest import HUNG, REPOSITORY, environment, python_with_pytorch

from benchmarks.measurements.harness import mpi

SAMPLES = REPOSITORY / "tests/released/samples"
SAVED, END = 10, 16  # the steps of a run's checkpoint, and of its result


def check_out(commit: str, scratch: Path) -> Path:
    """Returns a new folder with the code of a commit."""
    source = scratch / commit
    source.mkdir()
    archive = subprocess.check_output(["git", "archive", commit, "benchmarks", "horovod_dpsgd"], cwd=REPOSITORY)
    subprocess.run(["tar", "x"], input=archive, cwd=source, check=True)
    return source


def launch(source: Path, folder: Path, *words: object, is_elastic: bool = False) -> None:
    """Runs `python words` as two learners, with the project in `source`. It runs in `folder`, so paths are relative."""
    python = python_with_pytorch()
    elastic = [python, "-m", "horovod_dpsgd.elastic", "--learners=2", "--max-restarts=0"]
    command = [*(elastic if is_elastic else [*mpi.mpirun(2), python]), *map(str, words)]
    run(source, folder, command)


def run(source: Path, folder: Path, command: list[str], is_on_path: bool = False) -> subprocess.CompletedProcess[str]:
    env = environment() | {"PYTHONPATH": os.fspath(source), "XDG_CACHE_HOME": os.fspath(folder.parent / "cache")}
    if is_on_path:
        env["PYTHONPATH"] += f":{folder}"
    if source != REPOSITORY or is_on_path:  # a fork reads PYTHONPATH only then
        env["TESTS_REIMPORT"] = "1"
    done = subprocess.run(command, cwd=folder, env=env, capture_output=True, text=True, timeout=HUNG)
    assert done.returncode == 0, f"{' '.join(command)}\n{done.stdout[-2000:]}\n{done.stderr[-4000:]}"
    return done


def train(source: Path, folder: Path, name: str, *options: str) -> None:
    script = source / "benchmarks" / name.partition("-")[0] / "train.py"
    launch(source, folder, script, "--output", name, *options, is_elastic=name.endswith("elastic"))
