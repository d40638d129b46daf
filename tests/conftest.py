"""What many tests use, above all the fixtures that start jobs: `mpirun(n, script, ...)` runs n learners here."""

from __future__ import annotations

import fcntl
import functools
import gc
import os
import shutil
import socket
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from pathlib import Path

import pytest
import simulated_gpu
from support.cpu_time import CpuTime

from benchmarks.measurements.harness import mpi
from horovod_dpsgd.system import cgroups, launching

# PyTorch reads this when it is loaded. More threads would not help, as the tensors are small and the cores are busy.
os.environ.setdefault("OMP_NUM_THREADS", "1")
os.environ.setdefault("OMPI_MCA_mpi_yield_when_idle", "1")  # several jobs run at the same time
os.environ.setdefault("DPSGD_QUIET", "1")  # many tests require that a correct script prints no warning
os.environ.setdefault("OMPI_MCA_btl", "^ofi")  # ofi sleeps for a second in every MPI_Init, and finds no network

REPOSITORY = Path(__file__).resolve().parents[1]

HUNG = 600.0  # seconds after which a job counts as hung; many, because the machine may be busy

# Mirrors of the hub are often used with a timeout that stands for "never". huggingface_hub's HTTP client hands it to
# epoll, which raises OverflowError beyond 24 days, but only if the connection is not made at once.
if int(os.environ.get("HF_HUB_ETAG_TIMEOUT", "0")) > HUNG:
    os.environ["HF_HUB_ETAG_TIMEOUT"] = str(int(HUNG))

Job = Callable[..., subprocess.CompletedProcess[str]]


def find_program(name: str) -> Path:
    """A script that learners run. It is in the folder `programs` beside the tests of its subject."""
    (path,) = (REPOSITORY / "tests").glob(f"**/programs/{name}")
    return path


def pytest_addoption(parser):
    parser.addoption("--soak", action="store_true", help="run only the slow tests, and the long forms of others")
    parser.addoption("--quick", action="store_true", help="run only the cheap tests, and those named test_quick_*")
    parser.addoption("--cpu-times", type=int, default=30, metavar="N", help="list the N tests with the most CPU time")


@pytest.fixture
def soak(pytestconfig, monkeypatch):
    """Whether the long form of a test runs (--soak). Only tests that use this fixture have one."""
    if pytestconfig.getoption("soak"):
        monkeypatch.setenv("TESTS_SOAK", "1")  # for support/forms.py
    return pytestconfig.getoption("soak")


def starts_job(item: pytest.Function) -> bool:
    return item.get_closest_marker("mpi") is not None or "loaded_python" in item.fixturenames


def is_selected(item: pytest.Function) -> bool:
    markers, has_long_form = {marker.name for marker in item.iter_markers()}, "soak" in item.fixturenames
    if item.config.getoption("soak"):
        return "slow" in markers or has_long_form
    if item.config.getoption("quick"):
        is_cheap = not (starts_job(item) or has_long_form or markers & {"slow", "costly"})
        return is_cheap or item.name.startswith("test_quick_")
    return "slow" not in markers


@pytest.hookimpl(wrapper=True)
def pytest_collection():
    """Keeps the garbage collector from traversing, again and again, all that the test modules import."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.enable()


@pytest.hookimpl(tryfirst=True)  # before xdist reads the groups
def pytest_collection_modifyitems(config, items):
    """Selects tests by --soak and --quick. Puts MPI jobs first and tests marked `alone` last.

    MPI jobs take longest. If they come first, all workers of `pytest -n` are done at about the same time, and the tests
    marked `alone` can begin. Tests marked `follows` come after the MPI jobs, so that no worker waits for their results.
    The other tests of a file stay on one worker, so that only one pays for their fixtures and imports.
    """
    items.sort(key=lambda item: ("alone" in item.keywords, "follows" in item.keywords, "mpi" not in item.keywords))
    config.hook.pytest_deselected(items=[item for item in items if not is_selected(item)])
    items[:] = filter(is_selected, items)
    for item in items:
        if not item.get_closest_marker("mpi"):
            item.add_marker(pytest.mark.xdist_group(item.module.__name__))


def slow(*values, **options):
    """A parameter set that runs only with --soak."""
    return pytest.param(*values, marks=pytest.mark.slow, **options)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item):
    """Makes the other workers of `pytest -n` wait while a test marked `alone` runs."""
    if "PYTEST_XDIST_WORKER" not in os.environ:
        return (yield)
    folder = Path(item.config.option.basetemp).parent  # shared by all workers
    with open(folder / "turn", "w") as turn, open(folder / "machine", "w") as machine:
        fcntl.flock(turn, fcntl.LOCK_EX)  # so that no test overtakes one that waits for `machine`
        fcntl.flock(machine, fcntl.LOCK_EX if "alone" in item.keywords else fcntl.LOCK_SH)
        fcntl.flock(turn, fcntl.LOCK_UN)
        try:
            return (yield)
        finally:
            fcntl.flock(machine, fcntl.LOCK_UN)  # closing does not unlock it while forked processes have it open


def mpi_library() -> str:
    """The first line of `mpirun --version`, for the reasons of skipped tests."""
    if shutil.which("mpirun") is None:
        return "no mpirun on PATH"
    out = subprocess.run(["mpirun", "--version"], capture_output=True, text=True, check=False).stdout
    return out.strip().split("\n")[0]


def environment() -> dict[str, str]:
    return launching.environment() | {"PYTHONUNBUFFERED": "1"}


def run(command: list[str], timeout: float, status: int | None, **kwargs: object) -> subprocess.CompletedProcess[str]:
    """Runs a command. If its exit status is not `status`, the test fails and shows the output. None allows any."""
    env = environment() | kwargs.pop("env", {})  # type: ignore[operator]
    kwargs.setdefault("cwd", REPOSITORY)
    done = subprocess.run(command, capture_output=True, text=True, timeout=timeout, env=env, check=False, **kwargs)
    if status is not None and done.returncode != status:
        pytest.fail(f"{' '.join(command)}\nstatus {done.returncode}\n{done.stdout[-4000:]}\n{done.stderr[-6000:]}")
    return done


@contextmanager
def fork_server(python: str | Path, folder: Path, variables: dict[str, str] | None = None) -> Iterator[str]:
    """Starts a server that has PyTorch loaded, and yields a program that replaces `python` (see preloaded.py).

    The program takes a script, -m or -c like `python`, and runs it in a process that the server forks.
    """
    path, program, tests = folder / "socket", folder / "python", REPOSITORY / "tests/support"
    env = environment() | (variables or {})
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(str(path))
        listener.listen(64)
        server = subprocess.Popen([python, tests / "preloaded.py"], stdin=listener, env=env, cwd=REPOSITORY)
    # -S leaves out site-packages, which the program does not need
    program.write_text(
        f'#!/bin/sh\nexec {python} -S {REPOSITORY}/benchmarks/measurements/harness/proxy.py {path} "$@"\n'
    )
    program.chmod(0o755)
    try:
        yield str(program)
    finally:
        server.kill()
        server.wait()


session_resources = ExitStack()  # closed after all tests
MPICH = Path(sys.prefix) / "mpich"  # a separate environment inside one that has Open MPI
PYTHONS = {"TESTS_PYTHON": Path(sys.executable), "TESTS_MPICH": MPICH / "bin" / "python"}
if simulated_gpu.why_not() is None:
    PYTHONS["TESTS_SIMULATED_GPU"] = Path(sys.executable)


def pytest_configure(config):
    """Starts the servers that all workers of `pytest -n` share. Workers find them by environment variables."""
    config.addinivalue_line("markers", "costly: starts no job, but takes too long for --quick")
    folder = session_resources.enter_context(tempfile.TemporaryDirectory(prefix="cpu-time-"))
    config.pluginmanager.register(CpuTime(Path(folder)))
    if config.getoption("numprocesses", None):
        try:  # learners share cores. Under this policy, one that wakes up to poll does not preempt one that computes
            os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))
        except OSError as error:  # some sandboxes have only the default policy
            print(f"the tests take a little longer without SCHED_BATCH: {error}")
        for name in ["TESTS_PYTHON"] if config.getoption("quick") else PYTHONS:
            if name not in os.environ and PYTHONS[name].exists():
                os.environ[name] = python_with_pytorch(name)


def pytest_unconfigure():
    gc.unfreeze()  # or Triton reports its objects as leaked
    session_resources.close()


@functools.cache
def python_with_pytorch(name: str = "TESTS_PYTHON") -> str:
    """A program that replaces an interpreter of `PYTHONS` and starts faster, as PyTorch is already loaded.

    Tests of how learners start or die need the interpreter itself.
    """
    if name in os.environ:
        return os.environ[name]
    folder = session_resources.enter_context(tempfile.TemporaryDirectory(prefix="python-"))
    variables = simulated_gpu.environment() if name == "TESTS_SIMULATED_GPU" else None
    return session_resources.enter_context(fork_server(PYTHONS[name], Path(folder), variables))


@pytest.fixture
def shared_folder(tmp_path_factory) -> Callable[[str], AbstractContextManager[Path]]:
    """shared_folder(name): a folder of that name for all workers of `pytest -n`, which enter it one at a time."""
    temporary = tmp_path_factory.getbasetemp()
    shared = temporary.parent if "PYTEST_XDIST_WORKER" in os.environ else temporary

    @contextmanager
    def enter(name: str) -> Iterator[Path]:
        folder = shared / name
        folder.mkdir(exist_ok=True)
        with open(folder / "lock", "w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            yield folder

    return enter


@pytest.fixture
def loaded_python():
    return python_with_pytorch()


def one_afresh(rank: int, loaded_python: str) -> list[str]:
    """Replaces `python`. One rank is the launcher's own child, as a user's is. The others are forks, to save time."""
    is_chosen = f'[ "${{OMPI_COMM_WORLD_RANK:-${{PMI_RANK:-$RANK}}}}" = {rank} ]'
    return ["sh", "-c", f'{is_chosen} && exec {sys.executable} "$@"; exec {loaded_python} "$@"', "sh"]


@pytest.fixture
def mpirun(loaded_python: str) -> Job:
    """mpirun(n, script, *arguments, status=0): runs `python script arguments` as n learners.

    It returns the completed process. With `afresh` the launcher starts the learners without the server that has PyTorch
    loaded.
    """
    if shutil.which("mpirun") is None:
        pytest.skip(mpi_library())

    def job(
        n: int, script: Path | str, *arguments: object,
        timeout: float = HUNG, status: int | None = 0, afresh: bool = False, **kwargs: object,
    ):  # fmt: skip
        python = sys.executable if afresh else loaded_python
        words = [str(word) for word in (script, *arguments)]
        return run([*mpi.mpirun(n), python, *words], timeout, status, **kwargs)

    return job


@pytest.fixture
def torchrun(loaded_python: str) -> Job:
    """torchrun(n, script, *arguments): the same as `mpirun`, with PyTorch's launcher. `afresh` is for rank 0."""

    def job(
        n: int, script: Path | str, *arguments: object,
        timeout: float = HUNG, status: int | None = 0, afresh: bool = False, restarts: int = 0, **kwargs: object,
    ):  # fmt: skip
        words = ["-m", "torch.distributed.run", "--standalone", "--no-python", "--nproc-per-node", str(n)]
        words += ["--max-restarts", str(restarts)]
        python = one_afresh(0, loaded_python) if afresh else [loaded_python]
        return run([loaded_python, *words, *python, *map(str, (script, *arguments))], timeout, status, **kwargs)

    return job


@pytest.fixture
def horovodrun(loaded_python: str) -> Job:
    """horovodrun(n, hosts, script, *arguments): the same as `mpirun`, with Horovod's launcher."""
    if shutil.which("horovodrun") is None:
        pytest.skip("no horovodrun on PATH")

    def job(n: int, hosts: str, script: Path | str, *arguments: object, status: int | None = 0):
        words = [str(word) for word in (script, *arguments)]
        return run(["horovodrun", "-np", str(n), "-H", hosts, loaded_python, *words], HUNG, status)

    return job


# Placements of learners on nodes, by number of learners. 0011: learners 0 and 1 on node 0, learners 2 and 3 on node 1
PLACEMENTS = [["0"], ["012"], ["0011"], slow(["000"]), slow(["00122"]), slow(["0000"])]
placements = pytest.mark.parametrize("placements", PLACEMENTS, ids="-".join)


@pytest.fixture(scope="session")
def learners():
    """The learners of a process without mpirun: one."""
    from horovod_dpsgd.job.connecting import connect  # loads PyTorch

    return connect()


@pytest.fixture
def set_cgroups(tmp_path, monkeypatch):
    """set_cgroups(own, files) sets the contents of /proc/self/cgroup and of files below /sys/fs/cgroup."""

    def write(own, files):
        monkeypatch.setattr(cgroups, "MOUNTED", tmp_path / "mounted")
        monkeypatch.setattr(cgroups, "OWN", tmp_path / "own")
        (tmp_path / "own").write_text(own)
        for name, text in files.items():
            (tmp_path / "mounted" / name).parent.mkdir(parents=True, exist_ok=True)
            (tmp_path / "mounted" / name).write_text(text)

    return write


@pytest.fixture
def cache(tmp_path, monkeypatch) -> Path:
    """The folder in which prepared data are kept: empty at first."""
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    return tmp_path / "cache"


@pytest.fixture(scope="module")
def folder(tmp_path_factory) -> Path:
    """One folder for all tests of a file."""
    return tmp_path_factory.mktemp("folder")


@pytest.fixture
def text(tmp_path) -> Path:
    """A folder with a generated text."""
    from support.sample_text import write  # loads PyTorch

    return write(tmp_path / "voyages")


def error_line(kind, call, *arguments, **keywords) -> str:
    """The message of the error that the call raises. It must be one line."""
    with pytest.raises(kind) as raised:
        call(*arguments, **keywords)
    line = str(raised.value)
    # The exception refers to this frame. In such a cycle a task lives until garbage is collected, and its workers then
    # take seconds to end.
    del raised
    assert len(line.splitlines()) == 1, line
    return line
