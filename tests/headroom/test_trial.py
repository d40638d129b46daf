"""A script under SSGD, and in a trial at another rate."""

import json
import re

import pytest
from conftest import HUNG, find_program, run

from horovod_dpsgd.headroom.spec import LINE, TrialSpec

SCRIPT, RUNNER = find_program("tried_script.py"), "horovod_dpsgd.headroom.runner"


@pytest.mark.mpi
def test_a_word_makes_a_script_train_by_equation_1(mpirun, torchrun, soak):
    """PyTorch averages the gradients of models under DDP; all others are averaged by what connects the learners."""
    assert mpirun(2, find_program("ssgd_in_scripts.py")).stdout.count("equals eq. 1") == 4
    assert torchrun(3 if soak else 2, find_program("ssgd_in_scripts.py")).stdout.count("equals eq. 1") == 7


def seen(done):
    """The mean loss over two learners, and the rate, that the script has printed for each step."""
    lines = re.findall(r"seen (\d) (\d+) (\S+) (\S+)", done.stdout)
    first, second = ([(float(loss), float(lr)) for rank, _, loss, lr in lines if rank == which] for which in "01")
    return [(a + b) / 2 for (a, _), (b, _) in zip(first, second, strict=False)], [lr for _, lr in first]


@pytest.fixture
def tried(torchrun, tmp_path):
    """tried(algo, scale, arguments...): the job and the reports of a trial of 12 steps."""

    def job(algo, scale, *arguments, status=0):
        spec = TrialSpec(str(SCRIPT), algo, 12, scale, 0, str(tmp_path))
        done = torchrun(2, "-m", RUNNER, *arguments, f"DPSGD_TRIAL={spec}", status=status)
        assert "reached the end" not in done.stdout
        return done, spec.reports()

    return job


@pytest.mark.mpi
@pytest.mark.parametrize(("algo", "way"), [("dpsgd", "late"), ("ssgd", "")])
def test_an_unchanged_script_is_tried_as_if_it_had_the_line_and_the_rate(tried, torchrun, algo, way):
    done, reports = tried(algo, 4, 0.125)
    record = json.loads(reports["record"])
    losses, _ = seen(torchrun(2, SCRIPT, 0.5, way))
    assert record["losses"] == pytest.approx(losses[1:13], rel=1e-5), "DDP leaves the first step out: it overflows"
    rates = [0.125 * (0.5 + step / 8) for step in range(1, 5)]
    assert record["rates"][:4] == seen(done)[1][1:5] == pytest.approx(rates), "schedulers read back what they set"
    assert record["adopted"] and record["overlapped"]


@pytest.mark.mpi
@pytest.mark.parametrize("algo", ["dpsgd", "ssgd"])
def test_a_trial_ends_while_a_learner_has_no_batches(tried, algo):
    done, reports = tried(algo, 1, 0.125, "uneven")
    record = json.loads(reports["record"])
    assert len(record["losses"]) == 12 and record["joins"] and not record["adopted"]
    assert record["losses"][-1] == pytest.approx(float(re.findall(r"seen 0 11 (\S+)", done.stdout)[0]))


@pytest.mark.mpi
def test_a_script_with_the_join_of_ddp_is_told_what_to_change(tried):
    _, reports = tried("dpsgd", 1, 0.125, "ddp-join", status=1)
    assert LINE in reports["refusal"] and "optimizer.join()" in reports["refusal"]


def test_a_script_without_ddp_is_not_trained_to_its_end(loaded_python, tmp_path):
    (tmp_path / "beside.py").write_text("from horovod_dpsgd.headroom import trial; trial.DDP_TIMEOUT = 0.01")
    (tmp_path / "train.py").write_text("import beside, torch\nwhile True: torch.ones(1, requires_grad=True).backward()")
    (tmp_path / "reports").mkdir()
    spec = TrialSpec(str(tmp_path / "train.py"), "dpsgd", 12, 1, 0, str(tmp_path / "reports"))
    run([loaded_python, "-m", RUNNER, f"DPSGD_TRIAL={spec}"], HUNG, status=1)
    assert LINE in spec.reports()["refusal"]


def test_a_script_that_wraps_its_optimizer_may_first_train_something_else(loaded_python, tmp_path):
    (tmp_path / "later.py").write_text("def wrap(dpsgd, *both): return dpsgd.DecentralizedOptimizer(*both)")
    (tmp_path / "train.py").write_text(
        "import later, torch\nfrom horovod_dpsgd.headroom import trial\ntrial.DDP_TIMEOUT = -1\n"
        "torch.ones(1, requires_grad=True).backward()\nprint('still running')"
    )
    spec = TrialSpec(str(tmp_path / "train.py"), "dpsgd", 12, 1, 0, str(tmp_path / "reports"))
    assert "still running" in run([loaded_python, "-m", RUNNER, f"DPSGD_TRIAL={spec}"], HUNG, status=0).stdout


def test_a_file_that_headroom_could_not_restore_is_not_changed(loaded_python, tmp_path):
    """As on a host that does not see the output folder."""
    (model := tmp_path / "model.pt").write_text("trained")
    (tmp_path / "train.py").write_text(f"import torch\ntorch.save(0, {str(model)!r})")
    spec = TrialSpec(str(tmp_path / "train.py"), "dpsgd", 12, 1, 0, str(tmp_path / "reports"), search_began=2.0**40)
    done = run([loaded_python, "-m", RUNNER, f"DPSGD_TRIAL={spec}"], HUNG, status=1)
    assert f"the script would change {model}" in done.stderr and model.read_text() == "trained"
