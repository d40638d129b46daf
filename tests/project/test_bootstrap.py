"""Which build of Horovod `make env` installs, and what the patch changes in horovodrun."""

import importlib.util
import os
import shutil

import pytest
from conftest import REPOSITORY

NCCL = {"HOROVOD_GPU_OPERATIONS": "NCCL"}


@pytest.fixture
def bootstrap(tmp_path, monkeypatch):
    spec = importlib.util.spec_from_file_location("bootstrap", REPOSITORY / "tools/bootstrap.py")
    spec.loader.exec_module(module := importlib.util.module_from_spec(spec))
    module.STAMPS, module.installed_version = tmp_path, lambda _package: "1"
    for name in module.given_variables(module.GPU_VARIABLES):
        monkeypatch.delenv(name)
    return module


@pytest.fixture
def make(bootstrap):
    def run(choice=None, has_gpu=False, fails=False):
        """Returns the variables of the builds that it has tried to install."""
        tried = []

        def install(_mpi, variables):
            tried.append(variables)
            if variables and fails:
                raise bootstrap.Failed(bootstrap.cause("CMake Error at Find.cmake:2 (message):\n  No NCCL\nerror: 1"))

        bootstrap.install_horovod, bootstrap.has_gpu = install, lambda: has_gpu
        bootstrap.set_up_horovod("openmpi", choice)
        return tried

    return run


def test_a_gpu_chooses_nccl_and_a_host_without_one_keeps_it(make):
    assert [make(), make(has_gpu=True), make()] == [[{}], [NCCL], []]


def test_a_choice_is_remembered(make):
    assert [make("nccl"), make(), make("cpu"), make(has_gpu=True)] == [[NCCL], [], [{}], []]


def test_the_variables_of_horovod_are_remembered_and_kept_from_other_builds(make, bootstrap, monkeypatch):
    own = NCCL | {"HOROVOD_CUDA_HOME": "/opt/cuda"}
    with monkeypatch.context() as exported:
        for name, value in own.items():
            exported.setenv(name, value)
        assert make() == [own] and not own.keys() & bootstrap.build_environment("openmpi")
    assert make() == []


def test_a_failed_build_gives_its_reason_and_is_repeated_only_on_request(make, capsys):
    assert [make(has_gpu=True, fails=True), make(has_gpu=True), make("nccl"), make()] == [[NCCL, {}], [], [NCCL], []]
    assert capsys.readouterr().out.count("the build for GPUs failed: CMake Error: No NCCL") == 2


@pytest.mark.skipif(shutil.which("ompi_info") is None, reason="the setting is Open MPI's")
@pytest.mark.parametrize(
    ("variables", "mpi_args", "file", "is_chosen"),
    [
        ({}, None, "", False),
        ({}, "--mca pml_base_verbose 1", "# pml = ucx", False),
        ({"OMPI_MCA_pml": "ucx"}, None, "", True),
        ({}, "--mca pml ucx", "", True),
        ({}, "-x OMPI_MCA_pml=ucx", "", True),
        ({}, None, "pml = ucx", True),
    ],
)
def test_horovodrun_asks_for_ob1_unless_a_pml_is_chosen(tmp_path, monkeypatch, variables, mpi_args, file, is_chosen):
    runner = pytest.importorskip("horovod.runner.mpi_run")
    from horovod.runner.common.util.settings import Settings

    (tmp_path / "params.conf").write_text(f"{file}\n")
    monkeypatch.setenv("OMPI_MCA_mca_base_param_files", str(tmp_path / "params.conf"))
    monkeypatch.delenv("OMPI_MCA_pml", raising=False)
    monkeypatch.setattr(runner, "is_open_mpi", lambda _env: True)
    commands = []
    monkeypatch.setattr(os, "execve", lambda _shell, words, _env: commands.append(words[-1]))
    runner.mpi_run(Settings(num_proc=1, hosts="localhost:1", extra_mpi_args=mpi_args), None, variables, ["true"])
    assert ("-mca pml ob1" in commands[0]) != is_chosen
