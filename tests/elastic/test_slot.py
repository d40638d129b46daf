"""Which learners the launcher brings back when the job begins again."""

from types import SimpleNamespace

import pytest

from horovod_dpsgd.elastic.__main__ import Slot
from horovod_dpsgd.job.elastic import records
from horovod_dpsgd.job.elastic.options import CUT_OFF


@pytest.mark.parametrize(
    ("record", "expected"),
    [({records.WAS_CUT_OFF: "1"}, [True, True, False]), ({records.HAS_STATE: "1"}, [False] * 3)],
    ids=["cut off", "the script's own status"],
)
def test_only_a_learner_that_was_cut_off_returns_and_only_within_max_restarts(record, expected):
    learner = SimpleNamespace(status=CUT_OFF, record=record, started=float("inf"))
    slot = Slot(lambda _: learner, needs_store=False)
    answers = []
    for _ in expected:
        assert slot.replace(max_restarts=2) is None
        answers.append(slot.may_return(max_restarts=2))
    assert answers == expected
