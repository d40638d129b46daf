"""What an import of the library loads, and the names that it offers."""

import ast
import re
import shutil
import subprocess
import sys
import zipfile
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path

import pytest
from conftest import HUNG, REPOSITORY, environment, run

import horovod_dpsgd
from horovod_dpsgd import __version__
from horovod_dpsgd.moved import NEW_NAMES


def python(code: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, env=environment(), check=False)


def test_importing_starts_neither_mpi_nor_horovod():
    done = python(
        "import sys, horovod_dpsgd.script.optimizer, horovod_dpsgd.gossip, horovod_dpsgd.topology\n"
        "loaded = [m for m in ('mpi4py.MPI', 'horovod', 'yaml', 'pydantic', 'torchvision') if m in sys.modules]\n"
        "sys.exit(str(loaded) if loaded else 0)"
    )
    assert done.returncode == 0, done.stderr


def test_starting_a_job_again_needs_no_pytorch():
    """The restarting process stays in memory as long as the job runs."""
    done = python("import sys, horovod_dpsgd.restart; sys.exit('torch' in sys.modules)")
    assert done.returncode == 0, done.stderr


def test_other_systems_than_linux_are_refused(loaded_python):
    code = "import sys, horovod_dpsgd.job.connecting; sys.platform = 'darwin'; horovod_dpsgd.init()"
    assert "MachineError: horovod_dpsgd needs Linux, not darwin" in run([loaded_python, "-c", code], HUNG, 1).stderr


def test_public_names_are_there():
    assert set(horovod_dpsgd.__all__) <= set(dir(horovod_dpsgd))
    assert all(getattr(horovod_dpsgd, name) for name in horovod_dpsgd.__all__)
    assert not hasattr(horovod_dpsgd, "nothing")


def test_modules_that_have_moved_keep_their_released_names():
    lines = (REPOSITORY / "tests/support/released_modules.txt").read_text().splitlines()[2:]
    released = {module: names for module, *names in map(str.split, lines)}
    for module, names in (dict.fromkeys(NEW_NAMES, ()) | released).items():
        try:
            found = import_module(module)
        except ModuleNotFoundError as error:  # CI also runs this without the extras
            if not error.name.startswith(("horovod_dpsgd", "benchmarks")):
                continue
            raise
        assert not [name for name in names if not hasattr(found, name)], f"{module} has lost these names"
        assert found.__name__ != module, "the module itself, and not a second copy"


@pytest.mark.parametrize("module", ["two_hosts", "stacked.summary", "data_layouts"])
def test_commands_that_have_moved_run_by_their_released_names(loaded_python, module):
    if module != "two_hosts":
        pytest.importorskip("torchvision")
    old = run([loaded_python, "-m", f"benchmarks.{module}", "--help"], HUNG, 0)
    new = run([loaded_python, "-m", f"benchmarks.measurements.{module}", "--help"], HUNG, 0)
    assert old.stdout.startswith("usage:") and old.stdout.partition("\n\n")[2] == new.stdout.partition("\n\n")[2]


def test_a_package_that_has_moved_has_only_its_own_modules():
    assert import_module("benchmarks.harness.mpi") is import_module("benchmarks.measurements.harness.mpi")
    assert find_spec("benchmarks.harness.absent") is None


@pytest.mark.parametrize("is_a_fork_of_ours", [False, True])
def test_a_users_own_benchmarks_are_not_redirected(loaded_python, tmp_path, is_a_fork_of_ours):
    own = tmp_path / "benchmarks"
    if is_a_fork_of_ours:
        shutil.copytree(REPOSITORY / "benchmarks", own)
    (own / "timing").mkdir(parents=True, exist_ok=True)
    for name in ("__init__", "speed", "timing/loops"):
        (own / f"{name}.py").write_text("IS_MINE = True")
    (tmp_path / "script.py").write_text(
        "import importlib.util, horovod_dpsgd, benchmarks.speed\n"
        "from horovod_dpsgd.diagnostics import landscape, planes\n"  # they are in our benchmarks now
        "import benchmarks.timing.loops\n"
        "assert benchmarks.speed.IS_MINE and benchmarks.timing.loops.IS_MINE and landscape is planes\n"
        f"assert bool(importlib.util.find_spec('benchmarks.cache')) == {is_a_fork_of_ours}"
    )
    run([loaded_python, str(tmp_path / "script.py")], HUNG, 0, env={"TESTS_REIMPORT": "1"})


def build(kind: str, source: Path) -> None:
    code = f"from setuptools import build_meta; build_meta.build_{kind}('..')"
    subprocess.run([sys.executable, "-c", code], cwd=source, capture_output=True, check=True)


def imported_benchmarks(source):
    """Yield the files of benchmarks/ that a module imports, also inside functions."""
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.ImportFrom) and (node.module or "").startswith("benchmarks"):
            folder = node.module.replace(".", "/")
            candidates = [f"{folder}.py", f"{folder}/__init__.py", *(f"{folder}/{n.name}.py" for n in node.names)]
            yield from (file for file in candidates if (REPOSITORY / file).is_file())


def test_a_wheel_has_all_files_and_leaves_pytorch_and_python_as_they_are(tmp_path):
    source = tmp_path / "source"
    shutil.copytree(REPOSITORY, source, ignore=shutil.ignore_patterns(".*", "__pycache__", "results", "runs", "data"))
    readme = "![Loss](results/a.png) [A\n`page`](docs/b.md#c) [PyTorch](https://pytorch.org) `d[0](e)`\n"
    (source / "README.md").write_text(readme)
    build("sdist", source)
    shutil.unpack_archive(next(tmp_path.glob("*.tar.gz")), tmp_path)
    build("wheel", tmp_path / f"horovod_dpsgd-{__version__}")  # from the sdist, as pip does: it must have all files
    with zipfile.ZipFile(next(tmp_path.glob("*.whl"))) as wheel:
        names = set(wheel.namelist())
        metadata = wheel.read(next(name for name in names if name.endswith("METADATA"))).decode()
        needed = {file for name in names if name.endswith(".py") for file in imported_benchmarks(wheel.read(name))}
    assert "benchmarks/common/lora.py" in needed and {f"horovod_dpsgd/programs/{file}" for file in needed} <= names
    files = {str(file.relative_to(source)) for file in (source / "horovod_dpsgd").rglob("*.*")}
    assert files | {"horovod_dpsgd/py.typed", "horovod_dpsgd/programs/benchmarks/cv/recipes/mnist.yaml"} <= names
    assert all(name.startswith("horovod_dpsgd") for name in names)
    assert "horovod_dpsgd/programs/benchmarks/paper/landscape/hessian.py" in names, "an old name leads there"
    assert metadata.endswith("*Figure in `results/a.png`: Loss* A\n`page` [PyTorch](https://pytorch.org) `d[0](e)`\n")
    assert "Provides-Extra: horovod\n" in metadata
    limits = re.findall(r"^Requires-(?:Python: |Dist: torch).*", metadata, re.MULTILINE)
    assert len(limits) == 4 and not any("<" in limit or "==" in limit.split(";")[0] for limit in limits)
