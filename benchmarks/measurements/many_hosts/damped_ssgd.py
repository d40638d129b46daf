"""Run a training program whose SSGD damps its gradients, as `rescale_updates` does for eight learners.

    python -m benchmarks.measurements.many_hosts.damped_ssgd benchmarks.cv.train --algo ssgd ...

That is no option of the library. It shows how much of DPSGD's result is owed to the damping, and not to gossip.
"""

import runpy
import sys
from typing import Any

from benchmarks.measurements.step_quality.training import DAMPED_LEARNERS
from horovod_dpsgd.algorithms.rescaling.damping import Damping
from horovod_dpsgd.algorithms.ssgd import SSGD
from horovod_dpsgd.pytorch.optimizers import parameters_of


def add_damping_to_ssgd() -> None:
    initialize = SSGD.__init__

    def with_damping(algorithm: SSGD, *args: Any, **kwargs: Any) -> None:
        initialize(algorithm, *args, **kwargs)
        damping = Damping(algorithm.optimizer, algorithm.model)
        are_damped = [True] * len(parameters_of(algorithm.optimizer))
        algorithm.optimizer.register_step_pre_hook(
            lambda *_: damping.apply(are_damped, DAMPED_LEARNERS, algorithm.step)
        )

    SSGD.__init__ = with_damping  # type: ignore[assignment, method-assign]


def main() -> None:
    add_damping_to_ssgd()
    sys.argv = sys.argv[1:]
    runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)


if __name__ == "__main__":
    main()
