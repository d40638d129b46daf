"""examples/elastic.py shows its progress, and says when it resumes."""

import pytest
from conftest import REPOSITORY


@pytest.mark.mpi
def test_progress_and_resuming_are_printed_once(torchrun, tmp_path, soak):
    example = (REPOSITORY / "examples/elastic.py").read_text()
    if not soak:
        example = example.replace("4000", "400")  # samples
    first, second = (torchrun(2, "-c", example, 10, tmp_path).stdout for _ in range(2))
    assert first.count("epoch 10 of 10: loss ") == 1 and "resuming" not in first
    assert second.count(f"resuming after step {400 if soak else 40}: delete {tmp_path} to start again") == 1
