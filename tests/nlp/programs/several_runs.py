"""Runs `train nlp` once for each argument, which is a command line. One job saves the time of starting several."""

import runpy
import shlex
import sys
from pathlib import Path

import benchmarks.nlp

for line in sys.argv[1:]:
    sys.argv = [str(Path(benchmarks.nlp.__file__).with_name("train.py")), *shlex.split(line)]
    runpy.run_path(sys.argv[0], run_name="__main__")
