"""Run tests/reliability/soak.py."""

import runpy
from pathlib import Path

runpy.run_path(str(Path(__file__).resolve().parents[2] / "tests/reliability/soak.py"), run_name="__main__")
