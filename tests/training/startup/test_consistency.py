"""Learners with different code or versions end with an error before they train."""

import importlib
import re
import shutil
import subprocess
import sys
from types import SimpleNamespace

import pytest
from conftest import HUNG, REPOSITORY, environment, mpi_library, slow

from horovod_dpsgd.errors import MachineError
from horovod_dpsgd.training import Recipe
from horovod_dpsgd.training.startup import consistency


def test_a_digest_tells_names_and_contents(tmp_path):
    one, two = tmp_path / "one.py", tmp_path / "two.py"
    one.write_text("x = 1\n")
    two.write_text("x = 2\n")
    digests = [consistency.digest(files) for files in ({"a": one}, {"b": one}, {"a": two}, {"a": one, "b": one})]
    assert len(set(digests)) == 4
    two.write_text("x = 1\n")
    assert consistency.digest({"a": two}) == digests[0], "the file's path does not count"


def test_own_modules_are_neither_python_s_nor_installed():
    names = consistency.own_modules().keys()
    assert __name__ in names
    assert not names & {"json", "torch", "pytest"}


def test_packages_installed_in_other_folders_are_not_own_modules(tmp_path, monkeypatch):
    """A cluster's PYTHONPATH may name the folder of PyTorch: all learners would read gigabytes."""
    for folder in ("packages", "packages-of-mine"):
        (tmp_path / folder).mkdir()
        (tmp_path / folder / f"{folder.replace('-', '_')}.py").touch()
        monkeypatch.syspath_prepend(tmp_path / folder)
    (tmp_path / "packages/packages-1.0.dist-info").mkdir()
    for name in ("packages", "packages_of_mine"):
        monkeypatch.setitem(sys.modules, name, importlib.import_module(name))
    assert {"packages", "packages_of_mine"} & consistency.own_modules().keys() == {"packages_of_mine"}
    # A script beside installed packages (pip install --target .) is compared, and so are the modules around it
    monkeypatch.setattr(sys.modules["__main__"], "__file__", str(tmp_path / "packages/train.py"), raising=False)
    assert {"packages", "packages_of_mine"} <= consistency.own_modules().keys()


@pytest.mark.parametrize(
    ("other", "words"),
    [
        ({"torch": "2.9.1"}, "torch is 2.10.0 on host1, 2.9.1 on host2: .*`make env TORCH_VERSION=2.9.1`"),
        ({"torch": "2.16.0+cu130"}, "`make env TORCH_VERSION=2.10.0`"),
        ({"torch": "2.10.0+cu126"}, "the same TORCH_INDEX"),
        ({"numpy": "2.3"}, "numpy is 2.2 on host1, 2.3 on host2: install the same versions on all hosts$"),
    ],
)
def test_other_versions_are_named_with_their_remedy(monkeypatch, other, words):
    learners = SimpleNamespace(hosts=("host1", "host2"), gather=lambda mine: [mine, mine | other])
    monkeypatch.setattr(consistency, "versions", lambda: {"torch": "2.10.0", "numpy": "2.2"})
    with pytest.raises(MachineError, match=words):
        consistency.check_consistency(learners, Recipe(task="t", model="m", lr=1, batch_size=1, max_steps=1))


@pytest.mark.mpi
@pytest.mark.parametrize("change", ["library", slow("script")])
def test_other_code_on_one_learner_is_named_before_anything_is_trained(loaded_python, tmp_path, change):
    """Two learners of one job, started from two copies of the repository that differ in a comment."""
    if shutil.which("mpirun") is None:
        pytest.skip(mpi_library())
    other = tmp_path / "other"
    for folder in ("horovod_dpsgd", "benchmarks"):
        shutil.copytree(REPOSITORY / folder, other / folder, ignore=shutil.ignore_patterns("__pycache__"))
    changed = other / ("horovod_dpsgd/lamb.py" if change == "library" else "benchmarks/cv/mnist_task.py")
    changed.write_text(changed.read_text() + "# a change\n")
    run = tmp_path / "run"
    options = ["--synthetic", "--max-steps", "2", "--output", str(run)]
    parts = []
    for root in (REPOSITORY, other):
        train = str(root / "benchmarks/cv/train.py")
        parts.append(["-np", "1", "env", f"PYTHONPATH={root}", "TESTS_REIMPORT=1", loaded_python, train, *options])
    command = ["mpirun", "--oversubscribe", *parts[0], ":", *parts[1]]
    done = subprocess.run(command, capture_output=True, text=True, timeout=HUNG, env=environment())
    assert done.returncode == 2, done.stdout + done.stderr
    errors = [line for line in done.stderr.splitlines() if "error:" in line]
    assert len(errors) == 1
    code = f"code of {'horovod_dpsgd' if change == 'library' else 'benchmarks.cv.mnist_task'}"
    assert re.search(f"rank 1 on .* differs from rank 0 .*{code} \\w+, there \\w+", errors[0]), errors
    assert not run.exists()
