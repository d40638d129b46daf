"""What setup.cfg cannot say: an installed package brings the training scripts and their recipes with it.

In a clone they are in benchmarks/. A wheel has them in horovod_dpsgd/programs/benchmarks/, since a package called
`benchmarks` among all installed ones could be anybody's.
"""

import shutil
from pathlib import Path

from setuptools import setup
from setuptools.command.build_py import build_py

ROOT = Path(__file__).resolve().parent / "benchmarks"
FOLDERS = ("cv", "asr", "nlp")
SHARED = ("__init__.py", "cache.py", "early.py", "litter.py", "lora.py", "options.py", "tasks.py")
# Released wheels had these in horovod_dpsgd.diagnostics and horovod_dpsgd.report (see moved.py)
LANDSCAPE = ("__init__", "drawing", "hessian", "lanczos", "objective", "planes", "smoothing", "stability")
MOVED = ("paper/__init__.py", "paper/points.py", *(f"paper/landscape/{name}.py" for name in LANDSCAPE))
LEFT_OUT = ("__pycache__", "speed.py")  # speed.py measures the project itself, with the rest of benchmarks/


class WithPrograms(build_py):
    """Copies the scripts beside the package, but for an editable installation, which uses those of the clone."""

    def run(self) -> None:
        super().run()
        if self.editable_mode:
            return
        target = Path(self.build_lib, "horovod_dpsgd", "programs", "benchmarks")
        shutil.rmtree(target, ignore_errors=True)
        (target / "paper" / "landscape").mkdir(parents=True)
        for file in (*SHARED, *MOVED):
            shutil.copy(ROOT / file, target / file)
        for folder in FOLDERS:
            shutil.copytree(ROOT / folder, target / folder, ignore=shutil.ignore_patterns(*LEFT_OUT))


setup(cmdclass={"build_py": WithPrograms})
