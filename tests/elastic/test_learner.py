"""How `horovod-dpsgd elastic` starts, signals and ends the processes of a learner."""

import json
import os
import re
import signal
import subprocess
import sys
import time
from contextlib import contextmanager

import psutil
import pytest
from conftest import HUNG, slow
from support.elastic_networks import until

from horovod_dpsgd.elastic.__main__ import free_address
from horovod_dpsgd.elastic.learner import divide_gpus
from horovod_dpsgd.system import launching


@contextmanager
def started(folder, script, options, python=sys.executable, before=(), **variables):
    """Runs the command in `folder`. Unless the script uses PyTorch, a module `torch` there stands in for it."""
    if "import torch" not in script:
        (folder / "torch.py").write_text("__version__ = ''\nclass distributed: TCPStore = lambda *_, **__: None")
    (folder / "train.py").write_text(f"import json, os, signal, sys\n{script}")
    words = [*before, python, "-m", "horovod_dpsgd.elastic", *options.split(), "train.py"]
    pipes = dict.fromkeys(["stdin", "stdout", "stderr"], subprocess.PIPE)
    env = launching.environment() | variables
    with subprocess.Popen(words, cwd=folder, env=env, text=True, start_new_session=True, **pipes) as command:
        try:
            yield command
        finally:
            command.kill()


def processes_in(folder):
    """The processes of a job, also if a server has forked them."""
    return [process for process in psutil.process_iter(["cwd"]) if process.info["cwd"] == str(folder)]


TWO_RANKS = "--learners 1 --ranks-per-learner 2"


def test_ranks_get_torchruns_variables_and_end_with_the_command(tmp_path):
    script = "os.write(1, json.dumps(dict(os.environ)).encode() + b'\\n'); signal.pause()"
    with started(tmp_path, script, TWO_RANKS, PET_NNODES="2", RANK="7", GROUP_RANK="3") as command:
        ranks = sorted((json.loads(command.stdout.readline()) for _ in range(2)), key=lambda seen: seen["RANK"])
        command.kill()
        command.communicate(timeout=HUNG)  # until no process has the pipes open
    for rank, seen in enumerate(ranks):
        assert {seen[name] for name in ("RANK", "LOCAL_RANK", "ROLE_RANK")} == {str(rank)}
        assert {seen[name] for name in ("WORLD_SIZE", "LOCAL_WORLD_SIZE", "ROLE_WORLD_SIZE")} == {"2"}
        assert (seen["GROUP_RANK"], seen["MASTER_PORT"]) == ("0", ranks[0]["MASTER_PORT"])


HANDLES_SLOWLY = """
signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM, signal.SIGUSR1})
signal.signal(signal.SIGUSR1, print)
assert signal.getsignal(signal.SIGHUP) == signal.SIG_IGN
os.write(1, b"ready\\n")
signal.sigwait({signal.SIGTERM, signal.SIGUSR1})
if os.environ["RANK"] == "0":
    print(input())
sys.exit(143)
"""


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGUSR1])
def test_a_rank_survives_a_hangup_under_nohup_and_finishes_its_handler(tmp_path, number):
    with started(tmp_path, HANDLES_SLOWLY, TWO_RANKS, before=["nohup"]) as command:
        assert command.stdout.readline() == command.stdout.readline() == "ready\n"
        os.killpg(command.pid, signal.SIGHUP)
        command.send_signal(number)
        deadline = time.monotonic() + HUNG
        while len(processes_in(tmp_path)) > 3:  # until the command has only rank 0 and the store
            assert time.monotonic() < deadline
        with pytest.raises(subprocess.TimeoutExpired):
            command.wait(0.3)
        assert command.communicate("uploaded\n", HUNG)[0] == "uploaded\n" and command.returncode == 143


LEAVES_A_CHILD = """
if os.environ["RANK"] == "0" and os.fork():
    print("last words")
    os._exit(1)
sys.stdin.read()
"""


@pytest.mark.parametrize("ranks", [1, 2])
def test_a_rank_that_dies_leaves_its_output_and_no_children(tmp_path, monkeypatch, ranks):
    monkeypatch.delenv("PYTHONUNBUFFERED", raising=False)
    with started(tmp_path, LEAVES_A_CHILD, f"--learners 1 --ranks-per-learner {ranks} --max-restarts 0") as command:
        command.wait(HUNG)
        deadline = time.monotonic() + HUNG
        while processes_in(tmp_path):
            assert time.monotonic() < deadline
        assert command.stdout.read() == "last words\n"


INTERRUPTS_A_LINE = """
class Slow:
    def __str__(self):
        open("begun", "w").close()
        while not os.path.exists("interrupted"):
            os.sched_yield()
        return "line"

if os.environ["RANK"] == "0":
    print("a slow", Slow(), file=sys.{stream})
else:
    while not os.path.exists("begun"):
        os.sched_yield()
    print("a fast line", file=sys.{stream})
    open("interrupted", "w").close()
"""


@pytest.mark.parametrize("stream", ["stdout", "stderr"])
def test_the_lines_that_ranks_print_at_the_same_time_stay_whole(tmp_path, stream):
    with started(tmp_path, INTERRUPTS_A_LINE.format(stream=stream), TWO_RANKS) as command:
        assert "".join(command.communicate(timeout=HUNG)).splitlines()[:2] == ["a fast line", "a slow line"]


KILLED = """
(path, name), start = os.path.split(os.environ["DPSGD_RECORD"]), len(os.listdir("starts"))
os.mkdir(f"starts/{start}")
print(name, "has-trained" if start == 2 else "has-state", 1, file=open(path, "a"), flush=True)
os.kill(os.getpid(), signal.SIGKILL)
"""


def test_a_learner_that_is_killed_before_it_trains_is_replaced_later_each_time(tmp_path):
    (tmp_path / "starts").mkdir()
    with started(tmp_path, KILLED, "--learners 1") as command:
        lines = [command.stderr.readline() for _ in range(4)]
        command.terminate()
        assert command.wait(HUNG) == 143
    assert [re.findall(r"starts in ([\d.]+) s.*memory", line) for line in lines] == [["0.5"], ["1"], [], ["0.5"]]
    first, third = ((tmp_path / "starts" / name).stat().st_mtime for name in "02")
    assert third - first > 1.4


@pytest.mark.parametrize(
    ("gpus", "hip", "variables", "expected"),
    [
        (4, None, {}, {"CUDA": "2,3"}),
        (3, None, {}, {}),
        (5, None, {"CUDA": "7,6,5,4,3", "HIP": "0"}, {"CUDA": "5,4"}),
        (4, "6.2", {"HIP": "4,5,6,7", "CUDA": "0"}, {"HIP": "6,7", "CUDA": "6,7"}),
        (4, "6.2", {"CUDA": "4,5,6,7"}, {"HIP": "6,7", "CUDA": "6,7"}),
    ],
)
def test_each_learner_gets_its_own_gpus_if_there_are_enough(tmp_path, monkeypatch, gpus, hip, variables, expected):
    (tmp_path / "torch.py").write_text(f"class cuda: device_count = lambda: {gpus}\nclass version: hip = {hip!r}")
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)
    for name, value in variables.items():
        monkeypatch.setenv(f"{name}_VISIBLE_DEVICES", value)
    assert divide_gpus(2, 2)[1] == {f"{name}_VISIBLE_DEVICES": value for name, value in expected.items()}


TRAINS = """
import torch
from torch import distributed
if {when!r} == "before":
    distributed.init_process_group("gloo")
import horovod_dpsgd as dpsgd
model = torch.nn.Linear(4, 1)
dpsgd.init()
if {when!r} == "at its own port":
    os.environ["MASTER_PORT"] = "12355"
if {when!r} in ("after", "at its own port"):
    distributed.init_process_group("gloo")
optimizer = dpsgd.DecentralizedOptimizer(torch.optim.SGD(model.parameters(), 0.1), model)
model(torch.ones(4)).backward()
optimizer.step()
if optimizer.is_first:
    print(os.environ["NCCL_SOCKET_IFNAME"], os.environ.get("NCCL_COMM_ID"), flush=True)
    input()
with optimizer.averaged():
    pass
"""


@pytest.mark.parametrize(("ranks", "when"), [(1, "before"), (1, "at its own port"), (2, "after"), (2, "never")])
def test_a_job_on_one_host_listens_only_on_the_loopback_interface(tmp_path, loaded_python, ranks, when):
    cluster = {"GLOO_SOCKET_IFNAME": "cluster0", "NCCL_SOCKET_IFNAME": "cluster0", "NCCL_COMM_ID": "cluster:1"}
    options = f"--learners 1 --ranks-per-learner {ranks} --max-restarts 0"
    importing = {"TESTS_REIMPORT": "1"} if when == "at its own port" else {}  # that depends on the package's import
    with started(tmp_path, TRAINS.format(when=when), options, loaded_python, **cluster, **importing) as command:
        assert command.stdout.readline() == "=lo None\n", command.communicate("\n", HUNG)[1]
        sockets = [each for process in processes_in(tmp_path) for each in process.net_connections()]  # from /proc
        said = command.communicate("\n", HUNG)[1]
    listening = [each.laddr for each in sockets if not each.raddr]
    assert {address.ip for address in listening} == {"127.0.0.1"} and command.returncode == 0, said
    assert len(listening) >= 3  # the learner, the rendezvous and the store


CHOOSES_ADDRESSES = """
assert "torch" not in sys.modules
import gc
gc.disable()  # which shortens the start
import torch, psutil
from torch import distributed
rank, size, port = (int(os.environ[name]) for name in ("RANK", "WORLD_SIZE", "PORT"))
os.environ.update(MASTER_ADDR="localhost", MASTER_PORT=str(port))
for method in ("env://", f"tcp://127.0.0.1:{port}"):
    distributed.init_process_group("gloo", method, rank=rank, world_size=size)
    distributed.all_reduce(total := torch.ones(1))
    assert total == size
    assert {each.laddr.ip for each in psutil.Process().net_connections() if not each.raddr} == {"127.0.0.1"}
    distributed.destroy_process_group()
print("connected")
"""


@pytest.mark.parametrize(("learners", "ranks"), [slow(2, 1), (1, 2)])
def test_a_script_may_choose_its_address_before_it_imports_the_package(tmp_path, learners, ranks):
    options = f"--learners {learners} --ranks-per-learner {ranks} --max-restarts 0"
    with started(tmp_path, CHOOSES_ADDRESSES, options, PORT=str(free_address().port)) as command:
        printed, said = command.communicate(timeout=HUNG)
    assert printed.count("connected") == 2, said


def test_the_users_sitecustomize_still_runs(tmp_path):
    (tmp_path / "sitecustomize.py").write_text("owner = 'user'")
    script, path = "print(sys.modules['sitecustomize'].owner)", f"{tmp_path}:{launching.ROOT}"
    with started(tmp_path, script, "--learners 1", PYTHONPATH=path) as command:
        assert command.communicate(timeout=HUNG)[0] == "user\n"


def test_a_child_outlives_a_script_that_has_succeeded(tmp_path):
    script = "if not os.fork(): print(sys.stdin.readline(), end='')"
    with started(tmp_path, script, "--learners 1") as command:
        command.wait(HUNG)
        assert command.communicate("uploaded\n", HUNG)[0] == "uploaded\n"


PRINTS = """
import time
start = len(os.listdir("starts"))
os.mkdir(f"starts/{start}")
while not os.path.exists("closed"):
    time.sleep(0.01)
for stream in sys.stdout, sys.stderr:
    print("a line", file=stream, flush=True)
sys.exit(2 if start else 7)
"""


@pytest.mark.parametrize("redirection", ["", ">/dev/full 2>&1"])
def test_output_that_cannot_be_written_ends_neither_a_learner_nor_the_launcher(tmp_path, redirection):
    (tmp_path / "starts").mkdir()
    with started(tmp_path, PRINTS, "--learners 1", before=["sh", "-c", f'exec "$@" {redirection}', "sh"]) as command:
        until((tmp_path / "starts/0").exists)
        command.stdout.close()
        command.stderr.close()
        command.send_signal(signal.SIGHUP)
        (tmp_path / "closed").touch()
        assert command.wait(HUNG) == 2 and len(os.listdir(tmp_path / "starts")) == 2


def test_a_rank_that_dies_at_a_terminal_leaves_no_children(tmp_path):
    ends = os.openpty()
    before = ["sh", "-c", f'exec "$@" <{os.ttyname(ends[1])}', "sh"]
    with started(tmp_path, LEAVES_A_CHILD, "--learners 1 --max-restarts 0", before=before) as command:
        command.wait(HUNG)
        until(lambda: not processes_in(tmp_path))
    for end in ends:
        os.close(end)
