"""Run tests/reliability: faults and soak tests, with tables of their outcomes."""

import runpy
import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "tests"))
runpy.run_module("reliability", run_name="__main__")
