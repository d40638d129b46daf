"""Runs the README's script. Learner 1 is a straggler, and learner 0 dies once."""

import os
import re
import signal
import time
from pathlib import Path

import horovod_dpsgd as dpsgd

plain_step, died, back = dpsgd.DecentralizedOptimizer.step, Path("died"), Path("back")


def step(optimizer):
    time.sleep(0.3 if died.exists() and not back.exists() else 0.02 if dpsgd.rank() == 1 else 0.004)
    plain_step(optimizer)
    if dpsgd.rank() == 0 and died.exists():
        back.touch()
    elif dpsgd.rank() == 0 and optimizer.algorithm.step > 120:
        died.touch()
        os.kill(os.getpid(), signal.SIGKILL)


dpsgd.DecentralizedOptimizer.step = step
(script,) = re.findall(r"```python\n(.*?)```", (Path(__file__).parents[3] / "README.md").read_text(), re.DOTALL)
exec(script, {})
