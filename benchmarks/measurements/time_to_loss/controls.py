"""Run a training program with the short steps of `sharp_directions` added to SSGD, or taken out of DPSGD.

    python -m benchmarks.measurements.time_to_loss.controls short benchmarks.cv.train --algo ssgd ...
    python -m benchmarks.measurements.time_to_loss.controls long benchmarks.cv.train --algo dpsgd ...

Neither is an option of the library. They show how much of a result is owed to that rule, and how much to gossip.
"""

import runpy
import sys

from horovod_dpsgd.algorithms.rescaling import Rescaler
from horovod_dpsgd.algorithms.rescaling.sharp_directions import SharpDirections, Update
from horovod_dpsgd.algorithms.ssgd import SSGD

LEARNERS = 8  # SSGD's steps are shortened as much as those of so many learners whose gradients are mostly noise


def add_short_steps_to_ssgd() -> None:
    initialize = SSGD.__init__

    def with_short_steps(algorithm: SSGD, *args: object, **kwargs: object) -> None:
        initialize(algorithm, *args, **kwargs)  # type: ignore[arg-type]
        optimizer = algorithm.optimizer
        directions = SharpDirections(optimizer, algorithm.model)

        def after_step(*_: object) -> None:
            updates = []
            for group in optimizer.param_groups:
                updates += [Update(LEARNERS**0.5, group["lr"], group["weight_decay"])] * len(group["params"])
            directions.after_update(updates)

        optimizer.register_step_pre_hook(lambda *_: directions.before_update())
        optimizer.register_step_post_hook(after_step)

    SSGD.__init__ = with_short_steps  # type: ignore[assignment, method-assign]


def main() -> None:
    _, control, program, *arguments = sys.argv
    if control == "short":
        add_short_steps_to_ssgd()
    elif control == "long":
        Rescaler.rescales_all_directions = True
    else:
        sys.exit(f"{control} is neither short nor long")
    sys.argv = [program, *arguments]
    runpy.run_module(program, run_name="__main__", alter_sys=True)


if __name__ == "__main__":
    main()
