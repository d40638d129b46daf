"""Learners of several ranks (`ranks_per_learner`)."""

import pytest
from conftest import find_program

from horovod_dpsgd.job import subgroups

PROGRAM = find_program("several_ranks.py")
BETWEEN_LEARNERS = (
    "ddp_before_and_after", "options", "compressed", "shared_budget", "observed_share", "rescaled", "resumed", "errors",
    "overflow",
)  # fmt: skip
WITHIN_A_LEARNER = (
    "equation", "passes_of_one_rank", "skipped", "unusual_gradients", "sparse_and_unfrozen", "checkpointed",
    "loaded_on_rank_0", "recipe",
)  # fmt: skip


@pytest.mark.mpi
def test_learners_of_two_ranks_train_by_equation_2(torchrun, soak):
    checks = () if soak else BETWEEN_LEARNERS
    assert torchrun(6 if soak else 4, PROGRAM, *checks).stdout.count("passed") == (len(checks) or 19)


@pytest.mark.mpi
def test_the_ranks_of_one_learner_agree(torchrun):
    assert torchrun(2, PROGRAM, *WITHIN_A_LEARNER).stdout.count("passed") == len(WITHIN_A_LEARNER)


@pytest.mark.mpi
def test_they_do_under_mpirun_and_with_a_learner_that_has_no_partner(mpirun, soak):
    checks = () if soak else ("one_learner", "uneven")
    assert mpirun(6, PROGRAM, *checks).stdout.count("passed") == (len(checks) or 19)


@pytest.mark.mpi
@pytest.mark.slow  # platforms/test_simulated_gpu.py has a short form
def test_frameworks_clip_the_mean_gradient_of_a_learner(torchrun, tmp_path):
    pytest.importorskip("accelerate")
    pytest.importorskip("lightning")
    done = torchrun(4, find_program("several_ranks_in_frameworks.py"), tmp_path)
    assert done.stdout.count("passed") == 3


@pytest.mark.parametrize(
    ("node_of", "ranks", "members"),
    [
        ((0, 0, 1, 1), None, [[0], [1], [2], [3]]),
        ((0, 1, 0, 1), "host", [[0, 2], [1, 3]]),
        ((0, 1, 0, 1, 0, 0), 2, [[0, 2], [4, 5], [1, 3]]),
        ((0, 0, 1, 1), 4, [[0, 1, 2, 3]]),
    ],
)
def test_a_learner_has_ranks_of_one_host_if_possible(node_of, ranks, members):
    assert subgroups.members(node_of, ranks) == members


def test_unequal_hosts_are_refused():
    with pytest.raises(ValueError, match=r"the hosts have \[3, 1]"):
        subgroups.members((0, 0, 0, 1), "host")


@pytest.mark.parametrize("keys", [{"algo": "ssgd"}, {"diagnostics": True}, {"ranks_per_learner": True}])
def test_recipes_refuse_what_cannot_have_several_ranks(keys):
    pytest.importorskip("pydantic")
    from horovod_dpsgd.training.config.recipe import Recipe

    with pytest.raises(ValueError, match="ranks_per_learner"):
        Recipe(task="t", model="m", lr=0.1, batch_size=8, max_steps=1, **{"ranks_per_learner": "host"} | keys)
