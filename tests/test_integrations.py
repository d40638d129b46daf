"""DPSGD in the training loops of other frameworks, and their examples."""

import re
from pathlib import Path

import pytest
from conftest import PROGRAMS, REPOSITORY

from horovod_dpsgd.errors import MachineError


def files(folder: Path) -> set[str]:
    return {str(path.relative_to(folder)) for path in folder.rglob("*") if path.is_file()}


def check_the_example_learned(done) -> None:
    assert "own weights" not in done.stderr, "the frameworks evaluate and save the mean"
    found = re.findall(r"^accuracy ([\d.]+) %", done.stdout, re.MULTILINE)
    assert len(found) == 1, "only one learner prints"
    assert float(found[0]) > 90


@pytest.mark.mpi
def test_transformers_trainer(mpirun, tmp_path):
    pytest.importorskip("accelerate")
    done = mpirun(2, PROGRAMS / "framework_transformers.py", tmp_path)
    check_the_example_learned(done)
    assert done.stdout.count("train_runtime") == 8, "only learner 0 logs the example and seven more runs"
    checkpoints = {f"checkpoint-{step}" for step in (2, 4, 6, 8, 9)}
    assert {path.name for path in (tmp_path / "whole").iterdir()} == checkpoints
    assert {"optimizer.pt", "learner_1.pt"} <= files(tmp_path / "whole" / "checkpoint-4")


@pytest.mark.mpi
def test_accelerate(mpirun, tmp_path):
    pytest.importorskip("accelerate")
    done = mpirun(2, PROGRAMS / "framework_accelerate.py", tmp_path)
    check_the_example_learned(done)
    assert files(tmp_path / "model") == {"model.safetensors"}


@pytest.mark.mpi
def test_lightning(mpirun, tmp_path):
    pytest.importorskip("lightning")
    done = mpirun(2, PROGRAMS / "framework_lightning.py", tmp_path)
    check_the_example_learned(done)
    names = {"epoch=0.ckpt", "epoch=1.ckpt", "epoch=2.ckpt"}
    assert files(tmp_path / "whole" / "checkpoints") == names | {f"learner_1/{name}" for name in names} | {"last.ckpt"}


def test_lightning_is_refused_in_an_elastic_job(monkeypatch):
    pytest.importorskip("lightning")
    from horovod_dpsgd.integrations.lightning import DecentralizedStrategy

    monkeypatch.setenv("DPSGD_MEET", "127.0.0.1:29400")
    with pytest.raises(MachineError, match="Lightning cannot work in an elastic job"):
        DecentralizedStrategy()


@pytest.mark.mpi
@pytest.mark.parametrize("example", ["huggingface_accelerate", "lightning_trainer"])
def test_examples_train_without_mpi(torchrun, tmp_path, example):
    pytest.importorskip("accelerate")
    pytest.importorskip("lightning")
    done = torchrun(2, REPOSITORY / "examples" / f"{example}.py", tmp_path)
    check_the_example_learned(done)
    assert "have equal weights" not in done.stderr, "each learner has its own part of the data"


def test_the_plain_example_is_the_readmes():
    """tests/test_library.py runs this script."""
    script = (REPOSITORY / "examples" / "three_lines.py").read_text().split('"""\n\n', 1)[1]
    assert f"```python\n{script}```" in (REPOSITORY / "README.md").read_text()
