"""Count the steps that several hosts need for the loss of SSGD, with and without `slow_momentum`.

    python -m benchmarks.measurements.many_hosts.llama NOVELS --output llama.jsonl

Each host is one simulated learner, with the library's codec and rescaling. The Llama has 45,000 weights, so that long
runs are affordable. DPSGD takes SSGD's learning rate. As a control, SSGD also runs with DPSGD's damping.
"""

import itertools
import math
from dataclasses import replace
from pathlib import Path

import torch

from benchmarks.measurements.step_quality.results import Results
from benchmarks.measurements.step_quality.training import RunSettings
from horovod_dpsgd.report.table import markdown, median_and_range
from horovod_dpsgd.terminal.command_line import OneLineParser, count, exit_on_user_error
from horovod_dpsgd.topology import Doubling, Matching

PROGRAM = "python -m benchmarks.measurements.many_hosts.llama"
TOKENS = {"vocabulary": 384, "block_size": 16, "heldout_blocks": 4096}
WIDTH = 32
BETA_2 = 0.95
LENGTH_RATIO = 1.4  # of SSGD's two runs
TOPOLOGIES = (Doubling.name, Matching.name)
METHODS = {"compressed": "DPSGD", "slow-momentum": "DPSGD with slow_momentum"}


def multiple_of_steps(loss: float, baseline: float, shorter: float, length_ratio: float) -> float:
    """Return a run's steps over those in which SSGD reaches its `loss`, which falls with the logarithm of the steps.

    Args:
        baseline: SSGD's loss after as many steps.
        shorter: Its loss after a run that is shorter by `length_ratio`.
    """
    return math.pow(length_ratio, (loss - baseline) / (shorter - baseline))


@exit_on_user_error(PROGRAM)
def main() -> None:
    parser = OneLineParser(PROGRAM, description=__doc__)
    parser.add_argument("text", type=Path, metavar="NOVELS", help="a folder of text")
    parser.add_argument("--output", type=Path, required=True, metavar="FILE.jsonl", help="its runs are not repeated")
    parser.add_argument("--hosts", type=count, nargs="+", default=[8], metavar="N", help="default: 8")
    parser.add_argument("--compression", type=count, nargs="+", default=[32, 64], metavar="N", help="default: 32 64")
    parser.add_argument("--topology", choices=TOPOLOGIES, nargs="+", default=TOPOLOGIES[:1], help="default: doubling")
    parser.add_argument("--steps", type=count, default=1400, help="default: %(default)s")
    parser.add_argument("--batch", type=count, default=64, help="of all hosts together (default: %(default)s)")
    parser.add_argument("--lr", type=float, default=0.008, help="default: %(default)s")
    parser.add_argument("--seeds", type=count, default=3, metavar="N", help="1 to N (default: %(default)s)")
    parser.add_argument("--reuse-older", action="store_true", help="also use stored runs of older code")
    args = parser.parse_args()
    if any(args.batch % hosts for hosts in args.hosts):
        parser.error("--hosts must divide --batch")

    torch.set_flush_denormal(True)  # the gradients of rare tokens would slow a CPU down
    loss = Results(args.text, args.output, args.reuse_older, **TOKENS).loss
    seeds = range(1, args.seeds + 1)
    baselines = [RunSettings("ddp", 1, WIDTH, args.batch, args.steps, seed, args.lr, BETA_2) for seed in seeds]

    def figures(runs: list[RunSettings]) -> list[str]:
        """Return the cells of a method, which has a run for each of the baselines."""
        multiples = []
        for run, baseline in zip(runs, baselines, strict=True):
            shorter = replace(baseline, steps=round(args.steps / LENGTH_RATIO))
            multiples.append(multiple_of_steps(loss(run), loss(baseline), loss(shorter), LENGTH_RATIO))
        return [median_and_range([loss(run) for run in runs], 3), median_and_range(multiples, 2)]

    rows = [["SSGD", "", "", "", *figures(baselines)]]
    damped = [replace(baseline, method="ddp-damped") for baseline in baselines]
    rows.append(["Control: SSGD with damping", "", "", "", *figures(damped)])
    for method, hosts, compression, pairs in itertools.product(METHODS, args.hosts, args.compression, args.topology):
        runs = [replace(run, method=method, learners=hosts, compression=compression, pairs=pairs) for run in baselines]
        rows.append([METHODS[method], str(hosts), str(compression), pairs, *figures(runs)])
    print(markdown(["Method", "Hosts", "N", "Topology", "Held-out loss", "Steps over SSGD's"], rows))


if __name__ == "__main__":
    main()
