"""Run tests/reliability/survive.py."""

import runpy
from pathlib import Path

runpy.run_path(str(Path(__file__).resolve().parents[2] / "tests/reliability/survive.py"), run_name="__main__")
