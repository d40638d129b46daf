"""A fork server that preloads this module survives the SIGTERM that a scheduler sends to all processes of a job.

A DataLoader would take its death for that of the workers, before the checkpoint is saved. It ends with its parent.
"""

import os
import signal
import sys
from functools import partial

if any("from multiprocessing.forkserver import main" in word for word in sys.orig_argv):
    usual_handler = signal.signal(signal.SIGTERM, signal.SIG_IGN)
    os.register_at_fork(after_in_child=partial(signal.signal, signal.SIGTERM, usual_handler))
