"""What an import of the library loads, and the names that it offers."""

import ast
import re
import shutil
import subprocess
import sys
import zipfile
from importlib import import_module
from pathlib import Path

from conftest import HUNG, REPOSITORY, environment, run

import horovod_dpsgd
from horovod_dpsgd import __version__, training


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


def test_the_module_of_checkpoints_is_imported_when_it_is_first_used():
    assert training.__getattr__("checkpoint") is import_module("horovod_dpsgd.training.checkpoint")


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
    assert metadata.endswith("*Figure in `results/a.png`: Loss* A\n`page` [PyTorch](https://pytorch.org) `d[0](e)`\n")
    assert "Provides-Extra: horovod\n" in metadata
    limits = re.findall(r"^Requires-(?:Python: |Dist: torch).*", metadata, re.MULTILINE)
    assert len(limits) == 4 and not any("<" in limit or "==" in limit.split(";")[0] for limit in limits)
