"""Compare the time in which DPSGD and a tuned Horovod reach the same loss, on two hosts.

    python -m benchmarks.measurements.time_to_loss NOVELS --output results/time-to-loss

It finds each method's steps with simulated learners, and stores the runs in steps.jsonl, from which it resumes. The
step times come from step-time.jsonl in the same folder, which `between_hosts.step_time` writes on 16 real ranks.
"""

from dataclasses import replace
from pathlib import Path

import torch

from benchmarks.measurements.step_quality.results import Results
from benchmarks.measurements.step_quality.tuning import Loss
from benchmarks.measurements.time_to_loss.report import Comparison
from benchmarks.measurements.time_to_loss.steps import BASELINE, Steps, search
from benchmarks.measurements.time_to_loss.times import HOSTS, Method, read_step_times
from horovod_dpsgd.errors import UserError
from horovod_dpsgd.report import figures
from horovod_dpsgd.report.table import markdown, median_and_range
from horovod_dpsgd.terminal.command_line import OneLineParser, count, exit_on_user_error

PROGRAM = "python -m benchmarks.measurements.time_to_loss"
# The lengths at which the methods are tuned, which are guesses of the steps that they need
HOROVOD_STEPS = {1: 400, 2: 240, 4: 170, 8: 130}  # by the multiple of the batch
DPSGD_STEPS = 400
TUNED_COMPRESSION = 16  # the other values take its settings
COMPRESSIONS = (7, 16, 32, 64)


def find_steps(seeds: int, loss: Loss) -> tuple[list[Method], list[Method]]:
    """Print the steps of all methods. Return Horovod with each batch, and DPSGD with each compression."""
    rows = []

    def measure(name: str, found: Steps) -> list[float]:
        multiples = [steps / BASELINE.steps for steps in found.by_seed(seeds, loss)]
        settings = f"lr {found.run.lr}, betas {found.run.beta_1} and {found.run.beta_2}"
        rows.append([name, str(found.run.batch), settings, median_and_range(multiples, 2)])
        return multiples

    dpsgd = []
    guess = replace(BASELINE, method="compressed", learners=HOSTS, compression=TUNED_COMPRESSION, steps=DPSGD_STEPS)
    tuned = search(guess, loss)
    for compression in COMPRESSIONS:
        found = Steps(replace(tuned.run, compression=compression), tuned.slope)
        dpsgd.append(Method(measure(f"DPSGD, compression={compression}", found), compression=compression))

    horovod = []
    for multiple, steps in HOROVOD_STEPS.items():
        found = search(replace(BASELINE, batch=multiple * BASELINE.batch, steps=steps), loss)
        horovod.append(Method(measure("Horovod", found), batch=multiple))
    print(markdown(["Method", "Batch", "Settings", f"Steps over {BASELINE.steps}"], rows))
    return horovod, dpsgd


@exit_on_user_error(PROGRAM)
def main() -> None:
    parser = OneLineParser(PROGRAM, description=__doc__)
    parser.add_argument("text", type=Path, metavar="NOVELS", help="a folder of text")
    parser.add_argument("--output", type=Path, required=True, metavar="FOLDER")
    parser.add_argument("--seeds", type=count, default=3, metavar="N", help="1 to N (default: %(default)s)")
    parser.add_argument("--reuse-older", action="store_true", help="also use stored runs of older code")
    args = parser.parse_args()

    path = args.output / "step-time.jsonl"
    measured = read_step_times(path)
    chosen = Method([], compression=COMPRESSIONS[0]).name
    if not measured or chosen not in measured[min(measured)]:
        raise UserError(f"{path} lacks the step times of {chosen}: results/time-to-loss has the commands")

    torch.set_flush_denormal(True)  # the gradients of rare tokens would slow a CPU down
    results = Results(args.text, args.output / "steps.jsonl", args.reuse_older)
    comparison = Comparison(*find_steps(args.seeds, results.loss), measured)
    print(comparison.table())
    print(f"DPSGD is sooner if a model takes {comparison.break_even():.1f} steps to send")
    figures.save(comparison.figure(), args.output / "time-to-loss.png")


if __name__ == "__main__":
    main()
