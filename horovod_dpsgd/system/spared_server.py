"""A fork server that preloads this module lives exactly as long as the process that has started it.

It survives the SIGTERM that a scheduler sends to all processes of a job: a DataLoader would take its death for that of
the workers, before the checkpoint is saved. And it ends when its parent has been killed. Otherwise it would wait for
the workers and they for it, while the launcher waits for their output to end.
"""

import os
import signal
import sys

CHECK_SECONDS = 1.0


def _follow_parent() -> None:
    parent = os.getppid()

    def end_if_orphaned(*_: object) -> None:
        if os.getppid() != parent:
            os._exit(0)

    def restore_handlers() -> None:
        for number, handler in usual.items():
            signal.signal(number, handler)

    # A timer, since the kernel's notice of a parent's death also comes when only the starting thread has ended
    usual = {signal.SIGALRM: signal.signal(signal.SIGALRM, end_if_orphaned)}
    usual[signal.SIGTERM] = signal.signal(signal.SIGTERM, signal.SIG_IGN)
    signal.setitimer(signal.ITIMER_REAL, CHECK_SECONDS, CHECK_SECONDS)
    os.register_at_fork(after_in_child=restore_handlers)


if any("from multiprocessing.forkserver import main" in word for word in sys.orig_argv):
    _follow_parent()
