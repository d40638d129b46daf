"""A learner that fails ends the whole job, with an error that names it. A script that closes nothing ends well."""

import re

import pytest
from conftest import HUNG, find_program, one_afresh, run

from benchmarks.measurements.harness import mpi

pytestmark = pytest.mark.mpi


def test_an_exception_on_one_learner_ends_the_job(loaded_python):
    """The learner that fails is a child of the launcher. The others only wait, so they may be forks."""
    learner = [*one_afresh(1, loaded_python), str(find_program("failing_learner.py")), "exception", "300", "complete"]
    done = run([*mpi.mpirun(3), *learner], HUNG, None)
    assert done.returncode != 0
    assert "rank 1 ends the job: ArithmeticError: this learner is meant to fail" in done.stderr
    assert "trained to the end" not in done.stdout


WITH_A_PROCESS_GROUP = """
import sys
import torch, horovod_dpsgd as dpsgd
dpsgd.init()
store = torch.distributed.FileStore(sys.argv[1], dpsgd.size())
torch.distributed.init_process_group("gloo", store=store, rank=dpsgd.rank(), world_size=dpsgd.size())
if dpsgd.rank() == 1:
    raise ArithmeticError("this learner is meant to fail")
dpsgd.init().barrier()
"""


def test_the_reason_is_also_seen_beside_a_process_group_of_pytorch(mpirun, tmp_path):
    done = mpirun(2, "-c", WITH_A_PROCESS_GROUP, tmp_path / "store", status=None)
    assert done.returncode != 0
    assert "rank 1 ends the job: ArithmeticError: this learner is meant to fail" in done.stderr
    assert "Traceback" in done.stderr


def test_a_learner_that_stops_is_named_and_ends_the_job_after_the_stall_timeout(mpirun):
    done = mpirun(3, find_program("failing_learner.py"), "stop", 3, "complete", status=None)
    assert done.returncode != 0
    assert re.search(r"learner [02], step 6: .* learner 1 are of step 5; gave up after 3 s", done.stderr), done.stderr
    assert "trained to the end" not in done.stdout


def test_a_learner_that_leaves_early_is_named_and_ends_the_job_at_once(mpirun):
    done = mpirun(3, find_program("failing_learner.py"), "leave", 300, "ring", status=None)
    assert done.returncode != 0
    assert re.search(r"learner 1 has left after 5 steps, but learner [02] .* step 7", done.stderr), done.stderr
    assert "trained to the end" not in done.stdout


def test_a_learner_that_stops_under_ssgd_ends_the_job_after_the_stall_timeout(mpirun):
    pytest.importorskip("horovod")
    done = mpirun(2, find_program("failing_learner.py"), "stop", 4, "ssgd", status=None)
    assert done.returncode != 0
    assert "trained to the end" not in done.stdout
    assert re.search(r"stalled|[Ss]tall", done.stdout + done.stderr), done.stderr


ENDING = """
import time, torch
{first}
import horovod_dpsgd as dpsgd
model = torch.nn.Linear(2, 2)
optimizer = dpsgd.DecentralizedOptimizer(torch.optim.SGD(model.parameters(), lr=0.1), model, stall_timeout=2)
for _ in range(3):
    model(torch.ones(2)).sum().backward()
    optimizer.step()
{last}
print("ended well", flush=True)
"""


@pytest.mark.parametrize(
    ("first", "last"),
    [
        ("", "time.sleep(5 if dpsgd.rank() == 0 else 0)"),  # one learner still saves or plots when the others are done
        ("import horovod.torch as hvd; hvd.init()", "hvd.shutdown()"),  # Horovod has started MPI, and ends it
    ],
    ids=["one is late", "Horovod ends MPI"],
)
def test_a_script_that_closes_nothing_ends_well(mpirun, tmp_path, first, last):
    if first:
        pytest.importorskip("horovod")
    (tmp_path / "train.py").write_text(ENDING.format(first=first, last=last))
    assert mpirun(2, tmp_path / "train.py").stdout.count("ended well") == 2


REPORTING = """
import atexit, sys, threading
import horovod_dpsgd as dpsgd
from horovod_dpsgd.job import shutdown
shutdown.HANDLER_SECONDS = {seconds}
if {hangs}:
    atexit.register(threading.Event().wait)
atexit.register(lambda: print("flushed by", dpsgd.rank()))
hook = sys.excepthook = lambda kind, *_: print("reported", kind.__name__)
dpsgd.init()
assert sys.excepthook is hook
threading.Thread(target=threading.Event().wait).start()
if dpsgd.rank() == 1:
    raise KeyError
dpsgd.init().barrier()
"""


@pytest.mark.parametrize(("launcher", "hangs"), [("mpirun", False), ("torchrun", False), ("mpirun", True)])
def test_a_failing_script_reports_and_flushes_before_the_job_ends(request, launcher, hangs):
    script = REPORTING.format(hangs=hangs, seconds=2 if hangs else 1000)
    done = request.getfixturevalue(launcher)(2, "-c", script, status=1)
    assert "reported KeyError" in done.stdout and "flushed by 1" in done.stdout
