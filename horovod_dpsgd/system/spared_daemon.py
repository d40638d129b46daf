"""Run Open MPI's daemon with SIGTERM blocked: python -m horovod_dpsgd.system.spared_daemon prted ARGUMENTS.

At a preemption, Slurm sends that signal to the daemon, which would kill its ranks before they have saved. The daemon
unblocks all signals for the ranks, and still ends with mpirun.
"""

import os
import signal
import sys

if __name__ == "__main__":
    signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})
    for number in (signal.SIGPIPE, signal.SIGXFSZ):  # Python ignores these, which the daemon would inherit
        signal.signal(number, signal.SIG_DFL)
    os.execvp(sys.argv[1], sys.argv[1:])
