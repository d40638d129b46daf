"""Jobs on two hosts: training by each algorithm, DPSGD compared with eq. 2, exchanges, and a learner that stops."""

import json
import re
import sys

import pytest
from conftest import HUNG, REPOSITORY, find_program, mpi_library
from support.hosts import mpirun_hosts

from benchmarks.measurements.two_hosts.netns import run_on_host1, why_not

pytestmark = [pytest.mark.mpi, pytest.mark.skipif(why_not() is not None, reason=why_not() or "")]
TRAIN = str(REPOSITORY / "benchmarks/cv/train.py")


@pytest.mark.parametrize("options", [["dpsgd"], ["adpsgd"], ["ssgd"]])
def test_every_algorithm_trains_on_both_hosts(loaded_python, tmp_path, soak, options):
    n, launcher = 4, ["mpirun", "-np", "4", *mpirun_hosts(), loaded_python]
    if options == ["ssgd"]:  # as users type it. horovodrun takes seconds to probe the network, and then becomes mpirun
        n, launcher = 2, ["horovodrun", "-np", "2", "-H", "host1:1,host2:1", "python"]
        if not soak:  # `python` must still be that of this environment, but a fork trains
            hand_over = f"import os, sys; assert sys.prefix == {sys.prefix!r}; os.execv(sys.argv[1], sys.argv[1:])"
            launcher = [*launcher, "-c", hand_over, loaded_python]
    short = ["--synthetic", "--max-steps", "30", "--batch-size", "200", "--output", str(tmp_path)]
    done = run_on_host1([*launcher, TRAIN, "--algo", *options, *short], timeout=HUNG)
    assert done.returncode == 0, done.stdout[-3000:] + done.stderr[-3000:]
    ended = json.loads((tmp_path / "result.json").read_text())
    assert ended["hosts"] == ["host1"] * (n // 2) + ["host2"] * (n // 2)
    assert (ended["steps"], ended["diverged"]) == (30, False)
    if options == ["dpsgd"]:
        output = done.stdout + done.stderr
        assert "4 learners on 2 hosts, device cpu, topology matching by shared memory and one-sided MPI, 30" in output
        assert not re.search("UCX|MPI_ERR|osc_", output), output
        assert output.count("the network between hosts is TCP on eth0") == 1
        assert "would send" not in output, "the model is small"


def test_dpsgd_between_hosts_matches_equation_2(loaded_python):
    program = str(find_program("dpsgd_matches_reference.py"))
    done = run_on_host1(["mpirun", "-np", "4", *mpirun_hosts(), loaded_python, program], timeout=HUNG)
    assert done.returncode == 0, done.stdout[-3000:] + done.stderr[-3000:]
    assert done.stdout.count("equal") == 9


def test_a_host_of_four_ranks_sends_one_model_per_step(loaded_python):
    program = str(REPOSITORY / "tests/two_hosts/host_learners.py")
    done = run_on_host1(["mpirun", "-np", "8", *mpirun_hosts(4), loaded_python, program], timeout=HUNG)
    assert done.returncode == 0, done.stdout[-3000:] + done.stderr[-3000:]
    sent = [float(models) for models in re.findall(r"host\d sends ([\d.]+) models", done.stdout)]
    assert len(sent) == 2 and all(0.95 < models <= 1.05 for models in sent), sent


def test_with_adam_each_host_becomes_one_learner_and_resumes_on_any_hosts(loaded_python, tmp_path, soak):
    def train(name, steps, *options, each=2):
        recipe = "--recipe mnist-default --synthetic --batch-size 16 --lr 0.001 --set model_options.hidden=[1400]"
        recipe += " --set optimizer=adamw --set rescale_updates=true --set eval_own=false --set compression=32"
        words = [*recipe.split(), "--max-steps", str(steps), "--output", str(tmp_path / name), *options]
        done = run_on_host1(
            ["mpirun", "-np", str(2 * each), *mpirun_hosts(each), loaded_python, TRAIN, *words], timeout=HUNG
        )
        assert done.returncode == 0, done.stdout[-3000:] + done.stderr[-3000:]
        return done.stdout + done.stderr, json.loads((tmp_path / name / "result.json").read_text())

    steps = 12 if soak else 3
    output, whole = train("whole", steps)
    assert "2 learners of 2 ranks on 2 hosts, " in output
    assert "topology auto has chosen ranks_per_learner=2 with compression=32" in output
    weights = 784 * 1400 + 1400 + 1400 * 10 + 10
    assert 2 * whole["bytes_sent_between_nodes_per_step"] == pytest.approx(4 * weights / 32, rel=0.01)

    train("parts", 5 if soak else 2)
    _, parts = train("parts", steps, "--resume", "--diagnostics", "--set", "diagnostics_samples=64")
    assert parts["heldout"] == whole["heldout"]
    assert parts["consensus_distance"] == whole["consensus_distance"] > 0

    manifest = tmp_path / f"parts/checkpoints/step-{steps:08d}/manifest.json"
    saved = json.loads(manifest.read_text())
    assert saved["members"] == [[0, 1], [2, 3]]
    manifest.write_text(json.dumps(saved | {"members": [[0, 2], [1, 3]]}))  # as with --map-by node
    output, _ = train("parts", steps + 1, "--resume")
    assert f"resuming after step {steps}, from the mean" in output

    if soak:  # test_slow_link.py resumes on other ranks too
        _, shrunk = train("parts", steps + 2, "--resume", "--resume-average", each=1)
        assert (shrunk["learners"], shrunk["ranks_per_learner"], shrunk["steps"]) == (2, 1, steps + 2)


@pytest.mark.slow  # gossip/test_one_sided.py compares them on one host
def test_one_sided_results_equal_those_of_messages(loaded_python):
    program = str(find_program("transports_agree.py"))
    done = run_on_host1(["mpirun", "-np", "4", *mpirun_hosts(), loaded_python, program], timeout=HUNG)
    assert "the transports agree" in done.stdout, done.stdout[-3000:] + done.stderr[-3000:]


def test_a_one_sided_exchange_holds_only_its_message_and_its_inbox(loaded_python):
    """Open MPI would keep a third copy of weights that are put all at once."""
    program = str(REPOSITORY / "tests/two_hosts/exchange_memory.py")
    done = run_on_host1(["mpirun", "-np", "2", *mpirun_hosts(1), loaded_python, program], timeout=HUNG)
    copies = [float(number) for number in re.findall(r"one-sided MPI takes ([\d.]+) copies", done.stdout)]
    assert len(copies) == 2 and all(1.9 < number < 2.5 for number in copies), done.stdout + done.stderr[-3000:]


@pytest.mark.skipif("HYDRA" in mpi_library(), reason=f"{mpi_library()}: the option is Open MPI's")
def test_a_job_whose_window_is_refused_sends_messages(loaded_python):
    launch = ["mpirun", "-np", "2", *mpirun_hosts(1), "--mca", "osc", "sm"]  # only windows in shared memory
    program = [str(find_program("no_torn_reads.py")), "40", "matching", "1031"]
    done = run_on_host1([*launch, loaded_python, *program], timeout=HUNG)
    assert done.returncode == 0 and "by MPI messages, none torn or stale" in done.stdout, done.stderr[-3000:]
    assert done.stderr.count("weights are sent as messages, because MPI refuses a window") == 1


@pytest.mark.parametrize(
    ("topology", "exchanges", "numel"),
    [("random-ring", 500, 1031), ("matching", 20, 600_003), ("complete", 20, 500_003)],  # the second is no packet
)
def test_exchanges_between_hosts_are_never_torn_or_stale(loaded_python, soak, topology, exchanges, numel):
    program = [str(find_program("no_torn_reads.py")), str(exchanges * (40 if soak else 1)), topology, str(numel)]
    done = run_on_host1(["mpirun", "-np", "4", *mpirun_hosts(), loaded_python, *program], timeout=3600)
    output = f"{mpi_library()}: {done.stdout[-3000:]}{done.stderr[-3000:]}"
    assert "one-sided MPI, none torn or stale" in done.stdout, output


def test_a_learner_that_stops_on_another_host_is_named(loaded_python):
    program = [str(find_program("failing_learner.py")), "stop", "15", "matching"]  # 15 s are enough for the start
    done = run_on_host1(["mpirun", "-np", "2", *mpirun_hosts(1), loaded_python, *program], timeout=HUNG)
    assert done.returncode != 0
    assert re.search(r"learner 0, step \d: nothing new from learner 1 on host2; gave up after 15 s", done.stderr), (
        done.stderr
    )
