"""Every fault ends the whole job. The output names the learner, and the last checkpoint stays intact.

tests/reliability defines the faults and injects them. Each job has its own /dev/shm and its own folder for
temporary files, so that the tests find what it leaves behind. `python -m tests.reliability` measures how soon
jobs end.
"""

import json
import math
import shutil
from dataclasses import replace

import pytest
from conftest import REPOSITORY, mpi_library, slow
from reliability import faults
from reliability.faults import AT_STEP, EVERY

pytestmark = [
    pytest.mark.mpi,
    pytest.mark.skipif(not faults.can_make_worlds(), reason="no mount namespaces here: unshare --mount is refused"),
    pytest.mark.skipif("open-mpi" not in mpi_library().lower() and "open mpi" not in mpi_library().lower(),
                       reason=f"{mpi_library()}: the reasons expected are Open MPI's"),
]  # fmt: skip
# Without a stall timeout, a job ends only if it notices the fault itself. A stopped learner gives no other sign
FAULTS = [fault if fault.kind == "stop" else replace(fault, stall=0) for fault in faults.FAULTS]
SOAK = REPOSITORY / "tests/reliability/soak.py"
STOPPED = "stopped (SIGSTOP), DPSGD"
SLOW = (  # only with --soak, because the file beside each has a cheaper test of the same fault
    "stopped (SIGSTOP), SSGD",  # job/test_shutdown.py
    "killed in forward, DPSGD",  # training/storage/test_checkpoint.py
    "killed in forward, SSGD",  # training/storage/test_checkpoint.py
    "an exception",  # under horovodrun, below
    "killed in the exchange, DPSGD",  # likewise
    "a data loader's worker dies",  # cv/test_cv.py
)
# Two are enough, as horovodrun becomes mpirun: one learner that is killed, and one that exits
UNDER_HOROVODRUN = ("killed in the exchange, DPSGD", "an exception")


def check(fault: faults.Fault, outcome: faults.Outcome) -> None:
    assert outcome.reason, f"no reason is given: {outcome.output[-3000:]}"
    assert outcome.status == fault.status or (fault.status is None and outcome.status != 0), outcome.output[-3000:]
    assert not outcome.left
    if fault.kind != "none" and fault.starts:
        assert not math.isnan(outcome.seconds), "the fault did not happen"
    if fault.starts and not fault.disk:
        last = AT_STEP // EVERY * EVERY
        # AD-PSGD's learners are not at the same step, so the job may be some global batches ahead or behind.
        near = (last - EVERY, last, last + EVERY)
        assert outcome.intact == last or (fault.algo == faults.ADPSGD and outcome.intact in near)
    if fault.disk:
        assert outcome.intact is not None
    if not fault.starts:
        assert outcome.intact is None
        assert outcome.output.count(".py: error: ") == 1
        assert "Traceback" not in outcome.output


@pytest.mark.parametrize("fault", [slow(f) if f.name in SLOW else f for f in FAULTS], ids=lambda fault: fault.name)
def test_under_mpirun(loaded_python, tmp_path, fault):
    check(fault, faults.inject(fault, tmp_path, python=loaded_python))


@pytest.mark.slow
def test_mpirun_ends_a_stopped_learner_that_it_has_started_itself(tmp_path):
    fault = next(fault for fault in FAULTS if fault.name == STOPPED)
    check(fault, faults.inject(fault, tmp_path, learners=2))


@pytest.mark.parametrize("name", UNDER_HOROVODRUN)
def test_under_horovodrun(loaded_python, tmp_path, name):
    if shutil.which("horovodrun") is None:
        pytest.skip("no horovodrun on PATH")
    fault = next(fault for fault in FAULTS if fault.name == name)
    check(fault, faults.inject(fault, tmp_path, horovodrun=True, python=loaded_python))


@pytest.mark.parametrize("algo", ["dpsgd", slow("adpsgd")])
def test_many_learners_on_few_cores_neither_stall_nor_grow(mpirun, tmp_path, algo, soak):
    """A short form of `python -m tests.reliability --only soak`."""
    options = ["--minutes", 2 if soak else 0.05, "--delay", 0.01, "--algo", algo]
    learners = 16 if soak else 6
    mpirun(learners, SOAK, *options, "--output", tmp_path / "soak.json")
    soaked = json.loads((tmp_path / "soak.json").read_text())
    assert (soaked["learners"], soaked["stalls"]) == (learners, 0)
    assert soaked["steps"] >= learners * 25


def test_stopped_learners_end_with_their_launcher(tmp_path):
    """A stopped learner cannot react to the end of mpirun, so the kernel has to kill it. No timeout helps here."""
    fault = next(fault for fault in FAULTS if fault.kind == "stop")
    killed = faults.inject(replace(fault, stall=0), tmp_path, kill_launcher=True, learners=2)
    assert not [each for each in killed.left if each.startswith("process")]
    assert not math.isnan(killed.seconds), "no learner was stopped"


def test_without_a_fault_the_same_job_ends_well(loaded_python, tmp_path):
    """The tests above are meaningful only if the job succeeds without a fault."""
    outcome = faults.inject(
        faults.Fault("none", "none", faults.DPSGD, "held-out loss", stall=0), tmp_path, python=loaded_python
    )
    assert (outcome.status, outcome.left, outcome.intact) == (0, [], 60)
