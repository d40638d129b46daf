"""examples/elastic.py shows its progress, and says when it resumes."""

import pytest
from conftest import REPOSITORY


@pytest.mark.mpi
def test_progress_and_resuming_are_printed_once(torchrun, tmp_path):
    first, second = (torchrun(2, REPOSITORY / "examples/elastic.py", 10, tmp_path).stdout for _ in range(2))
    assert first.count("epoch 10 of 10: loss ") == 1 and "resuming" not in first
    assert second.count(f"resuming after step 400: delete {tmp_path} to start again") == 1
