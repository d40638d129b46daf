"""DPSGD in the training loops of other frameworks, and their examples."""

import os
import re
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import pytest
import torch
from conftest import REPOSITORY, find_program

from horovod_dpsgd.errors import MachineError
from horovod_dpsgd.integrations import process_group, warn_if_older
from horovod_dpsgd.integrations.accelerate import callers
from horovod_dpsgd.job.whereabouts import Record, Script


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
    done = mpirun(2, find_program("framework_transformers.py"), tmp_path)
    check_the_example_learned(done)
    assert done.stdout.count("train_runtime") == 8, "only learner 0 logs the example and seven more runs"
    checkpoints = {f"checkpoint-{step}" for step in (2, 4, 6, 8, 9)}
    assert {path.name for path in (tmp_path / "whole").iterdir()} == checkpoints
    assert {"optimizer.pt", "learner_1.pt"} <= files(tmp_path / "whole" / "checkpoint-4")


@pytest.mark.mpi
def test_trainer_gives_every_token_the_same_weight(mpirun, tmp_path):
    pytest.importorskip("accelerate")
    mpirun(2, find_program("trainer_tokens.py"), tmp_path)


@pytest.mark.mpi
def test_accelerate(mpirun, tmp_path, soak):
    pytest.importorskip("accelerate")
    done = mpirun(2, find_program("framework_accelerate.py"), tmp_path)
    check_the_example_learned(done)
    assert files(tmp_path / "model") == {"model.safetensors"}


@pytest.mark.mpi
def test_lightning(mpirun, tmp_path, soak):
    pytest.importorskip("lightning")
    done = mpirun(2, find_program("framework_lightning.py"), tmp_path)
    check_the_example_learned(done)
    names = {"epoch=0.ckpt", "epoch=1.ckpt", "epoch=2.ckpt"}
    assert files(tmp_path / "whole" / "checkpoints") == names | {f"learner_1/{name}" for name in names} | {"last.ckpt"}


@pytest.mark.mpi
def test_frameworks_resume_from_the_newest_of_separate_disks(mpirun, tmp_path):
    pytest.importorskip("accelerate")
    pytest.importorskip("lightning")
    mpirun(2, find_program("frameworks_on_disks.py"), tmp_path, "trainer", "accelerate", "lightning")


@pytest.mark.mpi
def test_a_save_by_rank_0_alone_under_lightning_ends_at_the_stall_timeout(mpirun, tmp_path):
    pytest.importorskip("lightning")
    done = mpirun(2, find_program("lone_save.py"), tmp_path, status=1)
    assert re.search(r"StallError: .*trainer\.save_checkpoint\(\)", done.stderr)


@pytest.mark.parametrize(("labels", "divisor"), [([-100, -100], 1), ([3, 4], 2)])
def test_trainer_never_divides_a_loss_by_zero_labels(tmp_path, labels, divisor):
    pytest.importorskip("accelerate")
    from transformers import TrainingArguments

    from horovod_dpsgd.integrations.transformers import Trainer, _Decentralized

    arguments = TrainingArguments(tmp_path, use_cpu=True, report_to=[])
    trainer = Trainer(torch.nn.Linear(1, 1), arguments, compute_loss_func=print)
    trainer.__class__ = _Decentralized  # `decentralized` would start a process group
    assert trainer.get_batch_samples(iter([{"labels": torch.tensor([labels])}]), 1, "cpu")[1] == divisor


@pytest.mark.parametrize(("collectives", "is_past"), [(4, False), (5, True)])
def test_calls_in_an_earlier_process_group_do_not_put_a_rank_ahead(collectives, is_past):
    """After accelerate's `end_training`, the next trial of a script counts its calls from zero."""
    own = Record(Script(collectives=1), "", collectives=5, steps=0)
    other = Record(Script(collectives=9), "", collectives, steps=0)
    with mock.patch.object(callers.distributed, "is_initialized", return_value=True):
        assert callers._is_past(other, own, is_of_learner=False, was_missed=False) == is_past


def test_lightning_is_refused_in_an_elastic_job(monkeypatch):
    pytest.importorskip("lightning")
    from horovod_dpsgd.integrations.lightning import DecentralizedStrategy

    monkeypatch.setenv("DPSGD_MEET", "127.0.0.1:29400")
    with pytest.raises(MachineError, match="Lightning cannot work in an elastic job"):
        DecentralizedStrategy()


@pytest.mark.parametrize(("version", "is_old"), [("4.9.1", True), ("4.56.0.dev0", False), ("5.1.0rc1", False)])
def test_an_old_framework_is_named(caplog, version, is_old):
    warn_if_older(SimpleNamespace(__name__="framework", __version__=version), "4.56")
    assert (f"framework {version} is not supported" in caplog.text) == is_old


def test_a_trainer_that_would_count_its_own_steps_is_refused_in_an_elastic_job(monkeypatch):
    pytest.importorskip("accelerate")
    from horovod_dpsgd.integrations.transformers import Trainer, decentralized

    monkeypatch.setenv("DPSGD_MEET", "127.0.0.1:29400")
    monkeypatch.delattr(Trainer, "set_initial_training_values")
    with pytest.raises(MachineError, match="upgrade transformers"):
        decentralized(Trainer)


def test_a_trainer_that_gathers_rewards_is_refused_in_an_elastic_job(monkeypatch, capsys):
    pytest.importorskip("accelerate")
    from horovod_dpsgd.integrations.transformers import Trainer, decentralized

    monkeypatch.setenv("DPSGD_MEET", "127.0.0.1:29400")
    monkeypatch.setattr(process_group, "imitate_torchrun", lambda: None)
    custom = type("Custom", (type("GRPOTrainer", (Trainer,), {}),), {})
    monkeypatch.setenv("DPSGD_PLACES", "1")
    assert issubclass(decentralized(custom), custom)
    monkeypatch.setenv("DPSGD_PLACES", "2")
    with pytest.raises(SystemExit, match=r"^2$"):
        decentralized(custom)
    assert "error: Custom cannot work in an elastic job" in capsys.readouterr().err


@pytest.mark.parametrize(("has_xpu", "backend"), [(False, "gloo"), (True, "cpu:gloo,xpu:xccl")])
def test_frameworks_get_the_cpu_only_without_any_accelerator(has_xpu, backend):
    with (
        mock.patch.dict(os.environ, {"DPSGD_MEET": "127.0.0.1:29400"}),
        mock.patch("torch.cuda.is_available", return_value=False),
        mock.patch("torch.xpu.is_available", return_value=has_xpu),
        mock.patch.object(process_group, "connect_any"),
        mock.patch.object(process_group.processes, "at_orderly_exit"),
        mock.patch.object(process_group, "distributed") as distributed,
    ):
        distributed.is_initialized.return_value = False
        distributed.Backend.default_device_backend_map = {"cpu": "gloo", "xpu": "xccl"}
        process_group.imitate_torchrun()
        assert ("ACCELERATE_USE_CPU" in os.environ) != has_xpu
        assert distributed.init_process_group.call_args.args == (backend,)


@pytest.mark.mpi
@pytest.mark.slow  # the tests above run the examples with MPI. platforms/test_simulated_gpu.py covers torchrun
@pytest.mark.parametrize("example", ["huggingface_accelerate", "lightning_trainer"])
def test_examples_train_without_mpi(torchrun, tmp_path, example):
    pytest.importorskip("accelerate")
    pytest.importorskip("lightning")
    done = torchrun(2, REPOSITORY / "examples" / f"{example}.py", tmp_path)
    check_the_example_learned(done)
    assert "have equal weights" not in done.stderr, "each learner has its own part of the data"
