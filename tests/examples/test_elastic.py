"""examples/elastic.py shows its progress, and says when it resumes."""

import pytest
from conftest import REPOSITORY


@pytest.mark.mpi
def test_progress_and_resuming_are_printed_once(torchrun, tmp_path, soak):
    epochs = 10 if soak else 2
    first, second = (torchrun(2, REPOSITORY / "examples/elastic.py", epochs, tmp_path).stdout for _ in range(2))
    assert first.count(f"epoch {epochs} of {epochs}: loss ") == 1 and "resuming" not in first
    assert second.count(f"resuming after step {40 * epochs}: delete {tmp_path} to start again") == 1
