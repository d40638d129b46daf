"""A run fits its compression to its link, sends little besides its steps, and outlasts slow transfers."""

import json
import re
import shutil

import pytest
import yaml
from conftest import HUNG, REPOSITORY, find_program, slow
from support.hosts import mpirun_hosts

from benchmarks.measurements.harness.mpi import mpirun_on
from benchmarks.measurements.two_hosts.netns import run_on_host1, why_not

pytestmark = [pytest.mark.mpi, pytest.mark.skipif(why_not() is not None, reason=why_not() or "")]
LARGE = "WIDTH=1000"
LARGE_BYTES = 4e6
THEN_COUNT = ["sh", "-c", '"$@" && grep eth0: /proc/net/dev', "sh"]
MEASURED = r"carries [\d.,]+ Mbit/s and a step computes for \S+ s, .* \(--set compression=(\d+) pins it\)"


@pytest.fixture
def train(loaded_python, tmp_path):
    def job(name, options="", variables="", hosts=2, ranks=()):
        """Returns the result, with the output and with the large models that the first host has sent."""
        ranks = ranks or [2] * hosts
        launch = mpirun_on(",".join(f"host{number}:{count}" for number, count in enumerate(ranks, 1)), sum(ranks))
        program = ["env", *variables.split(), loaded_python, str(find_program("counting_task.py")), *options.split()]
        done = run_on_host1([*THEN_COUNT, *launch, *program, f"--output={tmp_path / name}"], HUNG, hosts=hosts)
        assert done.returncode == 0, done.stdout[-3000:] + done.stderr[-3000:]
        result = json.loads((tmp_path / name / "result.json").read_text())
        assert yaml.safe_load((tmp_path / name / "config.yaml").read_text()) == result["config"]
        sent = int(done.stdout.split("eth0:")[-1].split()[8])
        return result | {"output": done.stdout + done.stderr, "models": sent / LARGE_BYTES}

    return job


def outcome(result):
    return result["heldout"], result["consensus_distance"]


@pytest.mark.parametrize(
    ("task", "ranks", "options"),
    [
        ("TASK_REMEMBERS=1", (2, 2), ""),
        ("AS_BUILT_IN=1", (2, 1), "--batch-size 12"),
        slow("AS_BUILT_IN=1", (4, 2), "--batch-size 12"),
        slow("TASK_REMEMBERS=1", (1, 1), "--set mix_after_update=true"),
        slow("TASK_REMEMBERS=1", (3, 2), "--batch-size 10"),
    ],
)
def test_a_run_that_has_measured_equals_one_with_the_printed_option(train, task, ranks, options):
    """The link is jammed at the start, and free in the second step."""
    measured = train("measured", f"--max-steps 3 {options}", f"FITS=256,256,256,7 {task}", ranks=ranks)
    (pin,) = re.findall(r"\((.*compression=256) pins it\)", measured["output"])
    pinned = train("pinned", f"--max-steps 3 {options} {pin}", task, ranks=ranks)
    assert measured["output"].count("resume it with --set compression=7") == 1
    assert not re.search(MEASURED, pinned["output"])
    assert outcome(measured) == outcome(pinned)


def test_a_first_step_that_leaves_the_ranks_unequal_is_measured(torchrun, tmp_path):
    variables = {"FITS": "7", "RANKS_PER_HOST": "2", "WRITES_WEIGHTS": "1"}
    done = torchrun(4, find_program("counting_task.py"), "--max-steps=2", "--output", tmp_path, env=variables)
    assert re.findall(MEASURED, done.stdout) == ["7"]


@pytest.mark.parametrize("resumes", [True, slow(False)])
def test_a_run_sends_only_its_steps_one_coded_mean_and_a_sketch(train, resumes):
    options = "--max-steps 4 --set compression=256"
    if resumes:  # the mean of the checkpoint must not cross the link either
        train("run", "--max-steps 2", LARGE, hosts=1)
        options += " --resume --resume-average"
    pinned = train("run", options, LARGE)
    assert (pinned["ranks_per_learner"], pinned["config"]["auto_keys"]) == (2, ["ranks_per_learner"])
    assert pinned["models"] < 0.4


def test_a_run_chooses_again_when_it_gets_more_hosts_and_then_resumes_exactly(train, tmp_path, soak):
    assert train("run", "--max-steps 2 --batch-size 24", hosts=1)["config"]["compression"] == "none"
    hosts = 4 if soak else 3
    grown = train("run", "--resume --resume-average --max-steps 7 --set checkpoint_every=5", "FITS=7", hosts=hosts)
    assert re.findall(MEASURED, grown["output"]) == ["7"]
    assert "topology doubling of 2 ranks each by one-sided MPI" in grown["output"]
    shutil.rmtree(tmp_path / "run/checkpoints/step-00000007")
    resumed = train("run", "--resume", "FITS=256", hosts=hosts)
    assert "resuming after step 5;" in resumed["output"]
    assert outcome(resumed) == outcome(grown)


def test_three_hosts_on_a_very_slow_link_take_doubling_and_are_warned(train, soak):
    measured = train("measured", "--batch-size 12", "FITS=64", hosts=3)
    assert measured["topology"] == "doubling of 2 ranks each"
    assert "3 learners can need far more steps" in measured["output"]
    if soak:
        assert outcome(measured) == outcome(train("pinned", "--batch-size 12 --set compression=64", hosts=3))


def test_a_broadcast_crosses_the_link_once_and_may_outlast_the_stall_timeout(loaded_python):
    program = str(REPOSITORY / "tests/two_hosts/slow_broadcast.py")
    done = run_on_host1(["mpirun", "-np", "4", *mpirun_hosts(), loaded_python, program], HUNG, rate="2mbit")
    assert done.returncode == 0, done.stdout[-3000:] + done.stderr[-3000:]
    assert 1 <= float(re.search(r"sent (\S+) copies", done.stdout)[1]) < 1.5
