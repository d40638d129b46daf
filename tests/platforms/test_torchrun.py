"""Jobs of torchrun end as those of mpirun do, and need no MPI. Other programs are run by both, each in its own test."""

import json
import sys
from types import SimpleNamespace

import pytest
import torch
from conftest import HUNG, REPOSITORY, find_program, run, slow
from torch.distributed.algorithms.ddp_comm_hooks.powerSGD_hook import PowerSGDState

from horovod_dpsgd.algorithms.gradients.with_ddp import FIRST_COMPRESSED, ByDDP

pytestmark = pytest.mark.mpi

FAILING = """
import sys
import torch
import horovod_dpsgd as dpsgd
model = torch.nn.Linear(3, 1)
optimizer = dpsgd.DecentralizedOptimizer(torch.optim.SGD(model.parameters(), lr=0.1), model)
for step in range(10):
    if dpsgd.rank() == 1 and step == 5:
        {end}
    model(torch.ones(3)).sum().backward()
    optimizer.step()
print("trained to the end")
"""


@pytest.mark.parametrize(
    ("end", "words"),
    [
        ("raise ArithmeticError('meant to fail')", "rank 1 ends the job: ArithmeticError: meant to fail"),
        ("sys.exit()", "rank 0 ends the job: RuntimeError: rank 1 has ended its script"),
    ],
)
def test_a_learner_that_ends_is_named_and_ends_the_job(torchrun, tmp_path, end, words):
    (tmp_path / "train.py").write_text(FAILING.format(end=end))
    done = torchrun(2, tmp_path / "train.py", status=1)
    assert words in done.stderr, done.stderr
    assert done.stderr.count("ends the job") == 1, "the others only follow"
    assert "trained to the end" not in done.stdout


def test_calls_of_different_kinds_are_an_error_without_mpi_too(torchrun):
    assert torchrun(2, find_program("calls_differ.py")).stdout.count("went on") == 2


@pytest.mark.parametrize(
    ("program", "algo", "recipe"),
    [("cv", "dpsgd", "mnist"), ("cv", "ssgd", "mnist"), slow("nlp", "ssgd", "novels-cpu")],
)
def test_the_training_programs_give_the_same_without_mpi(torchrun, mpirun, tmp_path, program, algo, recipe):
    """SSGD averages gradients by PyTorch there, and by Horovod here."""
    if algo == "ssgd":
        pytest.importorskip("horovod")
    losses = []
    for launch in (torchrun, mpirun):
        folder = tmp_path / launch.__qualname__.split(".")[0]
        options = ("--recipe", recipe, "--algo", algo, "--synthetic", "--batch-size", 64, "--max-steps", 6)
        launch(2, REPOSITORY / f"benchmarks/{program}/train.py", *options, "--set", "accumulate=2", "--output", folder)
        lines = map(json.loads, (folder / "metrics.jsonl").read_text().splitlines())
        losses.append([{k: v for k, v in line.items() if not k.endswith("seconds")} for line in lines])
    assert losses[0] == losses[1]


def test_in_the_training_programs_horovod_and_ddp_round_gradients_to_fp16(mpirun, torchrun, tmp_path):
    from horovod_dpsgd.training.storage.export import saved_model  # the other tests need no extra

    def train(launch, name, compression):
        options = ("--algo", "ssgd", "--synthetic", "--max-steps", 10, "--set", f"compression={compression}")
        launch(2, REPOSITORY / "benchmarks/cv/train.py", *options, "--output", tmp_path / name)
        return json.loads((tmp_path / name / "result.json").read_text())

    def weights(name):
        return torch.cat([tensor.flatten() for tensor in saved_model.load([tmp_path / name]).weights.values()])

    exact = train(mpirun, "exact", "none")
    for backend, launch in {"horovod": mpirun, "ddp": torchrun}.items():
        rounded = train(launch, backend, "fp16")
        assert rounded["gradient_backend"] == backend
        assert abs(rounded["heldout"]["loss"] - exact["heldout"]["loss"]) < 1e-3
        assert not torch.equal(weights(backend), weights("exact"))  # the loss may round to the same number
        assert rounded["bytes_sent_per_step"] == exact["bytes_sent_per_step"] / 2
        assert rounded["bytes_sent_method"] == "calculated for a ring all-reduce"


@pytest.mark.slow
def test_ddp_with_compressed_gradients_learns_and_sends_less(torchrun, tmp_path):
    found = []
    for change in ("power_sgd_rank=0", "power_sgd_rank=1", "compression=bfloat16"):
        options = ("--algo", "ssgd", "--synthetic", "--max-steps", 30, "--set", change)
        torchrun(2, REPOSITORY / "benchmarks/cv/train.py", *options, "--output", tmp_path / change)
        found.append(json.loads((tmp_path / change / "result.json").read_text()))
    whole, low_rank, rounded = found
    assert low_rank["bytes_sent_per_step"] < rounded["bytes_sent_per_step"] == whole["bytes_sent_per_step"] / 2
    for compressed in (low_rank, rounded):
        assert compressed["heldout"]["loss"] < compressed["chance_loss"] - 0.01
        assert compressed["heldout"]["loss"] != whole["heldout"]["loss"]


def test_before_power_sgd_compresses_whole_gradients_are_counted():
    """A run may end before that."""
    gradients = SimpleNamespace(_compression=PowerSGDState(None, start_powerSGD_iter=FIRST_COMPRESSED))
    assert ByDDP.compression(gradients, FIRST_COMPRESSED + 1) == 1


def test_a_single_learner_needs_no_mpi_library(loaded_python, soak):
    """MPI4PY_LIBMPI names a library that is not there."""
    code = "import horovod_dpsgd as d; print(d.size(), d.init().group.name)"
    python = sys.executable if soak else loaded_python
    done = run([python, "-c", code], HUNG, 0, env={"MPI4PY_LIBMPI": "/nowhere"})
    assert done.stdout.strip() == "1 none: one learner"


@pytest.mark.parametrize("group", ["none", "ddp"])
def test_a_job_goes_on_after_a_restart(torchrun, tmp_path, group):
    assert torchrun(2, find_program("restarted.py"), tmp_path, group, restarts=1).stdout.count("6 steps") == 2


def test_one_process_is_told_that_it_averages_with_nobody(torchrun):
    assert "averages with nobody" in torchrun(1, "-c", FAILING.format(end="pass")).stderr


def test_a_script_may_end_while_its_weights_are_on_their_way(torchrun):
    script = FAILING.format(end="pass").replace("Linear(3, 1)", "Linear(3, 2_000_000)")
    done = torchrun(2, "-c", f"{script}model.state_dict()", afresh=True)
    assert done.stdout.count("trained to the end") == 2
    assert done.stderr.count("saved or evaluated with learner 0's own weights") == 1


@pytest.mark.parametrize("case", ["unused", "own", "sum", "sum, then own"])
def test_a_script_has_a_default_group_without_making_one(torchrun, case):
    assert torchrun(2, find_program("default_group.py"), case).stdout.count("mean 0.5") == 2
