"""Run the ranks of one learner of an elastic job under torchrun: `python -m ...pytorch.torchrun RANKS SCRIPT ...`.

To the elastic command this process is the learner. So, unlike the torchrun command, it forwards signals without a time
limit for the checkpoint, and exits with the status of the rank that failed first.
"""

from __future__ import annotations

import logging
import os
import signal
import sys
from contextlib import suppress
from typing import Any

import torch
from torch.distributed import run
from torch.distributed.elastic import multiprocessing
from torch.distributed.elastic.multiprocessing.errors import ChildFailedError

from horovod_dpsgd.pytorch import private

TERMINATING_SIGNALS = (signal.SIGTERM, signal.SIGINT, signal.SIGUSR2)
failures: dict[int, int] = {}  # the exit statuses of the ranks that have failed by themselves


class Workers(multiprocessing.SubprocessContext):
    _is_terminating = _is_closed = False

    def start(self) -> None:
        super().start()
        self._ranks = {k: each.proc for k, each in private(self, "subprocess_handlers", "signal ranks").items()}
        for signum in (*TERMINATING_SIGNALS, signal.SIGUSR1, signal.SIGCONT):
            signal.signal(signum, self._forward)

    def _forward(self, signum: int, _frame: object) -> None:
        self._is_terminating |= signum in TERMINATING_SIGNALS
        for process in self._ranks.values():
            process.send_signal(signum)

    def close(self, *_args: Any, **_kwargs: Any) -> None:
        """Kill the other ranks at once, because other learners wait for them. After a signal let their handlers run."""
        if not self._is_closed:
            self._is_closed = True
            failures.update({k: process.returncode for k, process in self._ranks.items() if process.poll()})
        super().close(signal.SIGCONT if self._is_terminating else signal.SIGKILL)


def _assign_gpus(ranks: int) -> None:
    """Give each learner of this host its own GPUs, if there are enough. LOCAL_RANK starts at 0 in each."""
    index, learners = int(os.environ["LOCAL_RANK"]), int(os.environ["LOCAL_WORLD_SIZE"])
    if learners > 1 and (count := torch.cuda.device_count()) >= learners * ranks:
        gpus = os.environ.get("CUDA_VISIBLE_DEVICES", ",".join(map(str, range(count)))).split(",")
        os.environ["CUDA_VISIBLE_DEVICES"] = ",".join(gpus[index * ranks : (index + 1) * ranks])


def main() -> None:
    ranks, *script = sys.argv[1:]
    _assign_gpus(int(ranks))
    vars(multiprocessing)["SubprocessContext"] = Workers
    logging.disable(logging.ERROR)  # the ranks print their own errors, and the command reports what happens next
    options = f"--standalone --local-addr=127.0.0.1 --nproc-per-node={ranks} --max-restarts=0 --monitor-interval=0.05"
    args = run.parse_args([*options.split(), "--no-python", sys.executable])
    args.training_script_args = script  # torchrun's parser would mistake some of them for its own options
    try:
        run.run(args)
    except ChildFailedError:
        # Status 1 may only be the consequence of another rank's exit
        status = min(failures.values(), key=lambda status: status == 1, default=1)
        if status < 0:
            with suppress(OSError):  # SIGKILL has no handler
                signal.signal(-status, signal.SIG_DFL)
            os.kill(os.getpid(), -status)
        sys.exit(status)


if __name__ == "__main__":
    main()
