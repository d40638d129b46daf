"""A scheduler sends SIGTERM to every process of a job."""

import subprocess

import psutil
import pytest
from conftest import HUNG, REPOSITORY, environment
from released.projects.projects import write_images

from horovod_dpsgd.job.waiting import wait_until

RECIPE = """{task: folder, model: mlp, lr: 0.001, batch_size: 4, max_steps: 1000000, log_every: 1, checkpoint_every: 0,
data_dir: images, data_options: {image_size: 8, workers: 1}}"""


@pytest.mark.mpi
def test_a_run_is_saved_although_its_workers_get_the_signal_too(loaded_python, tmp_path):
    write_images(tmp_path / "images")
    (tmp_path / "r.yaml").write_text(RECIPE)
    start = "import os, runpy; print(os.getpid(), flush=True); "  # not that of the program which stands for Python
    start += f"runpy.run_path('{REPOSITORY}/benchmarks/cv/train.py', run_name='__main__')"
    command = [loaded_python, "-c", start, "--recipe=r.yaml", "--output=run"]
    job = subprocess.Popen(command, cwd=tmp_path, env=environment(), stdout=subprocess.PIPE)
    rank = psutil.Process(int(job.stdout.readline()))

    def steps():
        assert job.poll() is None
        return sum(file.read_text().count("\n") for file in tmp_path.glob("run/metrics.jsonl"))

    wait_until(steps, lambda: "no step", HUNG)
    children = rank.children(recursive=True)
    for child in children:
        child.terminate()
    beyond_prefetch = steps() + 20
    wait_until(lambda: steps() > beyond_prefetch, lambda: "the run has stopped", HUNG)
    assert children and rank.children(recursive=True) == children
    rank.terminate()
    job.communicate(timeout=HUNG)
    assert job.returncode == 143 and any(tmp_path.glob("run/checkpoints/step-*"))
