"""Scripts for Horovod train by DPSGD."""

import re
import shutil
import sys
from unittest.mock import Mock

import pytest
import torch
from conftest import REPOSITORY, find_program

import horovod_dpsgd as dpsgd
from horovod_dpsgd.script import horovod_compat


@pytest.mark.mpi
def test_a_script_keeps_horovods_calls_and_a_stall_names_them(mpirun):
    pytest.importorskip("horovod")
    done = mpirun(2, find_program("with_horovod.py"), status=None, env={"HOROVOD_CYCLE_TIME": "2"})
    assert done.stdout.count("all checks passed") == 2, done.stderr
    assert done.returncode != 0 and re.search(r"StallError: .* a collective call of Horovod", done.stderr)
    assert done.stderr.count("horovodrun --cycle-time-ms") == 1


@pytest.mark.mpi
def test_the_example_resumes_and_ends_at_horovods_loss(mpirun, tmp_path, soak):
    pytest.importorskip("horovod")

    def losses(folder, *options):
        done = mpirun(2, REPOSITORY / "examples/horovod_training.py", tmp_path / folder, *options)
        assert not re.search(r"learner|rank \d", done.stderr), "no warning"
        return [float(loss) for loss in re.findall(r"held-out loss ([\d.]+)", done.stdout)]

    by_horovod = losses("horovod", "--plain")
    first = losses("dpsgd", "--stop-after", 5)
    shutil.copytree(tmp_path / "dpsgd", tmp_path / "copy")
    loaded, last = losses("dpsgd")
    assert first[0] == by_horovod[0] and loaded == first[-1]
    assert last == pytest.approx(by_horovod[-1], rel=0.1) and last < first[0] / 5
    if soak:  # each resumes the other's checkpoint
        assert losses("copy", "--plain") == pytest.approx([loaded, last], rel=0.1)
        loaded, _, last = losses("horovod", "--stop-after", 8, "--fp16")
        assert last < loaded == by_horovod[-1]


def test_reordered_ranks_and_an_mpi_without_threads_get_a_warning(monkeypatch, caplog):
    hvd = Mock(size=lambda: 2, rank=lambda: 0, mpi_threads_supported=lambda: False)
    monkeypatch.setitem(sys.modules, "horovod.torch", hvd)
    horovod_compat.check_job(Mock(size=2, rank=1))
    assert "Horovod's rank 0 is rank 1 of the job" in caplog.text
    assert "--mpi-threads-disable" in caplog.text


def test_a_stall_does_not_name_a_horovod_that_is_only_imported(monkeypatch):
    monkeypatch.setitem(sys.modules, "horovod.torch", Mock(is_initialized=lambda: False))
    assert horovod_compat.stall_hint() is None


@pytest.mark.parametrize("name", ["synchronize", "skip_synchronize", "set_backward_passes_per_step"])
def test_horovods_methods_do_not_hide_those_of_the_wrapped_optimizer(name):
    model = torch.nn.Linear(2, 1)
    plain = torch.optim.SGD(model.parameters())
    optimizer = dpsgd.DecentralizedOptimizer(plain, model)
    setattr(plain, name, lambda stream: f"waited for {stream}")
    assert getattr(optimizer, name)("copies") == "waited for copies"
    setattr(optimizer, name, False)
    assert getattr(plain, name) is getattr(optimizer, name) is False
    optimizer.close()
