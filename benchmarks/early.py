"""What a training script does before it imports PyTorch: import this first, and call `answer` next.

Signals that ask a job to save or to end come at any time. Until the training loop listens to them there is nothing to
save, and a job that is asked to end ends as if it had saved.
"""

import os
import signal
import sys

signal.signal(signal.SIGUSR1, signal.SIG_IGN)
signal.signal(signal.SIGUSR2, lambda _number, _frame: os._exit(143))


def answer(description: str, default_recipe: str, *extras: str, images: bool = False) -> None:
    """Answer --help, mistakes in the options and missing packages of `extras`; then announce the slow start."""
    from horovod_dpsgd.system.processes import environment_rank, environment_size  # after the signals are handled
    from horovod_dpsgd.training import arguments

    arguments.parse(description, default_recipe, extras, images)
    if environment_rank() == 0 and environment_size() > 1 and "torch" not in sys.modules:
        print(f"starting {environment_size()} learners: each imports PyTorch", file=sys.stderr, flush=True)
