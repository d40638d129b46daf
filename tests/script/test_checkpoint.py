"""`checkpointing` in a fixed group, and from there into an elastic job. elastic/test_result.py has the faults."""

import re
import signal
from collections import Counter

import pytest
import torch
from conftest import HUNG, find_program, run

pytestmark = pytest.mark.mpi
SCRIPT = str(find_program("checkpointed.py"))


def saved(folder):
    assert len(list(folder.glob("*checkpoint*"))) <= 2
    return torch.load(max(folder.glob("checkpoint-*.pt")), weights_only=True)


def samples(output, steps):
    """Counts the (epoch, sample) that these steps have trained on."""
    lines = re.findall(r"step (\d+) epoch (\d+) samples \[(.*)]", output)
    return Counter((epoch, each) for step, epoch, batch in lines if int(step) in steps for each in batch.split(", "))


def test_a_run_resumes_after_failures_and_signals_with_any_number_of_learners(torchrun, loaded_python, tmp_path):
    failed = torchrun(2, SCRIPT, tmp_path, "17=fail", "21=SIGTERM", restarts=1, status=1).stdout
    stopped = saved(tmp_path)["step"]
    assert failed.count("step 14 ") == 2 and failed.count("step 15 ") == 4, "it has resumed from step 15"
    assert f"step {stopped - 1} " in failed and f"step {stopped + 1} " not in failed and 21 <= stopped <= 25

    words = [loaded_python, "-m", "horovod_dpsgd.elastic", "--learners", "3", SCRIPT, str(tmp_path)]
    resumed = run([*words, f"{stopped + 1}=SIGUSR1"], HUNG, 0).stdout
    seen = samples(failed, range(stopped)) + samples(resumed, range(stopped, 100))
    assert len(seen) == 6 * 48 and samples(resumed, range(100)).total() <= 6 * 48 - 4 * stopped + 4
    final = saved(tmp_path)
    assert {float(mean) for mean in re.findall("mean (.*)", resumed)} == {final["model"]["bias"].item()}
    assert final["registered"][1]["last_epoch"] == 6

    again = run([loaded_python, SCRIPT, str(tmp_path)], HUNG, 0).stdout
    assert again == f"mean {final['model']['bias'].item()}\n"


def test_no_start_loses_a_step_that_a_disk_holds(mpirun, tmp_path, soak):
    mpirun(3, find_program("disk_histories.py"), tmp_path, *range(24 if soak else 4))


def test_an_elastic_job_goes_back_keeps_its_best_model_and_refuses_another_run(loaded_python, tmp_path):
    def train(steps, resume_step, *names, status=0):
        launcher = ["-m", "horovod_dpsgd.elastic", f"--learners={len(names)}"] if len(names) > 1 else []
        arguments = [find_program("disks_of_runs.py"), steps, resume_step, *(tmp_path / name for name in names)]
        return run([loaded_python, *launcher, *map(str, arguments)], HUNG, status).stderr

    def steps_in(name):
        return [torch.load(path)["step"] for path in sorted(tmp_path.glob(f"{name}/checkpoint-*"))]

    train(70, 0, "old")
    train(60, 0, "first")
    train(50, 40, "first", "added")
    assert (steps_in("first"), steps_in("first/abandoned-1")) == ([10, 20, 30, 40, 50], [50, 60])
    assert torch.load(tmp_path / "added/best.pt")["model"]["0"] == 30
    said = train(80, 0, "first", "old", status=2)
    assert "are of different runs" in said and "a new learner starts" not in said
    assert (steps_in("first")[-1], steps_in("old")[-1]) == (50, 70)


@pytest.mark.parametrize(("event", "line"), [("nan", "the model is not finite"), ("full", "No space left")])
def test_a_state_that_cannot_be_saved_leaves_the_last_one_and_fails_the_run(loaded_python, tmp_path, event, line):
    done = run([loaded_python, SCRIPT, str(tmp_path), f"12={event}"], HUNG, 1)
    assert line in done.stderr and "the final checkpoint could not be saved" in done.stderr
    assert saved(tmp_path)["step"] == 10 and "step 143 " in done.stdout


def test_a_signal_has_its_usual_effect_after_the_save(loaded_python, tmp_path):
    done = run([loaded_python, SCRIPT, str(tmp_path), "5=SIGTERM"], HUNG, -signal.SIGTERM)
    assert saved(tmp_path)["step"] == done.stdout.count("step") < 12 and "worker" not in done.stderr
    for path in tmp_path.glob("checkpoint*"):
        path.write_text("damaged")
    assert "cannot be loaded" in run([loaded_python, SCRIPT, str(tmp_path)], HUNG, 1).stderr


def test_slow_disks_threads_handlers_and_registered_objects(loaded_python, tmp_path):
    said = run([loaded_python, str(find_program("checkpointed_alone.py")), str(tmp_path)], HUNG, 0).stderr
    assert "only in the main thread" in said and said.count("nothing was trained") == 1


def test_a_handler_that_exits_with_status_0_does_not_end_an_elastic_job(loaded_python, tmp_path):
    words = [loaded_python, "-m", "horovod_dpsgd.elastic", "--learners", "2", SCRIPT, str(tmp_path), "6=SIGUSR2"]
    assert "with status 140: a new learner starts" in run(words, HUNG, 0).stderr
    assert saved(tmp_path)["step"] == 72


def test_an_elastic_job_warns_of_equal_batches(loaded_python, tmp_path):
    words = [loaded_python, "-m", "horovod_dpsgd.elastic", "--learners", "2", SCRIPT, str(tmp_path), "0=same"]
    assert "they train on the same batches" in run(words, HUNG, 0).stderr
