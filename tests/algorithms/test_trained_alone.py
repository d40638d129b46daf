"""A partner that arrives does not wreck what one learner has trained, at a curvature between 1/lr and 2/lr."""

import json
import logging

import pytest
import torch
from conftest import HUNG, find_program, run

from horovod_dpsgd.algorithms.trained_alone import MIN_STEPS, TrainedAlone

PROGRAM = find_program("sharp_quadratic.py")
SHARP, WARNING = 1.9, "has trained alone"


@pytest.fixture
def elastic(loaded_python):
    def start(learners, *arguments, options=()):
        launcher = [loaded_python, "-m", "horovod_dpsgd.elastic", f"--learners={learners}", "--max-restarts=0"]
        return run([*launcher, *options, *map(str, arguments)], HUNG, 0)

    return start


def weights(folder):
    return [json.loads((folder / f"{rank}.json").read_text()) for rank in range(2)]


def assert_converged(folder):
    """Under eq. 2 the difference of the two weights would grow by a factor of 1.9 in each step."""
    for own in weights(folder):
        assert max(map(abs, own)) < 4 and abs(own[-1]) < 0.05  # the mean of the targets is 0


@pytest.mark.mpi
def test_a_learner_joins_a_lone_one(elastic, tmp_path):
    done = elastic(2, PROGRAM, tmp_path, SHARP, 60, "checkpointing", "late", options=["--min-learners=1"])
    assert_converged(tmp_path)
    assert done.stderr.count(WARNING) == 1


@pytest.mark.mpi
def test_an_elastic_job_resumes_on_more_learners_and_keeps_the_order_in_later_resumes(elastic, tmp_path):
    for learners, steps in (1, 30), (2, 35), (2, 90):
        elastic(learners, PROGRAM, tmp_path, SHARP, steps, "checkpointing")
    assert_converged(tmp_path)


@pytest.mark.mpi
def test_a_fixed_group_loads_the_state_of_a_lone_learner(torchrun, tmp_path):
    for learners, steps in (1, 30), (2, 90):
        torchrun(learners, PROGRAM, tmp_path, SHARP, steps, "state_dict")
    assert_converged(tmp_path)


@pytest.mark.mpi
def test_an_undisturbed_job_is_eq_2_bit_for_bit(elastic, tmp_path):
    done = elastic(2, PROGRAM, tmp_path, 0.75, 30, "checkpointing")
    own, targets, expected = torch.zeros(2), torch.tensor([1.0, -1.0]), []
    for _ in range(30):
        own = own.mean() - 0.75 * (own - targets)
        expected.append(own)
    assert weights(tmp_path) == torch.stack(expected).T.tolist() and WARNING not in done.stderr


def test_where_the_order_cannot_help_the_warning_names_a_remedy(caplog):
    alone = TrainedAlone(can_reorder=False)
    with caplog.at_level(logging.WARNING):
        for learners in [2, *[1] * (MIN_STEPS - 1), 2]:
            alone.note_step(learners, may_warn=True)
        assert not caplog.records
        for learners in 1, 2, 2:
            alone.note_step(learners, may_warn=True)
    assert caplog.text.count("halve the learning rate") == 1 and not alone.needs_update_first
