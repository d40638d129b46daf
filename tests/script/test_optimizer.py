"""`DecentralizedOptimizer` in scripts of one's own, without the training loop."""

import itertools
import json
import re

import pytest
from conftest import REPOSITORY, find_program, slow


@pytest.mark.mpi
@pytest.mark.parametrize(
    ("nodes", "topology"),
    [
        ("0", "matching"),
        slow("000", "matching"),
        slow("012", "matching"),
        ("011", "matching"),
        ("0011", "hierarchical"),
    ],
)
def test_decentralized_optimizer_in_a_script_of_ones_own(mpirun, nodes, topology):
    done = mpirun(len(nodes), find_program("drop_in.py"), "--nodes", nodes, "--topology", topology)
    assert "drop-in works" in done.stdout


# Each check is a test of its own. One job of learners runs all that are selected.
CHECKS = [
    f"{file.stem}.{name}"
    for file in sorted(find_program("ordinary").glob("*.py"))
    for name in re.findall(r"^def check_(\w+)", file.read_text(), re.MULTILINE)
]
JOBS = {
    "one_node": ("mpirun", 2, "--nodes", "00"),
    "two_nodes": ("mpirun", 3, "--nodes", "011"),
    "torchrun": ("torchrun", 2),
}
# The jobs in which a module's checks run without --soak. Modules that are not listed are about how learners wait for
# each other, and run with and without MPI.
WITH_AND_WITHOUT_MPI = ("two_nodes", "torchrun")
USUAL_JOBS = {
    **dict.fromkeys(("following", "frozen", "memory", "models", "optimizers", "rescaling", "weights"), ("one_node",)),
    **dict.fromkeys(("compression", "option_matrix", "skipping"), ("two_nodes",)),
    **dict.fromkeys(("messages", "promise", "random_loops", "with_ddp"), ("torchrun",)),
}
LONG_CHECKS = ("option_matrix.every_combination",)  # only with --soak
ENOUGH = 3  # checks that fail in a job, before the others are given up


def cases():
    started = set()
    for check, job in itertools.product(CHECKS, JOBS):
        module = check.partition(".")[0]
        is_slow = job not in USUAL_JOBS.get(module, WITH_AND_WITHOUT_MPI) or check in LONG_CHECKS
        if is_slow and module == "with_ddp":
            continue
        marks = [pytest.mark.slow] if is_slow else []
        if (job, is_slow) in started:
            marks.append(pytest.mark.follows)
        started.add((job, is_slow))
        yield pytest.param(check, job, marks=marks)


@pytest.mark.mpi
@pytest.mark.parametrize(("check", "job"), list(cases()))
def test_a_wrapped_model_stays_an_ordinary_model(request, shared_folder, check, job):
    with shared_folder(f"ordinary model, {job}") as folder:
        outcomes = folder / "outcomes.json"
        if not outcomes.exists():
            items = [item for item in request.session.items if item.originalname == request.node.originalname]
            selected = [item.callspec.params["check"] for item in items if item.callspec.params["job"] == job]
            outcomes.write_text(json.dumps(dict.fromkeys(selected, "the job of this check has not ended")))
            launcher, n, *options = JOBS[job]
            launch = request.getfixturevalue(launcher)
            request.getfixturevalue("soak")  # as an argument it would select the usual jobs for the soak too

            def run(checks):
                (folder / "passed").write_text("")
                done = launch(n, find_program("ordinary_model.py"), folder / "passed", *checks, *options, status=None)
                return done, (folder / "passed").read_text().splitlines()

            outcomes.write_text(json.dumps(reasons_of_failures(selected, run)))
    reason = json.loads(outcomes.read_text())[check]
    if reason:
        pytest.fail(reason, pytrace=False)


def reasons_of_failures(checks, run):
    """Returns for each check why it failed, or "". After one that fails, another job goes on with the next."""
    reasons = dict.fromkeys(checks, f"not run: {ENOUGH} others had failed")
    for _ in range(ENOUGH):
        done, passed = run(checks)
        reasons |= dict.fromkeys(passed, "")
        if done.returncode == 0:
            assert passed == checks
            break
        failed = checks[min(len(passed), len(checks) - 1)]  # the last one, if the job failed after it
        reasons[failed] = f"status {done.returncode}\n{done.stdout[-2000:]}\n{done.stderr[-6000:]}"
        checks = checks[len(passed) + 1 :]
        if not checks:
            break
    return reasons


@pytest.mark.mpi
def test_the_plain_example_runs(mpirun, soak):
    example = (REPOSITORY / "examples/three_lines.py").read_text()
    done = mpirun(2, "-c", example if soak else example.replace("range(30)", "range(6)"))
    accuracy = float(re.search(r"accuracy ([\d.]+) %", done.stdout).group(1))
    assert accuracy > 90
    assert "own weights" not in done.stderr
    assert "batches keep pulling" not in done.stderr


def test_the_algorithm_in_the_docs_learns_and_keeps_its_learners_together():
    (script,) = re.findall(r"```python\n(.*?)```", (REPOSITORY / "docs/how-it-works.md").read_text(), re.DOTALL)
    names = {}
    exec(script, names)
    weights, mean = names["w"], names["w"].mean(0)
    assert (mean - names["truth"]).norm() < 0.05
    apart = {}
    exec(script.replace("(w + w[partner]) / 2", "w"), apart)
    assert 0 < (weights - mean).norm() < 0.8 * (apart["w"] - apart["w"].mean(0)).norm()
