"""What an import of the library loads, and the names that it offers."""

import subprocess
import sys

from conftest import environment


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


def test_public_names_are_there():
    done = python("import horovod_dpsgd as d; assert set(d.__all__) <= set(dir(d)); [getattr(d, n) for n in d.__all__]")
    assert done.returncode == 0, done.stderr
    assert "has no attribute 'nothing'" in python("import horovod_dpsgd; horovod_dpsgd.nothing").stderr
