"""Runs a script in an elastic job, and kills rank 1 of learner 1 in its 30th update: FOLDER SCRIPT.

The other learner slows down until that one trains again, so that the job does not end before.
"""

import itertools
import os
import runpy
import signal
import sys
import time
from pathlib import Path

from torch.optim.optimizer import register_optimizer_step_post_hook

folder, sys.argv, updates = Path(sys.argv[1]), sys.argv[2:], itertools.count(1)
killed, back = folder / "killed", folder / "back"
is_restarted = killed.exists()


def after_update(optimizer, *_):
    if not (learners := sys.modules["horovod_dpsgd"].init()).leader.stage:  # a trial of `rescale_updates`
        return
    if is_restarted:
        back.touch()
    elif learners.rank == 3 and next(updates) == 30:
        killed.touch()
        os.kill(os.getpid(), signal.SIGKILL)
    deadline = time.monotonic() + 2
    while killed.exists() and not back.exists() and time.monotonic() < deadline:
        time.sleep(0.02)


register_optimizer_step_post_hook(after_update)
runpy.run_path(sys.argv[0], run_name="__main__")
