"""Measure how many samples of a rare class a clipped classifier finds, by the factor on each learner's limit.

    python -m benchmarks.measurements.rare_class

One sample in twenty is positive, and a simulated learner has four in its batch. So the gradients that matter are
the large ones, which a learner clips before anything is averaged.
"""

import math
from functools import partial

import torch
from torch import Tensor
from torch.nn import functional

from benchmarks.measurements.stacked.learners import SimulatedLearners
from horovod_dpsgd.algorithms.base import Settings
from horovod_dpsgd.report.table import markdown, median_and_range
from horovod_dpsgd.terminal.command_line import OneLineParser, count
from horovod_dpsgd.topology import Matching

FEATURES = 128
POSITIVE = 0.05
SHIFT = 0.25  # of each feature of a positive sample
BATCH = 4
STEPS = 250
RATE = 0.01


def samples(*shape: int) -> tuple[Tensor, Tensor]:
    """The last feature is 1, for the bias."""
    labels = (torch.rand(shape) < POSITIVE).float()
    features = torch.randn(*shape, FEATURES) + SHIFT * labels.unsqueeze(-1)
    return functional.pad(features, (0, 1), value=1), labels


def recall(learners: int, seed: int, limit: float, is_ssgd: bool = False) -> float:
    """Return the percentage of held-out positives that the learners' mean finds."""
    torch.manual_seed(seed)
    weights = torch.zeros(learners, FEATURES + 1)
    settings = Settings(None if is_ssgd else Matching(learners, seed), clip_norm=limit, rescale_updates=True)
    adamw = partial(torch.optim.AdamW, lr=RATE)
    job = SimulatedLearners(weights, lambda flat: [flat], lambda model: adamw(model.parameters()), settings)
    for step in range(STEPS):
        features, labels = samples(learners, BATCH)
        errors = torch.einsum("nbf,nf->nb", features, weights).sigmoid() - labels
        job.step(step, torch.einsum("nb,nbf->nf", errors, features) / BATCH, RATE)
    features, labels = samples(100_000)
    return 100 * float((features[labels == 1] @ weights.mean(0) > 0).float().mean())


def main() -> None:
    parser = OneLineParser("python -m benchmarks.measurements.rare_class", description=__doc__)
    parser.add_argument("--learners", type=count, nargs="+", default=[4, 16], metavar="N", help="default: 4 16")
    parser.add_argument("--seeds", type=count, default=5, metavar="N", help="1 to N (default: %(default)s)")
    args = parser.parse_args()
    rows = []
    for n in args.learners:
        methods = [(1.0, True), (1.0, False), (math.sqrt(n), False), (n, False)]
        recalls = [[recall(n, seed + 1, limit, is_ssgd) for seed in range(args.seeds)] for limit, is_ssgd in methods]
        rows.append([str(n), *(median_and_range(of_seeds, 0) for of_seeds in recalls)])
    print(markdown(["Learners", "SSGD", "Factor 1", "sqrt(n)", "n"], rows))


if __name__ == "__main__":
    main()
