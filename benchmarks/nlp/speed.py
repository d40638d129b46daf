"""Time training steps on text. See --help or `benchmarks/measurements/harness/speed.py`."""

import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))

from benchmarks.measurements.harness import speed

if __name__ == "__main__":
    speed.main("nlp")
