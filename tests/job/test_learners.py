"""Learners start and end correctly when others use MPI too, at Python's prompt, and with worker processes."""

from __future__ import annotations

import subprocess
import sys

import pytest
from conftest import HUNG, environment, find_program, run


@pytest.mark.mpi
def test_learners_go_on_after_another_thread_has_ended_mpi(mpirun):
    done = mpirun(2, find_program("mpi_ends_early.py"))
    assert done.stdout.count("went on") == 2
    assert "OSC UCX" not in done.stderr, "Open MPI reports a missing device if mpi4py is imported first"


WITH_HOROVOD = """
import time
import horovod.torch as hvd, torch
import horovod_dpsgd as dpsgd
hvd.init()
model = torch.nn.Linear(3000, 3000)
optimizer = dpsgd.DecentralizedOptimizer(torch.optim.SGD(model.parameters(), lr=1e-4), model)
def train():
    optimizer.zero_grad()
    model(torch.ones(3000)).sum().backward()
    optimizer.step()
train()
{end}
print("ended well", dpsgd.rank(), flush=True)
"""


@pytest.mark.mpi
@pytest.mark.parametrize(
    "end",
    ["", "optimizer.close(); time.sleep(2 * hvd.rank())", "hvd.shutdown(); time.sleep(dpsgd.rank()); train()"],
    ids=["nothing is closed", "one is slower after close", "training goes on without Horovod"],
)
def test_a_script_that_keeps_horovod_for_its_metrics_ends(mpirun, tmp_path, end):
    pytest.importorskip("horovod")
    (tmp_path / "train.py").write_text(WITH_HOROVOD.format(end=end))
    assert mpirun(2, tmp_path / "train.py").stdout.count("ended well") == 2


@pytest.mark.costly
def test_an_error_at_the_prompt_does_not_end_python():
    lines = "import horovod_dpsgd\nhorovod_dpsgd.init()\nmodle\nprint('still here')\n"
    done = subprocess.run(
        [sys.executable, "-i"],
        input=lines,
        capture_output=True,
        text=True,
        env=environment(),
        timeout=HUNG,
        check=False,
    )
    assert "name 'modle' is not defined" in done.stderr
    assert "still here" in done.stdout


WITH_WORKERS = """
import multiprocessing
import horovod_dpsgd as dpsgd
dpsgd.init()
rank = dpsgd.rank()
def work(method):
    assert (rank, dpsgd.size()) == (dpsgd.rank(), 2)
    print(f"a worker of learner {rank}", flush=True)
    if method == "fork":  # with PyTorch loaded
        dpsgd.DecentralizedOptimizer(None, None)
if __name__ == "__main__":
    for method in ("spawn", "forkserver", "fork"):
        worker = multiprocessing.get_context(method).Process(target=work, args=(method,))
        worker.start()
        worker.join()
"""


@pytest.mark.mpi
@pytest.mark.parametrize("launcher", ["mpirun", "torchrun"])
def test_worker_processes_know_their_learner_and_connect_to_nobody(request, tmp_path, soak, launcher):
    """Workers of `spawn` and `forkserver` import the script again, and inherit the launcher's environment variables."""
    (tmp_path / "train.py").write_text(WITH_WORKERS)
    done = request.getfixturevalue(launcher)(2, tmp_path / "train.py", afresh=soak)
    assert [done.stdout.count(f"a worker of learner {rank}") for rank in (0, 1)] == [3, 3], done.stderr
    assert done.stderr.count("MachineError: this is a worker process of a learner") == 2, done.stderr


@pytest.mark.mpi
@pytest.mark.parametrize("method", ["fork", "spawn"])
def test_multiprocessing_may_start_learners(loaded_python, tmp_path, method):
    program = find_program("started_by_multiprocessing.py")
    done = run([loaded_python, str(program), method, str(tmp_path / "store")], HUNG, 0)
    assert all(line in done.stdout for line in ("0 of 1: 1.0", "0 of 2: 1.5", "1 of 2: 1.5")), done.stdout
