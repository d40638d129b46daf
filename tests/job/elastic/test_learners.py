"""Which processes may be ranks of an elastic learner."""

import pytest
from conftest import error_line

from horovod_dpsgd.errors import MachineError
from horovod_dpsgd.job.elastic import learners
from horovod_dpsgd.system import processes


@pytest.mark.parametrize(
    ("function", "result", "remedy"),
    [
        ("parent_rank_info", processes.RankInfo(0, 2, 0, 2), '__name__ == "__main__"'),
        ("size_by_pytorch", 4, "--ranks-per-learner"),
    ],
)
def test_a_worker_or_a_rank_of_a_larger_group_takes_no_place(monkeypatch, function, result, remedy):
    monkeypatch.setattr(processes, function, lambda: result)
    assert remedy in error_line(MachineError, learners.connect)
