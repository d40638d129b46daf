"""The doctor: how it judges what it finds, and what it finds in real jobs."""

from __future__ import annotations

import importlib.util
import re
import sys
from types import SimpleNamespace

import pytest
from conftest import HUNG, REPOSITORY, mpi_library, run, slow

from benchmarks.measurements.harness.mpi import is_mpich
from benchmarks.measurements.two_hosts.netns import run_on_host1, why_not
from horovod_dpsgd.doctor import __main__ as command
from horovod_dpsgd.doctor import findings, probes
from horovod_dpsgd.doctor.findings import Facts
from horovod_dpsgd.gossip.transports import shared_memory

OPEN_MPI_5 = "Open MPI v5.0.11, package: Open MPI user@localhost Distribution, ident: 5.0.11, repo rev: v5.0.11rc1\0"
OPEN_MPI_418 = "Open MPI v4.1.8, package: Open MPI user@localhost Distribution, ident: 4.1.8, repo rev: v4.1.8\0"
OPEN_MPI_414 = "Open MPI v4.1.4, package: Debian OpenMPI, ident: 4.1.4, repo rev: v4.1.4, May 26, 2022\0"
MPICH = "MPICH Version:      4.3.2\nMPICH Release date: Mon Oct  6 11:14:20 AM CDT 2025\nMPICH ABI:          17:2:5\n"
MPICH_42 = "MPICH Version:      4.2.0\nMPICH Release date: Fri Feb  9 12:29:21 CST 2024\n"
INTEL = "Intel(R) MPI Library 2021.12 for Linux* OS\n"
CRAY = "MPI VERSION    : CRAY MPICH version 8.1.28.15 (ANL base 3.4a2)\nMPI BUILD INFO : Wed Nov 15 20:57 2023\n"


# Judging


@pytest.mark.parametrize(
    ("text", "family", "version"),
    [
        (OPEN_MPI_5, "Open MPI", "5.0.11"),
        (OPEN_MPI_414, "Open MPI", "4.1.4"),
        (MPICH, "MPICH", "4.3.2"),
        (INTEL, "Intel MPI", "2021.12"),
        (CRAY, "Cray MPICH", "8.1.28.15"),
        ("MVAPICH2 Version      :\t2.3.7\nMVAPICH2 Release date : x\n", "MVAPICH", "2.3.7"),
        ("Some MPI 1\nmore\n", "Some MPI 1", ""),
        ("", "unknown", ""),
    ],
)
def test_library_string_is_understood(text: str, family: str, version: str) -> None:
    assert findings.parse_library(text) == (family, version)


@pytest.mark.parametrize(
    ("library", "nodes", "multiple", "osc", "rdma", "level"),
    [
        (OPEN_MPI_5, 2, True, None, False, "ok"),
        (OPEN_MPI_5, 2, True, "^ucx", False, "ok"),
        (OPEN_MPI_418, 1, True, None, False, "ok"),
        (OPEN_MPI_418, 2, True, None, False, "warn"),  # DPSGD works, AD-PSGD does not
        (OPEN_MPI_418, 2, True, None, True, "ok"),  # UCX over InfiniBand
        (OPEN_MPI_418, 2, True, "sm,ucx", False, "ok"),  # the user's choice: the test of the window decides
        (OPEN_MPI_418, 2, False, None, False, "ok"),
        (OPEN_MPI_414, 1, True, None, False, "warn"),  # corrupts data
        (OPEN_MPI_414, 2, True, None, False, "warn"),
        (MPICH, 2, True, None, False, "ok"),
        (MPICH, 2, True, "ucx", False, "ok"),  # MPICH ignores Open MPI's variable
        (MPICH_42, 1, True, None, False, "warn"),
        (INTEL, 1, True, None, False, "warn"),
        ("", 1, True, None, False, "warn"),
    ],
)
def test_known_bad_libraries(library: str, nodes: int, multiple: bool, osc: str | None, rdma: bool, level: str) -> None:
    assert findings.judge_library(library, nodes, multiple, osc, rdma).level == level


def test_the_window_over_nodes_is_not_tried_where_it_is_known_to_abort() -> None:
    cannot = findings.cannot_make_world_window
    assert cannot(OPEN_MPI_418, 2, True, None, False)
    assert not cannot(OPEN_MPI_418, 1, True, None, False) and not cannot(OPEN_MPI_418, 2, True, "sm,ucx", False)
    assert not cannot(OPEN_MPI_5, 2, True, None, False) and not cannot(MPICH, 2, True, None, False)


@pytest.mark.parametrize(
    ("taken", "level"),
    [([[0, 2], [1, 3]], "ok"), ([[0, 1], [0, 1]], "warn"), ([[0, 1], [3, 4]], "warn"), ([[1, 2], [3, 4]], "warn")],
)
def test_every_number_of_the_counter_goes_to_one_learner(taken: list[list[int]], level: str) -> None:
    found = findings.judge_counter(taken, 0.0021)
    assert found.level == level
    assert ("4 numbers, each taken by one learner, in 2.1 ms per number" in found.detail) == (level == "ok")
    assert ("no --algo adpsgd here" in found.detail) == (level == "warn")


def test_words_for_open_mpi_4_on_two_hosts() -> None:
    detail = findings.judge_library(OPEN_MPI_418, 2, True, None, False).detail
    assert "4.1.8" in detail and "TCP" in detail and "MPI_THREAD_MULTIPLE" in detail and "Open MPI 5" in detail


@pytest.mark.parametrize(
    ("level", "nodes", "expected"), [("multiple", 2, "ok"), ("serialized", 2, "FAIL"), ("single", 1, "warn")]
)
def test_thread_level_matters_between_nodes(level: str, nodes: int, expected: str) -> None:
    assert findings.judge_threads(level, nodes).level == expected


def on(host: str, cores: set[int], node: int = 0, gpus: str = "", machine_cores: int = 4, **versions: str) -> Facts:
    """The facts of a learner on this host."""
    versions = {"torch": "2.9.1", "MPI": "MPICH 4.3.2", **versions}
    return Facts(host, node, frozenset(cores), machine_cores, frozenset(gpus), versions)


def test_learners_are_counted_by_host_and_node() -> None:
    found = findings.judge_launch([on("a", {0}), on("a", {1}), on("b", {0}, node=1)])
    assert (found.level, found.detail) == ("ok", "3 on 2 hosts (a:2,b:1)")
    assert findings.judge_launch([on("a", {0}), on("a", {1}, node=1)]).level == "warn"


@pytest.mark.parametrize(
    ("everyone", "level", "words"),
    [
        ([on("a", {0, 1, 2, 3})] * 2, "ok", "2 per rank"),
        ([on("a", {0, 1}), on("a", {2, 3})], "ok", "2 per rank"),
        ([on("a", {0}), on("a", {1})], "warn", "bound to 2 of 4 cores"),
        ([on("a", {0, 1, 2, 3})] * 5, "warn", "over-subscribed, 5 ranks on 4 cores"),
        ([on("a", {0, 1, 2, 3}), *[on("b", {0, 1, 2, 3})] * 8], "warn", "0.5 per rank; b is over-subscribed"),
    ],
)
def test_cores(everyone: list[Facts], level: str, words: str) -> None:
    found = findings.judge_cores(everyone)
    assert found.level == level and words in found.detail


def test_gpus_are_compared_with_the_learners_of_their_host() -> None:
    assert "CPU" in findings.judge_gpus([on("a", {0})]).detail
    assert findings.judge_gpus([on("a", {0}, gpus="xy")] * 2).level == "ok"
    one_each = findings.judge_gpus([on("a", {0}, gpus="x"), on("a", {0}, gpus="y")])
    assert (one_each.level, one_each.detail) == ("ok", "2 per host")
    short = findings.judge_gpus([on("a", {0}, gpus="xy")] * 2 + [on("b", {0}, node=1, gpus="z")] * 2)
    assert (short.level, short.detail) == ("warn", "1 per host; fewer than ranks on b")


def test_versions_are_compared_between_hosts() -> None:
    assert findings.judge_versions([on("a", {0}), on("b", {0})]).level == "ok"
    torch = findings.judge_versions([on("a", {0}), on("b", {0}, torch="2.8.0")])
    assert torch.level == "FAIL" and "torch is 2.9.1 on a, 2.8.0 on b" in torch.detail
    assert findings.judge_versions([on("a", {0}), on("b", {0}, MPI="Open MPI 5.0.11")]).level == "FAIL"
    horovod = findings.judge_versions([on("a", {0}), on("b", {0}, horovod="0.28.1")])
    assert "horovod is not installed on a, 0.28.1 on b" in horovod.detail


@pytest.mark.parametrize(
    ("count", "text"), [(7, "7 B"), (507 * 2**20, "507 MB"), (1014 * 2**20, "0.99 GB"), (1400 * 2**40, "1400 TB")]
)
def test_sizes_for_people(count: int, text: str) -> None:
    assert findings.human(count) == text


@pytest.mark.parametrize(("model", "level"), [(500, "ok"), (501, "warn"), (5001, "FAIL")])
def test_shared_memory_holds_two_copies_per_learner(monkeypatch, learners, model: int, level: str) -> None:
    """Where only shared memory is lacking, messages would do."""
    free = 1000 if learners.group.uses_mpi else 2000
    monkeypatch.setattr(shared_memory, "free_space", lambda _: (free, "/dev/shm"))
    monkeypatch.setattr(probes, "free_space", lambda _: (10_000, ""))
    found = probes.check_memory(learners, model, True)
    assert found.level == level and ("enlarge /dev/shm" in found.detail) == (level != "ok")
    assert probes.check_memory(learners, model, False).level != "FAIL", "the user did not ask for this size"


def test_the_folder_behind_a_window() -> None:
    maps = (
        "7f6e508ff000-7f6e50a00000 rw-p 00000000 00:00 0 \n"
        "7fb4e93fe000-7fb4e95ff000 rw-s 00000000 00:1b 556          /dev/shm/osc_sm.vm.f4520001.0.3 (deleted)\n"
        "7fb4f0000000-7fb4f0001000 rw-s 00000000 00:1b 557          /tmp/a folder/b\n"
    )
    assert shared_memory.backing_folder(0x7FB4E93FE000, maps) == "/dev/shm"
    assert shared_memory.backing_folder(0x7FB4E95FEFFF, maps) == "/dev/shm"
    assert shared_memory.backing_folder(0x7FB4F0000800, maps) == "/tmp/a folder"
    assert shared_memory.backing_folder(0x7F6E508FF000, maps) == ""
    assert shared_memory.backing_folder(0x1, maps) == ""


@pytest.mark.parametrize(("took", "level"), [(0.015, "ok"), (2.6, "warn")])
def test_a_message_must_not_wait_for_its_sender(took: float, level: str) -> None:
    found = findings.judge_message(took, 3.0)
    assert found.level == level and f"4 MB in {1e3 * took:.1f} ms" in found.detail


HOSTS = ["host1"] * 2 + ["host2"] * 2


def test_flags_on_one_host() -> None:
    lines = findings.flags(OPEN_MPI_5, ["vm"] * 3, 2, ["PATH"], False, False).splitlines()
    mpirun, horovodrun, srun, *hints = lines[2:]
    assert mpirun == "  mpirun -np 3 -H localhost:3 --bind-to none --map-by slot python TRAIN.py"
    assert horovodrun == "  horovodrun -np 3 -H localhost:3 python TRAIN.py"
    assert srun == "  srun --mpi=pmix -N 1 -n 3 --ntasks-per-node=3 --cpus-per-task=2 python TRAIN.py"
    assert any('--hostfile "$PBS_NODEFILE"' in line for line in hints)
    assert not any("btl_tcp_if_include" in line for line in hints)


def test_flags_on_two_hosts_over_tcp() -> None:
    mpirun, horovodrun, srun, *hints = findings.flags(OPEN_MPI_5, HOSTS, 2, ["PATH"], False, True).splitlines()[2:]
    mca = "--mca pml ob1 --mca osc ^ucx --mca btl ^openib,uct,ofi"
    where = "-np 4 -H host1:2,host2:2"
    assert mpirun == f"  mpirun {where} --bind-to none --map-by slot --allow-run-as-root {mca} -x PATH python TRAIN.py"
    assert horovodrun == f'  horovodrun {where} --mpi-args="{mca}" python TRAIN.py'
    assert srun.startswith(
        "  OMPI_MCA_pml=ob1 OMPI_MCA_osc=^ucx OMPI_MCA_btl=^openib,uct,ofi srun --mpi=pmix -N 2 -n 4 "
    )
    assert any("btl_tcp_if_include" in line for line in hints)


def test_flags_with_rdma_leave_the_pml_to_the_library_and_turn_uct_off() -> None:
    mpirun, horovodrun, srun, *hints = findings.flags(OPEN_MPI_5, HOSTS, 2, [], True, False).splitlines()[2:]
    assert mpirun.endswith("--map-by slot --mca btl ^uct python TRAIN.py")
    assert horovodrun.endswith('--mpi-args="--mca btl ^uct" python TRAIN.py')
    assert srun.startswith("  OMPI_MCA_btl=^uct srun")
    assert any("UCX_NET_DEVICES" in line for line in hints)


def test_rdma_needs_a_usable_card_on_every_host() -> None:
    cards = {"host1": ["mlx5_0"], "host2": ["mlx5_1"]}
    assert findings.judge_rdma(cards, "").level == "ok"
    assert findings.judge_rdma(cards, "a low limit") == findings.Finding("warn", "RDMA", "a low limit")
    assert "no active card on host2," in findings.judge_rdma(cards | {"host2": []}, "").detail


def test_flags_for_open_mpi_4_talk_ucx_into_tcp() -> None:
    text = findings.flags(OPEN_MPI_418, HOSTS, 2, [], False, False)
    assert "--mca osc sm,ucx --mca opal_common_ucx_tls any --mca opal_common_ucx_devices any" in text


def test_flags_for_mpich() -> None:
    lines = findings.flags(MPICH, HOSTS, 2, ["PATH"], False, True).splitlines()[2:]
    assert lines[0] == "  mpirun -np 4 -hosts host1:2,host2:2 python TRAIN.py"
    assert lines[2] == "  srun --mpi=pmi2 -N 2 -n 4 --ntasks-per-node=2 --cpus-per-task=2 python TRAIN.py"
    assert any("plugin pmi2" in line for line in lines) and any('-f "$PBS_NODEFILE"' in line for line in lines)


def test_what_a_check_raises_is_a_finding() -> None:
    """One of two learners fails, the other succeeds."""
    problem = "rank 1: Exception: MPI_ERR_WIN: invalid window"
    learners = SimpleNamespace(rank=0, size=2, gather=lambda own: [own, problem])
    for level in ("FAIL", "warn"):
        (found,) = probes.attempt(learners, "window", lambda: [], level=level)  # type: ignore[arg-type]
        assert (found.level, found.title) == (level, "window")
        assert found.detail == problem + " (1 of 2 ranks)"


def test_a_missing_mpi_library_is_one_line(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    def start() -> None:
        raise RuntimeError("cannot load MPI library\nlibmpi.so: cannot open shared object file")

    monkeypatch.setattr(command, "connect", start)
    monkeypatch.setattr(sys, "argv", ["doctor"])
    assert command.main() == 1
    (line,) = capsys.readouterr().out.splitlines()
    assert line.startswith("FAIL  MPI library") and "cannot load MPI library; libmpi.so" in line


# Real jobs

DOCTOR = ("-m", "horovod_dpsgd.doctor")
UNCOMPRESSED = ("--compression", "1")  # which is faster


def printed_findings(stdout: str) -> dict[str, tuple[str, str]]:
    """Title -> (level, detail) for each printed finding."""
    lines = re.findall(r"^(ok|warn|FAIL|skip) +(\S.{15}) (.+)$", stdout, re.MULTILINE)
    return {title.strip(): (level, detail) for level, title, detail in lines}


@pytest.mark.mpi
@pytest.mark.parametrize("n", [1, 2, 3])
def test_one_host(mpirun, n: int) -> None:
    done = mpirun(n, *DOCTOR, *UNCOMPRESSED)
    found = printed_findings(done.stdout)
    assert not [line for line in found.items() if line[1][0] == "FAIL"]
    assert found["ranks"][1].startswith(f"{n} on 1 host")
    assert found["window"][0] == found["AD-PSGD window"][0] == "ok"
    assert f" {10 * n} numbers, each taken by one learner" in found["AD-PSGD window"][1]
    assert n == 1 or found["exchange"] == ("ok", "by shared memory: 6 steps equal eq. 2")
    assert re.search("2 copies of 507 MB|slower messages", found["shared memory"][1])
    if importlib.util.find_spec("horovod") is None:
        assert found["Horovod"][0] == "warn" and "not installed" in found["Horovod"][1]
    else:
        built = r"built with(out)? MPI, with(out)? Gloo, with(out)? NCCL"
        assert re.search(f"{built}|cannot be imported", found["Horovod"][1])
    assert found["message"][0] == "skip"
    assert f"\n  mpirun -np {n} " in done.stdout and f"\n  horovodrun -np {n} -H localhost:{n} python" in done.stdout
    assert done.stdout.count("MPI library") == 1, "only one learner prints"


@pytest.mark.mpi
def test_under_torchrun_weights_are_exchanged_and_compared(torchrun) -> None:
    found = printed_findings(torchrun(2, *DOCTOR, "--model-size", "1MB").stdout)
    assert found["exchange"] == ("ok", "by shared memory: 6 steps equal eq. 2") and " 1 MB in " in found["bandwidth"][1]
    assert found["compression"][0] == found["two ranks"][0] == "ok" and "for 1 MB" in found["cost of a step"][1]
    spoilt = (
        "import sys; from horovod_dpsgd.doctor import __main__ as command\n"
        "from horovod_dpsgd.gossip.transports import staging\n"
        "staging.Staging.copy_in = lambda self, areas: [area.flip(0) for area in areas]\n"
        "sys.exit(command.main())"
    )
    found = printed_findings(torchrun(2, "-c", spoilt, "--model-size", "1MB", status=1).stdout)
    assert found["exchange"] == ("FAIL", "by shared memory: the weights of learners [0, 1] differ from eq. 2")


ELASTIC = ("-m", "horovod_dpsgd.elastic", "--learners", "2")
SMALL = ("--model-size", "256KB")


def test_an_elastic_job_keeps_the_mean_and_its_learners_come_closer(loaded_python) -> None:
    done = run([loaded_python, *ELASTIC, "--ranks-per-learner", "2", *DOCTOR, *SMALL, "--asynchronous"], HUNG, 0)
    found = printed_findings(done.stdout)
    assert found["elastic job"][0] == found["cost of a step"][0] == "ok" and len(done.stdout.splitlines()) == 2


@pytest.mark.parametrize("fault", [{"mixing_strength": 0.001}, {"weight_decay": 0.001}], ids=["apart", "another mean"])
def test_an_elastic_job_that_trains_wrongly_fails_and_is_not_restarted(loaded_python, tmp_path, fault) -> None:
    owner = "dpsgd.DecentralizedOptimizer" if "mixing_strength" in fault else "torch.optim.SGD"
    (tmp_path / "spoilt.py").write_text(
        "import functools, sys, torch, horovod_dpsgd as dpsgd; from horovod_dpsgd.doctor.__main__ import main\n"
        f"{owner}.__init__ = functools.partialmethod({owner}.__init__, **{fault})\n"
        "sys.exit(main())"
    )
    done = run([loaded_python, *ELASTIC, str(tmp_path / "spoilt.py"), *SMALL, *UNCOMPRESSED], HUNG, 2)
    assert done.stdout.startswith("FAIL  elastic job") and "a new learner" not in done.stderr


@pytest.mark.mpi
def test_a_message_between_nodes_that_are_pretended(mpirun) -> None:
    done = mpirun(2, *DOCTOR, *UNCOMPRESSED, "--pretend-nodes")
    found = printed_findings(done.stdout)
    assert found["AD-PSGD window"][0] == "ok"
    assert found["message"][0] == "ok"
    assert found["exchange"] == ("ok", "by one-sided MPI: 6 steps equal eq. 2")
    level, detail = found["other transport"]
    assert level == "ok" and detail.startswith("with DPSGD_TRANSPORT=messages, by MPI messages: 6 steps equal eq. 2; ")


@pytest.mark.mpi
def test_a_model_that_does_not_fit_fails(mpirun) -> None:
    done = mpirun(2, *DOCTOR, "--model-size", "100TB", status=1)
    level, detail = printed_findings(done.stdout)["shared memory"]
    assert level == "FAIL" and "need 4.4e+08 MB of shared memory" in detail
    assert "Flags to use on this cluster" in done.stdout
    assert "Traceback" not in done.stderr


@pytest.mark.mpi
def test_threads_are_asked_for_between_nodes(mpirun) -> None:
    done = mpirun(2, *DOCTOR, "--pretend-nodes", status=1, env={"MPI4PY_RC_THREAD_LEVEL": "funneled"})
    found = printed_findings(done.stdout)
    assert found["thread level"][0] == "FAIL" and found["window"][0] == "skip"
    assert "Traceback" not in done.stderr


@pytest.mark.mpi
def test_an_argument_that_is_not_understood_is_one_line(mpirun) -> None:
    done = mpirun(2, *DOCTOR, "--model-size", "big", status=2)
    assert done.stdout == ""
    assert [line for line in done.stderr.splitlines() if "horovod_dpsgd" in line] == [
        "python -m horovod_dpsgd.doctor: error: argument --model-size: 'big' is not a size such as 64, 16KB or 1.5GB"
    ]


@pytest.mark.mpi
def test_a_window_that_mpi_refuses_is_a_finding(mpirun) -> None:
    """Open MPI runs without its component for shared memory, and starts before the library can add that."""
    program = (
        "from mpi4py import MPI\n"
        "import sys; from horovod_dpsgd.doctor import __main__ as command\n"
        "sys.exit(command.main())"
    )
    if is_mpich():
        pytest.skip("MPICH has no component that could be left out")
    done = mpirun(2, "-c", program, status=None, env={"OMPI_MCA_osc": "^sm"})
    found = printed_findings(done.stdout)
    assert done.returncode == 1 and found["window"][0] == "FAIL" and "leaves out sm" in found["window"][1]
    assert "Flags to use on this cluster" in done.stdout
    assert "Traceback" not in done.stderr


@pytest.mark.mpi
@pytest.mark.parametrize("problem", [slow("1 / 0"), "1 / us.rank"])
def test_a_window_of_all_that_mpi_refuses_is_a_warning(mpirun, problem: str) -> None:
    """The check fails on all learners, or on one of two. On pretended nodes progress engines run at the same time."""
    program = (
        "import sys; from horovod_dpsgd.doctor import __main__ as command, probes\n"
        f"probes.check_counter = lambda us: [] if {problem} else []\n"
        "sys.exit(command.main())"
    )
    done = mpirun(2, "-c", program, *UNCOMPRESSED, "--pretend-nodes", status=0)
    level, detail = printed_findings(done.stdout)["AD-PSGD window"]
    assert level == "warn" and "rank 0: ZeroDivisionError" in detail
    assert f"({1 if 'rank' in problem else 2} of 2 ranks)" in detail
    assert "Flags to use on this cluster" in done.stdout


@pytest.mark.mpi
@pytest.mark.parametrize(("work", "words"), [("time.sleep(100)", "timed out after 2 s"), ("1 / 0", "ZeroDivision")])
def test_a_check_in_which_learners_hang_ends_in_words(mpirun, work: str, words: str) -> None:
    """Learner 1 sleeps, or fails while learner 0 waits for it."""
    program = (
        "import time; from horovod_dpsgd.job import connecting; from horovod_dpsgd.doctor import probes\n"
        "us = connecting.connect()\n"
        f"probes.attempt(us, 'window', lambda: [{work}] if us.rank else us.barrier() or [], 2)"
    )
    done = mpirun(2, "-c", program, status=None)
    assert done.returncode != 0
    assert "ends the job: window: " in done.stderr and words in done.stderr


@pytest.mark.mpi
@pytest.mark.alone
@pytest.mark.skipif(why_not() is not None, reason=why_not() or "")
def test_two_hosts_and_the_flags_given_for_them(loaded_python, soak) -> None:
    """Runs the doctor over a real network with a plain command, then with the command that it recommends."""
    if "Open MPI) 4" in mpi_library():
        pytest.skip(f"{mpi_library()} cannot make a window over TCP (said in words: test_known_bad_libraries)")
    ranks, hosts = (4, "host1:2,host2:2") if soak else (2, "host1:1,host2:1")
    where = ["-hosts" if is_mpich() else "-H", hosts]
    words = ["mpirun", "-np", str(ranks), *where, "python", *DOCTOR, "--seconds", "1"]
    for _ in range(2):
        words[words.index("python")] = loaded_python
        done = run_on_host1(words, timeout=HUNG, env={"PYTHONPATH": str(REPOSITORY)}, cwd=REPOSITORY)
        found = printed_findings(done.stdout)
        assert done.returncode == 0, done.stdout + done.stderr
        assert found["ranks"][1] == f"{ranks} on 2 hosts ({hosts})"
        assert found["exchange"][0] == found["window"][0] == found["AD-PSGD window"][0] == "ok"
        assert "one-sided MPI" in found["exchange"][1] and found["other transport"][0] == "ok"
        assert found["network"][0] == "ok" and found["network"][1].startswith("TCP on eth0")
        assert found["message"][0] == "ok", "over TCP it needs the progress engine"
        recommended = next(line for line in done.stdout.splitlines() if line.startswith("  mpirun "))
        words = [*recommended.removesuffix(" TRAIN.py").split(), *DOCTOR, *UNCOMPRESSED, "--seconds", "1"]
    assert "--mca" in recommended or "-hosts" in recommended
