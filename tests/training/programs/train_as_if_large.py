"""benchmarks/cv/train.py, in which `topology: auto` treats every model as a large one, since small ones save time.

It measures its link, but always finds it fast.
"""

import runpy
from pathlib import Path

from horovod_dpsgd.algorithms.traffic import auto_topology, link_fit

auto_topology.MIN_WEIGHTS = 0
link_fit.least_compression = lambda link, nbytes, seconds, mildest, *_: mildest
runpy.run_path(str(Path(__file__).parents[3] / "benchmarks/cv/train.py"), run_name="__main__")
