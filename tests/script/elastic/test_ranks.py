"""Elastic jobs whose learners have a process group, with DDP or FSDP2 inside."""

import json
import re
import runpy

import pytest
import torch
from conftest import HUNG, REPOSITORY, find_program, run
from torch import nn
from torch.nn.utils import parameters_to_vector, vector_to_parameters
from torch.testing import assert_close

pytestmark = pytest.mark.mpi


PROGRAM = find_program("elastic_ranks.py")


def command(python, learners, ranks, *words):
    options = f"--learners {learners} --ranks-per-learner {ranks} --max-restarts 0".split()
    return [python, "-m", "horovod_dpsgd.elastic", *options, *map(str, words)]


def train(python, learners, ranks, folder, wrapper, epochs, **keywords):
    done = run(command(python, learners, ranks, PROGRAM, folder, wrapper, epochs, json.dumps(keywords)), HUNG, 0)
    return done, [torch.load(folder / f"{rank}.pt") for rank in range(learners * ranks)]


def reference(ranks, epochs):
    """Returns the weights and moving averages of two learners that train by eq. 2, and the first one's moments."""
    program = runpy.run_path(str(PROGRAM))
    (first, data), (second, _) = program["problem"](), program["problem"]()
    models, optimizers = (first, second), [program["optimizer_of"](model) for model in (first, second)]
    batches = torch.arange(len(data)).view(-1, program["BATCH"], 2, ranks).repeat(epochs, 1, 1, 1)
    averages = weights = torch.stack([parameters_to_vector(model.parameters()).detach() for model in models])
    for step, batch in enumerate(batches):
        for k, (model, optimizer) in enumerate(zip(models, optimizers, strict=True)):
            inputs, targets = data[batch[:, k].flatten()]
            optimizer.zero_grad()
            nn.functional.mse_loss(model(inputs), targets).backward()
            nn.utils.clip_grad_norm_(model.parameters(), 0.5)
            vector_to_parameters(weights.mean(0), model.parameters())
            optimizer.param_groups[0]["lr"] = 2 / (100 + step)
            optimizer.step()
        weights = torch.stack([parameters_to_vector(model.parameters()).detach() for model in models])
        averages = averages.lerp(weights, 0.5)
    return weights, averages, torch.cat([state["exp_avg"].flatten() for state in optimizers[0].state.values()])


def check_equation_2(everyone, epochs):
    ranks = len(everyone) // 2
    weights, averages, _ = reference(ranks, epochs)
    for rank, seen in enumerate(everyone):
        assert_close(seen["own"], weights[rank // ranks])
        assert_close([seen["mean"], seen["average"]], [weights.mean(0), averages.mean(0)])
        assert torch.equal(seen["restored"], seen["own"])
        assert (seen["is_first"], seen["mean_rank"]) == (rank == 0, ranks - 0.5)


def test_sharded_learners_train_by_equation_2_and_resume_with_other_ranks(loaded_python, torchrun, tmp_path):
    _, everyone = train(loaded_python, 2, 2, tmp_path, "fsdp", 3)
    check_equation_2(everyone, 3)
    (weights, averages, moments), model = reference(2, 3), runpy.run_path(str(PROGRAM))["problem"]()[0]
    model.load_state_dict(torch.load(max((tmp_path / "saved").iterdir()))["model"])
    assert_close(parameters_to_vector(model.parameters()), weights.mean(0))

    def check_start(seen, step, epoch, *tensors):
        assert (seen["first_step"], seen["first_epoch"]) == (step, epoch)
        assert_close((seen["first_weights"], seen["moments"], seen["first_average"]), tensors)

    torchrun(3, PROGRAM, tmp_path, "mesh", 4, "{}")  # a fixed group, whose epoch has 6 steps instead of 4
    check_start(before := torch.load(tmp_path / "2.pt"), 12, 3, weights.mean(0), moments, averages.mean(0))
    _, (seen,) = train(loaded_python, 1, 1, tmp_path, "fsdp", 5)
    check_start(seen, 18, 4, before["mean"], before["last_moments"], before["average"])


@pytest.mark.parametrize(("wrapper", "ranks"), [("ddp", 1), ("plain", 2)])
def test_unsharded_learners_train_by_equation_2(loaded_python, tmp_path, wrapper, ranks):
    check_equation_2(train(loaded_python, 2, ranks, tmp_path, wrapper, 2)[1], 2)


@pytest.mark.parametrize(
    ("wrapper", "asynchronous"),
    [
        ("ddp", False),
        ("fsdp", True),
        pytest.param("ddp", True, marks=pytest.mark.slow),
        pytest.param("fsdp", False, marks=pytest.mark.slow),
    ],
)
def test_ranks_agree_through_a_death_and_a_preemption(loaded_python, tmp_path, wrapper, asynchronous):
    keywords = {"asynchronous": asynchronous, "compression": 4, "rescale_updates": True}
    done, everyone = train(loaded_python, 2, 2, tmp_path, wrapper, 0, **keywords)
    assert re.findall(r"ended by signal (\d+): a new learner starts", done.stderr) == ["9", "15"]
    assert len(list((tmp_path / "saved").iterdir())) == 2  # at the preemption, and at the end
    for leader, life in [(0, 0), (2, 0), (2, 1), (2, 2)]:
        first, second = ((tmp_path / f"{leader + k}-{life}.steps").read_text().splitlines() for k in (0, 1))
        assert len(second) >= 12 and first[: len(second)] == second[: len(first)]
    assert everyone[2]["first_step"] == everyone[3]["first_step"] > 12
    assert [seen["owner"] for seen in everyone[2:]] == [0, 1], "each rank has its counterpart's state"
    assert torch.equal(everyone[2]["moments"], everyone[3]["moments"])
    assert all(torch.equal(seen["mean"], everyone[0]["mean"]) and seen["loss"] < 0.01 for seen in everyone)


def test_what_scripts_do_between_steps(loaded_python, tmp_path):
    done = run(command(loaded_python, 2, 2, find_program("elastic_ranks_calls.py"), tmp_path), HUNG, 0)
    assert done.stdout == "passed\n" * 4 and done.stderr.count("learners drift apart in base:") == 1


def test_a_sampler_that_has_asked_the_process_group_is_an_error(loaded_python, tmp_path):
    done = run(command(loaded_python, 2, 1, PROGRAM, tmp_path, "forgetful", 1, "{}"), HUNG, 1)
    assert "Write DistributedSampler(dataset, num_replicas=dpsgd.size(), rank=dpsgd.rank())" in done.stderr


def test_a_learner_ends_at_once_with_the_status_of_the_rank_that_has_failed(loaded_python, tmp_path):
    script = "import os, signal, sys; sys.exit(int(sys.argv[2])) if os.environ['RANK'] == '1' else signal.pause()"
    (tmp_path / "train.py").write_text(script)
    done = run(command(loaded_python, 1, 2, tmp_path / "train.py", "--n", 2), HUNG, 2)
    assert done.stderr.endswith("with status 2: it is not replaced\n")


@pytest.mark.slow
def test_the_sharded_example_ends_at_its_loss_after_the_death_of_a_rank(loaded_python, tmp_path):
    def last_loss(*words):
        done = run(command(loaded_python, 2, 2, *words, REPOSITORY / "examples/sharded_transformer.py"), HUNG, 0)
        (loss,) = re.findall(r"loss ([\d.]+), accuracy", done.stdout)
        return float(loss)

    disturbed = last_loss(find_program("elastic_victim.py"), tmp_path)
    assert (tmp_path / "back").exists()
    assert disturbed == pytest.approx(last_loss(), abs=0.005)  # it begins at 2.4
