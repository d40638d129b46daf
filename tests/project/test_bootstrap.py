"""Which builds of PyTorch and Horovod `make env` installs, and what the patch changes in horovodrun."""

import importlib.util
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path
from unittest import mock

import pytest
from conftest import REPOSITORY

from horovod_dpsgd.job.groups import openmpi

NCCL = {"HOROVOD_GPU_OPERATIONS": "NCCL"}
# RDMA cards: the driver, and the state of the port
MELLANOX = ("mlx5_core", "4: ACTIVE")
NO_LINK = ("mlx5_core", "1: DOWN")


@pytest.fixture
def bootstrap(tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(REPOSITORY / "tools")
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


def stand_in(path, script):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(f"#!/bin/sh\n{script}\n")
    path.chmod(0o755)


@pytest.fixture
def make_packages(bootstrap, tmp_path, monkeypatch):
    monkeypatch.setenv("PATH", str(tmp_path / "bin"))
    bootstrap.VENV = tmp_path
    bootstrap.WHEELS = tmp_path / "wheels"
    monkeypatch.delenv("CXX", raising=False)
    stand_in(tmp_path / "bin/c++", "echo '#define __GNUC__ 12'")
    site = tmp_path / "lib/python3.15/site-packages"
    for name in ("torch", "nvidia_nccl_cu13-2.0.dist-info", "numpy-2.0.dist-info", "nvidia/nccl/lib"):
        (site / name).mkdir(parents=True)
    (site / "nvidia/nccl/lib/libnccl.so.2").write_text("PyTorch's")

    def run(version="", index="", driver=None, capabilities=""):
        """Returns the arguments of each installation and removal."""
        calls = []

        def install(*words):
            print("downloading")
            calls.append(words)
            cuda = "12.6" if "torch==2.15.0+cu126" in words else "13.2"
            (site / "torch/version.py").write_text(f"debug = False\ncuda: Optional[str] = '{cuda}'\n")

        if driver:
            answers = f"*=driver_version) echo {driver};; *=compute_cap) printf '%s\\n' {capabilities};;"
            stand_in(tmp_path / "bin/nvidia-smi", f"case $1 in {answers} esac")
        bootstrap.install, bootstrap.pip = install, lambda *words, log: calls.append(words)
        bootstrap.set_up_packages(version, index)
        return calls

    return run


@pytest.mark.parametrize(
    ("driver", "capabilities", "warning"),
    [
        (None, "", None),
        ("NVIDIA-SMI has failed", "NVIDIA-SMI has failed", None),
        ("580.65.06", "7.5 12.0", None),
        ("580.65.06", "8.0 7.0", "a GPU has 7.0"),
        ("535.183.01", "9.0", "this machine has 535"),
        ("470.82.01", "not a valid field", "this machine has 470"),
    ],
)
def test_unusable_gpus_are_named_before_the_download(make_packages, capsys, driver, capabilities, warning):
    installed = make_packages(driver=driver, capabilities=capabilities)[-1]
    assert any(word.startswith("numpy") for word in installed)
    before_download = capsys.readouterr().out.partition("downloading")[0]
    assert ("TORCH_INDEX=" in before_download) == bool(warning) and (warning or "") in before_download
    assert make_packages() == []


@pytest.mark.parametrize(
    ("macros", "is_too_old"),
    [("__GNUC__ 10", True), ("__GNUC__ 11", False), ("__GNUC__ 4\n#define __clang__ 1", False)],
)
def test_an_old_gcc_is_found_before_the_download(make_packages, bootstrap, tmp_path, capsys, macros, is_too_old):
    stand_in(tmp_path / "bin/c++", f"echo '#define {macros}'")
    if is_too_old:
        with pytest.raises(bootstrap.Failed, match="needs GCC 11 or newer"):
            make_packages()
        assert "downloading" not in capsys.readouterr().out
        (bootstrap.WHEELS / "horovod-built-on-another-host").mkdir(parents=True)
    assert make_packages()


def test_an_existing_environment_changes_its_pytorch_only_on_request(make_packages, capsys):
    make_packages()
    assert make_packages(driver="550.54.15", capabilities="7.0") == []
    assert "WARNING" in capsys.readouterr().out
    removed, installed = make_packages("2.15.0+cu126")
    assert {"uninstall", "torch", "nvidia_nccl_cu13"} <= set(removed) and "numpy" not in removed
    assert "torch==2.15.0+cu126" in installed and "WARNING" not in capsys.readouterr().out
    assert make_packages() == []
    assert "torch==2.16.0" in make_packages("auto")[-1]


def test_only_pytorch_comes_from_a_named_index(make_packages, bootstrap):
    _, first, second = make_packages("2.15.0+cu126", "file:///wheels")
    assert first == ("--index-url", "file:///wheels", "torch==2.15.0+cu126", "torchvision", "torchaudio<=2.15.0")
    assert second[:3] == first[2:] and "--index-url" not in second
    with pytest.raises(bootstrap.Failed, match="cu126"):
        make_packages("cu126")
    assert make_packages() == []


def test_horovod_gets_the_compiler_and_the_nccl_of_pytorchs_cuda(make_packages, bootstrap, tmp_path, monkeypatch):
    make_packages("2.15.0+cu126")
    monkeypatch.setenv("CUDA_HOME", str(tmp_path / "newer"))
    stand_in(tmp_path / "newer/bin/nvcc", "echo release 13.0, V13.0.88")
    stand_in(tmp_path / "bin/nvcc", "echo release 12.4, V12.4.131")
    variables = bootstrap.assemble_cuda_toolkit(tmp_path / "build")
    assert variables["HOROVOD_CUDA_HOME"] == str(tmp_path)
    assert Path(variables["HOROVOD_NCCL_HOME"], "lib/libnccl.so").read_text() == "PyTorch's"
    with pytest.raises(bootstrap.Failed, match="nvcc of CUDA 7"):
        bootstrap.system_toolkit(7)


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
def test_horovodrun_asks_for_ob1_unless_a_pml_is_chosen(horovodrun, variables, mpi_args, file, is_chosen):
    components = horovodrun([NO_LINK], variables, mpi_args, file)
    assert (components.get("pml") == "ob1") != is_chosen
    assert components["btl"] == "^openib,uct"


def test_horovodrun_leaves_equal_cards_and_a_chosen_btl_to_open_mpi(horovodrun, capsys):
    assert horovodrun([MELLANOX, MELLANOX], file="btl = ^uct,sm") == {}
    assert horovodrun([NO_LINK, NO_LINK], file="btl = self,tcp") == {"pml": "ob1"}
    assert capsys.readouterr().err == ""


@pytest.mark.parametrize(("card", "named"), [(NO_LINK, "no active card"), (("bnxt_en", "4: ACTIVE"), "bnxt_en")])
def test_horovodrun_takes_tcp_if_the_hosts_cards_differ(horovodrun, bootstrap, capsys, card, named):
    settings = bootstrap.OPENMPI_SETTINGS["openmpi-mca-params.conf"]
    assert horovodrun([MELLANOX, card], file=settings) == openmpi.TCP_ONLY
    (line,) = capsys.readouterr().err.splitlines()
    assert "host1: mlx5_core" in line and f"host2: {named}" in line


@pytest.mark.parametrize(
    ("limits", "capabilities", "is_tcp"),
    [((-1, 2**16), 0, True), ((2**23, 2**23), 0, True), ((2**23, 2**23), 1 << 14, False), ((-1, 2**30), 0, False)],
)
def test_horovodrun_takes_tcp_if_a_host_may_lock_little_memory(horovodrun, capsys, limits, capabilities, is_tcp):
    components = horovodrun([MELLANOX, MELLANOX], limits=limits, capabilities=capabilities)
    assert (components == openmpi.TCP_ONLY) == is_tcp == ("ulimit -l" in capsys.readouterr().err)


@pytest.mark.parametrize(
    ("lines", "lsf"),
    [
        ("a\nb\na\nb\n", ""),
        ("# GPUs\na slots=2 max_slots=9\n\nb max-slots=9 slots = 2  # new\r\n", ""),
        ("a:2\nb:2", "a 1 c 1"),
        ("", "a 16 b 16"),
    ],
)
def test_horovodrun_finds_the_hosts_of_a_hostfile_or_an_lsf_job(lines, lsf, tmp_path, monkeypatch):
    launch = pytest.importorskip("horovod.runner.launch")
    (tmp_path / "hosts").write_text(lines)
    if lsf:
        monkeypatch.setenv("LSB_JOBID", "1")
        monkeypatch.setenv("LSB_MCPU_HOSTS", lsf)
    monkeypatch.setattr(sys, "argv", ["", "-np", "4", *[f"--hostfile={tmp_path}/hosts"] * bool(lines), "true"])
    monkeypatch.setattr(launch, "_run_static", lambda args: args.hosts)
    assert launch._run(launch.parse_args()) == "a:2,b:2"


def test_horovodrun_knows_of_mpi_without_loading_pytorch(monkeypatch):
    util = pytest.importorskip("horovod.common.util")
    monkeypatch.delattr(util, "_check_extension_lambda")
    assert util.mpi_built(verbose="not cached")


def test_horovodruns_tcp_option_overrides_the_sites_choice(horovodrun):
    assert horovodrun([MELLANOX], {"OMPI_MCA_pml": "ucx"}, file="osc = ucx", tcp=True) == openmpi.TCP_ONLY


@pytest.mark.skipif(shutil.which("ssh") is None, reason="no ssh")
@pytest.mark.parametrize(
    ("file", "options", "interval", "count"),
    [
        ("", [], 10, 90),
        ("BatchMode yes", ["-p", "2222"], 10, 90),
        ("Host other\nServerAliveInterval 44", [], 10, 90),
        ("Host far\nServerAliveInterval 44", ["-p", "2222"], 44, 3),
        ("ServerAliveCountMax 7", [], 10, 7),
        ("", ["-oServerAliveInterval=44"], 44, 3),
    ],
)
def test_open_mpis_ssh_has_keep_alives_unless_the_user_has_chosen(bootstrap, tmp_path, file, options, interval, count):
    (tmp_path / "config").write_text(f"{file}\n")
    words = [bootstrap.SSH_AGENT, "-G", "-F", tmp_path / "config", *options, "far", "prted"]  # -G only prints settings
    settings = subprocess.check_output(words, stdin=subprocess.DEVNULL, text=True).splitlines()
    assert {f"serveraliveinterval {interval}", f"serveralivecountmax {count}"} <= set(settings)


@pytest.mark.skipif(shutil.which("ompi_info") is None, reason="the option is Open MPI's")
def test_horovodruns_port_and_key_reach_ssh(tmp_path, monkeypatch):
    runner = pytest.importorskip("horovod.runner.mpi_run")
    from horovod.runner.common.util.settings import Settings

    ssh = tmp_path / "ssh"
    ssh.write_text(f'#!/bin/sh\necho "$*" > {tmp_path}/arguments\nexit 1\n')
    ssh.chmod(0o755)
    monkeypatch.setattr(runner, "_get_mpi_implementation", lambda *_, **__: runner._OMPI_IMPL)
    variables = {"PATH": f"{tmp_path}:{os.environ['PATH']}", "HOME": str(tmp_path), "PRTE_MCA_prte_do_not_resolve": "1"}
    settings = Settings(num_proc=1, hosts="far.invalid:1", ssh_port=2222, ssh_identity_file="key", tcp_flag=True)
    with mock.patch.object(os, "execve") as execve:
        runner.mpi_run(settings, None, variables, ["true"])
    _, words, env = execve.call_args.args
    subprocess.run(words, env=env, stdin=subprocess.DEVNULL, capture_output=True, check=False)
    assert "-p 2222 -i key far.invalid" in (tmp_path / "arguments").read_text()


@pytest.fixture
def horovodrun(tmp_path, monkeypatch):
    """A function that returns the components that horovodrun would give to hosts with these cards, by framework."""
    if shutil.which("ompi_info") is None:
        pytest.skip("the settings are Open MPI's")
    runner = pytest.importorskip("horovod.runner.mpi_run")
    from horovod.runner.common.util.settings import Settings

    def in_folder_of_host(command, host, *_, **__):
        return f"cd {tmp_path / host} && echo Welcome && sh -c {command}"

    monkeypatch.setattr(runner.remote, "get_remote_command", in_folder_of_host)
    monkeypatch.setattr(runner.network, "filter_local_addresses", list)
    probe = runner._RDMA_PROBE.replace("/sys/class/infiniband", ".").replace("/proc/self/", "")
    probe = probe.replace("resource.getrlimit(resource.RLIMIT_MEMLOCK)", "int(open('limit').read()), None")
    monkeypatch.setattr(runner, "_RDMA_PROBE", probe)
    monkeypatch.setattr(runner, "is_open_mpi", lambda _env: True)
    monkeypatch.setenv("OMPI_MCA_mca_base_param_files", str(tmp_path / "params.conf"))
    for framework in openmpi.TCP_ONLY:
        monkeypatch.delenv(f"OMPI_MCA_{framework}", raising=False)

    def components(cards, variables=(), mpi_args=None, file="", tcp=False, limits=(-1, -1), capabilities=0):
        (tmp_path / "params.conf").write_text(f"{file}\n")
        slots = []
        for number, (driver, state) in enumerate(cards, 1):
            card = tmp_path / f"host{number}/card"
            shutil.rmtree(card, ignore_errors=True)
            (card / "ports/1").mkdir(parents=True)
            (card / "ports/1/state").write_text(state)
            (card / "device" / driver).mkdir(parents=True)
            (card / "device/driver").symlink_to(driver)
            (card.parent / "limit").write_text(str(limits[number - 1]))
            (card.parent / "status").write_text(f"CapEff:\t{capabilities:016x}\n")
            slots.append(f"host{number}:1")
        settings = Settings(num_proc=1, hosts=",".join(slots), extra_mpi_args=mpi_args, tcp_flag=tcp)
        with mock.patch.object(os, "execve") as execve:
            runner.mpi_run(settings, None, dict(variables), ["true"])
        _, words, env = execve.call_args.args
        exported = re.findall(r"-x OMPI_MCA_(\w+) ", words[-1])
        return {framework: env[f"OMPI_MCA_{framework}"] for framework in exported}

    return components
