"""Compare the held-out loss of DDP, `matching` and `auto` for a small Llama on two simulated hosts of eight.

    python -m benchmarks.measurements.between_hosts.quality NOVELS --output results/two-hosts/llama.jsonl

The model and the simulated learners are those of `step_quality`. Runs that the file already has are not repeated.
"""

import statistics
from pathlib import Path

import torch

from benchmarks.measurements.step_quality.results import Results
from benchmarks.measurements.step_quality.training import RunSettings
from horovod_dpsgd.terminal.command_line import OneLineParser, count, exit_on_user_error

PROGRAM = "python -m benchmarks.measurements.between_hosts.quality"
WIDTH = 32
BATCH = 128
# Each method's learners, learning rate and beta_2. The last two were tuned for DDP and for `matching`, not for `auto`
METHODS = {"ddp": (1, 0.032, 0.99), "dpsgd": (16, 0.008, 0.9), "two-hosts": (16, 0.008, 0.9)}


@exit_on_user_error(PROGRAM)
def main() -> None:
    parser = OneLineParser(PROGRAM, description=__doc__)
    parser.add_argument("text", type=Path, metavar="NOVELS", help="a folder of text")
    parser.add_argument("--steps", type=count, default=800, help="(default: %(default)s)")
    parser.add_argument("--seeds", type=count, default=3, metavar="N", help="0 to N-1 (default: %(default)s)")
    parser.add_argument("--output", type=Path, required=True, metavar="FILE.jsonl", help="lines are appended")
    args = parser.parse_args()

    torch.set_flush_denormal(True)
    results = Results(args.text, args.output)
    for method, (learners, lr, beta_2) in METHODS.items():
        runs = [RunSettings(method, learners, WIDTH, BATCH, args.steps, seed, lr, beta_2) for seed in range(args.seeds)]
        losses = [results.loss(run) for run in runs]
        print(f"{method}: {statistics.median(losses):.3f} ({min(losses):.3f} to {max(losses):.3f})", flush=True)


if __name__ == "__main__":
    main()
