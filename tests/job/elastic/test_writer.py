"""The rule that chooses the writer of a mean. tests/simulation checks it in whole jobs."""

from itertools import combinations

import pytest
from support.elastic_networks import Networks

from horovod_dpsgd.job.elastic.writer import Candidate, WriterRole, choose_writer

OLDEST, SECOND, THIRD = (Candidate(False, generation, place, step=7) for generation, place in [(1, 4), (2, 0), (2, 1)])


@pytest.mark.parametrize(
    ("members", "absent", "quorum", "place"),
    [
        ([THIRD, SECOND, OLDEST], [], 1, 4),
        ([THIRD, SECOND, OLDEST._replace(is_broken=True)], [], 1, 0),
        ([THIRD, SECOND], [OLDEST], 2, 0),
        ([OLDEST], [SECOND, THIRD], 1, None),
        ([OLDEST], [], 2, None),
        ([OLDEST], [SECOND], 1, 4),
        ([OLDEST], [SECOND._replace(step=50)], 1, None),
    ],
)
def test_the_oldest_healthy_member_of_the_majority_writes(members, absent, quorum, place):
    assert choose_writer(members, absent, quorum) == place


@pytest.mark.parametrize("succeeds_between", [False, True])
def test_a_writers_error_counts_as_repeated_unless_a_write_has_succeeded_since(succeeds_between):
    with Networks(1).add_training(1) as (network,):
        network.note(step=3)

        def writing():
            role = WriterRole(network)
            role.note_mean([Candidate.of(network.status)], network.training(), is_of_weights=True)
            role.note_read(is_first=True)
            return role

        first, second, third = writing(), writing(), writing()
        assert not first.note_error(OSError())
        network.note(step=7)
        if succeeds_between:
            second.note_step({})
        assert third.note_error(OSError()) != succeeds_between


def test_of_two_groups_that_see_each_other_exactly_one_writes():
    everyone = {OLDEST, SECOND, THIRD, Candidate(False, 3, 2, step=9)}
    for group in (set(group) for size in (1, 2) for group in combinations(everyone, size)):
        writers = choose_writer(group, everyone - group), choose_writer(everyone - group, group)
        assert writers.count(None) == 1
